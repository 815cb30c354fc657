"""Write the tables of a comparison as Markdown and LaTeX."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from p2pftl.comparison.analysis.statistics import Interval
from p2pftl.comparison.analysis.table import ComparisonResults, VariantRow
from p2pftl.metrics import HEADLINE_SIZE
from p2pftl.results.formatting import NO_VALUE, format_count, format_difference, format_metric

LATEX_ESCAPES = str.maketrans(
    {character: f"\\{character}" for character in "&%$#_{}"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    | {"<": "$<$", ">": "$>$", "|": "$|$", "−": "$-$"}
)


@dataclass(frozen=True)
class PaperTable:
    """A table as plain text.

    Attributes:
        key: for references to it
        caption: what its numbers are
        lines: the headings, then a line per variant
        alignment: "l" or "r" for each column
    """

    key: str
    caption: str
    lines: Sequence[Sequence[str]]
    alignment: str


def format_markdown_tables(results: ComparisonResults) -> str:
    """Return the tables in GitHub's Markdown, each below its caption."""
    blocks = []
    for table in _build_tables(results):
        head, *body = ([_escape_markdown(cell) for cell in line] for line in table.lines)
        rule = ["---:" if side == "r" else "---" for side in table.alignment]
        rows = "".join(f"| {' | '.join(line)} |\n" for line in (head, rule, *body))
        blocks.append(f"{_escape_markdown(table.caption)}\n\n{rows}")
    blocks += [f"Note: {_escape_markdown(caveat)}.\n" for caveat in results.list_caveats()]
    return "\n".join(blocks)


def format_latex_tables(results: ComparisonResults) -> str:
    """Return the tables as floats of LaTeX, which need the package booktabs."""
    lines = [r"% Written by p2pftl. Needs \usepackage{booktabs}."]
    lines += [f"% Note: {' '.join(caveat.split())}." for caveat in results.list_caveats()]
    for table in _build_tables(results):
        head, *body = (" & ".join(map(_escape_latex, line)) + r" \\" for line in table.lines)
        lines += [
            "",
            r"\begin{table*}",
            r"\centering\footnotesize",
            rf"\caption{{{_escape_latex(table.caption)}}}",
            rf"\label{{tab:{re.sub('[^A-Za-z0-9]', '-', table.key)}}}",
            r"\smallskip",  # standard classes leave no room below a caption
            rf"\begin{{tabular}}{{@{{}}{table.alignment}@{{}}}}",
            *(r"\toprule", head, r"\midrule", *body, r"\bottomrule"),
            r"\end{tabular}",
            r"\end{table*}",
        ]
    return "\n".join(lines) + "\n"


def _build_tables(results: ComparisonResults) -> Iterator[PaperTable]:
    keys = [key for key in results.metric_names if any(row.values for row in results.tables[key])]
    if keys:
        yield _build_overview(results, keys[:HEADLINE_SIZE])
    for key in keys:
        yield _build_metric_table(results, key)


def _build_overview(results: ComparisonResults, keys: Sequence[str]) -> PaperTable:
    lines = [["Variant", *(results.metrics[key].heading for key in keys)]]
    lines += [
        [results.mark_variant(rows[0].variant), *map(_format_mean, rows)]
        for rows in zip(*(results.tables[key] for key in keys), strict=True)
    ]
    caption = _describe_means(results, "Test results", keys) + _explain_asterisk(results)
    return PaperTable("overview", caption, lines, "l" + "r" * len(keys))


def _build_metric_table(results: ComparisonResults, key: str) -> PaperTable:
    metric = results.metrics[key]
    lines = [["Variant", "Seeds", "Mean", "Difference", "p", "Verdict"]]
    for row in results.tables[key]:
        difference, p_value = "", ""
        if row.difference:
            mean = format_difference(row.difference.mean)
            difference = _append_interval(mean, row.difference.interval, "+.3f")
        if row.p_value is not None:
            p_value = "< 0.001" if row.p_value < 0.001 else format_metric(row.p_value)
        no_verdict = "baseline" if row.variant == results.baseline else NO_VALUE
        verdict = row.verdict.claim if row.verdict else no_verdict
        name, seeds = results.mark_variant(row.variant), str(len(row.values))
        lines.append([name, seeds, _format_mean(row), difference, p_value, verdict])
    variance = " with the variance of Nadeau and Bengio" if results.test_train_ratio else ""
    caption = (
        _describe_means(results, f"Test {metric.title}", [key])
        + f" {'Higher' if metric.higher_is_better else 'Lower'} is better. Difference: to"
        f" {results.baseline} on the same seeds, with the 95 % interval of Student's t{variance}."
        " p: two-sided paired t test, corrected over the rows by Holm's method."
        + _explain_asterisk(results)
    )
    return PaperTable(key, caption, lines, "lrrrrl")


def _describe_means(results: ComparisonResults, title: str, keys: Sequence[str]) -> str:
    rows = [row for key in keys for row in results.tables[key] if row.values]
    seeds = format_count(max(len(row.values) for row in rows), "seed")
    if len({len(row.values) for row in rows}) > 1:
        seeds = f"up to {seeds}"
    data = " on synthetic data" if results.synthetic else ""
    text = f"{title}{data}: mean over {results.selected_twins} and {seeds}"
    with_patients = {row.resampled_patients for row in rows if row.interval}
    if with_patients:
        text += ", with the 95 % bootstrap interval over seeds"
    if True in with_patients:
        text += " and, where possible, patients" if False in with_patients else " and patients"
    return results.rename_patients(f"{text}.")


def _explain_asterisk(results: ComparisonResults) -> str:
    text = f" *: not under the same conditions as {results.baseline}."
    return text if results.unequal_variants else ""


def _format_mean(row: VariantRow) -> str:
    return (
        _append_interval(format_metric(row.mean), row.interval, ".3f") if row.values else NO_VALUE
    )


def _append_interval(value: str, interval: Interval | None, pattern: str) -> str:
    text = f"{value} [{interval[0]:{pattern}}, {interval[1]:{pattern}}]" if interval else value
    return text.replace("-", "−")


def _escape_markdown(text: str) -> str:
    return re.sub(r"[\\|*_`$~]|<(?! )|\](?=\()", r"\\\g<0>", " ".join(text.split()))


def _escape_latex(text: str) -> str:
    escaped = " ".join(text.split()).translate(LATEX_ESCAPES)
    # at the start of a line, \\ would take these for its own arguments
    return f"{{}}{escaped}" if escaped.startswith(("[", "*")) else escaped
