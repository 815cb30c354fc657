"""Test hyperparameter tuning: equal trial budgets per variant, selection on validation data."""

import json
from pathlib import Path

import pytest

from p2pftl.core.errors import P2pftlError, ScenarioError, UsageError
from p2pftl.experiments.comparison.bounds import apply_seed
from p2pftl.experiments.comparison.compare import ComparisonOptions, run_comparison
from p2pftl.experiments.comparison.output.progress_view import ComparisonProgress
from p2pftl.experiments.comparison.run_matrix import RunSpec, build_run_specs, load_variants
from p2pftl.experiments.comparison.setting_notes import list_setting_notes
from p2pftl.experiments.comparison.tuning import (
    Trial,
    choose_settings,
    format_trials_csv,
    make_trials,
)
from p2pftl.scenario.load import load_scenario
from tests.support.experiments.comparison_scenario import TINY

TUNE = """
tune:
  trials: 3
  values: {training.lr: [0.001, 0.01, 0.1]}
  variants: {more: {training.batch: [4, 8]}}
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "tiny.yaml"
    path.write_text(TINY + TUNE, encoding="utf-8")
    return path


def plan_trials(file: Path, *settings: str) -> dict[str, list[Trial]]:
    tuning = load_scenario(file, settings).tune
    assert tuning is not None
    folder = file.parent / "tuning"
    return {row.name: make_trials(row, tuning, folder) for row in load_variants(file, settings)}


def finish(cell: RunSpec, accuracy: float, loss: float) -> None:
    """Write what a finished run leaves."""
    cell.folder.mkdir(parents=True)
    (cell.folder / "scenario.yaml").write_text(cell.scenario_text, encoding="utf-8")
    twin = {"validation": {"accuracy": accuracy, "loss": loss}, "test": {"accuracy": 1 - accuracy}}
    document = {"status": "done", "metric": "accuracy", "twins": {"ct-01": twin}}
    (cell.folder / "summary.json").write_text(json.dumps(document), encoding="utf-8")


@pytest.mark.slow
def test_tuning_gives_each_variant_same_number_of_distinct_trials(file: Path) -> None:
    trials = plan_trials(file)
    assert {name: len(own) for name, own in trials.items()} == {"gossip": 3, "fedavg": 3, "more": 3}
    assert [trial.variant.scenario.training.lr for trial in trials["fedavg"]] == [0.001, 0.01, 0.1]
    points = [tuple(trial.point.items()) for trial in trials["more"]]
    assert len(set(points)) == 3
    assert {key for key, _ in points[0]} == {"training.lr", "training.batch"}
    assert [trial.point for trial in plan_trials(file)["more"]] == [
        trial.point for trial in trials["more"]
    ]


def test_tuning_picks_best_validation_score_and_breaks_ties_by_loss(file: Path) -> None:
    rows, trials = load_variants(file, ())[:1], plan_trials(file)["gossip"]
    cells = build_run_specs(
        [trial.variant for trial in trials], [0], file.parent / "out", apply_seed
    )
    finish(cells[0], 0.7, 0.5)
    finish(cells[1], 0.7, 0.4)
    (tuned,), results = choose_settings(rows, trials, cells)
    assert tuned.scenario.training.lr == 0.01
    (note,) = list_setting_notes([tuned], results)
    assert "training.lr 0.01" in note
    assert (tuned.name, tuned.scenario.name) == ("gossip", "tiny")
    assert [(item.value, item.chosen) for item in results] == [
        (0.7, False),
        (0.7, True),
        (None, False),
    ]
    assert format_trials_csv(results).splitlines()[2] == "gossip,0.01,0.7,0.4,1"


def test_tuning_selects_by_configured_metric(file: Path) -> None:
    rows, trials = load_variants(file, ())[:1], plan_trials(file, "tune.metric=loss")["gossip"]
    cells = build_run_specs(
        [trial.variant for trial in trials], [0], file.parent / "out", apply_seed
    )
    finish(cells[0], 0.8, 0.5)
    finish(cells[1], 0.7, 0.4)
    (tuned,), _ = choose_settings(rows, trials, cells)
    assert tuned.scenario.training.lr == 0.01
    with pytest.raises(ScenarioError, match=r"E128 .*tune\.metric"):
        plan_trials(file, "tune.metric=dice")


def test_tuning_rejects_too_few_candidate_values_and_unknown_keys(file: Path) -> None:
    with pytest.raises(ScenarioError, match=r"E118 .*gossip.* 3 .* 4 "):
        plan_trials(file, "tune.trials=4")
    with pytest.raises(P2pftlError, match=r"training\.rate"):
        plan_trials(file, "tune.values={training.rate: [1, 2, 3]}")


def test_sweep_checks_tuning_settings_after_applying_grid_overrides(tmp_path: Path) -> None:
    file = tmp_path / "tiny.yaml"
    file.write_text((TINY + TUNE).replace("rounds: 3\n", ""), encoding="utf-8")
    options = ComparisonOptions(file, ["tune.trials=4"], axes=["rounds=1,2"], out=tmp_path / "out")
    with pytest.raises(ScenarioError, match=r"E118 .* 4 trials"):
        run_comparison(options, ComparisonProgress)


def test_tuning_rejects_settings_for_unknown_variant(file: Path, tmp_path: Path) -> None:
    settings = ["tune.variants={mroe: {training.batch: [4]}}"]
    with pytest.raises(UsageError, match=r"E613 .*mroe"):
        run_comparison(ComparisonOptions(file, settings, out=tmp_path / "out"), ComparisonProgress)
