"""The share of a model's decisions that flip as one scan setting changes."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from p2pftl.reporting.report.figures.figure import BLUE, COLUMN_WIDTH, GREY, VERMILION
from p2pftl.reporting.results.what_if import WhatIfResult

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_LABELS = {"dose": "share of the present dose", "hu_offset": "offset, HU", "kernel": "new kernel"}
_UNCHANGED = {"dose": 1.0, "hu_offset": 0.0}


@dataclass(frozen=True)
class FlipChart:
    """Flipped decisions against one setting, with the tolerated share and the QA limits."""

    result: WhatIfResult
    setting: str
    size = (COLUMN_WIDTH, 55.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield self.setting, "flips", "low", "high"
        yield from ((one.value, *one.flips) for one in self.result.select(self.setting))

    def draw(self, axes: Axes) -> None:
        result = self.result
        points = {one.value: one.flips for one in result.select(self.setting)}
        is_curve = self.setting in _UNCHANGED
        if is_curve:
            points[_UNCHANGED[self.setting]] = 0.0, None, None
            points = dict(sorted(points.items()))
        values = np.array([*points])
        flips, low, high = 100 * np.array([*points.values()], float).T
        stressed = [one.value for one in result.select(self.setting) if one.is_stress_test]
        axes.plot(values, flips, "o-" if is_curve else "o", c=BLUE, ms=4, clip_on=False)
        axes.vlines(values, low, high, color=BLUE, lw=0.8)
        if stressed:
            heights = [100 * points[value][0] for value in stressed]
            axes.plot(
                stressed,
                heights,
                "o",
                c=BLUE,
                mfc="white",
                ms=5,
                zorder=3,
                clip_on=False,
                label="stress test",
            )
        if len(stressed) < len(result.select(self.setting)):
            limit = 100 * result.max_flips
            axes.axhline(limit, c=VERMILION, ls="--", lw=1, label="tolerated flips")
        for tolerance in result.list_tolerances():
            if tolerance.setting == self.setting:
                axes.axvline(tolerance.qa_limit, c=GREY, ls=":", lw=1, label="QA limit")
        # All charts share one scale, so that the settings can be compared.
        top = max(
            0.01, result.max_flips, *(one.flips[2] or one.flips[0] for one in result.outcomes)
        )
        axes.set(xlabel=_LABELS[self.setting], ylabel="decisions that flip, %", ylim=(0, 110 * top))
        axes.grid(axis="y")
