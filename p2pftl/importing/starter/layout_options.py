"""Express the importer's guess as the options with which the user could have stated it."""

import os
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from p2pftl.core.errors import DataError, UsageError
from p2pftl.data.manifest import ORIGIN_COLUMNS
from p2pftl.data.path_names import SPLIT_WORD, find_matching_word
from p2pftl.importing.imported_data import ImportedData
from p2pftl.importing.layouts.generalisation import TOKEN, FieldValues, generalise_paths
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.recognition import import_folder


def describe_layout(data: ImportedData, options: ImportOptions) -> Iterator[tuple[str, str]]:
    """Yield the lines about the inputs and the masks, each with a template and one real path."""
    if not data.rows or data.id_column != "file":
        return
    stated = options if options.files else find_layout_options(data, options)
    row = next((row for row in data.rows if row.get("mask")), data.rows[0])
    mask = row.get("mask", "").partition(";")[0]
    for topic, template, path in (
        ("files", stated.files, row["file"]),
        ("masks", stated.masks, mask),
    ):
        if template:
            yield topic, f"--{topic} {shlex.quote(template)}  as in {path}"
        elif path:
            yield topic, "the data folder itself" if path == "." else f"as in {path}"


def find_layout_options(data: ImportedData, options: ImportOptions) -> ImportOptions:
    """Return the options with templates that give the same rows, or unchanged if none is found."""
    values = _list_known_values(data)
    files = generalise_paths([row["file"] for row in data.rows], values, is_mask=False)
    pairs = [(k, m) for k, row in enumerate(data.rows) for m in row.get("mask", "").split(";") if m]
    masks = None
    if pairs and "mask" not in data.stated:
        of_masks: FieldValues = {name: [own[k] for k, _ in pairs] for name, own in values.items()}
        masks = generalise_paths([mask for _, mask in pairs], of_masks, is_mask=True)
    stated = replace(options, files=files, masks=masks, labels=None if masks else options.labels)
    with suppress(DataError, UsageError):
        if _list_cases(import_folder(data.path, stated)) == _list_cases(data):
            return stated
    return options


def suggest_patient_template(data: ImportedData) -> str:
    """Return a template whose {patient} matches the guessed groups, or "" if none is found."""
    values = {
        **_list_known_values(data),
        "patient": [row.get("split_group", "") for row in data.rows],
    }
    template = generalise_paths([row["file"] for row in data.rows], values, is_mask=False)
    return shlex.quote(template) if re.search(r"\{patient\}(?![*{])", template) else ""


def _list_cases(data: ImportedData) -> list[list[str]]:
    columns = ("file", "mask", "mask_names", "label", *ORIGIN_COLUMNS)
    return sorted([row.get(name, "") for name in columns] for row in data.rows)


def _list_known_values(data: ImportedData) -> FieldValues:
    """Return the labels, sites and splits that were read from the folders, as they are written."""
    values: FieldValues = {}
    for name in ("label", "site", "split"):
        cells = [row.get(name, "") for row in data.rows]
        if name == "split":
            words = (TOKEN.findall(os.path.dirname(row["file"]))[::-1] for row in data.rows)
            splits = ((one for one in own if find_matching_word(one, SPLIT_WORD)) for own in words)
            cells = [cell and next(own, "") for cell, own in zip(cells, splits, strict=True)]
        if all(cells) and name not in data.stated:
            values[name] = cells
    return values
