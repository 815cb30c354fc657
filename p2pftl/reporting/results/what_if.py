"""The result of `p2pftl what-if`, and the tolerances that follow from it."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import takewhile
from typing import Any

from p2pftl import __version__
from p2pftl.core.findings import Finding
from p2pftl.core.formats.runs import EVALUATION
from p2pftl.core.intervals import Interval
from p2pftl.scanner.qa.verdicts import QaLimits

Rates = Mapping[str, Interval | None]
"""Sensitivity and specificity, by name; empty without labels."""


@dataclass(frozen=True)
class Outcome:
    """The effect of one change of the scan settings on a model.

    Attributes:
        setting: "dose", "hu_offset", "kernel", or "combined"
        value: the setting's new value
        change: the change in words
        flips: share of all decisions that differ from those on the stored images
        changed_images: number of images that the change altered
        is_stress_test: whether the size of the change rests on no measurement. The flips then show
            that the model is sensitive, but do not predict those of a real change.
    """

    setting: str
    value: float | str
    change: str
    flips: Interval
    changed_images: int
    rates: Rates
    is_stress_test: bool = False

    @property
    def kind(self) -> str:
        return "stress test" if self.is_stress_test else "prediction"


@dataclass(frozen=True)
class Tolerance:
    """How far a setting may move in one direction. All values are those of the setting.

    Attributes:
        tolerated: the largest change that was tried and, like all smaller ones, flips few enough
            decisions. It is the unchanged value if the smallest change flips too many.
        exceeded: the smallest change that flips too many decisions, or None
        is_certain: whether the confidence intervals up to `tolerated` are low enough too
        qa_limit: the change at which a phantom scan fails
        limit: the smaller change of `tolerated` and `qa_limit`
    """

    setting: str
    tolerated: float
    exceeded: float | None
    is_certain: bool
    qa_limit: float
    limit: float


@dataclass(frozen=True)
class WhatIfResult:
    """How a model's decisions change with the scan settings.

    Attributes:
        model: the run, twin and digest from the model's card
        unit: what one decision is about, such as "image" or "study"
        patients: number of patients, or None if the data name none
        rates: the scores on the stored images
        max_flips: the share of flipped decisions that is tolerated
        previews: PNG files of an image before and after, by `Outcome.change`
        findings: why changes are stress tests, or less exact
    """

    model: Mapping[str, object]
    is_synthetic: bool
    images: int
    cases: int
    unit: str
    patients: int | None
    rates: Rates
    outcomes: Sequence[Outcome]
    max_flips: float
    qa_limits: QaLimits
    notes: Sequence[str]
    previews: Mapping[str, tuple[bytes, bytes]] = field(default_factory=dict, repr=False)
    findings: Sequence[Finding] = ()

    def select(self, setting: str) -> list[Outcome]:
        """Return the outcomes of changing one setting alone."""
        return [outcome for outcome in self.outcomes if outcome.setting == setting]

    def list_tolerances(self) -> Iterator[Tolerance]:
        """Yield the tolerance for a lower dose and for offsets of each sign, from predictions."""
        qa = self.qa_limits
        qa_dose = 1 / (1 + qa.sd_share) ** 2  # at which quantum noise reaches its limit
        for setting, start, qa_limit in (
            ("dose", 1.0, qa_dose),
            ("hu_offset", 0.0, -qa.mean_hu),
            ("hu_offset", 0.0, qa.mean_hu),
        ):
            if tolerance := self._find_tolerance(setting, start, qa_limit):
                yield tolerance

    def list_rows(self) -> list[dict[str, object]]:
        """Return a flat row for the stored images, and one for each change."""
        rows = []
        for one in (Outcome("", "", "as stored", (0.0, None, None), 0, self.rates), *self.outcomes):
            row: dict[str, object] = {
                "change": one.change,
                "setting": one.setting,
                "value": one.value,
                "is_stress_test": one.is_stress_test,
            }
            for name, interval in {"flips": one.flips, **one.rates}.items():
                columns = name, f"{name}_low", f"{name}_high"
                row.update(zip(columns, interval or (None,) * 3, strict=True))
            rows.append(row)
        return rows

    def to_document(self) -> dict[str, Any]:
        """Return the content of what-if.json, which holds no images."""
        document = EVALUATION.stamp({"version": __version__, **asdict(self)})
        del document["previews"]
        return document | {"tolerances": [asdict(one) for one in self.list_tolerances()]}

    def _find_tolerance(self, setting: str, start: float, qa_limit: float) -> Tolerance | None:
        def measure(value: float) -> float:
            return (value - start) / (qa_limit - start)

        flips = {
            float(one.value): one.flips for one in self.select(setting) if not one.is_stress_test
        }
        tried = sorted((value for value in flips if measure(value) > 0), key=measure)
        if not tried:
            return None
        passed = [*takewhile(lambda value: flips[value][0] <= self.max_flips, tried)]
        tolerated = passed[-1] if passed else start
        exceeded = tried[len(passed)] if passed != tried else None
        is_certain = all((flips[value][2] or 1.0) <= self.max_flips for value in passed)
        limit = min(tolerated, qa_limit, key=measure)
        return Tolerance(setting, tolerated, exceeded, is_certain, qa_limit, limit)
