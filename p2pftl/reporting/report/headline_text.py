"""Put the headline of a run into words, for the terminal and the report."""

from collections.abc import Iterator, Sequence
from typing import Any

from p2pftl.core.metrics import Metric
from p2pftl.reporting.results.evaluation.headline import (
    AUROC,
    BASELINE_TITLES,
    LOCAL,
    NO_VERDICT,
    SCOPE_TITLES,
    TRANSFER,
    UNCLEAR,
    Headline,
    classify_difference,
    read_headline_score,
)
from p2pftl.reporting.results.formatting import NO_VALUE, format_percent
from p2pftl.reporting.results.run_state import RunState
from p2pftl.reporting.results.summary import SummaryDict, read_metrics

Interval = Sequence[Any] | None
"""[value, low, high] of summary.json; the limits may be None."""

SHARE = Metric("share")
GAIN_TITLES = {LOCAL: "gain over local training", TRANSFER: "gain from transfer"}


def choose_decimals(value: float, metric: Metric) -> int:
    """Choose how many decimals to show for a metric's value.

    Counts and large values need fewer than three.
    """
    if isinstance(value, int):
        return 0
    if abs(value) >= 10:
        return 1
    return 2 if metric.key == "false_positives" else 3


def format_value(value: float | None, metric: Metric = SHARE, sign: str = "") -> str:
    """Format a metric value as a percentage or as a plain number, depending on the metric.

    With `sign="+"`, the value is a signed difference, and fractions are shown in percentage points.
    """
    if value is None:
        return NO_VALUE
    if not metric.is_share or metric.key.endswith(AUROC.key):
        return f"{value:{sign}.{choose_decimals(value, metric)}f}".replace("-", "−")
    return f"{100 * value:+.1f}\u00a0points".replace("-", "−") if sign else format_percent(value)


def format_confidence_limits(interval: Interval, metric: Metric = SHARE, sign: str = "") -> str:
    """Format the limits of a confidence interval as "LOW to HIGH".

    The unit is left out. The result is "" if there are no limits.
    """
    if not interval or interval[1] is None:
        return ""
    return " to ".join(format_value(end, metric, sign).split()[0] for end in interval[1:])


def format_estimate(interval: Interval, metric: Metric = SHARE, sign: str = "") -> str:
    """Format a value with its confidence interval in ASCII: "0.912 (95 % CI 0.850 to 0.951)"."""
    text = format_value(interval[0] if interval else None, metric, sign)
    if limits := format_confidence_limits(interval, metric, sign):
        text += f" (95 % CI {limits})"
    return text.replace("−", "-").replace("\u00a0", " ")


def format_gain_title(baseline: str, metric: Metric) -> str:
    """Return the caption for a run's difference from a baseline, such as local training.

    For error metrics, negative is better, so the difference is not called a gain.
    """
    if metric.higher_is_better:
        return GAIN_TITLES[baseline]
    return f"difference from {BASELINE_TITLES[baseline]}"


def describe_scope(headline: Headline, state: RunState) -> str:
    """Describe which models and which patients the run's main score is based on."""
    patients = state.facts.tested_units
    site = "honest site" if state.attackers else "site"
    if state.site:
        model = "the model" if state.hosts_single_twin else "each twin's model"
        return f"{model} on its test {patients} at this site"
    if headline.scope == "left_out" or state.facts.data.get("tested_site"):
        return f"every {site}'s model on {patients} of sites that were left out of training"
    if len(state.rows) == 1:
        return f"one model on all test {patients}"
    if headline.scope == "own" or state.facts.has_domains:
        return f"each {site}'s model on that site's test {patients}"
    return f"every {site}'s model on the test {patients} of all sites"


def list_headline_lines(headline: Headline, state: RunState) -> Iterator[str]:
    """Yield terminal lines with the run's main score and its gain over each baseline."""
    if headline.score is None:
        return
    metric = headline.metric
    data = " on synthetic data" if state.plan and state.plan.synthetic else ""
    yield f"result{data} ({describe_scope(headline, state)}):"
    yield "; ".join(
        [f"  {metric.title} {format_estimate(headline.score, metric)}", *headline.caveats]
    )
    for name in GAIN_TITLES:
        if gain := headline.gains.get(name):
            gain_title = format_gain_title(name, metric)
            line = f"  {gain_title} {format_estimate(gain.difference, metric, '+')}"
            if gain.difference[1] is not None:
                line += f": {classify_difference(gain.difference, headline)}"
            yield line


def list_other_test_scores(summary: SummaryDict) -> Iterator[str]:
    """Yield lines with the scores on additional test sets, and with verdicts that differ there."""
    headline = read_headline_score(summary)
    other = headline.other or headline
    for name, (_, gain) in headline.disputed_gains.items():
        scope = f" {SCOPE_TITLES[other.scope]}"
        yield (
            f"{other.metric.title.removesuffix(scope)}{scope}"
            f" {format_value(other.value, other.metric)}, {format_gain_title(name, other.metric)}"
            f" {format_estimate(gain.difference, other.metric, '+')}:"
            f" {classify_difference(gain.difference, other)}"
        )
    for metric in read_metrics(summary).leading_on_all_tests:
        value = summary["mean"].get(metric.key)
        if metric.test not in ("", "own", headline.scope) and value is not None:
            yield f"{metric.title}: {format_value(value, metric)}"


def describe_gain_over_baseline(headline: Headline, baseline: str) -> str:
    """Describe in one sentence how a run's main score compares with a baseline.

    The result is "" if there is no such baseline.
    """
    if not (gain := headline.gains.get(baseline)):
        return ""
    title = BASELINE_TITLES[baseline]
    score = format_value(gain.baseline[0], headline.metric)
    outcome = classify_difference(gain.difference, headline)
    if outcome == "same":
        return f"{title.capitalize()} reaches the same score."
    if gain.difference[1] is None:
        return f"{title.capitalize()} reaches {score}. The difference has no confidence interval."
    if outcome == UNCLEAR:
        return f"The test shows {UNCLEAR} from {title} ({score})."
    if outcome == NO_VERDICT:
        return f"{title.capitalize()} reaches {score}, but such a split allows no verdict."
    if baseline == TRANSFER:
        return f"Without transfer learning, the score is {score}."
    return f"This is {outcome} than {title} ({score}), in which each site learns alone."
