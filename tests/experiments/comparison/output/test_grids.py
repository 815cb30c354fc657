"""A sweep over several axes is shown as a grid: every point once, in its row and column, and a few
curves in each drawing.
"""

from itertools import product
from pathlib import Path

from p2pftl.experiments.comparison.output.figures import MAX_CURVES, build_charts
from p2pftl.experiments.comparison.output.tables import build_grid_table
from tests.support.experiments.sweep_results import AXES, swept


def test_sweep_table_places_each_result_in_correct_row_and_column(tmp_path: Path) -> None:
    rows, results = swept(tmp_path, AXES)
    cells = [[cell.text for cell in line] for line in build_grid_table(results).iterate_cells()]
    assert [line[:2] for line in cells] == [
        list(pair) for pair in product(["iid", "dirichlet, alpha 0.5"], ["4 and 1", "2 and 2"])
    ]
    shown = [cell.split()[0] for line in cells for cell in line[2:]]
    assert shown == [f"{0.5 + at / 100 + 0.002:.3f}" for at in range(len(rows))]


def test_large_sweep_gets_one_chart_per_value_of_first_axis(tmp_path: Path) -> None:
    rows, results = swept(tmp_path, AXES)
    assert len(rows) > MAX_CURVES
    curves = build_charts(results, "accuracy").curves
    assert list(curves) == ["accuracy_at_iid", "accuracy_at_dirichlet, alpha 0.5"]
    first, second = ([line[:2] for line in figure.chart.curves] for figure in curves.values())
    assert first == second  # a colour means the same in both
    assert first[0] == (0, "rounds and training.epochs 4 and 1, topology.twins 3")


def test_sweep_chart_plots_accuracy_against_link_loss_rate(tmp_path: Path) -> None:
    _, results = swept(tmp_path, ["transfer=full,head", "links.loss=0,0.1,0.3"])
    figure = build_charts(results, "accuracy").grid
    assert figure.title == "Test accuracy by links.loss"
    assert [row[:2] for row in figure.to_table().rows] == list(
        product(["transfer full", "transfer head"], [0, 0.1, 0.3])
    )


def test_single_axis_sweep_has_no_grid_table_or_grid_chart(tmp_path: Path) -> None:
    _, results = swept(tmp_path, AXES[:1])
    assert not build_grid_table(results)
    assert build_charts(results, "accuracy").grid is None
