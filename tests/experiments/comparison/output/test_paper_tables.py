"""The tables of a comparison in Markdown and LaTeX."""

import csv
import shutil
import subprocess
from dataclasses import replace

import pytest

from p2pftl.experiments.comparison.analysis.table import ComparisonResults
from p2pftl.experiments.comparison.output.result_files import (
    format_latex_tables,
    format_markdown_tables,
    format_summary_csv,
)
from p2pftl.experiments.comparison.run_matrix import Variant
from tests.support.experiments.comparison_results import make_run_result, scenario

__all__ = ["scenario"]
ODD = "[a_b]|50% & $x^2 #1"


def compare(scenario, seeds=range(1, 6), synthetic=True):
    levels = {"base": 0.8, "fedavg": 0.7, ODD: 0.81}
    runs = [
        replace(make_run_result(name, seed, level * (1 + seed / 99)), synthetic=synthetic)
        for name, level in levels.items()
        for seed in seeds
    ]
    variants = [Variant(name, scenario, "", "") for name in levels]
    return ComparisonResults(variants, runs, "base", unequal_variants=frozenset({ODD}))


def test_markdown_and_latex_tables_match_summary_csv(scenario):
    results = compare(scenario)
    row = next(
        row
        for row in csv.DictReader(format_summary_csv(results).splitlines())
        if (row["metric"], row["variant"]) == ("accuracy", "fedavg")
    )
    mean = "{:.3f} [{:.3f}, {:.3f}]".format(*(float(row[key]) for key in ("mean", "low", "high")))
    loss = [-float(row[key]) for key in ("difference", "t_low", "t_high")]
    difference = "−{:.3f} [−{:.3f}, −{:.3f}]".format(*loss)
    line = f"fedavg | 5 | {mean} | {difference} | < 0.001 | worse"
    assert f"| {line} |\n" in format_markdown_tables(results)
    in_latex = line.replace("|", "&").replace("−", "$-$").replace("<", "$<$")
    assert f"{in_latex} \\\\\n" in format_latex_tables(results)


def test_markdown_and_latex_tables_escape_names_and_mark_unequal_conditions(scenario):
    markdown, latex = (
        format_markdown_tables(compare(scenario)),
        format_latex_tables(compare(scenario)),
    )
    assert r"| [a\_b]\|50% & \$x^2 #1 \* |" in markdown
    assert r"{}[a\_b]$|$50\% \& \$x\textasciicircum{}2 \#1 * &" in latex
    assert latex.count("not under the same conditions as base") == latex.count(r"\caption")


def test_table_captions_mention_synthetic_data_and_intervals_only_when_applicable(scenario):
    latex = format_latex_tables(compare(scenario))
    assert latex.count("on synthetic data") == latex.count(r"\caption") > 1
    one_seed = format_markdown_tables(compare(scenario, [1], synthetic=False))
    assert "synthetic" not in one_seed
    assert "interval" not in one_seed
    assert "| undecided (1 seed cannot show it) |" in one_seed


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="needs pdflatex")
def test_latex_tables_compile_without_overfull_boxes(scenario, tmp_path):
    head = r"\documentclass[twocolumn]{article}\usepackage{booktabs}\begin{document}"
    (tmp_path / "x.tex").write_text(
        f"{head}\n{format_latex_tables(compare(scenario))}\\end{{document}}"
    )
    command = ["pdflatex", "-interaction=nonstopmode", "x.tex"]
    log = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert "Overfull" not in log
