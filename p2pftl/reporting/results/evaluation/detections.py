"""Evaluate detectors: FROC analysis and average precision, with 95 % intervals over patients."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from p2pftl.core.intervals import (
    Bools,
    Estimate,
    Floats,
    Integers,
    estimate_mean,
    estimate_proportion,
)
from p2pftl.data.boxes import BoxCohort, join_findings, measure_diameters
from p2pftl.learning.tasks.box_metrics import (
    FROC_RATES,
    IOUS,
    PRECISION_IOUS,
    Detections,
    Matches,
    match_detections,
)
from p2pftl.learning.tasks.thresholds import Threshold
from p2pftl.reporting.results.evaluation.predictions import (
    Estimates,
    list_intervals,
    list_largest_subgroups,
)

CURVE_RATES = tuple(2 ** (step / 4) for step in range(-16, 13))  # they include FROC_RATES
SIZE_LIMITS = (0, 6, 8, 15, 30, 60, 120, math.inf)  # in mm, the first are those of Lung-RADS
_SLOPE_FACTOR = 1.5  # the slope of the FROC curve is measured between rates so far from its point


@dataclass(frozen=True)
class DetectorPredictions:
    """The boxes of a twin's last model in its test images; `truth` needs no pixels."""

    detections: Detections
    truth: BoxCohort
    threshold: Threshold


@dataclass(frozen=True)
class ScoredDetections:
    """The boxes of one model in N images.

    Attributes:
        patients: a number from 0 for the patient of each image, [N]
        thresholds: the score above which a box of each image is reported, [N]
    """

    detections: Detections
    truth: BoxCohort
    patients: Integers
    thresholds: Floats

    @classmethod
    def join(cls, parts: Sequence[DetectorPredictions], patients: Integers) -> ScoredDetections:
        """Return the answers for several sets of images, one after the other, as one."""
        cohorts = [part.truth for part in parts]
        thresholds = np.repeat([part.threshold.value for part in parts], [*map(len, cohorts)])
        detections = [boxes for part in parts for boxes in part.detections]
        return cls(detections, join_findings(cohorts), patients, thresholds)

    @cached_property
    def matches(self) -> Matches:
        return match_detections(self.detections, self.truth)

    def select(self, chosen: Bools) -> ScoredDetections:
        """Return the answers for some of the images."""
        rows = np.flatnonzero(chosen).tolist()
        patients = np.unique(self.patients[rows], return_inverse=True)[1]
        detections = [self.detections[row] for row in rows]
        return type(self)(detections, self.truth.select(rows), patients, self.thresholds[rows])

    def score(self) -> Estimates:
        """Return average precisions, the sensitivity at 1 FP, and the rates at the threshold."""
        return {
            **{key: self.estimate_precision(iou) for key, iou in PRECISION_IOUS.items()},
            **self.score_findings(),
            "false_positives": self._estimate_false_positives(self.thresholds),
        }

    def score_findings(self, counted: Bools | None = None) -> Estimates:
        """Return the sensitivity for the `counted` findings [F] at 1 FP, and at the threshold."""
        return {
            "sensitivity": self.estimate_sensitivity(1.0, counted),
            "found": self._estimate_hits(self.thresholds, counted),
        }

    def estimate_sensitivity(self, rate: float, counted: Bools | None = None) -> Estimate | None:
        """Return the sensitivity at `rate` false positives per image.

        The same patients decide the score at which that rate is reached. The delta method adds
        this uncertainty: that of the rate, times the slope of the curve.
        """
        rates = rate / _SLOPE_FACTOR, rate, rate * _SLOPE_FACTOR
        limits = [np.full(len(self.patients), self.matches.find_threshold(one)) for one in rates]
        below, share, above = (self._estimate_hits(limit, counted) for limit in limits)
        false = self._estimate_false_positives(limits[1])
        if not (below and share and share.sizes and above and false):
            return None
        slope = (above.value - below.value) / (rates[2] - rates[0])
        influence = share.influence - slope * false.influence
        before, after = (float(one @ one) for one in (share.influence, influence))
        least = share.sizes[0] * (before / after if 1e-20 < before < after else 1)
        return replace(share, influence=influence, sizes=(least, share.sizes[1]))

    def estimate_precision(self, iou: float) -> Estimate | None:
        """Return pycocotools' mean average precision, with a variance by the delta method."""
        level = IOUS.index(iou)
        share = self._estimate_hits(self.thresholds, None)
        if share is None or share.sizes is None:
            return None
        kinds = np.unique(np.concatenate(self.truth.kinds))
        by_image = np.mean([self._measure_influence(level, kind) for kind in kinds], axis=0)
        influence = np.asarray(np.bincount(self.patients, by_image), float)
        value = float(self.matches.precisions[level])
        (least, most) = share.sizes
        if (variance := float(influence @ influence)) > 1e-20 and 0 < value < 1:
            least = min(least, value * (1 - value) / variance)  # false positives scatter too
        return Estimate(value, influence, share.patients, (least, most))

    def _measure_influence(self, level: int, kind: int) -> Floats:
        """Return the derivative of the precision's mean over a class by each image's weight."""
        matches = self.matches
        own = (matches.boxes[:, 5] == kind) & (matches.is_hit[level] | matches.is_false[level])
        hits = matches.is_hit[level, own]
        ranks = np.arange(1, own.sum() + 1)
        precisions = hits * np.cumsum(hits) / ranks
        raised, lowered = (np.cumsum((part / ranks)[::-1])[::-1] for part in (hits, precisions))
        gains = np.bincount(matches.rows[own], precisions + hits * raised - lowered, matches.images)
        findings = np.array([(kinds == kind).sum() for kinds in self.truth.kinds])
        influence: Floats = (gains - findings * precisions.sum() / findings.sum()) / findings.sum()
        return influence

    def _estimate_hits(self, thresholds: Floats, counted: Bools | None) -> Estimate | None:
        rows = self.matches.finding_rows
        scores = self.matches.finding_scores
        if counted is not None:
            rows = rows[counted]
            scores = scores[counted]
        hits = self._count_by_image(rows[scores > thresholds[rows]])
        return estimate_proportion(hits, self._count_by_image(rows), self.patients)

    def _estimate_false_positives(self, thresholds: Floats) -> Estimate | None:
        rows = self.matches.rows[self.matches.is_false[0]]
        counts = self._count_by_image(rows[self.matches.false_scores > thresholds[rows]])
        return estimate_mean(counts, self.patients, np.ones(len(counts), np.bool_))

    def _count_by_image(self, rows: Integers) -> Floats:
        return np.bincount(rows, minlength=len(self.patients)).astype(np.float64)


Models = Sequence[ScoredDetections]


def summarize_detections(
    models: Models, subgroups: Mapping[str, Sequence[str]], classes: Sequence[str]
) -> dict[str, object]:
    """Return the entry `detector`: the means over models that have answered the same images.

    Args:
        subgroups: kind, such as "site" -> the subgroup of each image, "" for none
        classes: names, with the background first
    """
    truth = models[0].truth
    kinds = np.concatenate(truth.kinds)
    spacings = truth.spacings or (1.0,) * len(truth)
    sizes = np.concatenate([measure_diameters(b) * spacings[k] for k, b in enumerate(truth.boxes)])
    unit = "mm" if truth.spacings else "pixels"
    by_size = {
        _name_sizes(low, high, unit): (low <= sizes) & (sizes < high)
        for low, high in itertools.pairwise(SIZE_LIMITS)
    }
    return {
        "all": _describe_images(models),
        "froc": _trace_froc(models, CURVE_RATES),
        "sizes": _describe_findings(models, by_size),
        "classes": _describe_findings(models, {name: kinds == k for k, name in enumerate(classes)}),
        "subgroups": {kind: _describe_subgroups(models, own) for kind, own in subgroups.items()},
    }


def compare_detections(models: Models, others: Models) -> dict[str, object]:
    """Return the scores of `others` on the same images, and the paired differences to them."""
    ours, theirs = (_average(part, ScoredDetections.score) for part in (models, others))
    return {
        "all": _describe_images(others),
        "froc": _trace_froc(others, CURVE_RATES),
        "difference": {
            key: (score - other).interval if score and (other := theirs[key]) else None
            for key, score in ours.items()
        },
    }


def _describe_subgroups(models: Models, names: Sequence[str]) -> dict[str, object]:
    described: dict[str, object] = {}
    for name in list_largest_subgroups(names):
        own = [model.select(np.array(names) == name) for model in models]
        described[name] = _describe_images(own) | {"froc": _trace_froc(own, FROC_RATES)}
    return described


def _describe_images(models: Models) -> dict[str, object]:
    return {
        "images": len(models[0].patients),
        "patients": len(np.unique(models[0].patients)),
        "findings": len(models[0].matches.finding_rows),
        **list_intervals(_average(models, ScoredDetections.score)),
    }


def _describe_findings(models: Models, groups: Mapping[str, Bools]) -> list[dict[str, object]]:
    def describe(name: str, counted: Bools) -> dict[str, object]:
        scores = _average(models, lambda model: model.score_findings(counted))
        return {"name": name, "findings": int(counted.sum()), **list_intervals(scores)}

    return [describe(name, counted) for name, counted in groups.items() if counted.any()]


def _trace_froc(models: Models, rates: Sequence[float]) -> list[list[float | None]]:
    """Return false positives per image, sensitivity and its limits; nothing without findings."""
    points = _average(models, lambda one: {f"{r:.4f}": one.estimate_sensitivity(r) for r in rates})
    return [[float(rate), *point.interval] for rate, point in points.items() if point]


def _average(models: Models, score: Callable[[ScoredDetections], Estimates]) -> Estimates:
    """Return the mean of each score; more models do not make the sample of patients larger."""
    scores = [*map(score, models)]
    means = dict(scores[0])
    for key in means:
        if parts := [part for own in scores if (part := own[key])]:
            means[key] = replace(
                min(parts, key=lambda part: part.sizes or ()),
                value=float(np.mean([part.value for part in parts])),
                influence=np.mean([part.influence for part in parts], axis=0),
            )
    return means


def _name_sizes(low: float, high: float, unit: str) -> str:
    if math.isinf(high):
        return f"{low} {unit} or more"
    return f"{low} to {high} {unit}" if low else f"under {high} {unit}"
