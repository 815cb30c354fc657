"""Name the points and list the axes of the grid of a sweep."""

from __future__ import annotations

from collections.abc import Iterable

from p2pftl.comparison.run_matrix import Variant


def list_grid_axes(points: Iterable[Variant]) -> dict[str, list[str]]:
    """Return the values of each axis by its key, in the order of the points."""
    axes: dict[str, list[str]] = {}
    for key, value in dict.fromkeys(pair for point in points for pair in point.grid_point):
        axes.setdefault(key, []).append(value)
    return axes


def format_grid_point(point: Iterable[tuple[str, object]]) -> str:
    """Return pairs of key and value as "rounds 4, training.lr 0.1"."""
    return ", ".join(f"{key} {value}" for key, value in point)
