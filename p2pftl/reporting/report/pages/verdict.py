"""Build the report's opening summary: model quality, gain from exchange and caveats."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pftl.core.metrics import Metric
from p2pftl.core.utils.terminal_text import join_names
from p2pftl.reporting.report.headline_text import (
    BASELINE_TITLES,
    GAIN_TITLES,
    SHARE,
    Interval,
    classify_difference,
    describe_gain_over_baseline,
    format_confidence_limits,
    format_gain_title,
    format_value,
    list_other_test_scores,
)
from p2pftl.reporting.report.narrative import (
    describe_detections,
    describe_run_status,
    describe_site_scores,
)
from p2pftl.reporting.report.pages.detection import FALSE_POSITIVES, SCAN_METRICS
from p2pftl.reporting.report.pages.protocol import Audit
from p2pftl.reporting.report.pages.structures import describe_worst_structure
from p2pftl.reporting.results.evaluation.headline import (
    ALL_SITES_NOTE,
    FEW_TEST_PATIENTS,
    LOCAL,
    TRANSFER,
)
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.formatting import (
    format_count,
    format_sentence,
)
from p2pftl.reporting.results.privacy import describe_privacy_scope, list_noise_warnings
from p2pftl.reporting.results.public_scores import describe_public_scores
from p2pftl.reporting.results.secure_aggregation import NOT_PRIVATE
from p2pftl.reporting.results.suspicion import abbreviate_names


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
    """Summary of results and caveats shown at the top of a report.

    Attributes:
        sentences: the result, and how it compares with the baselines
        figures: the headline, its gains, and further scores of the same predictions
        faults: unplanned problems that make the run unreliable
        limits: limitations to consider when interpreting the results
        detail: a sentence with the counts behind the figures
    """

    sentences: tuple[str, str]
    figures: Sequence[KeyFigure]
    faults: Sequence[str]
    limits: Sequence[str]
    detail: str = ""


def assess_run(run: RunRecord, audit: Audit | None = None) -> RunAssessment:
    """Summarise a run's model quality, gain over local training, problems and limitations."""
    figures = list(_list_headline_figures(run))
    detail = ""
    if run.headline.scope != "left_out" and (run.classifier or run.detector):
        detail, rates = assess_classifier(run) if run.classifier else assess_detector(run)
        figures += [rate for rate in rates if rate.name != run.headline.metric.title]
    faults = [fault for fault in _list_faults(run) if fault]
    limits = list(_list_limits(run))
    if audit:
        found = format_sentence(f"privacy audit: {audit.verdict[0]}")
        if audit.exposes_patients:
            faults.append(found)
        else:
            limits.append(found)
    comparison = (
        f"{_compare_with_local(run)} {describe_gain_over_baseline(run.headline, TRANSFER)}".strip()
    )
    sentences = _describe_result(run), f"{comparison} {describe_worst_structure(run)}".strip()
    return RunAssessment(sentences, figures, [*map(format_sentence, faults)], limits, detail)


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
    if run.facts.has_partners and not run.is_live and run.summary["status"] == "done":
        return "To compare it with local training, set local_baseline: true."
    return "There is no comparison with local training."


def _list_scope_limits(run: RunRecord) -> Iterator[str]:
    """Yield caveats about the sites that the run's main score covers."""
    headline = run.headline
    if headline.is_fallback:
        yield format_sentence(ALL_SITES_NOTE)
    sites = run.benefit.get("sites", {})
    unscored = {name for name, site in sites.items() if not site["used"]}
    if unscored and run.classifier and len(sites) > 1:
        cause = f"The test set has only one class at {abbreviate_names(unscored)}"
        if run.classifier.get("within_sites"):
            yield f"{cause}, so the AUROC covers only the other sites."
        else:
            yield f"{cause}. The AUROC compares cases across sites."
    elif unscored and headline.scope == "own" and len(sites) > 1 and not run.detector:
        yield f"The result leaves out {abbreviate_names(unscored)}, where it is undefined."
    worse = {
        name
        for name, site in sites.items()
        if site["difference"] and classify_difference(site["difference"], headline) == "worse"
    }
    if worse and len(sites) > 1:
        yield f"Local training is better at {abbreviate_names(worse)}."


def _list_faults(run: RunRecord) -> Iterator[str]:
    state = run.state
    yield describe_run_status(run.summary)
    if suspects := abbreviate_names(state.suspicion.suspects - state.attackers.keys()):
        yield f"suspected attackers: {suspects}"
    yield from state.records.list_suspicious_records(ignored=state.attackers.keys())
    if state.records.left_out - state.attackers.keys():
        yield state.records.describe_left_out_records()
    yield from state.list_warnings()
    yield from list_noise_warnings(run.facts)
    if run.confounding:
        yield from run.confounding.list_warnings()


def list_classifier_caveats(run: RunRecord) -> Iterator[str]:
    """Yield caveats about a classifier's test results, or nothing for other tasks."""
    # Warn if the lower confidence limits of both AUROC and accuracy are no better than guessing.
    if (auroc := run.classifier.get("by_image", {}).get("auroc")) and (auroc[1] or 0) <= 0.5:
        scores = run.classifier["by_image"]
        if (scores["accuracy"][1] or 0) <= (share := max(scores["labels"]) / scores["images"]):
            yield (
                "The test does not show that the model is better than guessing: always predicting"
                f" the most frequent class has an accuracy of {format_value(share)}."
            )
    if run.classifier.get("positive_assumed"):
        yield "The positive class was guessed. Set evaluate.positive_class."
    counts = run.classifier.get("by_image", {}).get("labels", ())
    if missing := [name for name, count in zip(run.classes, counts, strict=False) if not count]:
        yield f"The test set has no {run.unit} of {join_names(missing)}."


def _list_limits(run: RunRecord) -> Iterator[str]:
    """Yield caveats about a run's scores, training, data, privacy and generalisation."""
    test = run.summary.get("evaluation", {}).get("flow", {}).get("test")
    group = run.facts.split_unit
    yield from (f"Mean {score}." for score in list_other_test_scores(run.summary))
    if rising := run.state.describe_rising_score():
        yield format_sentence(rising)
    if capped := run.state.records.describe_capped_records():
        yield format_sentence(capped)
    yield from _list_scope_limits(run)
    yield from list_classifier_caveats(run)
    for name, baseline in ((LOCAL, run.local_baseline), (TRANSFER, run.no_transfer)):
        if baseline and baseline.last_state.status == "degraded":
            yield f"{BASELINE_TITLES[name].capitalize()} was degraded, which can inflate the gain."
    if run.headline.gains.get(TRANSFER):
        yield (
            "The run without transfer has the same rounds and frozen layers. With other settings,"
            " it may catch up."
        )
    if run.detector and "by_scan" not in run.detector:
        yield "False positives are per image, so a whole scan has many times more."
    state = run.state
    honest = run.state.honest_twin_statuses
    if state.status and (early := sum(row.round < state.rounds for row in honest)):
        yield f"{early} of {format_count(len(honest), 'twin')} did not finish all rounds."
    if run.facts.has_partners and state.status and not run.history.has_merged:
        yield "No twin merged the model of another."
    if run.synthetic:
        yield "The images are synthetic, so the results do not apply to real patients."
    elif group != "patient":
        unit = "blocks of neighbouring files" if group == "block" else f"single {group}s"
        yield (
            f"The data have no patient IDs, so {unit} were split. A patient may be in both"
            " the training and the test set, which would inflate the scores."
        )
        if not run.site:
            yield (
                "For a verdict, name the patients in a table. If each patient has only one image"
                " or volume, declare data.one_image_per_patient."
            )
    if test and 0 < test["patients"] < FEW_TEST_PATIENTS:
        yield f"With {format_count(test['patients'], f'test {group}')}, the scores are uncertain."
    if run.summary.get("attackers"):
        yield "The scenario includes an attack. The scores are those of the honest twins."
    if run.facts.secure_aggregation and not run.facts.privacy:
        yield format_sentence(NOT_PRIVATE)
    if spent := run.summary.get("privacy"):
        yield format_sentence(describe_privacy_scope(spent, bool(run.site)))
    if public := run.summary.get("public_model"):
        yield f"The public model, which may be published, has {describe_public_scores(public)}."
    if site := run.facts.data.get("tested_site"):
        yield f"All test patients come from {site}, which was left out of training."
    elif not run.synthetic and not run.facts.data.get("tests", {}).get("left_out"):
        yield "The test data come from the training sites. Results at other hospitals may differ."
    yield "This is a single run. Another random seed gives different results."
