"""Build the report of `p2pftl evaluate`, reusing the test sections of the run report."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.events import RunPlanned
from p2pftl.core.findings import Level, sort_findings
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.core.utils.terminal_text import pluralize
from p2pftl.reporting.report.figures.catalog import list_test_figures
from p2pftl.reporting.report.headline_text import Interval, format_estimate
from p2pftl.reporting.report.narrative import describe_detections, list_classifier_rates
from p2pftl.reporting.report.page import render_page
from p2pftl.reporting.report.pages import detection, performance, verdict
from p2pftl.reporting.results.chance import describe_chance_caveat
from p2pftl.reporting.results.checks import TEST_CHECKS, Check, Rule
from p2pftl.reporting.results.evaluation.headline import AUROC, Headline
from p2pftl.reporting.results.evaluation.predictions import MAX_SUBGROUPS
from p2pftl.reporting.results.evidence import Evidence
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.formatting import format_count
from p2pftl.reporting.results.history import build_history
from p2pftl.reporting.results.summary import SummaryDict
from p2pftl.reporting.results.table import Table

_CHECKS: Sequence[Check] = (
    *TEST_CHECKS,
    Rule(codes.UNFAMILIAR_DATA, Level.WARNING, lambda run: run.summary["warnings"]),
    Rule(
        codes.SYNTHETIC_DATA,
        Level.NOTE,
        "the model was trained on synthetic images",
        when=lambda run: run.summary["model"]["synthetic"] and not run.is_synthetic,
    ),
    Rule(
        codes.PATIENT_IDENTITY,
        Level.NOTE,
        lambda run: (
            f"the data name no patients, so each {run.facts.split_unit} counts as one, and"
            " the intervals may be too narrow"
        ),
        when=lambda run: run.facts.split_unit != "patient",
    ),
    Rule(codes.MODEL_NOTE, Level.NOTE, lambda run: run.summary["caveats"]),
    Rule(
        codes.TEST_SITES,
        Level.NOTE,
        "whether the model has learnt from any of these patients was not checked",
    ),
)


def render_evaluation_report(document: SummaryDict) -> str:
    """Render the HTML report for the content of evaluation.json."""
    run = _make_record(document)
    figures = list_test_figures(run)
    return render_page(
        "run/evaluation.html",
        f"{run.title}: p2pftl evaluation",
        run=run,
        verdict=_judge_model(run),
        tested=_count_data(run),
        tables={} if run.classifier or run.detector else _tabulate_task(run),
        is_external=True,
        has_models=False,
        take_figure=figures.get,
        max_subgroups=MAX_SUBGROUPS,
        detection=detection,
        performance=performance,
    )


def describe_evaluation(document: SummaryDict) -> Iterator[str]:
    """Yield the evaluation results as lines for the terminal."""
    run = _make_record(document)
    selection = document["data"]["selection"]
    data_line = f"data {_count_data(run)}"
    if selection:
        data_line += f": {selection}"
    yield data_line
    if run.classifier:
        auroc = run.classifier["by_image"]["auroc"]
        caveat = describe_chance_caveat(AUROC, auroc and auroc[1:])
        yield "; ".join(filter(None, (f"AUROC {format_estimate(auroc, AUROC)}", caveat)))
        yield from list_classifier_rates(run.classifier)
    else:
        for name, value, detail in _list_key_figures(run):
            yield f"{name} {value} ({detail})" if detail else f"{name} {value}"
    if run.detector and "by_scan" in run.detector:
        yield from _describe_scans(run.detector)
    yield from map(str, run.findings)


def _describe_scans(detector: SummaryDict) -> Iterator[str]:
    yield describe_detections(detector)
    scans = detector["by_scan"]
    for rate, point in detection.select_luna16_points(scans).items():
        yield f"sensitivity at {rate:g} FP per scan {format_estimate(point, detection.FOUND)}"
    if others := detector["all"]["images"] - scans["images"]:
        yield f"note the scores per scan leave out {format_count(others, 'image')} of partial scans"


def _make_record(document: SummaryDict) -> RunRecord:
    """Wrap an evaluation in a `RunRecord` that has no twins or rounds."""
    name = "Model {twin} of {run}".format_map(document["model"])
    data = document["data"]
    planned = RunPlanned(
        t=0.0, name=name, seed=0, rounds=0, classes=tuple(document["classes"]),
        synthetic=data["synthetic"], facts={"twins": {}, "data": data},
        data_notes=tuple(document["data_notes"]),
    )  # fmt: skip
    metrics = document["evaluation"].get("metrics") or MetricSet((AUROC,)).to_list()
    summary = {**document, "name": name, "twins": {}, "metrics": metrics}
    run = RunRecord(Path(), summary, build_history([(0.0, planned)]))
    auroc = run.classifier.get("by_image", {}).get("auroc")
    summary["headline"] = Headline(AUROC, "all", auroc).to_dict()
    found = (finding for check in _CHECKS for finding in check(Evidence(run.state, summary)))
    summary["findings"] = [*map(asdict, sort_findings(found))]
    return run


def _name_cases(run: RunRecord) -> str:
    return "volume" if run.summary["data"]["are_volumes"] else run.unit


def _count_data(run: RunRecord) -> str:
    data = run.summary["data"]
    text = format_count(data["images"], "volume" if data["are_volumes"] else "image")
    if run.unit not in ("image", "patient"):
        text += f" in {format_count(data['cases'], run.unit)}"
    if run.facts.has_groups:
        text += f" of {format_count(data['patients'], run.facts.split_unit)}"
    return text


def _make_figure(score: Interval, metric: Metric) -> verdict.KeyFigure:
    caveat = describe_chance_caveat(metric, score and score[1:])
    return verdict.make_key_figure(metric.title, score, metric).add_caveats([caveat])


def _list_key_figures(run: RunRecord) -> list[verdict.KeyFigure]:
    if run.detector:
        metric = run.metrics["map_50"]
        first = _make_figure(run.detector["all"][metric.key], metric)
        return [first, *verdict.assess_detector(run)[1]]
    scores = run.summary["evaluation"]["scores"]
    return [_make_figure(scores[one.key], one) for one in run.metrics]


def _judge_model(run: RunRecord) -> verdict.RunAssessment:
    if run.classifier:
        quality, rates = verdict.assess_classifier(run)
        auroc = run.classifier["by_image"]["auroc"]
        figures = [_make_figure(auroc, AUROC), *rates]
    elif run.detector:
        quality = verdict.assess_detector(run)[0]
        figures = _list_key_figures(run)
    else:
        figures = _list_key_figures(run)
        quality = f"On {_count_data(run)}, the model's {figures[0].name} is {figures[0].value}."
    return verdict.RunAssessment((quality, ""), figures[:4])


def _tabulate_task(run: RunRecord) -> dict[str, list[Table]]:
    """Build the score and subgroup tables for tasks other than classification and detection."""
    entry = run.summary["evaluation"]
    metrics = [*run.metrics]
    counts = {"patients": pluralize(run.facts.split_unit), "cases": pluralize(_name_cases(run))}
    if not run.facts.has_groups or run.facts.split_unit == run.unit:
        del counts["patients"]
    rows = [[one.title, performance.make_cell(entry["scores"][one.key], one)] for one in metrics]
    by_part = [one for one in metrics if any(own[one.key] for own in entry["parts"].values())]
    return {
        "scores": [Table(("", ">"), rows), _tabulate_groups("", entry["parts"], by_part, {})],
        "subgroups": [
            _tabulate_groups(kind, groups, run.metrics.headline, counts)
            for kind, groups in entry["subgroups"].items()
        ],
    }


def _tabulate_groups(
    kind: str, groups: SummaryDict, metrics: Sequence[Metric], counts: Mapping[str, str]
) -> Table:
    rows = [
        [name, *map(own.get, counts), *(performance.make_cell(own[m.key], m) for m in metrics)]
        for name, own in groups.items()
    ]
    titles = (*counts.values(), *(metric.title for metric in metrics))
    return Table([kind, *(f">{title}" for title in titles)], rows)
