"""Read paths by a template such as `{split}/{label}/{patient}_{id}.png`, as Snakemake does.

A template matches a whole path below the data folder. A field or `*` matches text within one name,
and `**/` any number of folders. A field that occurs twice has one value. `{id,[0-9]+}` restricts a
field by a regular expression. `{id2}`, `{id3}` and so on are further ids. `{id-1}` matches a
number that is one lower than the id.
"""

import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.data.cells import normalize_id
from p2pftl.data.grouping import group_by
from p2pftl.data.path_names import SPLIT_WORD, find_matching_word

Fields = dict[str, str]
COLUMN_FIELDS = ("label", "patient", "site", "split")
"""The fields that fill the column of their name. The ids only pair masks with their files."""

_EXACT_FIELDS = ("label", "patient", "site")  # a split is the word train, val or test in its match
_PART = re.compile(r"(\{(?:[^{}]|\{[\d,]+\})*\}|\*\*/|\*)")
_FIELD = re.compile(rf"\{{(id\d*|{'|'.join(COLUMN_FIELDS)})([+-]\d+)?(?:,(.+))?\}}")
_LAST_NUMBER = re.compile(r"[0-9]{1,18}(?=\D*$)")


def match_paths(
    template: str, root: Path, paths: Iterable[Path], option: str
) -> dict[Path, Fields]:
    """Return the paths in `root` that match a template, each with the values of its fields.

    Args:
        option: the name of the option that gave the template, for errors

    Raises:
        UsageError: E613 for an invalid template
        DataError: E335 if the fields can divide a path in several ways, or for an unknown split
    """
    restricted = template.replace("{split}", "{split,[^/]*?(?i:train|val|test)[^/]*?}")
    longest = _compile(restricted, "", option)
    shortest = _compile(restricted, "?", option)
    with_any_split = _compile(template, "", option)
    parts = filter(None, map(_FIELD.fullmatch, _PART.split(template)))
    shifts = {field[1]: int(field[2]) for field in parts if field[2] and int(field[2])}
    matched = {}
    for path in paths:
        text = path.relative_to(root).as_posix()
        if not (match := longest.fullmatch(text) or with_any_split.fullmatch(text)):
            continue
        fields = match.groupdict()
        other = shortest.fullmatch(text) or match
        if unclear := [
            name for name in _EXACT_FIELDS if name in fields and match[name] != other[name]
        ]:
            problem = f"in some paths, {{{unclear[0]}}} could match a longer or a shorter part"
            fix = "write out the text around it, or restrict a field, as in {id,[0-9]+}"
            raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=option, fix=fix)
        if "split" in fields:
            fields["split"] = find_matching_word(fields["split"], SPLIT_WORD)
        if fields.get("split") == "":
            problem = "in some paths, {split} matches a name that is not train, val or test"
            fix = "write * in its place, or restrict it, as in {split,train|test}"
            raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=option, fix=fix)
        matched[path] = fields | {name: _shift(fields[name], -n) for name, n in shifts.items()}
    return matched


def pair_by_fields(
    files: Mapping[Path, Fields], masks: Mapping[Path, Fields]
) -> dict[Path, list[Path]]:
    """Give each file the masks that agree with it in all fields that both templates have.

    Numbers agree whatever their leading zeros.

    Raises:
        DataError: E335 if these fields do not tell the files apart, or pair none
    """
    shared = sorted(next(iter(files.values())).keys() & next(iter(masks.values())).keys())
    owners = group_by(files, lambda file: tuple(_strip_zeros(files[file][key]) for key in shared))
    pairs: dict[Path, list[Path]] = {file: [] for file in files}
    for mask, fields in masks.items():
        found = owners.get(tuple(_strip_zeros(fields[key]) for key in shared), [])
        if found[1:]:
            problem = (
                f"a mask fits {len(found):,} files, which agree in the fields of both templates"
            )
            fix = "put a field, such as {id} or {id2}, in both templates for each part that varies"
            raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where="--masks", fix=fix)
        for file in found:
            pairs[file].append(mask)
    if not any(pairs.values()):
        problem = "no mask agrees with a file in the fields of both templates"
        fix = "write out the text in which their names differ, as in {id}_mask.png"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where="--masks", fix=fix)
    return pairs


def _shift(text: str, step: int) -> str:
    return _LAST_NUMBER.sub(lambda number: str(int(number[0]) + step), text)


def _strip_zeros(text: str) -> str:
    return re.sub(r"(?<![0-9])0+(?=[0-9])", "", normalize_id(text))


def _compile(template: str, laziness: str, option: str) -> re.Pattern[str]:
    """Translate a template into a regular expression. `laziness` is "?" for the shortest match."""
    wildcards = {"*": f"[^/]*{laziness}", "**/": f"(?:[^/]+/)*{laziness}"}
    expression = ""
    for part in _PART.split(template.removeprefix("./").rstrip("/")):
        field = _FIELD.fullmatch(part)
        if field and f"(?P<{field[1]}>" in expression:
            expression += f"(?P={field[1]})"
        elif field:
            expression += f"(?P<{field[1]}>{field[3] or '[^/]+' + laziness})"
        elif {"{", "}"} & {*part}:
            problem = f"the template has an unknown field or a stray brace in {part}"
            fix = "use {id}, {label}, {patient}, {site} and {split}, or * for any other text"
            raise UsageError(codes.INVALID_OPTIONS, problem, where=option, fix=fix)
        else:
            expression += wildcards.get(part) or re.escape(part)
    try:
        return re.compile(expression)
    except re.error, OverflowError:
        problem = "the restriction of a field is not a regular expression"
        raise UsageError(codes.INVALID_OPTIONS, problem, where=option) from None
