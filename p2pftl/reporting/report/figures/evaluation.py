"""Charts of a model on the test set: ROC, precision and recall, calibration, and FROC."""

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from p2pftl.core.utils.terminal_text import escape_control_characters, pluralize
from p2pftl.reporting.report.figures.figure import (
    BLUE,
    COLUMN_WIDTH,
    GREY,
    PALE,
    PALETTE,
    VERMILION,
    Charts,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes

LOCAL_BASELINE = "local training"
MAX_NAME_LENGTH = 30  # of a class in a legend
_CHANCE: dict[str, Any] = {"color": GREY, "linewidth": 0.9, "linestyle": ":"}


@dataclass(frozen=True)
class RateChart:
    """Curves of one rate against another, such as ROC or precision-recall curves.

    Attributes:
        curves: name -> (x values, y values)
        chance: y at x = 0 and x = 1 for random guessing, or None if it differs between the curves
        point: (x, y) at the threshold
    """

    curves: Mapping[str, Sequence[Sequence[float]]]
    labels: tuple[str, str]
    chance: tuple[float, float] | None
    point: tuple[float, float] | None
    size = (COLUMN_WIDTH, 60.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield "series", *self.labels
        for name, (xs, ys) in self.curves.items():
            yield from ((name, x, y) for x, y in zip(xs, ys, strict=True))
        if self.point:
            yield "at the threshold", *self.point

    def draw(self, axes: Axes) -> None:
        for number, (name, curve) in enumerate(self.curves.items()):
            style: dict[str, Any] = {"c": PALETTE[number], "lw": 1.6, "zorder": 3}
            if name == LOCAL_BASELINE:
                style = {"c": VERMILION, "lw": 1.1, "ls": "--"}
            label = name if len(name) <= MAX_NAME_LENGTH else f"{name[:MAX_NAME_LENGTH]}…"
            axes.plot(*curve, label=f" {label}", **style)  # an underscore would hide the label
        if self.point:
            axes.plot(
                *self.point, "o", c=BLUE, mec="white", ms=7, zorder=4, label="at the threshold"
            )
        if self.chance:
            axes.plot((0, 1), self.chance, label="guessing", **_CHANCE)
        _label_unit_square(axes, *self.labels)


@dataclass(frozen=True)
class CalibrationChart:
    """Reliability diagram of the observed frequency against the predicted probability.

    Attributes:
        bins: for each bin, the mean probability, the number of cases, the observed frequency, and
            the two confidence limits (None if unknown)
        cases: plural name of the counted unit, such as "images"
    """

    bins: Sequence[Sequence[Any]]
    labels: tuple[str, str]
    cases: str = "images"
    size = (COLUMN_WIDTH, 60.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield "probability", self.cases, "observed", "low", "high"
        yield from self.bins

    def draw(self, axes: Axes) -> None:
        stated, images, observed, lows, highs = zip(*self.bins, strict=True)
        axes.plot((0, 1), (0, 1), label="perfect calibration", **_CHANCE)
        axes.plot(stated, observed, "o-", c=BLUE, lw=1, ms=4, label="observed, 95 % interval")
        # A bin with a single patient has no interval, so draw the full range from 0 to 1.
        highs = tuple(1 if high is None else high for high in highs)
        axes.vlines(stated, [low or 0 for low in lows], highs, BLUE, lw=1, alpha=0.6)
        counts = axes.secondary_xaxis("top")
        counts.set_ticks(stated, [f"{count:.0f}" if count >= 1 else "<1" for count in images])
        counts.set_xlabel(self.cases, color=GREY)
        counts.spines["top"].set_visible(False)
        counts.tick_params(length=0, labelcolor=GREY)
        _label_unit_square(axes, *self.labels)


@dataclass(frozen=True)
class FrocChart:
    """Free-response ROC (FROC) chart of sensitivity against false positives.

    Attributes:
        curve, local: points of this model and of the local-only baseline. Each has the false
            positives, the sensitivity and the two confidence limits (None if unknown).
        point: (false positives, sensitivity) at the threshold
        unit: whether false positives are counted per "image" or per "scan"
    """

    curve: Sequence[Sequence[Any]]
    local: Sequence[Sequence[Any]]
    point: tuple[float, float]
    unit: str
    size = (COLUMN_WIDTH, 60.0)

    def list_rows(self) -> Iterator[Sequence[object]]:
        yield "series", f"false positives per {self.unit}", "sensitivity", "low", "high"
        yield from (("this model", *point) for point in self.curve)
        yield from ((LOCAL_BASELINE, *point) for point in self.local)
        yield "at the threshold", *self.point, None, None

    def draw(self, axes: Axes) -> None:
        rates, values, lows, highs = zip(*self.curve, strict=True)
        axes.plot(rates, values, c=BLUE, lw=1.6, zorder=3, label="sensitivity")
        if None not in lows:
            axes.fill_between(rates, lows, highs, color=PALE, lw=0, label="95 % interval")
        if self.local:
            local = [point[1] for point in self.local]
            axes.plot(rates, local, c=VERMILION, lw=1.1, ls="--", label=LOCAL_BASELINE)
        if rates[0] <= self.point[0] <= rates[-1]:
            style: dict[str, Any] = {"c": BLUE, "mec": "white", "ms": 7, "zorder": 4}
            axes.plot(*self.point, "o", label="at the threshold", **style)
        axes.set_xscale("log", base=2)
        axes.xaxis.set_major_formatter(lambda x, _: f"{x:g}" if x >= 1 else f"1/{1 / x:g}")
        axes.set(
            xlabel=f"false positives per {self.unit}", ylabel="sensitivity", ylim=(-0.035, 1.035)
        )
        axes.grid()


def list_detector_charts(detector: Mapping[str, Any]) -> Charts:
    """Yield the FROC chart for the `evaluation.detector` entry of a run summary."""
    baseline = detector.get("local_baseline", {})
    if (scans := detector.get("by_scan")) and scans["froc"]:
        point = scans["false_positives"][0], scans["found"][0]
        local = baseline.get("by_scan", {}).get("froc", ())
        yield "froc", "FROC curve", FrocChart(scans["froc"], local, point, "scan")
    elif detector["froc"]:
        point = detector["all"]["false_positives"][0], detector["all"]["found"][0]
        local = baseline.get("froc", ())
        yield "froc", "FROC curve", FrocChart(detector["froc"], local, point, "image")


def list_classifier_charts(classifier: Mapping[str, Any]) -> Charts:
    """Yield ROC, precision-recall and calibration charts for a classifier's evaluation."""
    positive = classifier["positive_class"]
    scores = classifier["by_image"]
    name = escape_control_characters(positive or "")
    entries = {escape_control_characters(k): one for k, one in classifier["classes"].items()}
    roc_point = recall_point = chance = None
    # With a positive class, plot only that class and compare it with the local-only baseline.
    if positive is not None:
        local = classifier.get("local_baseline", {}).get("classes", {}).get(positive)
        entries = {"this run": entries[name], **({LOCAL_BASELINE: local} if local else {})}
        chance = (entries["this run"]["images"] / scores["images"],) * 2
    if positive is not None and scores["auroc"]:
        roc_point = 1 - scores["specificity"][0], scores["sensitivity"][0]
        recall_point = scores["ppv"] and (scores["sensitivity"][0], scores["ppv"][0])
    roc_title = "ROC curve within sites" if classifier.get("within_sites") else "ROC curve"
    whose = f"for {name}" if name else "of each class against the rest"
    for key, title, labels, guess, point in (
        ("roc", roc_title, ("1 − specificity", "sensitivity"), (0.0, 1.0), roc_point),
        ("precision_recall", "Precision and recall", ("sensitivity (recall)", "PPV (precision)"),
         chance, recall_point),
    ):  # fmt: skip
        if curves := {label: entry[key] for label, entry in entries.items() if key in entry}:
            yield key, f"{title} {whose}", RateChart(curves, labels, guess, point)
    labels = (f"predicted probability of {name}", f"observed frequency of {name}")
    if not name:
        labels = "probability of the predicted class", "observed accuracy"
    cases = pluralize(classifier.get("unit", "image"))
    yield "calibration", "Calibration", CalibrationChart(classifier["calibration"], labels, cases)


def _label_unit_square(axes: Axes, x_label: str, y_label: str) -> None:
    axes.set_xlabel(textwrap.fill(x_label, 60, max_lines=2, placeholder="…"))
    axes.set_ylabel(textwrap.fill(y_label, 30, max_lines=2, placeholder="…"))
    axes.set(xlim=(-0.025, 1.025), ylim=(-0.035, 1.035))
    axes.grid()
