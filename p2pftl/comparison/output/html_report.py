"""Render a comparison as one HTML page with tables, verdicts, charts and fairness checks.

The page needs no network.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib.resources import files

from p2pftl.comparison.analysis.run_results import COST_METRICS, COSTS, ROUNDS_AT_TARGET
from p2pftl.comparison.analysis.statistics import GapClosed, Interval
from p2pftl.comparison.analysis.table import (
    OWN_BEST_SHARE,
    UNEQUAL_CONDITIONS,
    ComparisonResults,
    TimeToTarget,
    VariantRow,
    summarize_gaps,
)
from p2pftl.comparison.output import chart_data, grids, per_part_results, per_twin_tests
from p2pftl.comparison.output import charts as comparison_charts
from p2pftl.comparison.output.robustness_table import render_robustness_table
from p2pftl.comparison.tuning import TrialResult
from p2pftl.metrics import Metric
from p2pftl.report.charts import svg as charts
from p2pftl.report.glossary import explain_metric, render_terms
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.report.page import CONTENT_SECURITY_POLICY
from p2pftl.results.formatting import (
    NO_VALUE,
    format_bytes,
    format_count,
    format_difference,
    format_metric,
    format_seconds,
)
from p2pftl.tasks.interfaces import join_names

MAX_SHORT_LEGEND = 8  # variants
COST_FORMATTERS: Mapping[str, Callable[[float], str]] = {
    "bytes_sent": format_bytes,
    "virtual_seconds": format_seconds,
    "visits": lambda value: f"{value:,.0f}",
}


@dataclass(frozen=True)
class ComparisonInfo:
    """Facts on a comparison that the report shows beside the results.

    Attributes:
        kind: "comparison" or "sweep"
        metric: metric of the learning curves and the target
        target: value of the metric to reach, if one was given
        fairness_notes: differences in the conditions to the baseline, by variant
        failed: reason by failed run
        command: command that makes this page again
        unit: "seeds", or "twins" if differences are tested over the twins as well
        trials: trials that searched the settings of the variants
    """

    name: str
    kind: str
    metric: str
    target: float | None
    fairness_notes: Mapping[str, Sequence[str]]
    failed: Mapping[str, str]
    command: str
    unit: str = "seeds"
    trials: Sequence[TrialResult] = ()


def render_comparison_page(results: ComparisonResults, info: ComparisonInfo) -> str:
    """Return the HTML document."""
    grid = grids.render_grid_section(results, info.metric, results.metrics[info.metric].title)
    parts = [
        grid,
        render_robustness_table(results),
        _render_site_tests(results),
        _render_metric_tables(results),
        per_part_results.render_part_section(results),
        _render_reference_losses(results),
        _render_learning_curves(results, info),
        _render_target_times(results, info),
        per_twin_tests.render_twin_section(results) if info.unit == "twins" else "",
        _render_confusion_matrices(results),
        _render_run_costs(results),
        _render_fairness_checks(results, info),
        _render_tuning(info),
        _render_method_notes(results, info),
    ]
    style = files("p2pftl.report").joinpath("templates/report.css").read_text(encoding="utf-8")
    if grid:
        style += grids.GRID_STYLE
    head = (
        make_tag("meta", charset="utf-8"),
        f'<meta http-equiv="Content-Security-Policy" content="{CONTENT_SECURITY_POLICY}">',
        make_tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        make_tag("title", escape_text(f"{info.name}: p2pftl {info.kind}")),
        make_tag("style", style),
    )
    body = make_tag("main", _render_comparison_header(results, info), _link_sections(parts))
    html = make_tag("html", make_tag("head", *head), make_tag("body", body), lang="en")
    return f"<!doctype html>\n{html}\n"


def _link_sections(parts: Sequence[str]) -> str:
    """Join sections, and put links to them in front: the tables alone fill several screens."""
    links, sections = [], []
    for number, section in enumerate(filter(None, parts), 1):
        title = section.partition("<h2>")[2].partition("</h2>")[0]
        links.append(make_tag("a", title, href=f"#section-{number}"))
        sections.append(make_tag("div", section, id=f"section-{number}"))
    return "\n".join([make_tag("p", " · ".join(links), class_="contents"), *sections])


def _render_comparison_header(results: ComparisonResults, info: ComparisonInfo) -> str:
    lead = results.headline_metric
    rows = results.tables[lead.key]
    gaps = results.compute_gaps()
    badge = make_tag("span", "synthetic data", class_="badge") if results.synthetic else ""
    parts = [
        make_tag("p", escape_text(f"p2pftl {info.kind}"), class_="over"),
        make_tag("h1", escape_text(info.name), " ", badge),
    ]
    sentences = summarize_gaps(gaps) or [_summarize_verdicts(results)]
    parts += [make_tag("p", escape_text(sentence), class_="lead") for sentence in sentences]
    if info.failed:
        reasons = "; ".join(f"{cell}: {reason}" for cell, reason in info.failed.items())
        warning = f"{format_count(len(info.failed), 'run')} failed: {reasons}"
        parts.append(make_tag("p", escape_text(warning), class_="warning"))
    if degraded := [run.variant for run in results.runs if run.status == "degraded"]:
        warning = (
            f"{format_count(len(degraded), 'run')} of {', '.join(dict.fromkeys(degraded))} ended"
            " degraded, but all count here. The report of each run says why."
        )
        parts.append(make_tag("p", escape_text(warning), class_="warning"))
    note = (
        f"{format_count(len(rows), 'variant')}, {format_count(len(results.seeds), 'seed')},"
        f" {format_count(len(results.runs), 'run')}; "
        f"{format_count(results.runs[0].test_images, 'test image')}, common to all twins."
        f" Differences are taken to {results.baseline}, seed by seed."
    )
    if results.selected_twins.names:
        note += f" Only the results of these twins count: {results.selected_twins}."
    parts.append(make_tag("p", escape_text(note), class_="note"))
    parts += [
        make_tag("p", escape_text(f"Note: {caveat}."), class_="note")
        for caveat in results.list_caveats()
    ]
    colours = chart_data.assign_colours(results)
    chart = comparison_charts.draw_means_chart(
        f"Test {lead.title}: seeds, mean, 95 % interval",
        [(colours[row.variant], row) for row in rows],
    )
    figures = make_tag("dl", *_render_key_figures(results, gaps), class_="figures")
    key = "Rings: single seeds. Dot and bar: their mean and its interval."
    chart = make_tag("figure", chart, make_tag("figcaption", key))
    words = ["twin", "variant", "seed", *(["bounds"] if gaps else []), "95 % interval"]
    return (
        make_tag("header", *parts)
        + make_tag("div", figures, chart, class_="beside")
        + render_terms(*words, metrics=[lead])
    )


def _render_key_figures(results: ComparisonResults, gaps: Mapping[str, GapClosed]) -> list[str]:
    """Return the largest gap closed, and the means of the baseline and the bounds."""
    figures = []
    if gaps:
        shares = {name: gap.share for name, gap in gaps.items() if gap.share is not None}
        best = max(shares, key=shares.__getitem__, default=next(iter(gaps)))
        gap = gaps[best]
        note = gap.reason
        if gap.interval:
            low, high = gap.interval
            note = f"95 % interval {100 * low:.0f} to {100 * high:.0f} %"
        share = NO_VALUE if gap.share is None else f"{100 * gap.share:.0f} %"
        figures.append(_render_key_figure(f"gap closed by {best}", share, note))
    lead = results.headline_metric
    rows = {row.variant: row for row in results.tables[lead.key]}
    names = [results.baseline, results.find_bound("lower"), results.find_bound("upper")]
    for name in dict.fromkeys(names):
        if name is not None and name in rows:
            note = f"{lead.title}, {_format_interval(rows[name].interval)}"
            figures.append(_render_key_figure(name, format_metric(rows[name].mean), note))
    return figures


def _render_key_figure(name: str, value: str, note: str) -> str:
    return make_tag(
        "div",
        make_tag("dt", escape_text(name)),
        make_tag("dd", escape_text(value), make_tag("small", escape_text(note))),
    )


def _summarize_verdicts(results: ComparisonResults) -> str:
    """Return one sentence with the verdicts on the headline metric."""
    lead = results.headline_metric
    verdicts = {row.variant: row.verdict for row in results.tables[lead.key] if row.verdict}
    parts = []
    for claim in ("better", "worse"):
        names = [name for name, verdict in verdicts.items() if verdict.claim == claim]
        if names:
            parts.append(f"{', '.join(names)} {'is' if len(names) == 1 else 'are'} {claim}")
    undecided = [name for name, verdict in verdicts.items() if verdict.claim == "undecided"]
    if undecided:
        parts.append(f"no significant difference for {join_names(undecided)}")
    text = "; ".join(parts) or "nothing to compare"
    return f"On test {lead.title}, against {results.baseline}: {text}."


def _render_site_tests(results: ComparisonResults) -> str:
    """Render the leading metric on each test set side by side, with the differences."""
    tests = [results.metrics[metric.key] for metric in results.runs[0].metrics.leading_on_all_tests]
    if len(tests) < 2:
        return ""
    rows_by_test = [{row.variant: row for row in results.tables[test.key]} for test in tests]
    lines = []
    for name in rows_by_test[0]:
        cells = [escape_text(results.mark_variant(name))]
        for rows in rows_by_test:
            row = rows[name]
            cells.append(format_metric(row.mean))
            difference = format_difference(row.difference.mean) if row.difference else ""
            if row.verdict and row.verdict.claim != "undecided":
                difference = make_tag("b", difference, f" {row.verdict.claim}")
            cells.append(difference)
        lines.append(cells)
    heads = ["variant"]
    for test in tests:
        heads += [f">{escape_text(test.title)}", ">difference"]
    hint = (
        f"Differences are taken to {results.baseline}; better or worse where they are significant."
        " The next section has intervals and p values."
    )
    return make_tag(
        "section",
        make_tag("h2", "Results by test set"),
        make_tag("p", escape_text(hint), class_="hint"),
        make_html_table(heads, lines),
        _render_unequal_note(results),
    )


def _render_unequal_note(results: ComparisonResults) -> str:
    note = make_tag("p", f"* {UNEQUAL_CONDITIONS}.", class_="note")
    return note if results.unequal_variants else ""


def _render_metric_tables(results: ComparisonResults) -> str:
    tables = [
        _render_metric_title(results, key)
        + _render_metric_table(results, results.metrics[key], results.tables[key])
        for key in results.metric_names
    ]
    rows = [row for metric in results.metric_names for row in results.tables[metric]]
    unit = "over the seeds"
    if any(row.resampled_patients for row in rows):
        unit = (
            "over the seeds and, within each, the test patients (over the seeds alone for metrics"
            " that cannot be computed from recorded predictions)"
        )
    text = (
        f"Means over {results.selected_twins}, tested on the same images of all sites unless the"
        f" title says otherwise; interval: 95 %, by bootstrap {unit}. Difference: to"
        f" {results.baseline} on the same seeds, with the 95 % interval of Student's t over the"
        " seeds and, where possible, the one by bootstrap over seeds and patients. p: two-sided"
        " paired t test over the seeds, corrected over the rows of the table by Holm's method; it"
        " decides the verdict."
    )
    if results.test_train_ratio:
        text += (
            " The seeds divide the same patients anew, so interval and test use the variance of"
            " Nadeau and Bengio for overlapping training sets:"
            f" 1/n + test/train ({results.test_train_ratio:.2f}) instead of 1/n."
        )
    if any(metric.startswith("patient_") for metric in results.metric_names):
        text += (
            " By patient: the predicted class has the highest mean probability over the patient's"
            " images."
        )
        mixed = max(run.predictions.mixed_patients for run in results.runs if run.predictions)
        if mixed:
            text += f" Left out there: {format_count(mixed, 'patient')} with several classes."
    text = results.rename_patients(text)
    return make_tag(
        "section",
        make_tag("h2", "Results"),
        make_tag("p", escape_text(text + " ▲ marks the best mean."), class_="hint"),
        render_terms("bootstrap", "p", "Holm's method", "undecided"),
        *tables,
    )


def _render_metric_title(results: ComparisonResults, key: str) -> str:
    metric = results.metrics[key]
    title = make_tag("h3", escape_text(metric.heading + _format_twin_selection(results)))
    if meaning := explain_metric(metric):
        title += make_tag("p", escape_text(meaning), class_="hint")
    return title


def _render_metric_table(
    results: ComparisonResults, metric: Metric, rows: Sequence[VariantRow]
) -> str:
    if not any(row.values for row in rows):
        return make_tag("p", "Undefined for every run.", class_="note")
    best = metric.best(row.mean for row in rows if row.mean is not None)
    with_patients = any(row.difference_interval for row in rows)
    lines = [_render_variant_cells(results, row, with_patients) for row in rows]
    for row, line in zip(rows, lines, strict=True):
        if row.mean == best and len(rows) > 1:
            line[1] = make_tag("b", "▲ ", line[1], class_="best")
    heads = (
        "variant",
        ">mean",
        ">interval",
        ">seeds",
        ">difference",
        ">t\u00a0interval",
        *([results.rename_patients(">with\u00a0patients")] if with_patients else []),
        ">p",
        "verdict",
    )
    return make_html_table(heads, lines, "verdicts") + _render_unequal_note(results)


def _render_variant_cells(
    results: ComparisonResults, row: VariantRow, with_patients: bool
) -> list[str]:
    cells = [
        escape_text(results.mark_variant(row.variant)),
        format_metric(row.mean),
        _format_interval(row.interval),
        str(len(row.values)),
    ]
    if row.difference:
        cells += [
            format_difference(row.difference.mean),
            _format_signed_interval(row.difference.interval),
        ]
    else:
        cells += ["", ""]
    if with_patients:
        cells.append(_format_signed_interval(row.difference_interval) if row.difference else "")
    verdict = "the baseline" if row.variant == results.baseline else NO_VALUE
    if row.verdict:
        verdict = escape_text(row.verdict.sentence)
    return [*cells, _render_p_value(row.p_value), verdict]


def _render_reference_losses(results: ComparisonResults) -> str:
    if results.reference is None:
        return ""
    tables = []
    for metric in results.metric_names:
        rows = [
            [
                escape_text(loss.variant),
                f"{loss.value:+.3f}",
                _format_signed_interval(loss.interval),
            ]
            for loss in results.compute_losses(metric)
        ]
        if not rows:
            continue
        title = results.metrics[metric].title
        sentences = [
            make_tag("p", escape_text(ratio.sentence(title, results.reference)))
            for ratio in results.compute_loss_ratios(metric)
        ]
        table = make_html_table(("variant", ">loss", ">interval"), rows, "facts")
        tables.append(_render_metric_title(results, metric) + table + "".join(sentences))
    text = results.rename_patients(
        f"Loss: how much worse a variant's mean is than that of {results.reference}, on the same"
        " seeds; below 0 the variant gains."
        " Intervals: 95 %, by bootstrap over seeds and patients where"
        " predictions are recorded, else over the seeds. Whether a share of a loss is at most a"
        " half is decided only if its whole interval lies on one side of a half."
    )
    return make_tag(
        "section",
        make_tag("h2", escape_text(f"Loss against {results.reference}")),
        make_tag("p", escape_text(text), class_="hint"),
        *tables,
    )


def _format_twin_selection(results: ComparisonResults) -> str:
    twins = results.selected_twins
    if twins.honest:  # their names are in the text above
        return " (honest twins)"
    return f" ({twins})" if twins.names else ""


def _render_learning_curves(results: ComparisonResults, info: ComparisonInfo) -> str:
    plots = chart_data.build_learning_plots(results, info.metric).values()
    if not plots:
        return ""
    colours = chart_data.assign_colours(results)
    legend = comparison_charts.draw_legend(colours)
    # one legend on top is out of sight for most charts, on a phone and in print
    top, each = ("", legend) if len(colours) <= MAX_SHORT_LEGEND else (legend, "")
    figures = [
        make_tag("figure", comparison_charts.draw_learning_curves(*plot), each) for plot in plots
    ]
    text = (
        f"Mean over {results.selected_twins} after each round. The line is the mean over the seeds,"
        " the band goes from the lowest seed to the highest. Bytes count every message once at its"
        " sender, with lost ones and those of the cloud; a variant that sends nothing is a"
        " horizontal line."
    )
    return make_tag(
        "section",
        make_tag("h2", "Learning"),
        make_tag("p", escape_text(text), class_="hint"),
        top,
        make_tag("div", *figures, class_="grid2"),
        render_terms("round", "optimizer step", "virtual time", "message"),
    )


def _render_target_times(results: ComparisonResults, info: ComparisonInfo) -> str:
    times = results.measure_target_times(info.metric, info.target)
    text = (
        f"Time until the mean test {results.metrics[info.metric].title} is at the target or better"
        f" in {ROUNDS_AT_TARGET} evaluations in a row; the first of them counts. Medians over all"
        " runs; a run that did not reach the target counts as later than all others. "
    )
    if info.target is None:
        text += (
            f"{100 * OWN_BEST_SHARE:g} % of its own best shows how fast a variant learns, not how"
            f" well; --target {info.metric}=0.9 sets one target for all."
        )
    heads = ("variant", "target", ">reached by", ">rounds", ">virtual time", ">bytes")
    return make_tag(
        "section",
        make_tag("h2", "Time and bytes to a target"),
        make_tag("p", escape_text(text), class_="hint"),
        make_html_table(heads, [_format_target_row(time) for time in times]),
    )


def _format_target_row(time: TimeToTarget) -> list[str]:
    return [
        escape_text(time.variant),
        escape_text(time.target),
        f"{time.reached} of {time.runs}",
        f"not in {time.max_rounds:g}" if time.rounds is None else f"{time.rounds:g}",
        NO_VALUE if time.seconds is None else format_seconds(time.seconds),
        NO_VALUE if time.bytes is None else format_bytes(time.bytes),
    ]


def _render_confusion_matrices(results: ComparisonResults) -> str:
    figures = []
    for name, (means, classes) in chart_data.average_confusions(results).items():
        cell_size = max(26.0, min(48.0, 250.0 / max(1, len(classes))))
        matrix = charts.draw_matrix(
            means, classes, classes, cell_size, name=f"Confusion matrix of {name}"
        )
        caption = make_tag("figcaption", make_tag("b", escape_text(name)))
        figures.append(make_tag("figure", matrix, caption))
    if not figures:
        return ""
    text = (
        "Rows are true classes, columns predicted ones. Images per seed, summed over the twins of a"
        " run (the pooled variant has one)."
    )
    grid = make_tag(
        "div",
        *figures,
        class_="multiples",
        style="grid-template-columns:repeat(auto-fill,minmax(190px,1fr))",
    )
    return make_tag(
        "section", make_tag("h2", "Confusion"), make_tag("p", text, class_="hint"), grid
    )


def _render_run_costs(results: ComparisonResults) -> str:
    means = {
        metric: {row.variant: row.mean for row in results.tables[metric]} for metric in COST_METRICS
    }
    rows = []
    for row in results.tables[results.headline_metric.key]:
        cells = [escape_text(row.variant)]
        for metric in COST_METRICS:
            mean = means[metric].get(row.variant)
            cells.append(NO_VALUE if mean is None else COST_FORMATTERS[metric](mean))
        rows.append(cells)
    heads = ("variant", *(f">{cost.title}" for cost in COSTS))
    return make_tag(
        "section",
        make_tag("h2", "Costs"),
        make_tag("p", "Means over the seeds.", class_="hint"),
        make_html_table(heads, rows),
    )


def _render_fairness_checks(results: ComparisonResults, info: ComparisonInfo) -> str:
    images_seen = results.compare_images_seen()
    rows = []
    for row in results.variants:
        if not results.runs_by_variant[row.name]:
            continue
        differences = list(info.fairness_notes.get(row.name, ()))
        share = images_seen.get(row.name)
        if share is not None and abs(share - 1) > 0.01:
            differences.append(f"saw {100 * share:.0f} % of the images that {results.baseline} saw")
        text = "; ".join(differences)
        if not text:
            text = "the baseline" if row.name == results.baseline else "none"
        rows.append([escape_text(row.name), escape_text(row.description), escape_text(text)])
    hint = (
        "Conditions that a fair comparison keeps equal, checked for every seed before the first"
        " run: first parameters, test images, studies and their split over the twins, rounds, and"
        " images per round. The images seen are counted after the runs."
    )
    heads = ("variant", "changes to the scenario", "differences to the baseline")
    return make_tag(
        "section",
        make_tag("h2", "Fairness checks"),
        make_tag("p", hint, class_="hint"),
        make_html_table(heads, rows, "prose"),
    )


def _render_tuning(info: ComparisonInfo) -> str:
    """Render a table with the settings chosen for each variant, and its other trials."""
    if not info.trials:
        return ""
    names = list(dict.fromkeys(item.trial.name for item in info.trials))
    lines = []
    for name in names:
        own = [item for item in info.trials if item.trial.name == name]
        best = next((item for item in own if item.chosen), None)
        point = best.trial.point.items() if best else ()
        others = [format_metric(item.value) for item in own if item is not best]
        lines.append(
            [
                escape_text(name),
                escape_text(", ".join(f"{key} {value}" for key, value in point) or NO_VALUE),
                format_metric(best.value if best else None),
                escape_text(", ".join(others)),
            ]
        )
    hint = (
        f"Each variant had {format_count(len(info.trials) // len(names), 'trial')}. The best on"
        f" validation data, by {info.trials[0].trial.metric.title}, was then tested. tuning.csv"
        " lists all trials."
    )
    return make_tag(
        "section",
        make_tag("h2", "Tuning"),
        make_tag("p", escape_text(hint), class_="hint"),
        make_html_table(("variant", "settings", ">validation", "other trials"), lines, "prose"),
    )


def _render_method_notes(results: ComparisonResults, info: ComparisonInfo) -> str:
    text = results.rename_patients(
        "An interval over seeds shows how much a result depends on the split of the studies, the"
        " first parameters, the order of the images and the state of the network; one over"
        " patients, how much it depends on the test patients. All variants of a seed have the same"
        " test images. The tests are over seeds."
    )
    if results.synthetic:
        text += (
            " All images are synthetic: patients and scanners are models, and nothing here is a"
            " claim about real ones."
        )
    return make_tag(
        "section",
        make_tag("h2", "Run it again"),
        make_tag("p", escape_text(text), class_="hint"),
        make_tag("pre", escape_text(info.command)),
    )


def _format_interval(limits: Interval | None) -> str:
    return f"{limits[0]:.3f} to {limits[1]:.3f}" if limits else "one seed"


def _format_signed_interval(limits: Interval | None) -> str:
    return f"{limits[0]:+.3f} to {limits[1]:+.3f}" if limits else NO_VALUE


def _render_p_value(value: float | None) -> str:
    if value is None:
        return ""
    return "&lt; 0.001" if value < 0.001 else f"{value:.3f}"
