"""The intensity histograms of the twins' images."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from p2pftl.data.sources.profiles import BINS, RANGES
from p2pftl.reporting.report.figures.figure import PAGE_WIDTH, PALETTE, Charts
from p2pftl.reporting.results.profiles import Profiles

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_LINES = ("-", "--", ":", "-.")


@dataclass(frozen=True)
class HistogramChart:
    """Pixel intensity histograms from the twins' data profiles, with one line per twin."""

    histograms: Mapping[str, Sequence[float]]
    unit: str
    size = (PAGE_WIDTH, 50.0)

    @property
    def bin_centres(self) -> list[float]:
        return [*map(float, np.linspace(*RANGES[self.unit], 2 * BINS + 1)[1::2])]

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield self.unit, *self.histograms
        yield from zip(self.bin_centres, *self.histograms.values(), strict=True)

    def draw(self, axes: Axes) -> None:
        for number, (name, shares) in enumerate(self.histograms.items()):
            turn, colour = divmod(number, len(PALETTE))
            line = _LINES[turn % len(_LINES)]
            percent = 100 * np.array(shares)
            axes.plot(self.bin_centres, percent, line, c=PALETTE[colour], lw=1.2, label=f" {name}")
        label = "CT number, HU" if self.unit == "HU" else "grey level"
        axes.set(xlabel=label, ylabel="% of pixels", xlim=RANGES[self.unit], ylim=(0, None))
        axes.grid()


def list_intensity_charts(profiles: Profiles) -> Charts:
    """Yield the intensity chart for the twins whose data profile has a histogram."""
    for unit in RANGES:
        if found := {n: p.histogram for n, p in profiles.items() if p.histogram and p.unit == unit}:
            yield "intensities", "Intensities of each twin's images", HistogramChart(found, unit)
