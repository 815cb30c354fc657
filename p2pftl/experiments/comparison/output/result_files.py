"""Write the files of a comparison, and print its result."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, describe_os_error
from p2pftl.core.findings import format_findings
from p2pftl.core.metrics import HEADLINE_SIZE
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.experiments.comparison.analysis.gap import describe_gap_to_pooled
from p2pftl.experiments.comparison.analysis.site_gains import list_site_gains
from p2pftl.experiments.comparison.analysis.statistics import Interval
from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.output import figures, tables
from p2pftl.experiments.comparison.output.html_report import ComparisonInfo, render_comparison_page
from p2pftl.reporting.report.figures.folder import remove_figures
from p2pftl.reporting.report.terminal.console import format_table
from p2pftl.reporting.results.finished_run import COMPARISON_PAGE
from p2pftl.reporting.results.formatting import format_sentence
from p2pftl.reporting.results.table import Table, escape_markdown

SUMMARY_CSV = "summary.csv"


def write_result_files(results: ComparisonResults, info: ComparisonInfo, out: Path) -> None:
    """Write the HTML report, the tables and the chart data to the folder `out`.

    Raises:
        UsageError: E510 if a file cannot be written
    """
    contents = {
        COMPARISON_PAGE: render_comparison_page(results, info),
        "compare.csv": format_runs_csv(results),
        SUMMARY_CSV: format_summary_csv(results),
        "summary.md": format_markdown_tables(results),
        "summary.tex": format_latex_tables(results),
        figures.CHARTS_FILE: figures.format_charts_json(results, info.metric),
    }
    # Figures exported earlier are stale if the chart data have changed.
    with suppress(OSError):
        if (out / figures.CHARTS_FILE).read_bytes() != contents[figures.CHARTS_FILE].encode():
            remove_figures(out)
    if parts_csv := format_breakdown_csv(results):
        contents["parts.csv"] = parts_csv
    for name, text in contents.items():
        try:
            write_atomically(out / name, text)
        except OSError as error:
            raise UsageError(
                codes.OUTPUT_NOT_WRITABLE,
                f"the result file cannot be written ({describe_os_error(error)})",
                where=str(out / name),
                fix="free some space",
            ) from error


def list_terminal_lines(results: ComparisonResults, info: ComparisonInfo) -> Iterator[str]:
    """Yield the terminal summary: the headline metric's table, notes and failed runs."""
    lead = results.headline_metric
    title = f"synthetic test {lead.title}" if results.synthetic else f"test {lead.title}"
    twins = f" of {results.selected_twins}" if results.selected_twins.names else ""
    seeds = results.describe_runs()
    difference = f", difference to {results.baseline}" if results.has_several_variants else ""
    yield f"{title}{twins}, {seeds}: mean [95 % interval]{difference}"
    yield from _indent(tables.build_metric_table(results, lead.key))
    yield f"scored: {results.describe_scope(lead.key)}"
    for key in results.headline_keys[1:]:
        yield f"{results.metrics[key].title} ({results.describe_scope(key)})"
        yield from _indent(tables.build_metric_table(results, key))
    if limited := [gain for gain in list_site_gains(results) if gain.is_limited]:
        yield f"gain in {limited[0].metric.title} over training alone: mean [95 % interval]"
        yield from _indent(tables.build_gain_table(results, limited))
    if results.unequal_variants:
        yield "* not under the same conditions as the baseline: see Fairness checks in the report"
    yield from (
        describe_gap_to_pooled(*item) for item in results.compute_closed_gap_fractions().items()
    )
    if info.setting_notes:
        yield "settings"
        yield from (f"  {note}" for note in info.setting_notes)
    yield from format_findings(results.findings, "in the report")
    yield from (f"{run} failed: {reason}" for run, reason in info.failed.items())


def list_file_lines(out: Path) -> list[str]:
    """Return the terminal's lines that name the result files in the folder `out`."""
    return [f"tables {out / SUMMARY_CSV}, .md and .tex", f"report {out / COMPARISON_PAGE}"]


def format_runs_csv(results: ComparisonResults) -> str:
    """Return the CSV with one line per run and metric; an undefined value is left empty."""
    lines = [
        (name, seed, metric, run.values.get(metric))
        for name, runs in results.runs_by_variant.items()
        for seed, run in sorted(runs.items())
        for metric in results.tables
    ]
    return Table(("variant", "seed", "metric", "value"), lines).to_csv()


def format_summary_csv(results: ComparisonResults) -> str:
    """Return the CSV with one line per metric and variant: all numbers of the tables."""
    records = []
    for metric, rows in results.tables.items():
        gaps = (
            results.compute_closed_gap_fractions(metric) if metric in results.metric_names else {}
        )
        for row in rows:
            pair = row.difference
            gap = gaps.get(row.variant)
            over_seeds = replace(pair, by_patient=()).interval if pair else None
            seeds = len(results.list_runs(row.variant) if results.folds else row.values)
            records.append({
                "metric": metric, "variant": row.variant, "seeds": seeds,
                "mean": row.mean, **_name_limits("{}", row.interval),
                "baseline": pair and results.baseline, "pairs": pair and pair.seed_count,
                "difference": pair and pair.mean, **_name_limits("t_{}", over_seeds),
                "p": pair and pair.p_value, "p_holm": row.p_value,
                "verdict": row.verdict and row.verdict.claim,
                "gap_closed": gap and gap.share,
                **_name_limits("gap_{}", gap.interval if gap else None),
                "resampled": results.replace_patient_noun(row.variation_sources),
                **_name_limits("{}_difference", pair.interval if pair else None),
            })  # fmt: skip
    return tables.tabulate(records).to_csv()


def format_breakdown_csv(results: ComparisonResults) -> str:
    """Return the CSV of scores per structure or site, or "" if there are no such scores."""
    records = [
        {
            "metric": metric, "part": part, "variant": row.variant, "mean": row.mean,
            **_name_limits("{}", row.interval),
            **_name_limits("{}_difference", row.difference.interval if row.difference else None),
        }
        for metric, part, rows in results.iterate_score_breakdowns()
        for row in rows
        if row.values
    ]  # fmt: skip
    return tables.tabulate(records).to_csv() if records else ""


def format_markdown_tables(results: ComparisonResults) -> str:
    """Return the tables for a paper in GitHub's Markdown."""
    blocks = [table.to_markdown() for _, table in _list_paper_tables(results)]
    notes = [f"{escape_markdown(format_sentence(str(one)))}\n" for one in results.findings]
    return "\n".join(blocks + notes)


def format_latex_tables(results: ComparisonResults) -> str:
    """Return the result tables as LaTeX floats, which need the booktabs package."""
    head = "% Written by p2pftl. Needs \\usepackage{booktabs}.\n"
    head += "".join(f"% {' '.join(str(one).split())}\n" for one in results.findings)
    return "\n".join([head, *(table.to_latex(key) for key, table in _list_paper_tables(results))])


def _list_paper_tables(results: ComparisonResults) -> Iterator[tuple[str, Table]]:
    """Yield (label, table) for the overview and each metric, with self-contained captions."""

    def add_caption(table: Table, title: str, *keys: str) -> Table:
        counts = {len(row.values) for key in keys for row in results.tables[key] if row.values}
        seeds = results.describe_runs(max(counts))
        if len(counts) > 1 and not results.folds:
            seeds = f"up to {seeds}"
        data = " on synthetic data" if results.synthetic else ""
        sentences = [
            f"{title}{data}: mean over {results.selected_twins} and {seeds}.",
            tables.describe_intervals(results, *keys),
            tables.describe_caveats(results.tables[keys[0]]),
        ]
        if results.has_several_variants:
            sentences.append(
                f"Better or worse than {results.baseline} on the same seeds: two-sided p below"
                " 0.05, corrected over the rows by Holm's method."
            )
        if results.unequal_variants:
            sentences.append(f"*: not under the same conditions as {results.baseline}.")
        return replace(table, caption=" ".join(filter(None, sentences)))

    keys = [key for key in results.metric_names if any(row.values for row in results.tables[key])]
    if first := keys[:HEADLINE_SIZE]:
        yield "overview", add_caption(tables.build_overview(results, first), "Test results", *first)
    for key in keys:
        metric = results.metrics[key]
        title = f"Test {metric.title}{'' if metric.higher_is_better else ' (lower is better)'}"
        title += f" ({results.describe_scope(key)})"
        yield key, add_caption(tables.build_metric_table(results, key), title, key)
    if gains := list_site_gains(results):
        caption = (
            f"Gain in test {gains[0].metric.title} over training alone, at each site. In brackets:"
            f" 95 % interval over seeds and test {results.replace_patient_noun('patients')}."
        )
        yield "gain", replace(tables.build_gain_table(results, gains), caption=caption)


def _name_limits(pattern: str, interval: Interval | None) -> dict[str, object]:
    low, high = interval or (None, None)
    return {pattern.format("low"): low, pattern.format("high"): high}


def _indent(table: Table) -> list[str]:
    lines = format_table(table).replace(tables.MINUS, "-").splitlines() if table else []
    return [f"  {line}" for line in lines]
