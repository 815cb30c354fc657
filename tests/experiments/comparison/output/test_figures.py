"""The charts of a comparison as files for a paper."""

import pytest
from typer.testing import CliRunner

from p2pftl.experiments.comparison.output.figures import CHARTS_FILE, list_comparison_figures
from p2pftl.experiments.comparison.output.result_files import write_result_files
from p2pftl.reporting.results.finished_run import COMPARISON_FILE, COMPARISON_PAGE
from tests.support.cli.app import app
from tests.support.experiments.comparison_results import ABOUT, results, scenario
from tests.support.experiments.sweep_results import AXES, swept
from tests.support.reporting.figure_checks import (
    assert_every_chart_is_a_figure,
    assert_readable,
    read_rows,
)

__all__ = ["scenario"]


def write(compared, folder):
    """Write the files of a comparison, and return its page and its figures."""
    (folder / COMPARISON_FILE).touch()
    write_result_files(compared, ABOUT, folder)
    return (folder / COMPARISON_PAGE).read_text("utf-8"), list_comparison_figures(folder)


def test_comparison_charts_are_exportable_as_figures_with_correct_data(scenario, tmp_path):
    compared = results(scenario, (1, 2, 3))
    compared.unequal_variants = frozenset({"pooled"})
    page, figures = write(compared, tmp_path)
    assert_every_chart_is_a_figure(page, figures)
    assert page.count('role="img"') == len(figures) - 2  # not by steps and by time
    assert figures["accuracy"].note == "synthetic data, 3 seeds, * unequal conditions"
    last = [row for row in read_rows(figures["accuracy"], tmp_path) if row["variant"] == "base"][-1]
    assert list(last.values()) == ["base", "4", "0.82", "0.81", "0.83"]
    means = read_rows(figures["accuracy_by_variant"], tmp_path)[-4:]
    assert {row["variant"] for row in means} == {"pooled *"}
    assert [row["value"] for row in means] == ["0.92", "0.91", "0.92", "0.93"]
    for name in ("accuracy_by_variant", "accuracy_by_bytes"):
        assert_readable(figures[name])


def test_all_charts_of_large_sweep_are_exportable_as_figures(tmp_path):
    page, figures = write(swept(tmp_path, AXES)[1], tmp_path)
    assert_every_chart_is_a_figure(page, figures)
    assert page.count('role="img"') == len(figures) > 2
    assert_readable(figures["grid"])


@pytest.mark.parametrize(
    ("axis", "scale"),
    [("training.lr=0.001,0.01,0.1", "log"), ("twins.ct-01.hu_offset=-4,0,4", "linear")],
)
def test_sweep_chart_picks_log_or_linear_axis_from_swept_values(tmp_path, axis, scale):
    _, figures = write(swept(tmp_path, [axis])[1], tmp_path)
    assert figures["grid"].draw().axes[0].get_xscale() == scale


def test_exported_figures_are_deleted_when_comparison_results_change(scenario, tmp_path):
    def run():
        return CliRunner().invoke(app, ["figures", str(tmp_path), "--format=csv"])

    _, figures = write(results(scenario, (1, 2)), tmp_path)
    assert run().exit_code == 0
    write(results(scenario, (1, 2)), tmp_path)
    assert {file.stem for file in (tmp_path / "figures").glob("*.csv")} == set(figures)
    write(results(scenario, (1, 2, 3)), tmp_path)
    assert not (tmp_path / "figures").exists()
    (tmp_path / CHARTS_FILE).write_text("[{}]")
    refused = run()
    assert refused.exit_code == 2
    assert "comparison again" in refused.output
