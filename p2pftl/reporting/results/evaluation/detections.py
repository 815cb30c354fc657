"""Evaluate object detectors by FROC analysis and average precision.

A finding is a ground-truth box. The free-response ROC (FROC) curve plots the fraction of findings
that are detected against the number of false positives per image. For example, if the boxes above
some score hit 30 of 40 findings in 100 images and include 50 false positives, the curve passes
through a sensitivity of 0.75 at 0.5 false positives per image.

Images of one patient are correlated, so the 95 % confidence intervals treat the patient as the
sampling unit. Each estimate carries the influence of each patient (see `core.intervals`), which
also allows paired comparisons of models on the same images.
"""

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
from p2pftl.data.boxes import BoxCohort, concatenate_box_annotations, measure_diameters
from p2pftl.learning.tasks.box_metrics import (
    FROC_RATES,
    IOUS,
    PRECISION_IOUS,
    DetectionMatches,
    Detections,
    match_detections,
)
from p2pftl.learning.tasks.scan_metrics import LUNA16_RATES, ScanMatches, match_scans
from p2pftl.learning.thresholds import Threshold
from p2pftl.reporting.results.evaluation.predictions import (
    Estimates,
    list_intervals,
    list_largest_subgroups,
)

CURVE_RATES = tuple(2 ** (step / 4) for step in range(-16, 13))  # they include FROC_RATES
SIZE_LIMITS = (0, 6, 8, 15, 30, 60, 120, math.inf)  # in mm, the first are those of Lung-RADS
_SLOPE_FACTOR = 1.5  # the FROC slope is measured from rate / factor to rate * factor

_OperatingPoint = tuple[Estimate | None, Estimate | None]
"""The sensitivity and the rate of false positives at one threshold."""


@dataclass(frozen=True)
class DetectorPredictions:
    """Boxes predicted by a twin's final model on its test images, with the ground truth.

    `truth` does not need to contain pixel data.
    """

    detections: Detections
    truth: BoxCohort
    threshold: Threshold

    def select(self, rows: Integers) -> DetectorPredictions:
        """Return the predictions for the images in `rows`."""
        detections = [self.detections[row] for row in rows]
        return DetectorPredictions(detections, self.truth.select(rows.tolist()), self.threshold)


@dataclass(frozen=True)
class ScoredDetections:
    """Predicted and true boxes for one model and N images, with methods to score them.

    Attributes:
        patients: zero-based patient index of each image, [N]
        thresholds: the score above which a box of each image is reported, [N]
    """

    detections: Detections
    truth: BoxCohort
    patients: Integers
    thresholds: Floats

    @classmethod
    def join(cls, parts: Sequence[DetectorPredictions], patients: Integers) -> ScoredDetections:
        """Concatenate the predictions for several sets of images."""
        cohorts = [part.truth for part in parts]
        thresholds = np.repeat([part.threshold.value for part in parts], [*map(len, cohorts)])
        detections = [boxes for part in parts for boxes in part.detections]
        return cls(detections, concatenate_box_annotations(cohorts), patients, thresholds)

    @cached_property
    def matched_boxes(self) -> DetectionMatches:
        """The predicted boxes matched to the ground-truth boxes."""
        return match_detections(self.detections, self.truth)

    def select(self, chosen: Bools) -> ScoredDetections:
        """Return the predictions for the images selected by a boolean mask."""
        rows = np.flatnonzero(chosen).tolist()
        patients = np.unique(self.patients[rows], return_inverse=True)[1]
        detections = [self.detections[row] for row in rows]
        return type(self)(detections, self.truth.select(rows), patients, self.thresholds[rows])

    def score(self) -> Estimates:
        """Estimate mAP, sensitivity at 1 false positive per image, and rates at the threshold."""
        return {
            **{key: self.estimate_precision(iou) for key, iou in PRECISION_IOUS.items()},
            **self.score_findings(),
            "false_positives": self._estimate_false_positives(self.thresholds),
        }

    def score_findings(self, counted: Bools | None = None) -> Estimates:
        """Estimate the detector's sensitivity at two operating points.

        These are 1 false positive per image, and the model's decision threshold.

        `counted` is a boolean mask of the findings to include, [F]. By default, all are included.
        """
        return {
            "sensitivity": self.estimate_sensitivity(1.0, counted),
            "found": self._estimate_hits(self.thresholds, counted),
        }

    def estimate_sensitivity(self, rate: float, counted: Bools | None = None) -> Estimate | None:
        """Estimate the sensitivity at `rate` false positives per image."""

        def estimate_at_rate(rate: float) -> _OperatingPoint:
            limits = np.full(len(self.patients), self.matched_boxes.find_threshold(rate))
            return self._estimate_hits(limits, counted), self._estimate_false_positives(limits)

        return _estimate_froc_point(estimate_at_rate, rate)

    def estimate_precision(self, iou: float) -> Estimate | None:
        """Return pycocotools' mean average precision, with a variance by the delta method."""
        level = IOUS.index(iou)
        hits = self._estimate_hits(self.thresholds, None)
        if hits is None or hits.sizes is None:
            return None
        kinds = np.unique(np.concatenate(self.truth.kinds)).tolist()
        by_class = np.array([self._measure_influence(level, kind) for kind in kinds])
        by_image = by_class.mean(axis=0)
        influence = np.asarray(np.bincount(self.patients, by_image), float)
        value = float(self.matched_boxes.precisions[level])
        min_size, max_size = hits.sizes
        if (variance := float(influence @ influence)) > 1e-20 and 0 < value < 1:
            # False positives add variance too, which can lower the effective sample size.
            min_size = min(min_size, value * (1 - value) / variance)
        return Estimate(value, influence, hits.patients, (min_size, max_size))

    def _measure_influence(self, level: int, kind: int) -> Floats:
        """Return how much each image influences the average precision of one class.

        The influence is the gradient with respect to the image's weight.
        """
        matches = self.matched_boxes
        own = (matches.boxes[:, 5] == kind) & (matches.is_hit[level] | matches.is_false[level])
        hits = matches.is_hit[level, own]
        ranks = np.arange(1, own.sum() + 1)
        precisions = hits * np.cumsum(hits) / ranks
        # A hit raises the precision at its own and all later ranks. Every box also lowers those
        # precisions, because it adds to their denominators.
        raised, lowered = (np.cumsum((part / ranks)[::-1])[::-1] for part in (hits, precisions))
        gains = np.bincount(matches.rows[own], precisions + hits * raised - lowered, matches.images)
        findings = np.array([(kinds == kind).sum() for kinds in self.truth.kinds])
        influence: Floats = (gains - findings * precisions.sum() / findings.sum()) / findings.sum()
        return influence

    def _estimate_hits(self, thresholds: Floats, counted: Bools | None) -> Estimate | None:
        rows = self.matched_boxes.finding_rows
        scores = self.matched_boxes.finding_scores
        if counted is not None:
            rows = rows[counted]
            scores = scores[counted]
        hits = self._count_by_image(rows[scores > thresholds[rows]])
        return estimate_proportion(hits, self._count_by_image(rows), self.patients)

    def _estimate_false_positives(self, thresholds: Floats) -> Estimate | None:
        rows = self.matched_boxes.rows[self.matched_boxes.is_false[0]]
        counts = self._count_by_image(
            rows[self.matched_boxes.false_positive_scores > thresholds[rows]]
        )
        return estimate_mean(counts, self.patients, np.ones(len(counts), np.bool_))

    def _count_by_image(self, rows: Integers) -> Floats:
        return np.bincount(rows, minlength=len(self.patients)).astype(np.float64)


@dataclass(frozen=True)
class ScoredScans:
    """The findings of one model in S whole scans, with methods to score them.

    Attributes:
        patients: zero-based patient index of each scan, [S]
        thresholds: the score above which a box of each scan is reported, [S]
    """

    matches: ScanMatches
    patients: Integers
    thresholds: Floats

    @classmethod
    def from_images(cls, images: ScoredDetections) -> ScoredScans | None:
        """Join the images into scans, or return None if they include no whole scan."""
        if not (matches := match_scans(images.detections, images.truth)):
            return None
        firsts = [rows[0] for rows in matches.rows]
        return cls(matches, images.patients[firsts], images.thresholds[firsts])

    def score(self) -> Estimates:
        """Estimate LUNA16's mean sensitivity, and the rates at the threshold."""
        found, false = self._estimate_operating_point(self.thresholds)
        mean = _average_estimates([self.estimate_sensitivity(rate) for rate in LUNA16_RATES])
        return {"mean_sensitivity": mean, "found": found, "false_positives": false}

    def estimate_sensitivity(self, rate: float) -> Estimate | None:
        """Estimate the sensitivity at `rate` false positives per scan."""
        return _estimate_froc_point(
            lambda one: self._estimate_operating_point(self.matches.find_threshold(one)), rate
        )

    def _estimate_operating_point(self, thresholds: Floats | float) -> _OperatingPoint:
        hits, false = self.matches.count_by_scan(thresholds)
        return (
            estimate_proportion(hits, self.matches.lesions, self.patients),
            estimate_mean(false, self.patients, np.ones(len(false), np.bool_)),
        )


def _estimate_froc_point(
    estimate_at_rate: Callable[[float], _OperatingPoint], rate: float
) -> Estimate | None:
    """Estimate the sensitivity at a rate of false positives.

    The score threshold for that rate is estimated from the same patients. The delta method
    accounts for this by adding the uncertainty of the rate times the slope of the curve.
    """
    rates = rate / _SLOPE_FACTOR, rate, rate * _SLOPE_FACTOR
    (below, _), (hits, false), (above, _) = map(estimate_at_rate, rates)
    if not (below and hits and hits.sizes and above and false):
        return None
    slope = (above.value - below.value) / (rates[2] - rates[0])
    influence = hits.influence - slope * false.influence

    # If the correction raises the variance, lower the minimum effective sample size to match.
    before = float(hits.influence @ hits.influence)
    after = float(influence @ influence)
    min_size = hits.sizes[0] * (before / after if 1e-20 < before < after else 1)
    return replace(hits, influence=influence, sizes=(min_size, hits.sizes[1]))


Models = Sequence[ScoredDetections]


def summarize_detections(
    models: Models, subgroups: Mapping[str, Sequence[str]], classes: Sequence[str]
) -> dict[str, object]:
    """Summarise detection scores, averaged over models evaluated on the same images.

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
        **_describe_scans(models),
    }


def summarize_baseline_detections(models: Models) -> dict[str, object]:
    """Return the overall scores and the FROC curve of a baseline's detectors."""
    return {
        "all": _describe_images(models),
        "froc": _trace_froc(models, CURVE_RATES),
        **_describe_scans(models),
    }


def _describe_scans(models: Models) -> dict[str, object]:
    """Return the entry `by_scan`, or {} if the images include no whole scan."""
    scored = [one for one in map(ScoredScans.from_images, models) if one]
    if not scored:
        return {}
    matches = scored[0].matches
    by_scan = {
        "scans": len(matches.rows),
        "images": sum(map(len, matches.rows)),
        "findings": int(matches.lesions.sum()),
        **list_intervals(_average(scored, ScoredScans.score)),
        "froc": _trace_froc(scored, CURVE_RATES),
    }
    return {"by_scan": by_scan}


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
        "findings": len(models[0].matched_boxes.finding_rows),
        **list_intervals(_average(models, ScoredDetections.score)),
    }


def _describe_findings(models: Models, groups: Mapping[str, Bools]) -> list[dict[str, object]]:
    def describe(name: str, counted: Bools) -> dict[str, object]:
        scores = _average(models, lambda model: model.score_findings(counted))
        return {"name": name, "findings": int(counted.sum()), **list_intervals(scores)}

    return [describe(name, counted) for name, counted in groups.items() if counted.any()]


def _trace_froc[Scored: ScoredDetections | ScoredScans](
    models: Sequence[Scored], rates: Sequence[float]
) -> list[list[float | None]]:
    """Return FROC points as [false positive rate, sensitivity, lower, upper limit].

    The list is empty if there are no findings.
    """
    points = _average(models, lambda one: {f"{r:.4f}": one.estimate_sensitivity(r) for r in rates})
    return [[float(rate), *point.interval] for rate, point in points.items() if point]


def _average[Scored: ScoredDetections | ScoredScans](
    models: Sequence[Scored], score: Callable[[Scored], Estimates]
) -> Estimates:
    """Average each score over the models, without increasing the effective sample size."""
    scores = [*map(score, models)]
    return {key: _average_estimates([own[key] for own in scores]) for key in scores[0]}


def _average_estimates(estimates: Sequence[Estimate | None]) -> Estimate | None:
    if not (parts := [part for part in estimates if part]):
        return None
    return replace(
        min(parts, key=lambda part: part.sizes or ()),
        value=float(np.mean([part.value for part in parts])),
        influence=np.mean([part.influence for part in parts], axis=0),
    )


def _name_sizes(low: float, high: float, unit: str) -> str:
    if math.isinf(high):
        return f"{low} {unit} or more"
    return f"{low} to {high} {unit}" if low else f"under {high} {unit}"
