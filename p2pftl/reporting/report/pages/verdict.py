"""Build the report's opening summary: model quality and gain from exchange."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pftl.core.metrics import Metric
from p2pftl.reporting.report.headline_text import (
    GAIN_TITLES,
    SHARE,
    Interval,
    describe_gain_over_baseline,
    format_confidence_limits,
    format_gain_title,
    format_value,
    list_other_test_scores,
)
from p2pftl.reporting.report.narrative import (
    describe_detections,
    describe_site_scores,
)
from p2pftl.reporting.report.pages.detection import FALSE_POSITIVES, SCAN_METRICS
from p2pftl.reporting.report.pages.structures import describe_worst_structure
from p2pftl.reporting.results.evaluation.headline import (
    LOCAL,
    TRANSFER,
)
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.formatting import (
    format_count,
    format_sentence,
)
from p2pftl.reporting.results.public_scores import describe_public_scores


class KeyFigure(NamedTuple):
    """A headline number of the report, with an optional detail such as its interval."""

    name: str
    value: str
    detail: str = ""

    def add_caveats(self, caveats: Sequence[str]) -> KeyFigure:
        """Return the figure with the non-empty caveats after its detail."""
        return self._replace(detail="; ".join(filter(None, (self.detail, *caveats))))


@dataclass(frozen=True)
class RunAssessment:
    """Summary of the results, shown at the top of a report.

    Attributes:
        sentences: the result, and how it compares with the baselines
        figures: the headline, its gains, and further scores of the same predictions
        detail: a sentence with the counts behind the figures
    """

    sentences: tuple[str, str]
    figures: Sequence[KeyFigure]
    detail: str = ""


def assess_run(run: RunRecord) -> RunAssessment:
    """Summarise a run's model quality and its gain over the baselines."""
    figures = list(_list_headline_figures(run))
    detail = ""
    if run.headline.scope != "left_out" and (run.classifier or run.detector):
        detail, rates = assess_classifier(run) if run.classifier else assess_detector(run)
        figures += [rate for rate in rates if rate.name != run.headline.metric.title]
    comparison = (
        f"{_compare_with_local(run)} {describe_gain_over_baseline(run.headline, TRANSFER)}".strip()
    )
    remarks = filter(None, (comparison, describe_worst_structure(run), *_list_other_scores(run)))
    return RunAssessment((_describe_result(run), " ".join(remarks)), figures, detail)


def make_key_figure(name: str, interval: Interval, metric: Metric, sign: str = "") -> KeyFigure:
    """Build a headline number with its confidence interval. Pass `sign="+"` for a difference."""
    limits = format_confidence_limits(interval, metric, sign)
    value = format_value(interval[0] if interval else None, metric, sign)
    return KeyFigure(name, value, limits and f"95 % CI {limits}")


def assess_classifier(run: RunRecord) -> tuple[str, list[KeyFigure]]:
    """Return a sentence and key figures on a classifier's decisions at its threshold."""
    scores = run.classifier["by_image"]
    mean = "" if run.classifier["positive_class"] is not None else "mean "
    return _describe_classifier(run), [
        make_key_figure("accuracy", scores["accuracy"], SHARE),
        make_key_figure(f"{mean}sensitivity", scores["sensitivity"], SHARE),
        make_key_figure(f"{mean}specificity", scores["specificity"], SHARE),
    ]


def _describe_classifier(run: RunRecord) -> str:
    classifier = run.classifier
    scores = classifier["by_image"]
    positive = classifier["positive_class"]
    kind = "synthetic " if run.synthetic else ""
    if any(metric.test == "left_out" for metric in run.metrics):
        kind += "internal "
    tested = format_count(scores["images"], f"{kind}test {run.unit}")
    if run.facts.split_unit == "patient" != run.unit:
        tested += f" of {format_count(scores['patients'], 'patient')}"
    if run.site:
        tested += " of this site"
    if max(scores["labels"]) == scores["images"]:
        return f"The test set ({tested}) contains only one class."
    if positive is None:
        weakest, entry = min(
            classifier["classes"].items(), key=lambda item: (item[1]["sensitivity"] or [1])[0]
        )
        return (
            f"In {tested}, the hardest class is “{weakest}”, with a sensitivity of"
            f" {format_value(entry['sensitivity'][0])}."
        )
    # For a binary classifier, report the counts of the confusion matrix.
    row = run.classes.index(positive)
    cases, others = (classifier["confusion"][label] for label in (row, 1 - row))
    return (
        f"In {tested}, “{positive}” was detected in {round(cases[row]):,} of"
        f" {format_count(round(sum(cases)), 'case')}, with"
        f" {format_count(round(others[row]), 'false alarm')} among the other"
        f" {round(sum(others)):,}."
    )


def assess_detector(run: RunRecord) -> tuple[str, list[KeyFigure]]:
    """Return a sentence and key figures on a detector's hits and false positives."""
    sentence = format_sentence(describe_detections(run.detector))
    if scans := run.detector.get("by_scan"):
        return sentence, [make_key_figure(one.title, scans[one.key], one) for one in SCAN_METRICS]
    scores = run.detector["all"]
    return sentence, [
        make_key_figure("sensitivity", scores["found"], SHARE),
        make_key_figure("FP per image", scores["false_positives"], FALSE_POSITIVES),
        make_key_figure("sensitivity at 1 FP", scores["sensitivity"], SHARE),
    ]


def _list_headline_figures(run: RunRecord) -> Iterator[KeyFigure]:
    headline = run.headline
    metric = headline.metric
    if headline.score:
        yield make_key_figure(metric.title, headline.score, metric).add_caveats(headline.caveats)
    for name in GAIN_TITLES:
        gain = headline.gains.get(name)
        if gain and (name != LOCAL or run.facts.has_partners):
            yield make_key_figure(format_gain_title(name, metric), gain.difference, metric, "+")


def _describe_result(run: RunRecord) -> str:
    headline = run.headline
    if headline.score is None and run.site:
        return " ".join(map(format_sentence, describe_site_scores(run.summary)))
    if headline.score is None:
        return "This run has no test result."
    caveats = f" ({'; '.join(headline.caveats)})" if headline.caveats else ""
    value = format_value(headline.value, headline.metric)
    result = f"The {headline.metric.title} is {value}{caveats}."
    goal = run.state.plan.goal if run.state.plan else ""
    return f"The task is {goal}. {result}" if goal.startswith("to ") else result


def _compare_with_local(run: RunRecord) -> str:
    """Compare the result with local training, or say why there is no comparison."""
    if run.facts.has_partners and LOCAL in run.headline.gains:
        undefined = "Local training has no comparable score on this test set."
        return describe_gain_over_baseline(run.headline, LOCAL) or undefined
    if run.comparison_link:  # its other variants are the baselines
        return ""
    if run.facts.has_partners and not run.is_live and run.summary["status"] == "done":
        return "To compare it with local training, set local_baseline: true."
    return "There is no comparison with local training."


def _list_other_scores(run: RunRecord) -> Iterator[str]:
    yield from (f"Mean {score}." for score in list_other_test_scores(run.summary))
    if public := run.summary.get("public_model"):
        yield f"The public model, which may be published, has {describe_public_scores(public)}."
