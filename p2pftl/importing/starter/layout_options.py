"""Express the importer's guess as the options with which the user could have stated it."""

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import takewhile
from pathlib import Path

from p2pftl.core.errors import DataError, UsageError
from p2pftl.data.manifest import ORIGIN_COLUMNS
from p2pftl.data.path_names import SPLIT_WORD, find_matching_word
from p2pftl.data.volumes.formats import get_suffix
from p2pftl.importing.imported_data import ImportedData
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.recognition import import_folder

_Values = dict[str, Sequence[str]]
"""The value of each field in each path."""
_WHOLE_TOKEN = r"(?<![^\W\d_](?=[^\W\d_]))(?<!\d(?=\d))"
_TOKEN = re.compile(r"\{\w+\}|\(\d+\)|[^\W\d_]+|\d+|.")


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
    files = _generalise([row["file"] for row in data.rows], values, is_mask=False)
    pairs = [(k, m) for k, row in enumerate(data.rows) for m in row.get("mask", "").split(";") if m]
    masks = None
    if pairs and "mask" not in data.stated:
        of_masks: _Values = {name: [own[k] for k, _ in pairs] for name, own in values.items()}
        masks = _generalise([mask for _, mask in pairs], of_masks, is_mask=True)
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
    template = _generalise([row["file"] for row in data.rows], values, is_mask=False)
    return shlex.quote(template) if re.search(r"\{patient\}(?![*{])", template) else ""


def _list_cases(data: ImportedData) -> list[list[str]]:
    columns = ("file", "mask", "mask_names", "label", *ORIGIN_COLUMNS)
    return sorted([row.get(name, "") for name in columns] for row in data.rows)


def _list_known_values(data: ImportedData) -> _Values:
    """Return the labels, sites and splits that were read from the folders, as they are written."""
    values: _Values = {}
    for name in ("label", "site", "split"):
        cells = [row.get(name, "") for row in data.rows]
        if name == "split":
            words = (_TOKEN.findall(os.path.dirname(row["file"]))[::-1] for row in data.rows)
            splits = ((one for one in own if find_matching_word(one, SPLIT_WORD)) for own in words)
            cells = [cell and next(own, "") for cell, own in zip(cells, splits, strict=True)]
        if all(cells) and name not in data.stated:
            values[name] = cells
    return values


def _generalise(paths: Sequence[str], values: _Values, *, is_mask: bool) -> str:
    """Return a template for some paths. A varying part of a file becomes a new id in `values`."""
    suffixes = [path[len(path) - len(_get_extension(path)) :] for path in paths]
    parts = [path.removesuffix(end).split("/") for path, end in zip(paths, suffixes, strict=True)]
    depth = min(map(len, parts))
    names = ["**"] if depth < max(map(len, parts)) else []
    for level in range(-depth, 0):
        texts = [own[level] for own in parts]
        for name, own in values.items():
            replaced = [_insert_field(*pair, name) for pair in zip(texts, own, strict=True)]
            texts = replaced if all(f"{{{name}}}" in text for text in replaced) else texts
        pieces = zip(*(re.split(r"(\{\w+\})", text) for text in texts), strict=False)
        names.append("".join(_generalise_name(own, values, is_mask) for own in pieces))
    return "/".join(names) + (suffixes[0] if len({*suffixes}) == 1 else ".*")


def _generalise_name(texts: Sequence[str], values: _Values, is_mask: bool) -> str:
    """Keep the common beginning and end of some names, and put a field or * between them."""
    if len({*texts}) == 1:
        return texts[0]
    tokens = [_TOKEN.findall(text) for text in texts]
    start = _count_common(tokens)
    end = _count_common([own[start:][::-1] for own in tokens])
    middles = ["".join(own[start : len(own) - end]) for own in tokens]
    wildcard = "*"
    if all(middles) and not is_mask:
        number = 1 + sum(name.startswith("id") for name in values)
        name = f"id{number}".removesuffix("1")
        values[name] = middles
        wildcard = f"{{{name}}}"
    first = tokens[0]
    return "".join([*first[:start], wildcard, *first[len(first) - end :]])


def _count_common(names: Sequence[Sequence[str]]) -> int:
    """Count the leading tokens that all names share."""
    return len([*takewhile(lambda column: len({*column}) == 1, zip(*names, strict=False))])


def _insert_field(text: str, value: str, name: str) -> str:
    """Replace the first occurrence of a value that cuts no word or number by its field."""
    padded = f"0*{int(value)}" if value.isdecimal() else re.escape(value)
    expression = rf"(?<!\{{){_WHOLE_TOKEN}{padded}{_WHOLE_TOKEN}(?!\}})"
    return re.sub(expression, f"{{{name}}}", text, count=1, flags=re.IGNORECASE)


def _get_extension(path: str) -> str:
    """Return the extension of a file, or "" for a folder such as a DICOM UID."""
    suffix = get_suffix(Path(path))
    return suffix if re.fullmatch(r"(\.[a-z][a-z0-9]{1,3})+", suffix) else ""
