"""Do rescanned slices, and a model's decisions on them, match real reconstructions?"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from matplotlib.axes import Axes

from p2pftl.reporting.report.figures.figure import COLUMN_WIDTH, GREY, PALETTE, Chart
from p2pftl.reporting.results.table import Table
from studies.study import Results, Study, Variants


@dataclass(frozen=True)
class ShiftChart:
    """The predicted change of each patch's score against the real change."""

    conversions: Variants
    size = (COLUMN_WIDTH, 75.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        for name, one in self.conversions.items():
            yield name, *one["real_shifts"], *one["predicted_shifts"]

    def draw(self, axes: Axes) -> None:
        for colour, (name, one) in zip(PALETTE, self.conversions.items(), strict=False):
            axes.scatter(one["real_shifts"], one["predicted_shifts"], 5, colour, label=name)
        axes.axline((0, 0), slope=1, c=GREY, lw=0.6)
        axes.set(xlabel="real change of the log odds", ylabel="predicted change")


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    from p2pftl.learning.torch_setup import prepare_torch

    prepare_torch()  # before anything imports torch
    from studies.rescan import measurement

    return measurement.measure(scenarios, out)


def build_tables(results: Results) -> dict[str, Table]:
    pixels = []
    flips = []
    for name, one in results["kernels"].items():
        pixels.append([name, f"{one['difference']:.1f}", f"{one['error']:.1f}"])
        shares = (f"{100 * one[key]:.1f}" for key in ("real_flips", "predicted_flips"))
        flips.append([name, len(one["real_shifts"]), *shares, f"{one['correlation']:.2f}"])
    noise = [
        [name, one["slices"], "{1:.2f} ({0:.2f} to {2:.2f})".format(*one["ratios"])]
        for name, one in results["dose"].items()
    ]
    return {
        "pixels": Table(["conversion", ">before, HU", ">after, HU"], pixels),
        "flips": Table(["change", ">patches", ">real flips", ">predicted", ">correlation"], flips),
        "dose": Table(["images", ">slices", ">rise of the noise: median (range)"], noise),
    }


def build_panels(results: Results) -> list[Chart]:
    return [ShiftChart(results["kernels"])]


STUDY = Study({}, build_tables, build_panels, measure, pictures=("rescan-slices.png",))
