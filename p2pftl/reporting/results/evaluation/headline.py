"""Compute a run's headline: its one main score, and the gain of that score over each baseline.

The terminal, the report, the Python API and `p2pftl compare` all show this result.

A hospital uses the model of its own twin. If the twins are sites, the headline therefore scores
each test patient with the final model of the patient's site. If p2pftl has dealt out the patients
itself, every model is scored on the common test set, as in the literature: under label skew, a
twin's own test patients reward a model that knows only that twin's classes. The common test set
also serves if too few sites can be scored alone. `evaluate.lead` overrides the choice.

The score on the other test set is kept too, and is shown if it leads to another verdict.
Classifiers are judged by the AUROC, which does not depend on a threshold, and other tasks by their
leading metric.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from statistics import fmean
from typing import Any, Literal, NamedTuple

import numpy as np

from p2pftl.core.intervals import Estimate, Interval, average_models, average_sites
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.reporting.results.chance import describe_chance_caveat
from p2pftl.reporting.results.evaluation.partial_scores import (
    PerCaseScores,
    average_scores_over_twins,
)
from p2pftl.reporting.results.evaluation.prediction_set import RunPredictionSet
from p2pftl.reporting.results.run_state import RunState

LOCAL = "local"
TRANSFER = "transfer"
BASELINE_TITLES = {LOCAL: "local training", TRANSFER: "training without transfer"}
SCOPE_TITLES = {"own": "within sites", "all": "on the common test set"}
SITE_PREFIX = "site_"
FEW_TEST_PATIENTS = 30
MAY_LEAK = "not split by patient"
NO_VERDICT = f"no verdict, {MAY_LEAK}"
UNCLEAR = "no clear difference"
ALL_SITES_NOTE = (
    "the result scores every model on the test set of all sites, not within sites, because too few"
    " sites have test cases that allow a score of their own"
)
AUROC = Metric("auroc", "AUROC")


@dataclass(frozen=True)
class Gain:
    """A baseline's score, and the paired difference of the run's score from it.

    Both are (value, low, high), with the limits of a 95 % confidence interval over patients.
    """

    baseline: Interval
    difference: Interval

    @property
    def sign(self) -> int:
        """1 or -1 if the difference's interval lies above or below zero, otherwise 0."""
        _, low, high = self.difference
        return int((low or 0) > 0) - int((high or 0) < 0)


@dataclass(frozen=True)
class Headline:
    """A run's main test score, with its confidence interval and its gains over baselines.

    Attributes:
        metric: the metric that the run is judged by
        scope: "own" if each site's model is scored on that site's test patients, "all" if every
            model is scored on the patients of all sites, "left_out" if on sites that did not train
        score: (value, low, high), with the limits of a 95 % confidence interval over patients. The
            limits are None if they are unknown. The score is None if no model was tested.
        gains: the gain over "local" training and from "transfer", for each baseline that was run.
            A gain is None if it is undefined.
        may_leak: whether a patient may be in both the training and the test set. A gain then shows
            no benefit, because a model of more sites has seen more of the test patients.
        parts: the score of each structure, if the score is their mean; None for an untested one
        is_fallback: whether the scope is "all" only because a score within sites was impossible
        accuracy: a classifier's accuracy in the same scope, at its threshold
        other: the same result for the other of the scopes "own" and "all", if it can be computed
    """

    metric: Metric
    scope: Literal["own", "all", "left_out"]
    score: Interval | None
    gains: Mapping[str, Gain | None] = field(default_factory=dict)
    may_leak: bool = False
    parts: Mapping[str, Interval | None] = field(default_factory=dict)
    is_fallback: bool = False
    accuracy: float | None = None
    other: Headline | None = None

    @property
    def disputed_gains(self) -> dict[str, tuple[Gain, Gain]]:
        """This gain and that of the `other` test set, for each baseline whose verdicts differ."""
        others = self.other.gains if self.other else {}
        return {
            name: (gain, other)
            for name, gain in self.gains.items()
            if gain and (other := others.get(name)) and gain.sign != other.sign
        }

    @property
    def by_scope(self) -> dict[str, Headline]:
        """This result and the `other`, by their scopes."""
        return {one.scope: one for one in filter(None, (self, self.other))}

    @property
    def caveats(self) -> list[str]:
        """The phrases that must stand beside the score."""
        limits = self.score[1:] if self.score else None
        return list_score_caveats(self.metric, limits, may_leak=self.may_leak)

    @property
    def value(self) -> float | None:
        """The score without its confidence limits."""
        return self.score[0] if self.score else None

    def to_dict(self) -> dict[str, Any]:
        """Convert the run's main result to a dictionary for summary.json.

        It becomes the entry `headline`.
        """
        return asdict(self) | {"caveats": self.caveats}


class EvaluatedRun(NamedTuple):
    """The test predictions and the final state of a run or of one of its baselines."""

    predictions: RunPredictionSet
    state: RunState


def may_divide_patients(split_unit: str) -> bool:
    """Return whether a split by this unit may put one patient into training and test."""
    return split_unit != "patient"


def classify_difference(difference: Sequence[Any], headline: Headline) -> str:
    """Judge from its confidence interval whether a score difference is a real change.

    Returns:
        "better" or "worse" if the interval excludes 0, else "same" or `UNCLEAR`. A split that
        may leak gets `NO_VERDICT` instead of the first two.
    """
    value, low, high = difference
    if not value and low is None:
        return "same"
    if low is None or low <= 0 <= high:
        return UNCLEAR
    if headline.may_leak:
        return NO_VERDICT
    return "better" if headline.metric.is_better(value, 0.0) else "worse"


def list_score_caveats(
    metric: Metric, limits: Sequence[float | None] | None, *, may_leak: bool
) -> list[str]:
    """Return the caveats of a test score with the confidence limits (low, high)."""
    leak = f"may be optimistic: {MAY_LEAK}" if may_leak else ""
    return [*filter(None, (leak, describe_chance_caveat(metric, limits)))]


def read_headline_score(summary: Mapping[str, Any]) -> Headline:
    """Return a run's main score from the content of its summary.json.

    An unfinished run has no test predictions. Its headline is the mean of the twins' last scores.
    """
    if entry := summary.get("headline"):
        return _parse_headline(entry)
    metric = MetricSet.from_list(summary["metrics"]).leading
    means = {LOCAL: summary["local_baseline"]["mean"]} if "local_baseline" in summary else {}
    return _build_headline(
        metric,
        _average_values([summary["mean"].get(metric.key)]),
        {name: _average_values([mean.get(metric.key)]) for name, mean in means.items()},
        is_own="sites" in summary,
    )


def _parse_headline(entry: Mapping[str, Any]) -> Headline:
    gains = {
        name: gain and Gain(tuple(gain["baseline"]), tuple(gain["difference"]))
        for name, gain in entry["gains"].items()
    }
    return Headline(
        metric=Metric(**entry["metric"]),
        scope=entry["scope"],
        score=entry["score"] and tuple(entry["score"]),
        gains=gains,
        may_leak=entry.get("may_leak", False),
        parts={name: part and tuple(part) for name, part in entry.get("parts", {}).items()},
        is_fallback=entry.get("is_fallback", False),
        accuracy=entry.get("accuracy"),
        other=entry.get("other") and _parse_headline(entry["other"]),
    )


def make_within_site_metric(metric: Metric) -> Metric:
    """Return the variant of `metric` that scores each site's model on that site's patients."""
    title = metric.title.removesuffix(" on patients of all sites")
    return replace(
        metric,
        key=SITE_PREFIX + metric.key,
        title=f"{title} within sites",
        description="each site's model is scored on the test patients of that site only",
    )


def select_headline_predictions(
    run: EvaluatedRun, baselines: Mapping[str, EvaluatedRun]
) -> tuple[EvaluatedRun, dict[str, EvaluatedRun]]:
    """Select the test predictions from which a run's and its baselines' main scores are computed.

    All test results of the report, such as curves and subgroups, use the same selection. If no
    local baseline was run, the closed-form heads that the twins fitted alone take its place.
    """
    baselines = dict(baselines)
    local = run.predictions.local or run.predictions.with_local_heads()
    if local and LOCAL not in baselines:
        baselines[LOCAL] = EvaluatedRun(local, RunState())
    if not _can_score_within_sites(run):
        return run, baselines
    sites = _list_tested_sites(run)
    selected = {
        name: EvaluatedRun(predictions.restrict_to_own_sites(sites), state)
        for name, (predictions, state) in baselines.items()
    }
    return EvaluatedRun(run.predictions.restrict_to_own_sites(sites), run.state), selected


def compute_headline_score(run: EvaluatedRun, baselines: Mapping[str, EvaluatedRun]) -> Headline:
    """Compute a run's main test score and its gains over the baselines.

    The arguments are the result of `select_headline_predictions`.
    """
    test = run.predictions.test
    metric = run.state.metrics.leading
    if metric.test != "left_out":
        metric = run.state.metrics[metric.tested_key]
        if run.predictions.twins and _estimate_score(run, AUROC):
            metric = AUROC
    score = _estimate_score(run, metric)
    parts = _estimate_parts(run, metric)
    others = {name: _estimate_score(baseline, metric) for name, baseline in baselines.items()}
    for name, baseline in baselines.items():
        if test.is_within_sites and _list_tested_sites(baseline) != _list_tested_sites(run):
            others[name] = None  # scores of different patients cannot be compared
    is_own = not metric.test and (test.is_within_sites or bool(test.owners))
    if is_own and test.is_within_sites and not run.state.hosts_single_twin:
        metric = make_within_site_metric(metric)
    headline = _build_headline(metric, score, others, is_own=is_own)
    has_sites = len(run.predictions.tested_twins) > 1 and "tested_site" not in run.state.facts.data
    is_fallback = headline.scope == "all" and test.lead != "all" and has_sites
    classifier = run.predictions.tabulate()
    accuracy = classifier and classifier.estimate_metric("accuracy")
    return replace(
        headline,
        accuracy=accuracy.interval[0] if accuracy else None,
        may_leak=may_divide_patients(run.state.facts.split_unit),
        parts=parts,
        is_fallback=is_fallback,
    )


def add_other_scope(
    headline: Headline, run: EvaluatedRun, baselines: Mapping[str, EvaluatedRun]
) -> Headline:
    """Add the result on the common test set to one within sites, or the other way round.

    `run` and `baselines` hold all predictions, before `select_headline_predictions`.
    """
    test = replace(run.predictions.test, lead="all" if headline.scope == "own" else "auto")
    switched = run._replace(predictions=replace(run.predictions, test=test))
    other = compute_headline_score(*select_headline_predictions(switched, baselines))
    return headline if other.scope == headline.scope else replace(headline, other=other)


def _build_headline(
    metric: Metric,
    score: Estimate | None,
    baselines: Mapping[str, Estimate | None],
    *,
    is_own: bool,
) -> Headline:
    gains = {
        name: Gain(metric.compute_interval(other), (score - other).interval)
        if score and other
        else None
        for name, other in baselines.items()
    }
    interval = metric.compute_interval(score) if score else None
    if metric.test == "left_out":
        return Headline(metric, "left_out", interval, gains)
    return Headline(metric, "own" if is_own or metric.test else "all", interval, gains)


def _list_tested_sites(run: EvaluatedRun) -> list[str]:
    """List the sites that have both test cases and an evaluated model.

    This excludes attackers' sites.
    """
    tested = run.predictions.tested_twins
    return [site for site in dict.fromkeys(run.predictions.test.sites) if site in tested]


def _can_score_within_sites(run: EvaluatedRun) -> bool:
    """Return whether the test set allows scoring each site's model on its own patients.

    The sites at which the metric is defined must represent the test set.
    """
    tested = _list_tested_sites(run)
    owners = run.predictions.test.owners
    if {*owners} - {*tested} or (run.predictions.test.lead == "all" and not owners):
        return False
    predictions = run.predictions.restrict_to_own_sites(tested)
    test = predictions.test
    sites = np.array(test.sites, str)
    if classifier := predictions.tabulate():
        scored = [site for site in {*test.sites} if np.ptp(classifier.labels[sites == site])]
    elif predictions.detectors:
        return True
    elif not tested:  # the pooled model serves all sites
        return any(predictions.at_sites.values())
    else:
        scored = [site for site, estimate in predictions.at_sites.items() if estimate]
    is_scored = np.isin(sites, scored)
    if not is_scored.any():
        return False
    patients = len(np.unique(test.patients[is_scored]))
    return test.lead == "own" or patients >= FEW_TEST_PATIENTS or bool(is_scored.mean() >= 0.5)


def _estimate_score(run: EvaluatedRun, metric: Metric) -> Estimate | None:
    """Estimate a run's test metric, with a confidence interval where possible.

    This uses the most detailed test results that the task provides.
    """
    predictions, state = run
    test = predictions.test
    scores = _get_test_scores(state)
    mean_over_twins = _average_values([own.get(metric.key) for own in scores.values()])
    if metric.test:  # no predictions are kept for the sites that are left out
        return mean_over_twins
    if predictions.twins:
        classifier = predictions.tabulate()
        return classifier.estimate_metric(metric.key) if classifier else None
    if predictions.detectors:
        detectors = predictions.join_detections()
        return average_models([detector.score().get(metric.key) for detector in detectors])
    if by_case := _collect_case_scores(run, metric):
        return by_case.estimate()
    if test.is_within_sites:
        return _average_over_sites(predictions)
    return predictions.on_common_test or mean_over_twins


def _estimate_parts(run: EvaluatedRun, metric: Metric) -> dict[str, Interval | None]:
    """Estimate the score of each structure, or return {} without scores for each case."""
    by_case = _collect_case_scores(run, metric)
    estimates = {part: by_case.estimate(part) for part in by_case.parts} if by_case else {}
    return {part: metric.compute_interval(one) if one else None for part, one in estimates.items()}


def _collect_case_scores(run: EvaluatedRun, metric: Metric) -> PerCaseScores | None:
    """Return a metric for each test case, if the twins report that for one common test set."""
    predictions, state = run
    test = predictions.test
    # A live baseline has only scores by site, and both sides of a gain must be computed alike.
    if len({*test.owners}) > 1 or (state.is_live and test.is_within_sites):
        return None
    scores = _get_test_scores(state)
    sites = test.sites if test.is_within_sites else ()
    if test.is_within_sites:  # a lost twin has scores of an earlier round, but no final model
        scores = {name: own for name, own in scores.items() if name in predictions.at_sites}
    by_case = average_scores_over_twins(scores, test.patients, sites).get(metric.key)
    return by_case if by_case and by_case.values.shape[1] == len(test.patients) else None


def _get_test_scores(state: RunState) -> dict[str, Mapping[str, Any]]:
    rows = state.honest_twin_statuses
    return {row.name: row.metrics["test"] for row in rows if "test" in row.metrics}


def _average_over_sites(predictions: RunPredictionSet) -> Estimate | None:
    """Average the twins' scores at their own sites, weighted by the number of test cases."""
    sites = predictions.test.sites
    cases = Counter(sites)
    estimates = []
    weights = []
    first_patient = 0
    for twin, estimate in sorted(predictions.at_sites.items()):
        if estimate:
            # Each site numbers its patients from 0.
            influence = np.pad(estimate.influence, (first_patient, 0))
            estimates.append(replace(estimate, influence=influence))
            weights.append(cases[twin] or len(sites))  # the pooled twin has all cases
        first_patient += cases[twin]
    return average_sites(estimates, weights)


def _average_values(values: Collection[float | None]) -> Estimate | None:
    """Return the mean of the defined values, as an estimate without a confidence interval."""
    defined = [value for value in values if value is not None and np.isfinite(value)]
    return Estimate(fmean(defined), np.zeros(1), 0) if defined else None
