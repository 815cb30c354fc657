"""Write imported cases as one CSV table or COCO file, or add new cases to such a file."""

from __future__ import annotations

import csv
import io
import json
import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.data.archives import find_archive
from p2pftl.data.cells import normalize_category
from p2pftl.data.coco_file import read_coco_file
from p2pftl.data.columns import read_cell
from p2pftl.data.findings import DataWarning
from p2pftl.data.grouping import take_most_common
from p2pftl.data.import_record import get_record_path, is_imported, read_import_record
from p2pftl.data.manifest import ORIGIN_COLUMNS, read_json
from p2pftl.data.tables import read_table
from p2pftl.importing.imported_data import ImportedData, Row, format_cell
from p2pftl.importing.options import ImportOptions

PRIVATE_MODE = 0o600  # paths and cells can identify patients
_ALWAYS_WRITTEN = ("patient", "site", "split")  # even if empty, for the user to fill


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
        _write_rows(data, path, data.rows, {"images": [], "annotations": [], "categories": []})
        _write_record(data, path, options, data.rows)


def add_new_cases(
    data: ImportedData, path: Path, options: ImportOptions, earlier: Sequence[Row] = ()
) -> tuple[list[Row], int]:
    """Add the cases that were not imported before. Return their rows, and count the changed rows.

    The user's edits stay. A deleted row does not come back, and a value that the user has replaced
    in all rows, such as the name of a class, is replaced in the new rows too.

    Args:
        earlier: the rows that the previous options give, if `options` differ from those. A cell
            that the user has not edited follows the new options.

    Raises:
        DataError: E333 or E334 if the file is damaged
        UsageError: E601 if a file cannot be written
    """
    record = read_import_record(path)
    key = data.id_column
    document: dict[str, Any] = {}
    present: list[dict[str, Any]]
    if data.boxes:
        read_coco_file(path, str(path), lambda image: image)  # raises if it is damaged
        document = read_json(path, str(path), codes.INVALID_LABEL)
        present = [{**entry, key: entry["file_name"]} for entry in document["images"]]
        data = _repeat_category_names(data, document)
    else:
        table = read_table(str(path))
        table.require_columns([key], key)
        present = [
            {c: read_cell(table, cells, c) for c in table.columns} for _, cells in table.lines
        ]
    ignored = {*record["ignored"]}
    rows = [*data.rows, *(row for row in data.spare_rows if row[key] not in ignored)]
    rows = [row for row in rows if _is_present(data, row)]  # the others are added when they arrive
    by_key = {row[key]: row for row in rows}
    known = {*record["imported"], *(row[key] for row in present)}
    new = [row for row in rows if row[key] not in known]
    settled = {name: by_key[name] for name in record["imported"] if name in by_key}
    changes = _list_changes(data, present, by_key, settled, earlier)
    for row, written, own in zip(present, document.get("images", present), changes, strict=True):
        row.update(own)
        written.update(own)
    added = _repeat_edits(new, present, settled, key)
    _write_rows(data, path, added if data.boxes else [*present, *added], document)
    _write_record(data, path, options, rows, record["imported"])
    return added, sum(map(bool, changes))


def list_differences(data: ImportedData, path: Path) -> Iterator[DataWarning]:
    """Yield a note for each column in which an imported table contradicts the user's own table.

    Either table may hold the correction, so none is changed. A value that has merely got a new
    name in the imported table does not count.
    """
    table = read_table(str(path))
    key = data.id_column
    found = {row[key]: row for row in data.rows}
    for column in dict.fromkeys([*data.stated, *map(str.lower, data.keys.get("targets", ()))]):
        pairs = {
            number: (
                normalize_category(found[cells[key]].get(column, "")),
                normalize_category(read_cell(table, cells, column)),
            )
            for number, cells in table.lines
            if cells[key] in found
        }
        usual = take_most_common(pairs.values())
        renamed = {old: new for old, new in usual.items() if new not in usual}
        if column not in ("label", *ORIGIN_COLUMNS) or "targets" in data.keys:
            renamed = {}  # measured values and paths have no other names
        if lines := [k for k, (old, new) in pairs.items() if new not in (old, renamed.get(old))]:
            problem = (
                f"differ from your own table in the column {column}, first in line {lines[0]};"
                f" a run reads {path.name}, so make any correction there"
            )
            yield DataWarning(codes.INVALID_MANIFEST, problem, len(lines), len(pairs), "rows")


def read_recorded_options(path: Path) -> tuple[Path, ImportOptions]:
    """Return the data folder and the options with which a table or COCO file was imported.

    Raises:
        DataError: E334 if its record is damaged
    """
    record = read_import_record(path)
    stated: dict[str, Any] = {
        key: tuple(one) if isinstance(one, list) else one for key, one in record["options"].items()
    }
    if not stated.keys() <= asdict(ImportOptions()).keys():
        problem = "the record of the import has unknown options"
        raise DataError(codes.INVALID_MANIFEST, problem, where=str(get_record_path(path)))
    base = path.resolve().parent
    if stated.get("labels"):
        stated["labels"] = base / stated["labels"]
    return base / record["path"], ImportOptions(**stated)


def write_text(path: Path, text: str, mode: int = 0o666) -> None:
    """Write a file atomically, or raise E601. A name that is not UTF-8 keeps its bytes."""
    try:
        write_atomically(path, text.encode(errors="surrogateescape"), mode=mode)
    except OSError as error:
        problem = f"the file cannot be written ({type(error).__name__})"
        fix = "choose an existing folder"
        raise UsageError(codes.OUTPUT_EXISTS, problem, where=str(path), fix=fix) from None


def _is_present(data: ImportedData, row: Row) -> bool:
    """Return whether a row names no file, or one that the folder has."""
    path = data.path / row.get("file", "")
    return bool(find_archive(path)) or os.path.lexists(path)


def _list_changes(
    data: ImportedData,
    present: Sequence[Row],
    found: dict[str, Row],
    settled: dict[str, Row],
    earlier: Sequence[Row],
) -> list[Row]:
    """Return the cells to change in each `present` row.

    A row that had no label or mask is completed. Any other row changes only with the options.

    Args:
        found: the rows that the folder gives now, by their keys
        settled: those of them that had a label or mask at an earlier import
        earlier: see `add_new_cases`
    """
    key = data.id_column
    waiting = [r for name, r in found.items() if name not in settled and r.get(data.label_column)]
    bases = {row[key]: row for row in earlier if row[key] in settled}
    targets = {row[key]: row for row in _repeat_edits(waiting, present, settled, key)}
    targets |= {name: found[name] for name in bases}
    return [_merge_cells(bases.get(r[key], {}), r, targets.get(r[key], {})) for r in present]


def _merge_cells(base: Row, present: Row, new: Row) -> Row:
    """Return the cells that differ between `base` and `new`, unless `present` has an edit."""
    return {
        column: new.get(column, "")
        for column in {**base, **new}
        if present.get(column, "") == base.get(column, "") != new.get(column, "")
    }


def _repeat_category_names(data: ImportedData, document: dict[str, Any]) -> ImportedData:
    """Rename each category whose boxes have another name in the user's COCO `document`."""
    names = {entry["id"]: entry["name"] for entry in document["categories"]}
    files = {entry["id"]: entry["file_name"] for entry in document["images"]}
    written = {
        (files.get(box["image_id"]), round(box["bbox"][0]), round(box["bbox"][1])): names.get(
            box["category_id"]
        )
        for box in document["annotations"]
    }
    votes = Counter(
        (box.category, written.get((file, round(box.edges[0]), round(box.edges[1]))))
        for file, image in data.boxes.items()
        for box in image.boxes
    )
    kept = {*names.values()}
    renamed = {old: new for (old, new), _ in votes.most_common()[::-1] if new and old not in kept}
    boxes = {
        file: replace(
            image,
            boxes=tuple(
                b._replace(category=renamed.get(b.category, b.category)) for b in image.boxes
            ),
        )
        for file, image in data.boxes.items()
    }
    return replace(data, boxes=boxes, categories=[renamed.get(c, c) for c in data.categories])


def _repeat_edits(
    rows: Sequence[Row], present: Sequence[Row], imported: dict[str, Row], key: str
) -> list[Row]:
    """Return new rows with the replacements that the user has made in all `present` rows."""
    replacements = defaultdict(set)
    places = {}
    for row in present:
        for column in ("label", *ORIGIN_COLUMNS):
            if row[key] in imported and (row.get(column) or column != "label"):
                replacements[column, imported[row[key]].get(column, "")].add(row.get(column, ""))
        places[row.get("patient")] = {column: row.get(column, "") for column in ("site", "split")}
    # A column that the user has emptied stays empty, because it must be filled in all rows or none.
    emptied = {c: "" for c in ORIGIN_COLUMNS if present and not any(row.get(c) for row in present)}
    edited: list[Row] = []
    for row in rows:
        cells = {**row, **emptied}
        for column, cell in row.items():
            if cell and len(replacements[column, cell]) == 1:
                (cells[column],) = replacements[column, cell]
        if cells.get("patient") and (place := places.get(cells["patient"])):
            cells |= {"site": cells.get("site") or place["site"], "split": place["split"]}
        edited.append(cells)
    return edited


def _write_rows(
    data: ImportedData, path: Path, rows: Sequence[Row], document: dict[str, Any]
) -> None:
    """Write `rows` as a table, or else add them to the COCO `document` and write that."""
    text = _format_coco(data, rows, document) if data.boxes else _format_table(data, rows)
    write_text(path, text, PRIVATE_MODE)


def _format_table(data: ImportedData, rows: Sequence[Row]) -> str:
    columns = dict.fromkeys(filter(None, (data.id_column, data.label_column, *_ALWAYS_WRITTEN)))
    for row in rows:
        columns |= {
            c: None for c, cell in row.items() if cell or c not in ("scanner", "mask_names")
        }
    text = io.StringIO()
    writer = csv.DictWriter(text, [*columns], extrasaction="ignore", lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue()


def _format_coco(data: ImportedData, rows: Sequence[Row], document: dict[str, Any]) -> str:
    def append(section: str, entry: dict[str, object]) -> int:
        entries = document[section]
        last = entries[-1]["id"] if entries else 0
        entries.append({"id": last + 1, **entry})
        return int(last + 1)

    for entries in (document[section] for section in ("images", "annotations", "categories")):
        entries.sort(key=lambda entry: entry["id"])
    used = {box.category for row in rows for box in data.boxes[row["file"]].boxes}
    categories = {entry["name"]: entry["id"] for entry in document["categories"]}
    for name in data.categories:
        if name not in categories and (name in used or not document["images"]):
            categories[name] = append("categories", {"name": name})
    for row in rows:
        image = data.boxes[row["file"]]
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


def _write_record(
    data: ImportedData,
    path: Path,
    options: ImportOptions,
    rows: Sequence[Row],
    earlier: Sequence[str] = (),
) -> None:
    base = path.resolve().parent
    # A later import must name the patients in the same way, although it sees more files.
    stated = asdict(replace(options, patient_pattern=data.patient_pattern, source=data.use))
    stated["labels"] = options.labels and os.path.relpath(options.labels.resolve(), base)
    label = data.label_column
    imported = [row[data.id_column] for row in rows if not label or row[label]]
    record = {
        "path": os.path.relpath(data.path.resolve(), base),
        "options": {key: value for key, value in stated.items() if value},
        "imported": [*dict.fromkeys([*earlier, *imported])],
        "ignored": [format_cell(data.path, file) for file in data.left_out],
    }
    write_text(get_record_path(path), json.dumps(record, indent=0), PRIVATE_MODE)
