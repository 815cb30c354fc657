"""Import the data of an existing scenario or site, and add the files that have come since."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import yaml

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.data.import_record import is_imported
from p2pftl.data.tables import TABLE_SUFFIXES
from p2pftl.importing.case_files import (
    add_new_cases,
    list_differences,
    name_case_file,
    read_recorded_options,
    write_cases,
    write_text,
)
from p2pftl.importing.imported_data import ImportedData, Row
from p2pftl.importing.options import ImportOptions, Task
from p2pftl.importing.recognition import import_folder
from p2pftl.scenario.load import expand_data_paths
from p2pftl.scenario.parsing.validation import resolve_path
from p2pftl.scenario.parsing.yaml_text import read_document

_TASKS: dict[str | None, Task | None] = {
    "images": "classification",
    "dicom": "classification",
    "labelled_volumes": "classification",
    "volumes": "segmentation",
    "coco_boxes": "detection",
    None: None,  # a twin in site.yaml
}
_Section = Mapping[str, Any]


@dataclass(frozen=True)
class Update:
    """The result of importing one data folder.

    Attributes:
        added: the rows that `case_file` has gained
        changed_keys: the keys that were set or removed in the YAML file
        changed_rows: the number of rows that were completed, or changed by an option
    """

    data: ImportedData
    case_file: Path
    added: list[Row]
    changed_keys: list[str]
    changed_rows: int = 0


def import_data(file: Path, options: ImportOptions) -> Iterator[Update]:
    """Write or extend the table of each data folder in a scenario or in a site's site.yaml.

    If a table is new, the YAML file is changed to read it. Its comments and other keys stay.

    Args:
        options: these win over the options of the first import, and over the file's keys

    Raises:
        UsageError: E613 if the file names no data that need a table, E601 if it cannot be written
        DataError: the errors of `import_folder` and `add_new_cases`
    """
    sections = dict(_list_sections(expand_data_paths(read_document(file)).value))
    if not sections:
        problem = "the file names no folder of pictures, volumes or DICOM files with labels"
        fix = "give a scenario of your own data, or a site's site.yaml"
        raise UsageError(codes.INVALID_OPTIONS, problem, where=str(file), fix=fix)
    for key_path, section in sections.items():
        yield _import_section(file, key_path, section, options)


def _list_sections(values: _Section) -> Iterator[tuple[tuple[str, ...], _Section]]:
    """Yield the key path and the keys of each data source or twin that can read a table."""
    found: dict[tuple[str, ...], object] = {("data",): values.get("data")}
    for parents in (("twins",), ("data", "domains")):
        children: Any = values
        for key in parents:
            children = children.get(key) if isinstance(children, dict) else None
        if isinstance(children, dict):
            found |= {(*parents, name): section for name, section in children.items()}
    for key_path, section in found.items():
        if isinstance(section, dict) and (section.get("path") or section.get("manifest")):
            has_other_labels = section.get("boxes") or section.get("label") not in (
                None,
                "manifest",
            )
            if section.get("use") in _TASKS and not has_other_labels:
                yield key_path, section


def _import_section(
    file: Path, key_path: tuple[str, ...], section: _Section, given: ImportOptions
) -> Update:
    # Find the data folder, and the table that the section reads so far.
    paths = {
        key: resolve_path(Path(str(section[key])), file.parent)
        for key in ("manifest", "annotations", "path")
        if section.get(key)
    }
    labels = paths.get("manifest") or paths.get("annotations")
    if "path" in paths and paths["path"].suffix.lower() in TABLE_SUFFIXES:
        labels = paths.pop("path")
    root = paths.get("path") or (labels or file).parent
    stated = {key: value for key, value in vars(given).items() if value}
    if labels and is_imported(labels):
        return _extend_table(labels, paths.get("path"), stated)
    options = replace(_read_options(section, labels), **stated)
    data = import_folder(root, options)
    case_file = name_case_file(data, file.with_name("-".join([file.stem, *key_path[1:][-1:]])))
    if not data.rows:
        raise UsageError(codes.INVALID_OPTIONS, "these data need no table", where=str(root))
    changes: dict[str, object] = dict.fromkeys({"folders", "group_pattern", "site_by"} & {*section})
    if "block" in section and any(row.get("patient") for row in data.rows):
        changes["block"] = None
    if "path" not in paths:
        changes["path"] = os.path.relpath(root, file.resolve().parent)
    changes["annotations" if data.boxes else "manifest"] = case_file.name
    if key_path[0] == "data" and not section.get("structures"):
        missing = (key for key in ("structures", "complete", "exif") if not section.get(key))
        changes |= {key: data.keys[key] for key in missing if key in data.keys}
    text = file.read_text("utf-8-sig")
    for key, value in changes.items():
        text = _set_key(text, key_path, key, value)
    if is_imported(case_file):  # an earlier import, whose edits must not be lost
        added, _ = add_new_cases(data, case_file, options)
    else:
        write_cases(data, case_file, options)
        added = [*data.rows]
    write_text(file.resolve(), text, file.stat().st_mode & 0o777)
    return Update(data, case_file, added, [*changes])


def _extend_table(table: Path, root: Path | None, stated: dict[str, Any]) -> Update:
    """Add the new files to an imported table, and apply the `stated` options to all its rows."""
    recorded_root, recorded = read_recorded_options(table)
    options = replace(recorded, **stated)
    if "patient_column" in stated:
        options = replace(options, patient_pattern=stated.get("patient_pattern"))
    data = import_folder(root or recorded_root, options)
    earlier = data
    if options != recorded:
        with suppress(DataError):  # the options may answer a question about the new files
            earlier = import_folder(data.path, recorded)
    if data.use != recorded.source or data.keys.get("targets") != earlier.keys.get("targets"):
        problem = "the data now have another kind of labels than this table"
        fix = "give the table's task by --task, or start another scenario by `p2pftl new`"
        raise UsageError(codes.INVALID_OPTIONS, problem, where=str(table), fix=fix)
    added, changed = add_new_cases(data, table, options, () if earlier is data else earlier.rows)
    if not data.boxes:
        data = replace(data, notes=[*data.notes, *list_differences(data, table)])
    return Update(data, table, added, [], changed)


def _read_options(section: _Section, labels: Path | None) -> ImportOptions:
    """Translate the keys of a data source, including removed ones, into options."""
    use = section.get("use")
    targets = tuple(section.get("targets") or ())
    has_one_image = section.get("one_image_per_patient") or section.get("files_per_patient") == 1
    return ImportOptions(
        task="multilabel" if targets else _TASKS[use],
        labels=labels,
        folders=None if labels else section.get("folders"),
        label_columns=targets,
        site_column="scanner_model" if section.get("site_by") == "scanner" else None,
        patient_pattern=".+" if has_one_image else section.get("group_pattern"),
        classes=tuple(map(str, section.get("classes") or ())),
        source=use,
    )


def _set_key(text: str, key_path: tuple[str, ...], key: str, value: object) -> str:
    """Set a key of a mapping in YAML text, or remove the key if `value` is None."""
    node: Any = yaml.compose(text, yaml.BaseLoader)
    for parent in key_path:
        node = next(child for name, child in node.value if name.value == parent)
    entry = f"{key}: {json.dumps(value, ensure_ascii=False)}"
    for name, child in node.value:
        if name.value == key:
            before = text[: name.start_mark.index]
            after = text[child.end_mark.index :]
            if value is not None:
                return f"{before}{entry}{after}"
            if node.flow_style:
                return before + re.sub(r"\A\s*,\s*", "", after)
            return before.rstrip(" ") + after.partition("\n")[2]
    # A new key goes before the second one, which keeps `use` first.
    mark = node.value[min(1, len(node.value) - 1)][0].start_mark
    separator = ", " if node.flow_style else "\n" + " " * mark.column
    return f"{text[: mark.index]}{entry}{separator}{text[mark.index :]}"
