"""Read the results of one finished run from its summary and events."""

import re
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from operator import attrgetter, itemgetter
from statistics import fmean
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pftl.core.findings import Finding
from p2pftl.core.intervals import Estimate, average_estimates
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.experiments.comparison.analysis.predictions import (
    list_test_sites,
    read_predictions,
    tabulate_own_sites,
)
from p2pftl.reporting.results.evaluation.confounding import SiteConfounding
from p2pftl.reporting.results.evaluation.headline import (
    SITE_PREFIX,
    Headline,
    make_within_site_metric,
)
from p2pftl.reporting.results.evaluation.partial_scores import (
    PerCaseScores,
    average_scores_over_twins,
)
from p2pftl.reporting.results.evaluation.predictions import (
    PREDICTION_METRICS,
    TABLE_METRICS,
    PredictionTable,
)
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.history import CurvePoint, Curves, RunHistory
from p2pftl.reporting.results.measurements import Measured
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.reporting.results.summary import average_metrics
from p2pftl.scenario.federation import POOLED_TWIN

PATIENT_METRICS = tuple(f"patient_{metric}" for metric in PREDICTION_METRICS)
"""Metrics per patient instead of per image, where patients have several images."""
COSTS = (
    Metric("bytes_sent", "bytes sent", higher_is_better=False, is_share=False),
    Metric("virtual_seconds", "virtual time", higher_is_better=False, is_share=False),
    Metric("visits", "images seen in training", higher_is_better=False, is_share=False),
)
"""Costs of a run."""
COST_METRICS = tuple(cost.key for cost in COSTS)
SITE_AUROC = "site_auroc"
SITE_ACCURACY = make_within_site_metric(Metric("accuracy"))
"""The accuracy that a classifier's report shows beside its headline."""
ROUNDS_AT_TARGET = 2
"""Number of consecutive evaluations that must reach the target."""


@dataclass(frozen=True)
class RoundScore:
    """Mean of a metric over all twins after one round.

    Attributes:
        t: virtual time at which the last twin was scored, in seconds
        bytes: bytes sent until then
        steps: optimizer steps until then, mean over the twins
    """

    round: int
    t: float
    bytes: float
    value: float
    steps: float = 0.0


@dataclass(frozen=True)
class TwinSelection:
    """The twins whose results are included in a comparison.

    Attributes:
        names: names of the twins; empty for all twins. The pooled twin is always included.
        exclude: whether `names` are the twins to leave out
        honest: whether the scripted attackers are among those left out
    """

    names: tuple[str, ...] = ()
    exclude: bool = False
    honest: bool = False

    def __contains__(self, twin: object) -> bool:
        return not self.names or twin == POOLED_TWIN or (twin in self.names) != self.exclude

    def __str__(self) -> str:
        if not self.names:
            return "all twins"
        if self.honest:
            return f"the honest twins (all except {', '.join(self.names)})"
        return ("all twins except " if self.exclude else "") + ", ".join(self.names)


ALL_TWINS = TwinSelection()


@dataclass(frozen=True)
class RunResult:
    """Results of one run for the selected twins.

    Attributes:
        values: value of every metric, of PATIENT_METRICS and of COSTS; None where undefined
        evaluations: evaluations by metric, in the order of the rounds
        confusion: confusion matrix, the mean over the twins; rows are true classes
        status: status of the run, such as "done" or "degraded"
        predictions: of every twin for all test images, if they were recorded
        site_predictions: for each site's test images, of the models that are used at that site
        has_site_models: whether the tested sites have their own twins, unlike in pooled training
        test_train_ratio: test images per training image; 0 for synthetic data, where every seed has
            new patients
        partial_scores: metrics that are reported by part and patient, the means over the twins
        suspects: participants that were suspected of attacks
        epsilon: maximum epsilon that a twin spent with DP-SGD; 0 without DP-SGD
        findings: the findings of the run, or of each of its folds
        confounding: how far the site explains the labels and the predictions
        site_score_sums: the result of `sum_scores_by_site`, by site name
        group: unit that the data split keeps together, see `PlanFacts.split_unit`
        unit: unit that is scored and that `test_images` counts, such as "image" or "study"
        fold_values: the `values` of each fold of a cross-validation; otherwise empty
        headline: the metric of the run's headline
        benefit: each site's scores with and without the others, as in summary.json
        labelled_patients: number of each twin's training and validation patients
        panel_metrics: the metrics whose `evaluations` are measured on a panel of sites or twins
        merge_weights: the summed weights by receiver and sender, if `measured` wants the peers
    """

    variant: str
    seed: int
    values: Mapping[str, float | None]
    evaluations: Mapping[str, Sequence[RoundScore]]
    classes: tuple[str, ...]
    confusion: Sequence[Sequence[float]]
    synthetic: bool
    status: str
    test_images: int
    metrics: MetricSet
    predictions: PredictionTable | None = None
    site_predictions: PredictionTable | None = None
    has_site_models: bool = False
    test_scores: Mapping[str, Mapping[str, object]] = field(default_factory=dict)
    test_train_ratio: float = 0.0
    partial_scores: Mapping[str, PerCaseScores] = field(default_factory=dict)
    suspects: frozenset[str] = frozenset()
    panel_metrics: frozenset[str] = frozenset()
    epsilon: float = 0.0
    findings: Sequence[Sequence[Finding]] = ((),)
    confounding: SiteConfounding | None = None
    site_score_sums: Mapping[str, npt.ArrayLike] = field(default_factory=dict)
    group: str = "patient"
    unit: str = "image"
    fold_values: Mapping[str, Sequence[float | None]] = field(default_factory=dict)
    headline: Metric | None = None
    benefit: Mapping[str, Any] = field(default_factory=dict)
    labelled_patients: Mapping[str, int] = field(default_factory=dict)
    measured: Measured = field(default_factory=Measured)
    merge_weights: Mapping[tuple[str, str], float] = field(default_factory=dict)
    _known: dict[object, Estimate | None] = field(default_factory=dict, init=False, compare=False)

    @property
    def breakdown_names(self) -> dict[str, Sequence[str]]:
        """The names of the structures or sites that each metric is broken down by."""
        parts: dict[str, Sequence[str]] = {k: one.parts for k, one in self.partial_scores.items()}
        if self.predictions and SITE_AUROC in self.metrics:
            parts[SITE_AUROC] = sorted({*self.predictions.sites.tolist()})
        return parts

    def estimate_metric(self, metric: str, part: str | None = None) -> Estimate | None:
        """Estimate a metric with its uncertainty, or return None without per-patient data."""
        if scores := self.partial_scores.get(metric):
            return scores.estimate(part)
        if (metric, part) not in self._known:
            tables = self._select_predictions(metric, part)
            key = re.sub("^(site|own|patient)_", "", metric)
            if metric != SITE_ACCURACY.key:  # like the twins' scores, the others use no threshold
                tables = [replace(table, positive=None) for table in tables]
            estimates = [table.estimate_metric(key) for table in tables]
            self._known[metric, part] = average_estimates(estimates)
        return self._known[metric, part]

    def _select_predictions(self, metric: str, site: str | None) -> list[PredictionTable]:
        """Return the tables over which a metric is averaged, according to the prefix of its key."""
        own = self.site_predictions
        if metric.startswith(SITE_PREFIX) and own:
            return [own if site is None else own.select(own.sites == site)]
        if metric.startswith("own_") and own:
            return own.split_by_site() if self.has_site_models else [own]
        whole = self.predictions
        if metric in PATIENT_METRICS and whole and whole.patient_count < len(whole.labels):
            return [whole.pool_patients()]
        return [whole] if metric in TABLE_METRICS and whole else []

    def compute_test_set_key(self, metric: str) -> object:
        """Return a key that is equal for runs with the same test patients.

        Different test sets can have the same key. This is harmless, since their results do not
        covary.
        """
        if scores := self.partial_scores.get(metric):
            return scores.parts, *sorted(scores.patients.tolist())
        known = self.predictions
        return known and tuple(sorted(zip(known.patients, known.labels, strict=True)))

    def get_value(self, metric: str, part: str | None = None) -> float | None:
        """Return a metric, or its value for a part such as a structure; None if undefined."""
        if part is None:
            return self.values.get(metric)
        estimate = self.estimate_metric(metric, part)
        return estimate.value if estimate else None

    def find_target_round(self, metric: str, target: float) -> RoundScore | None:
        """Return the first evaluation at which a metric reliably reaches `target`, or None.

        The target must hold for ROUNDS_AT_TARGET evaluations in a row.
        """
        declared = self.metrics[metric]
        evaluations = self.evaluations.get(metric, ())
        for start in range(len(evaluations) - ROUNDS_AT_TARGET + 1):
            window = evaluations[start : start + ROUNDS_AT_TARGET]
            if not any(declared.has_fallen(item.value, target, 1e-12) for item in window):
                return window[0]
        return None

    def get_best_value(self, metric: str) -> float | None:
        """Return the best mean over all evaluations; None if there are none."""
        values = [evaluation.value for evaluation in self.evaluations.get(metric, ())]
        return self.metrics[metric].best(values) if values else None


def collect_run_result(
    variant: str, seed: int, record: RunRecord, selected_twins: TwinSelection = ALL_TWINS
) -> RunResult:
    """Collect the metrics, curves and costs of a finished run.

    Args:
        selected_twins: twins whose metrics are included; costs always cover the whole run
    """
    summary = record.summary
    history = record.history
    facts = record.facts
    test_scores = {
        name: twin["test"] for name, twin in summary["twins"].items() if name in selected_twins
    }
    confusions = {
        name: scores["confusion"] for name, scores in test_scores.items() if scores.get("confusion")
    }
    lead = record.metrics.leading
    lead_values = [
        value for scores in test_scores.values() if (value := scores.get(lead.key)) is not None
    ]
    values: dict[str, float | None] = {
        **average_metrics(list(test_scores.values()), record.metrics),
        f"worst_{lead.key}": lead.worst(lead_values) if lead_values else None,
        **dict.fromkeys(PATIENT_METRICS),
        "bytes_sent": summary["bytes_sent"],
        "virtual_seconds": summary["virtual_seconds"],
        "visits": sum(training.samples for training in history.trainings),
    }
    evaluations = {}
    for key in record.metrics.keys:
        # Attackers' curves are stored separately, and only `selected_twins` decides on inclusion.
        curves = history.test_scores.get(key, {}) | history.attacker_scores.get(key, {})
        selected = {twin: points for twin, points in curves.items() if twin in selected_twins}
        evaluations[key] = _average_evaluations(selected, history)
    measured = Measured.from_summary(summary)
    result = RunResult(
        variant=variant,
        seed=seed,
        values=values,
        evaluations=evaluations,
        classes=record.classes,
        confusion=[] if facts.has_domains else _average_confusions(list(confusions.values())),
        synthetic=record.synthetic,
        status=str(summary["status"]),
        test_images=int(facts.data.get("test", 0)),
        unit=facts.unit,
        metrics=record.metrics,
        test_scores=test_scores,
        test_train_ratio=0.0 if record.synthetic else _compute_test_train_ratio(facts),
        partial_scores=average_scores_over_twins(test_scores, facts.data.get("test_patients", ())),
        suspects=frozenset(record.state.suspicion.suspects),
        panel_metrics=frozenset(
            metric.key
            for metric in record.metrics
            if facts.panel or (facts.panel_sites and not metric.test)
        ),
        epsilon=record.state.epsilon,
        findings=[record.findings],
        confounding=record.confounding,
        site_score_sums=summary.get("evaluation", {}).get("site_score_sums", {}),
        group=facts.split_unit,
        benefit=record.benefit,
        measured=measured,
        merge_weights=dict(history.influence) if "peers" in measured.wanted else {},
        labelled_patients={name: twin.patients or 0 for name, twin in facts.twins.items()},
    )
    if recorded := read_predictions(record, confusions):
        result = replace(
            result,
            predictions=recorded.tabulate(),
            site_predictions=tabulate_own_sites(recorded, facts.data, selected_twins),
            has_site_models=not recorded.tested_twins.isdisjoint(recorded.test.sites),
        )
        result = replace(result, values=values | _compute_values(result, PATIENT_METRICS))
    return _add_headline(result, record, selected_twins)


def _compute_values(result: RunResult, metrics: Sequence[str]) -> dict[str, float]:
    """Return the values of those metrics that follow from the results of single patients."""
    return {key: found.value for key in metrics if (found := result.estimate_metric(key))}


def _add_headline(result: RunResult, record: RunRecord, twins: TwinSelection) -> RunResult:
    """Name the run's main metric, and add the scores within the sites of the selected twins."""
    headline = record.headline
    result = replace(result, headline=headline.metric)
    within_sites = headline.by_scope.get("own", headline)
    metric = within_sites.metric
    if metric.key in result.metrics:
        return result
    # Keep the results of single patients, which give the paired confidence intervals.
    data = record.facts.data
    sites = list_test_sites(data)
    is_selected = np.array([site in twins or site == data.get("tested_site") for site in sites])
    by_case = average_scores_over_twins(result.test_scores, data.get("test_patients", ()), sites)
    if sites and (scores := by_case.get(metric.key.removeprefix(SITE_PREFIX))):
        scores = replace(scores, values=np.where(is_selected, scores.values, np.nan))
        result = replace(result, partial_scores={metric.key: scores, **result.partial_scores})

    metrics = [metric, SITE_ACCURACY] if record.classifier else [metric]
    values = _read_stored_headline(record, within_sites, twins)
    values |= _compute_values(result, [one.key for one in metrics])
    return replace(
        result, values={**result.values, **values}, metrics=result.metrics.extend(metrics)
    )


def _read_stored_headline(
    record: RunRecord, headline: Headline, twins: TwinSelection
) -> dict[str, float | None]:
    """Return the scores within the selected twins' sites that follow from summary.json alone."""
    key = headline.metric.key
    selected = {name for name in record.state.rows if name in twins}
    honest = {row.name for row in record.state.honest_twin_statuses}
    if selected == honest and not (twins.names and POOLED_TWIN in selected):
        return {key: headline.value, SITE_ACCURACY.key: headline.accuracy}
    by_site = record.benefit.get("sites", {})
    sites = [site for name, site in by_site.items() if name in selected and site["used"]]
    if record.detector or not sites:  # the mAP is not a mean over sites
        return {key: None}
    return {key: fmean([site["used"][0] for site in sites], [site["cases"] for site in sites])}


def _compute_test_train_ratio(facts: PlanInfo) -> float:
    """Return the number of test images per training image of all twins; 0 if unknown."""
    training = sum(twin.train or 0 for twin in facts.twins.values())
    return float(facts.data.get("test", 0) / training) if training else 0.0


def list_metrics_for_tables(measured: MetricSet) -> MetricSet:
    """Return the metrics for the result tables, adding one for the weakest twin's score."""
    lead = measured.leading
    worst = replace(lead, key=f"worst_{lead.key}", title=f"{lead.title} of the weakest twin")
    return measured.extend([worst])


def _average_evaluations(curves: Curves, history: RunHistory) -> list[RoundScore]:
    """Return the mean over the twins for each round in which half of those left were scored.

    A twin that is absent or has left counts with its latest score, as it does in the tables. Where
    twins sleep, each round's sample stands for all. If a round was repeated after a restart, its
    last result counts.
    """
    rounds: dict[int, dict[str, CurvePoint]] = defaultdict(dict)
    for twin, points in curves.items():
        for point in points:
            rounds[point.round][twin] = point
    total_steps = [0, *accumulate(training.steps for training in history.trainings)]
    evaluations = []
    last_rounds = sorted(max(point.round for point in points) for points in curves.values())
    has_sleepers = history.last_state.facts.has_sleepers
    latest: dict[str, CurvePoint] = {}
    for number, scored in sorted(rounds.items()):
        latest = scored if has_sleepers else latest | scored
        remaining = len(last_rounds) - bisect_left(last_rounds, number)
        if 2 * len(scored) < remaining and not has_sleepers:
            continue
        # Costs are accumulated up to the time at which the round's last twin was scored.
        t = max(point.t for point in scored.values())
        index = bisect_right(history.bytes_over_time, t, key=itemgetter(0))
        bytes_sent = history.bytes_over_time[index - 1][1] if index else 0
        mean = fmean(point.value for point in latest.values())
        steps = total_steps[bisect_right(history.trainings, t, key=attrgetter("t"))]
        twins = max(1, len(history.last_state.rows))
        evaluations.append(RoundScore(number, t, float(bytes_sent), mean, steps / twins))
    return evaluations


def _average_confusions(matrices: Sequence[Sequence[Sequence[int]]]) -> list[list[float]]:
    """Average the twins' confusion matrices, so that each test image counts once."""
    return [
        [fmean(cell) for cell in zip(*rows, strict=True)] for rows in zip(*matrices, strict=True)
    ]
