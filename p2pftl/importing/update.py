"""Import the data of an existing scenario or site, and add the files that have come since."""

import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.formats.imports import PatientAnswer
from p2pftl.core.formats.scenarios import SCENARIO, find_scenario_number
from p2pftl.core.formats.sites import SITE_SETTINGS
from p2pftl.core.formats.stored_format import find_number
from p2pftl.core.utils.text_files import decode_text
from p2pftl.data.import_record import is_imported
from p2pftl.data.tables import TABLE_SUFFIXES
from p2pftl.importing.case_files import (
    Choice,
    TableChange,
    name_case_file,
    read_recorded_options,
    update_cases,
    write_text,
)
from p2pftl.importing.columns import keep_named_columns
from p2pftl.importing.imported_data import ImportedData
from p2pftl.importing.options import ImportOptions, Task
from p2pftl.importing.questions import import_or_ask
from p2pftl.importing.recognition import import_folder
from p2pftl.scenario.load import expand_data_paths
from p2pftl.scenario.parsing.validation import resolve_path
from p2pftl.scenario.parsing.yaml_edits import set_key
from p2pftl.scenario.parsing.yaml_text import read_document

_TASKS: dict[str | None, Task | None] = {
    "images": "classification",
    "dicom": "classification",
    "labelled_volumes": "classification",
    "volumes": "segmentation",
    "coco_boxes": "detection",
    "volume_boxes": "detection",
    None: None,  # a twin in site.yaml
}
_LAYOUT_KEYS = {"folders", "group_pattern"}
_Section = Mapping[str, Any]


@dataclass(frozen=True)
class Update:
    """The result of importing one data folder.

    Attributes:
        changed_keys: the keys that were set or removed in the YAML file
    """

    data: ImportedData
    case_file: Path
    change: TableChange
    changed_keys: list[str]


def import_data(
    file: Path,
    options: ImportOptions,
    choice: Choice | None = None,
    patients: PatientAnswer | None = None,
) -> Iterator[Update]:
    """Write or update the table of each data folder in a scenario or in a site's site.yaml.

    If a table is new, the YAML file is changed to read it. Its comments and other keys stay.

    Args:
        options: these win over the options of the first import, and over the file's keys
        choice, patients: see `update_cases`

    Raises:
        UsageError: E613 if the file names no data that need a table, E601 if it cannot be written
        DataError: the errors of `import_folder` and `update_cases`
    """
    values = expand_data_paths(read_document(file)).value
    SITE_SETTINGS.check(find_number(values), file)
    SCENARIO.check(find_scenario_number(values), file)
    sections = dict(_list_sections(values))
    if not sections:
        problem = "the file names no folder of pictures, volumes or DICOM files with labels"
        fix = "give a scenario of your own data, or a site's site.yaml"
        raise UsageError(codes.INVALID_OPTIONS, problem, where=str(file), fix=fix)
    for key_path, section in sections.items():
        yield _import_section(
            file, key_path, section, options, choice, patients, _list_columns(values)
        )


def _list_columns(values: _Section) -> list[str]:
    """Return the columns that a scenario uses as covariates or subgroups."""
    sections = {"covariates": values.get("model"), "subgroups": values.get("evaluate")}
    lists = (one.get(key) for key, one in sections.items() if isinstance(one, dict))
    return [str(name) for own in lists if isinstance(own, list | dict) for name in own]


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
    file: Path,
    key_path: tuple[str, ...],
    section: _Section,
    given: ImportOptions,
    choice: Choice | None,
    patients: PatientAnswer | None,
    columns: list[str],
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
    if given.has_field("label"):
        stated.setdefault("labels", None)
    if labels and is_imported(labels):
        recorded_root, recorded = read_recorded_options(labels)
        options = replace(recorded, **stated)
        # New files that have no label yet must not stop the update of an accepted reading.
        is_same = replace(options, copy_columns=recorded.copy_columns) == recorded
        read = import_folder if is_same else import_or_ask
        data = keep_named_columns(read(paths.get("path", recorded_root), options), options, columns)
        if data.use != recorded.source or options.has_targets != recorded.has_targets:
            problem = "the data now have another kind of labels than this table"
            fix = "give the table's task by --task, or start another scenario by `p2pftl new`"
            raise UsageError(codes.INVALID_OPTIONS, problem, where=str(labels), fix=fix)
        return Update(data, labels, update_cases(data, labels, options, choice, patients), [])
    if (removed := sorted(_LAYOUT_KEYS & {*section})) and not given.files:
        problem = f"a template has replaced the key {removed[0]}"
        fix = "add --files, as in '{label}/{patient}_{id}.png'"
        raise UsageError(codes.INVALID_OPTIONS, problem, where=str(file), fix=fix)
    options = replace(_read_options(section, labels), **stated)
    # The scenario's own table has already chosen the files.
    read = import_folder if labels and not stated else import_or_ask
    data = keep_named_columns(read(root, options), options, columns)
    case_file = name_case_file(data, file.with_name("-".join([file.stem, *key_path[1:][-1:]])))
    if not data.rows:
        raise UsageError(codes.INVALID_OPTIONS, "these data need no table", where=str(root))
    changes: dict[str, object] = dict.fromkeys({*_LAYOUT_KEYS, "site_by"} & {*section})
    if "block" in section and any(row.get("patient") for row in data.rows):
        changes["block"] = None
    if "path" not in paths:
        changes["path"] = os.path.relpath(root, file.resolve().parent)
    changes["annotations" if data.boxes else "manifest"] = case_file.name
    if key_path[0] == "data" and not section.get("structures"):
        missing = (key for key in ("structures", "complete", "exif") if not section.get(key))
        changes |= {key: data.keys[key] for key in missing if key in data.keys}
    text = decode_text(file.read_bytes()).text.replace("\r\n", "\n")
    for key, value in changes.items():
        text = set_key(text, key_path, key, value)
    change = update_cases(data, case_file, options, choice, patients)
    write_text(file.resolve(), text, file.stat().st_mode & 0o777)
    return Update(data, case_file, change, [*changes])


def _read_options(section: _Section, labels: Path | None) -> ImportOptions:
    """Translate the keys of a data source, including removed ones, into options."""
    use = section.get("use")
    targets = tuple(section.get("targets") or ())
    return ImportOptions(
        task="multilabel" if targets else _TASKS[use],
        labels=labels,
        label_columns=targets,
        site_column="scanner_model" if section.get("site_by") == "scanner" else None,
        classes=tuple(map(str, section.get("classes") or ())),
        source=use,
    )
