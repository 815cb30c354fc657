"""Write imported cases as one CSV table or COCO file, and bring such a file up to date.

An update infers no intent. The digests in the record tell which of these states holds:

- The table is as it was written. It is written anew.
- The user has edited the table, and the sources still give its rows. New rows are appended.
- The user has edited the table, and the sources have changed. The user chooses between the two.

Exclusions survive in every state; see `exclusions`.
"""

import csv
import hashlib
import io
import json
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from operator import is_not
from pathlib import Path
from typing import Any, Literal, NamedTuple

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.core.formats.imports import IMPORT_RECORD, PatientAnswer, convert_rows
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.originals import keep_original
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.annotations import AnnotatedImage
from p2pftl.data.coco_file import read_coco_file
from p2pftl.data.grouping import group_by
from p2pftl.data.import_record import (
    ImportRecord,
    get_record_path,
    hash_file,
    hash_sources,
    is_imported,
    read_import_record,
)
from p2pftl.data.manifest import ORIGIN_COLUMNS, read_json
from p2pftl.data.path_names import normalise_path
from p2pftl.data.tables import clean_cell, read_table
from p2pftl.importing.exclusions import carry_exclusions, is_excluded_row
from p2pftl.importing.imported_data import ImportedData, Row, format_cell
from p2pftl.importing.options import ImportOptions

PRIVATE_MODE = 0o600  # paths and cells can identify patients
_ALWAYS_WRITTEN = ("patient", "site", "split")  # even if empty, for the user to fill
_LISTED_ROWS = 20
_NO_SOURCE = "a case that the sources no longer have"

Choice = Literal["keep", "replace"]
_Document = dict[str, Any]


class TableChange(NamedTuple):
    """What an update has done.

    Attributes:
        changed, removed: numbers of rows
        excluded: the number of written rows that got an exclusion of the user
        unnamed: the number of rows whose guessed patient was removed
        original: the copy of a table that was converted, or None
    """

    added: list[Row]
    changed: int = 0
    removed: int = 0
    excluded: int = 0
    unnamed: int = 0
    original: Path | None = None


def name_case_file(data: ImportedData, stem: Path) -> Path:
    """Return the path STEM.csv, or STEM.coco.json for boxes.

    Raises:
        UsageError: E601 if a file of the user has that name
    """
    path = stem.with_name(stem.name + (".coco.json" if data.boxes else ".csv"))
    if data.rows and os.path.lexists(path) and not is_imported(path):
        problem = "the importer would overwrite this file, which it has not written"
        fix = f"give the scenario another name, or restore {get_record_path(path).name}"
        raise UsageError(codes.OUTPUT_EXISTS, problem, where=str(path), fix=fix)
    return path


def list_source_keys(data: ImportedData, case_file: Path) -> dict[str, object]:
    """Return the keys with which the data source reads the cases in `case_file`."""
    cases = {"annotations" if data.boxes else "manifest": case_file} if data.rows else {}
    return {"path": data.path, **cases, **data.keys}


def write_cases(data: ImportedData, path: Path, options: ImportOptions) -> None:
    """Write the table or COCO file, and its record. Data without rows need neither.

    Raises:
        UsageError: E601 if a file cannot be written
    """
    if data.rows:
        write_text(path, _format_cases(data), PRIVATE_MODE)
        _write_record(data, path, options)


def replace_cases(data: ImportedData, path: Path, options: ImportOptions) -> None:
    """Write a table or COCO file over any earlier one, but keep its exclusions of these data.

    Raises:
        UsageError: E601 if a file cannot be written
        FormatError: E505 if a newer release has written the earlier one
    """
    with suppress(DataError):  # a damaged table, or one of other cases
        if data.rows and is_imported(path):
            root, recorded = read_recorded_options(path)
            if root == data.path.resolve() and recorded.source == data.use:
                update_cases(data, path, options, "replace")
                return
    write_cases(data, path, options)


def update_cases(
    data: ImportedData,
    path: Path,
    options: ImportOptions,
    choice: Choice | None,
    patients: PatientAnswer | None = None,
) -> TableChange:
    """Bring an imported table or COCO file up to date with the cases that its sources give now.

    Args:
        choice: what to do with an edited table, or None to ask if its sources have changed
        patients: what the patients are that only the table names, or None to ask if in doubt

    Raises:
        DataError: E337 with the differing rows or the doubt, E333 or E334 if the file is damaged
        UsageError: E601 if a file cannot be written
    """
    if not (is_imported(path) and path.exists()):
        write_cases(data, path, options)
        return TableChange([*data.rows])
    record = read_import_record(path)
    key = data.id_column
    is_edited = hash_file(path) != record.table
    is_rewritten = choice == "replace" or not is_edited
    document, stored = _read_cases(data, path)
    present = stored if is_rewritten else _convert_cases(data, stored, record, patients, path)
    fresh = _index_cases(data)
    known = {row[key] for row in present.values()}
    deleted = {*record.old_table.listed} - known if record.old_table else set()
    carried = carry_exclusions(data.rows, [*present.values()] if is_edited else [], deleted, key)
    added = [row for row in carried.rows if row[key] not in known]
    differences = _compare_cases(present, fresh, key, is_edited)
    if is_rewritten:
        rows = [*carried.rows, *(_trim_row(row, data) for row in carried.waiting)]
        text = _format_cases(replace(data, rows=rows))
        removed = len(differences.pop(_NO_SOURCE, ()))
        changed = len({place for places in differences.values() for place in places})
        excluded = sum(map(is_not, carried.rows, data.rows, strict=True))
        change = TableChange(added, changed, removed, excluded)
    else:
        has_changed = (
            record.count_changed_sources(data.path)
            or record.options != _store_options(data, path, options)
            or _NO_SOURCE in differences
            or not record.table
        )
        # Further lines in a source, for new files, contradict no row.
        earlier = (fresh[case] for case in fresh if case in known)
        if differences and has_changed and not (choice or record.rows == _hash_cases(earlier)):
            raise _make_conflict_error(path, differences)
        text = (
            _format_additions(data, document, present, added) if added or present != stored else ""
        )
        unnamed = sum(row.get("patient") != stored[n].get("patient") for n, row in present.items())
        change = TableChange(added, 0, 0, sum(map(is_excluded_row, added)), unnamed)
    original = _keep_originals(path, record, has_new_table=bool(text))
    if text:
        write_text(path, text, PRIVATE_MODE)
    _write_record(data, path, options)
    return change._replace(original=original)


def read_recorded_options(path: Path) -> tuple[Path, ImportOptions]:
    """Return the data folder and the options with which a table or COCO file was imported.

    Raises:
        DataError: E334 if its record is damaged
    """
    record = read_import_record(path)
    known = asdict(ImportOptions())
    stated: dict[str, Any] = {
        key: tuple(value) if isinstance(value, list) else value
        for key, value in record.options.items()
        if key in known
    }
    base = path.resolve().parent
    if stated.get("labels"):
        stated["labels"] = base / stated["labels"]
    return normalise_path(base / record.path), ImportOptions(**stated)


def write_text(path: Path, text: str, mode: int = 0o666) -> None:
    """Write a file atomically, or raise E601. A name that is not UTF-8 keeps its bytes."""
    with _explain_write_errors(path):
        write_atomically(path, text.encode(errors="surrogateescape"), mode=mode)


@contextmanager
def _explain_write_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        problem = f"the file cannot be written ({type(error).__name__})"
        fix = "choose an existing folder"
        raise UsageError(codes.OUTPUT_EXISTS, problem, where=str(path), fix=fix) from None


def _keep_originals(path: Path, record: ImportRecord, *, has_new_table: bool) -> Path | None:
    """Keep the files of an older format that are about to change, and return the table's copy."""
    if record.found_format == IMPORT_RECORD.number:
        return None
    with _explain_write_errors(path):
        keep_original(get_record_path(path), record.found_format)
        return keep_original(path, record.found_format) if has_new_table else None


def _convert_cases(
    data: ImportedData,
    stored: Mapping[int, Row],
    record: ImportRecord,
    patients: PatientAnswer | None,
    path: Path,
) -> dict[int, Row]:
    fresh = {
        row[data.id_column]: {column: clean_cell(column, cell) for column, cell in row.items()}
        for row in data.rows
    }
    sources = [fresh.get(row[data.id_column], {}) for row in stored.values()]
    rows = convert_rows([*stored.values()], sources, record.old_table, patients, str(path))
    return dict(zip(stored, rows, strict=True))


def _trim_row(row: Row, data: ImportedData) -> Row:
    """Return the cells that identify an excluded case. Others could add columns to the table."""
    return {column: row.get(column, "") for column in (data.id_column, "patient", "exclude")}


def _format_additions(
    data: ImportedData, document: _Document, present: Mapping[int, Row], added: Sequence[Row]
) -> str:
    """Return the text of a table or COCO file with its `present` rows, and then the `added`."""
    if not data.boxes:
        return _format_table(data, [*present.values(), *added])
    for image, row in zip(document["images"], present.values(), strict=True):
        for column, cell in _list_text_cells(image).items():
            if not row.get(column):
                del image[column]
            elif row[column] != cell:
                image[column] = row[column]
        image |= {c: row[c] for c in row.keys() - image.keys() - {"file", "boxes"} if row[c]}
    return _format_coco(data, added, document)


def _read_cases(data: ImportedData, path: Path) -> tuple[_Document, dict[int, Row]]:
    """Return a COCO file's document, and the rows by their line or by their number in `images`."""
    if data.boxes:
        read_coco_file(path, str(path), lambda image: image)  # raises if it is damaged
        document = read_json(path, str(path), codes.INVALID_LABEL)
        return document, dict(enumerate(_list_coco_rows(document), 1))
    table = read_table(str(path), checks_numbers=False)
    table.require_columns([data.id_column], data.id_column)
    return {}, dict(table.lines)


def _list_coco_rows(document: _Document) -> Iterator[Row]:
    """Yield a row for each image, with all its boxes in one cell."""
    names = {entry["id"]: entry["name"] for entry in document["categories"]}
    boxes = group_by(document["annotations"], lambda box: box["image_id"])
    for image in document["images"]:
        own = [
            (names.get(box["category_id"]), [*map(float, box["bbox"])], bool(box.get("iscrowd")))
            for box in boxes.get(image["id"], ())
        ]
        cells = dict.fromkeys(ORIGIN_COLUMNS, "") | _list_text_cells(image)
        yield {"file": image["file_name"], **cells, "boxes": str(sorted(map(str, own)))}


def _list_text_cells(image: Mapping[str, object]) -> dict[str, str]:
    """Return the fields of a COCO image that would be the columns of a table."""
    fields = ("id", "file_name", "width", "height")
    return {
        key: str(one) for key, one in image.items() if key not in fields and one not in ("", None)
    }


def _index_cases(data: ImportedData) -> dict[str, Row]:
    """Return the filled columns of each case, except the guess, which new files can alter."""
    rows = [*_list_coco_rows(json.loads(_format_cases(data)))] if data.boxes else data.rows
    filled = {column for row in rows for column in row if row[column]} - {"split_group"}
    return {row[data.id_column]: {c: row.get(c, "") for c in sorted(filled)} for row in rows}


def _hash_cases(rows: Iterable[Row]) -> str:
    return hashlib.sha256(json.dumps(sorted(map(json.dumps, rows))).encode()).hexdigest()


def _compare_cases(
    present: Mapping[int, Row], fresh: Mapping[str, Row], key: str, is_edited: bool
) -> dict[str, list[int]]:
    """Return the places of the `present` rows that differ in each column, or have no source.

    An exclusion in an edited table is no difference, because it survives.
    """
    differences = defaultdict(list)
    for place, row in present.items():
        is_kept_out = is_edited and is_excluded_row(row)
        if row[key] not in fresh and not is_kept_out:
            differences[_NO_SOURCE].append(place)
        for column, cell in fresh.get(row[key], {}).items():
            is_equal = clean_cell(column, row.get(column, "")) == clean_cell(column, cell)
            if not (is_equal or (is_kept_out and column == "exclude")):
                differences[column].append(place)
    return differences


def _make_conflict_error(path: Path, differences: Mapping[str, Sequence[int]]) -> DataError:
    """Build the error E337. It gives no cells, because they can identify patients."""
    unit = "line" if path.suffix == ".csv" else "image"
    parts = []
    for column, places in differences.items():
        shown = ", ".join(map(str, places[:_LISTED_ROWS])) + (
            ", ..." if places[_LISTED_ROWS:] else ""
        )
        parts.append(f"{column} in {format_count(len(places), unit)} ({shown})")
    problem = f"the table has been edited, and differs from its changed sources: {'; '.join(parts)}"
    fix = "add --keep to keep your rows and append new ones, or --replace to keep only exclusions"
    return DataError(codes.STALE_TABLE, problem, where=str(path), fix=fix)


def _format_cases(data: ImportedData) -> str:
    if data.boxes:
        return _format_coco(data, data.rows, {"images": [], "annotations": [], "categories": []})
    return _format_table(data, data.rows)


def _format_table(data: ImportedData, rows: Sequence[Row]) -> str:
    columns = dict.fromkeys(filter(None, (data.id_column, data.label_column, *_ALWAYS_WRITTEN)))
    for row in rows:
        columns |= {
            c: None for c, cell in row.items() if cell or c not in ("scanner", "mask_names")
        }
    columns.setdefault("exclude")
    text = io.StringIO()
    writer = csv.DictWriter(text, [*columns], extrasaction="ignore", lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue()


def _format_coco(data: ImportedData, rows: Sequence[Row], document: _Document) -> str:
    def append(section: str, entry: dict[str, object]) -> int:
        entries = document[section]
        last = entries[-1]["id"] if entries else 0
        entries.append({"id": last + 1, **entry})
        return int(last + 1)

    for entries in (document[section] for section in ("images", "annotations", "categories")):
        entries.sort(key=lambda entry: entry["id"])
    images = defaultdict(lambda: AnnotatedImage(Path(), ""), data.boxes)  # for excluded cases
    used = {box.category for row in rows for box in images[row["file"]].boxes}
    categories = {entry["name"]: entry["id"] for entry in document["categories"]}
    for name in data.categories:
        if name not in categories and (name in used or not document["images"]):
            categories[name] = append("categories", {"name": name})
    for row in rows:
        image = images[row["file"]]
        entry: dict[str, object] = {"file_name": row["file"]}
        entry |= dict(zip(("width", "height"), map(round, image.size or ()), strict=False))
        image_id = append("images", entry | {c: v for c, v in row.items() if v and c != "file"})
        for category, (left, top, right, bottom), is_ignored in image.boxes:
            bbox = [round(number, 6) for number in (left, top, right - left, bottom - top)]
            box = {"bbox": bbox, "area": round(bbox[2] * bbox[3], 6), "iscrowd": int(is_ignored)}
            append(
                "annotations", {"image_id": image_id, "category_id": categories[category], **box}
            )
    # One line for each entry keeps the file readable and editable.
    sections = [
        f'"{name}": [\n' + ",\n".join(map(json.dumps, value)) + "\n]"
        if isinstance(value, list)
        else f"{json.dumps(name)}: {json.dumps(value)}"
        for name, value in document.items()
    ]
    return "{\n" + ",\n".join(sections) + "\n}\n"


def _store_options(data: ImportedData, path: Path, options: ImportOptions) -> dict[str, Any]:
    """Return the stated options as JSON values, with paths relative to the table."""
    stated = asdict(replace(options, source=data.use))
    base = path.resolve().parent
    stated["labels"] = options.labels and os.path.relpath(options.labels.resolve(), base)
    return {key: [*one] if isinstance(one, tuple) else one for key, one in stated.items() if one}


def _write_record(data: ImportedData, path: Path, options: ImportOptions) -> None:
    record = ImportRecord(
        path=os.path.relpath(data.path.resolve(), path.resolve().parent),
        options=_store_options(data, path, options),
        ignored=[format_cell(data.path, file) for file in data.left_out],
        sources=hash_sources(data.path, [*data.tables, *data.sources]),
        without_boxes=[Path(file).stem for file, image in data.boxes.items() if not image.boxes],
        rows=_hash_cases(_index_cases(data).values()),
        table=hashlib.sha256(_format_cases(data).encode(errors="surrogateescape")).hexdigest(),
    )
    write_text(get_record_path(path), json.dumps(record.to_stored(), indent=0), PRIVATE_MODE)
