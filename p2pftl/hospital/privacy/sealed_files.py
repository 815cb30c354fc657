"""Record the rows and files of a sealed cohort, and hide all others from its listing.

The checks that compare patients run only before the seal. A row or file that is added or changed
later has not passed them, and could remove other patients or stop the release. So the data source
gets a temporary copy of each table with only the sealed rows, and sees only the unchanged files.

The record holds keyed hashes, and no names or contents.
"""

import csv
import hashlib
import io
import json
import os
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.cache_folder import SITE_CACHE, translate_cache_errors
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.archives import is_folder, open_file, read_file_change_signature
from p2pftl.data.cache.decode_cache import DecodeCache
from p2pftl.data.cohort import Catalogue, DataSource
from p2pftl.data.files import is_text_file
from p2pftl.data.manifest import list_table_paths, read_json
from p2pftl.data.tables import TABLE_SUFFIXES, read_table_text
from p2pftl.hospital.holdout import list_site_samples
from p2pftl.hospital.membership.decisions import DecisionStore, SealedFiles
from p2pftl.hospital.membership.site import Site, SiteTwin
from p2pftl.hospital.privacy.patients import compute_keyed_hash

FILE_CAP = 2**34  # bytes; a larger file stays sealed only while its timestamps are unchanged
_RowTest = Callable[[object], bool]


def list_files_to_seal(site: Site) -> SealedFiles:
    """Hash the present rows and files of the twins that read folders.

    Raises:
        P2pftlError: any error of reading a table or folder
    """
    secret = site.secret
    paths = {}
    lines = {}
    for name, twin in site.config.twins.items():
        if twin.learns_from_scanner:
            continue
        tables = _find_tables(twin)
        files = _name_files(twin).items()
        paths[name] = frozenset(mark for one in files for mark in _hash_file(secret, *one))
        lines[name] = frozenset(_hash_row(secret, row) for row in _list_rows(tables))
    return SealedFiles(paths=paths, lines=lines)


def list_sealed_input(source: DataSource, seed: int, site: Site, name: str) -> Catalogue:
    """List a sealed twin's samples without the rows and files that were added or changed later.

    Raises:
        DataError: E334 if something that all patients share has changed, such as a table's header,
            or any error of reading the data
    """
    sealed = DecisionStore(site.folder, site.experiment).read_sealed_files()
    if not sealed or name not in sealed.paths:
        return list_site_samples(source, seed)
    twin = site.config.twins[name]
    secret = site.secret
    files = _name_files(twin)
    hidden = {
        key for key in files if not _is_unchanged(secret, key, files[key], sealed.paths[name])
    }
    if "path/." in hidden:  # an .npz archive
        raise _make_changed_error("a file that all patients share", str(files["path/."]))
    visible = frozenset(os.path.abspath(files[key]) for key in files.keys() - hidden)
    settings: dict[str, Any] = {"visible_files": visible}
    if source.colour is None:  # the cohort was sealed as grey, whichever images remain
        settings["colour"] = False
    late_rows = []

    def is_sealed(row: object) -> bool:
        if _hash_row(secret, row) in sealed.lines[name]:
            return True
        late_rows.append(row)
        return False

    # The copies lie in the cache, so that a withdrawal deletes any that a crash has left.
    cache = DecodeCache(str(site.folder), str(site.folder.absolute() / SITE_CACHE))
    with translate_cache_errors(cache.folder):
        cache.make_data_folder()
        copies = tempfile.TemporaryDirectory(dir=cache.data_folder, ignore_cleanup_errors=True)
    with copies as folder:
        for key, table in _find_tables(twin).items():
            text = _select_rows(key, table, is_sealed)
            settings[key] = os.path.join(folder, key + Path(table).suffix)
            with translate_cache_errors(cache.folder):
                Path(settings[key]).write_bytes(text.encode())
        catalogue = list_site_samples(replace(source, **settings), seed)  # type: ignore[type-var]
    counts = {"row": len(late_rows), "file": sum(not is_text_file(files[key]) for key in hidden)}
    reason = "left out, added or changed after the seal; p2pftl site seal includes them"
    notes = [f"{format_count(count, unit)} {reason}" for unit, count in counts.items() if count]
    return replace(catalogue, notes=(*catalogue.notes, *notes))


def _make_changed_error(thing: str, where: str) -> DataError:
    problem = f"{thing} has changed after the seal"
    fix = "restore it, or run p2pftl site seal again"
    return DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)


# ------------------------------------------------------------------------------------------- files


def _name_files(twin: SiteTwin) -> dict[str, Path]:
    """Return a twin's files by names that survive a move of the whole folder."""
    root = Path(twin.path or twin.manifest or "").expanduser()
    if not twin.path or root.suffix.lower() in TABLE_SUFFIXES:  # a table beside its files
        root = root.parent
    files = list_table_paths(root) if is_folder(root) else [root]
    named = {f"path/{os.path.relpath(file, root)}": file for file in files}
    if twin.boxes and "boxes" not in _find_tables(twin):
        boxes = Path(twin.boxes).expanduser()
        named |= {f"boxes/{os.path.relpath(file, boxes)}": file for file in list_table_paths(boxes)}
    return named


def _hash_file(secret: bytes, name: str, file: Path) -> Iterator[bytes]:
    """Yield the hashes of a file's name, of its inode and timestamps, and of its content."""
    key = os.fsencode(name) + b"\0"
    yield compute_keyed_hash(secret, b"path", key)
    yield compute_keyed_hash(
        secret, b"stamp", key + repr(read_file_change_signature(file)).encode()
    )
    content = b""
    with suppress(DataError, OSError), open_file(file, "", FILE_CAP) as stream:
        content = hashlib.file_digest(stream, "sha256").digest()  # type: ignore[call-overload]
    if content:
        yield compute_keyed_hash(secret, b"content", key + content)


def _is_unchanged(secret: bytes, name: str, file: Path, sealed: frozenset[bytes]) -> bool:
    """Return whether a file is as it was sealed. It is read only if its timestamps differ."""
    marks = _hash_file(secret, name, file)
    return next(marks) in sealed and any(mark in sealed for mark in marks)


# -------------------------------------------------------------------------------------------- rows


def _find_tables(twin: SiteTwin) -> dict[str, str]:
    """Return a twin's tables and COCO file, each by the key of `data` that can name its copy."""
    named = {"manifest": twin.path or "", "boxes": twin.boxes or ""}
    tables = {key: file for key, file in named.items() if file.lower().endswith(TABLE_SUFFIXES)}
    if twin.manifest:
        tables["manifest"] = twin.manifest
    if twin.annotations:
        tables["annotations"] = twin.annotations
    return tables


def _hash_row(secret: bytes, row: object) -> bytes:
    return compute_keyed_hash(secret, b"line", json.dumps(row, sort_keys=True).encode())


def _list_rows(tables: dict[str, str]) -> list[object]:
    """Return the rows in the form in which `_select_rows` will ask for them."""
    rows: list[object] = []

    def record(row: object) -> bool:
        rows.append(row)
        return True

    for key, table in tables.items():
        _select_rows(key, table, record)
    return rows


def _select_rows(key: str, table: str, is_sealed: _RowTest) -> str:
    select = _select_coco_entries if key == "annotations" else _select_lines
    return select(table, is_sealed)


def _select_lines(table: str, is_sealed: _RowTest) -> str:
    """Return a table's text with each sealed line once, and all other lines emptied."""
    text, delimiter = read_table_text(table)
    lines = io.StringIO(text, newline="").readlines()
    kept: list[str] = []
    seen = set()
    while len(kept) < len(lines):
        # Each line gets a new reader, so that an open quote swallows no sealed line.
        start = len(kept)
        reader = csv.reader((lines[k] for k in range(start, len(lines))), delimiter=delimiter)
        try:
            cells = tuple(cell.strip() for cell in next(reader))
        except csv.Error:
            cells = (lines[start],)
        if any(cells) and cells not in seen and is_sealed(cells):
            seen.add(cells)
            kept += lines[start : start + reader.line_num]
        elif any(cells) and not seen:
            raise _make_changed_error("the table's first line", table)
        else:
            kept.append("\r\n")
    return "".join(kept)


def _select_coco_entries(file: str, is_sealed: _RowTest) -> str:
    """Return a COCO file with the sealed categories, and the images that have all sealed boxes.

    The ids of images and boxes are not sealed, because each export may number them anew.
    """
    document = read_json(Path(file).expanduser(), file, codes.INVALID_LABEL)
    keys = ("categories", "annotations", "images")
    if not (isinstance(document, dict) and all(isinstance(document.get(k), list) for k in keys)):
        problem = "the annotation file is not a COCO file"
        raise DataError(codes.INVALID_LABEL, problem, where=file, fix="restore or export it again")

    entries = {key: [one for one in document[key] if isinstance(one, dict)] for key in keys}
    boxes = defaultdict(set)
    for box in entries["annotations"]:
        if is_sealed(row := _format_without_ids(box)):
            boxes[_get_id(box, "image_id")].add(row)
    rows = (
        (_format_without_ids(image), *sorted(boxes[_get_id(image, "id")]))
        for image in entries["images"]
    )
    images = []
    annotations = []
    for number, (image, *own) in enumerate(filter(is_sealed, dict.fromkeys(rows))):
        images.append(json.loads(image) | {"id": number})
        annotations += [json.loads(row) | {"image_id": number} for row in own]
    categories = [*filter(is_sealed, entries["categories"])]
    return json.dumps({"categories": categories, "images": images, "annotations": annotations})


def _format_without_ids(entry: dict[str, Any]) -> str:
    content = {key: value for key, value in entry.items() if key not in ("id", "image_id")}
    return json.dumps(content, sort_keys=True)


def _get_id(entry: dict[str, Any], key: str) -> str:
    return str(entry.get(key)).removesuffix(".0")  # as the reader of COCO files compares ids
