"""Find a template that matches some paths, which is the reverse of `templates`."""

import re
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path

from p2pftl.data.volumes.formats import get_suffix

FieldValues = dict[str, Sequence[str]]
"""The value of each field in each path."""
_WHOLE_TOKEN = r"(?<![^\W\d_](?=[^\W\d_]))(?<!\d(?=\d))"
TOKEN = re.compile(r"\{\w+\}|\(\d+\)|[^\W\d_]+|\d+|.")


def generalise_paths(paths: Sequence[str], values: FieldValues, *, is_mask: bool) -> str:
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


def _generalise_name(texts: Sequence[str], values: FieldValues, is_mask: bool) -> str:
    """Keep the common beginning and end of some names, and put a field or * between them."""
    if len({*texts}) == 1:
        return texts[0]
    tokens = [TOKEN.findall(text) for text in texts]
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
