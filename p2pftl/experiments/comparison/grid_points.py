"""Parse the grid of a sweep, and name its points."""

import hashlib
from collections.abc import Iterable

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.scenario.load import (
    MAX_NAME_LENGTH,
)


def format_grid_point(point: Iterable[tuple[str, object]]) -> str:
    """Format key-value pairs as in "rounds 4, training.lr 0.1"."""
    return ", ".join(f"{key} {value}" for key, value in point)


def format_grid_settings(point: Iterable[Iterable[tuple[str, str]]]) -> list[str]:
    """Return a point of a grid as KEY=VALUE settings."""
    return [f"{key}={value}" for step in point for key, value in step]


def name_grid_point(point: Iterable[Iterable[tuple[str, str]]]) -> str:
    """Return the folder name of a grid point. A long name is truncated and ends with a hash."""
    name = "_".join(
        f"{key.rpartition('.')[2]}-{_format_folder_part(value)}"
        for step in point
        for key, value in step
    )
    if len(name) <= MAX_NAME_LENGTH:
        return name
    return f"{name[: MAX_NAME_LENGTH - 7]}-{hashlib.sha256(name.encode()).hexdigest()[:6]}"


def parse_grid_axis(text: str) -> list[list[tuple[str, str]]]:
    """Parse a --grid axis into its steps, each a list of (key, value) pairs.

    Raises:
        UsageError: E613 if the axis cannot be parsed
    """
    key, values = _split_grid_axis(text)
    keys = [part.strip() for part in key.split(",")]
    if len(keys) == 1:
        return [[(key, value)] for value in values]
    steps = [
        _split_at_commas(value[1:-1]) if value[0] + value[-1] == "[]" else [] for value in values
    ]
    if not all(keys) or any(len(step) != len(keys) for step in steps):
        raise UsageError(
            codes.INVALID_OPTIONS,
            f"--grid {text}: {len(keys)} keys change together, so every value must be a list of"
            f" {len(keys)} items, one for each key",
            fix="for example --grid rounds,training.epochs=[10,1],[5,2]",
        )
    return [list(zip(keys, step, strict=True)) for step in steps]


def _split_grid_axis(text: str) -> tuple[str, list[str]]:
    """Split "key=1,{use: x, k: 2}" into the key and its values."""
    key, equals, rest = text.partition("=")
    values = _split_at_commas(rest)
    if not equals or not key.strip() or not all(values):
        raise UsageError(
            codes.INVALID_OPTIONS,
            f"--grid {text} is not KEY=VALUE,VALUE",
            fix="for example --grid data.split.alpha=0.1,0.3,1",
        )
    return key.strip(), values


def _split_at_commas(text: str) -> list[str]:
    """Split text at the commas that are outside brackets and braces."""
    parts = [""]
    depth = 0
    for character in text:
        if character in "[{":
            depth += 1
        elif character in "]}":
            depth -= 1
        if character == "," and depth == 0:
            parts.append("")
        else:
            parts[-1] += character
    return [part.strip() for part in parts]


def format_grid_value(text: str) -> str:
    """Format a grid value for display: "{use: ring, k: 2}" becomes "ring, k 2"."""
    inner = text.strip("{}").replace(":", "") if text.startswith("{") else text
    return inner.removeprefix("use ").strip()


def _format_folder_part(text: str) -> str:
    value = format_grid_value(text)
    if value.startswith("-"):  # otherwise -4 and 4 would get the same name
        value = f"minus{value[1:]}"
    allowed = "".join(
        character if character.isalnum() or character in "._" else " " for character in value
    )
    return "-".join(allowed.split()) or "x"
