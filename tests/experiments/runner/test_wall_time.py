"""`plan` scales a timing trial to the twins, rounds, baselines and cores of a run."""

import re
from pathlib import Path

import pytest

from p2pftl.experiments.runner.preview import advise_on_threads
from p2pftl.experiments.runner.timing_trial import LinearTimeModel, RoundCosts, TimingTrial
from p2pftl.experiments.runner.wall_time import choose_rounds, extrapolate_to_full_run
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.scenario.scenario_files import write

SCENARIOS = Path(__file__).parents[3] / "scenarios"


def test_run_time_model_separates_fixed_time_from_time_per_image() -> None:
    assert LinearTimeModel.from_timings((8, 5.0), (40, 21.0)) == LinearTimeModel(1.0, 0.5)
    assert LinearTimeModel.from_timings((8, 4.0), (8, 4.0)) == LinearTimeModel(0.0, 0.5)
    assert LinearTimeModel.from_timings((0, 2.0), (0, 2.0)) == LinearTimeModel(2.0, 0.0)


@pytest.mark.parametrize(("cores", "twins_per_core"), [(1, 4), (2, 2), (16, 1)])
def test_run_time_estimate_accounts_for_steps_evaluations_baseline_and_cores(
    tmp_path: Path, cores: int, twins_per_core: int
) -> None:
    settings = {"training": {"steps": 3, "batch": 1}, "evaluate": {"every": 4}}
    file = write(tmp_path, rounds=5, local_baseline=True, twins_per_actor=1, **settings)
    costs = [RoundCosts(LinearTimeModel(0.0, 1.0), LinearTimeModel(10.0, 0.0), 0.0)] * 5
    plan = compile_plan(load_scenario(file, []))
    parts = extrapolate_to_full_run(plan, dict.fromkeys(plan.shards, costs), cores)
    assert parts["training"] == 5 * 3 * twins_per_core
    assert parts["evaluation"] == 2 * 2 * 10 * twins_per_core  # two splits, in rounds 4 and 5
    assert parts["baselines"] == parts["training"] + parts["evaluation"]


def test_million_rounds_are_estimated_from_a_sample(tmp_path: Path) -> None:
    settings = {"training": {"steps": 3, "batch": 1}, "evaluate": {"every": 4}}
    plan = compile_plan(load_scenario(write(tmp_path, rounds=10**6, **settings), []))
    rounds = choose_rounds(plan)
    assert len(rounds) < 2000
    costs = [RoundCosts(LinearTimeModel(0.0, 1.0), LinearTimeModel(10.0, 0.0), 0.0)] * len(rounds)
    parts = extrapolate_to_full_run(plan, dict.fromkeys(plan.shards, costs), 1)
    twins = len(plan.shards)
    assert parts["training"] == pytest.approx(10**6 * 3 * twins)
    # The share of every fourth round in a sample of 1,000 has a relative error of 5.5 %.
    assert parts["evaluation"] == pytest.approx(10**6 / 4 * 2 * 10 * twins, rel=0.2)


@pytest.mark.parametrize(
    ("settings", "cores", "threads"),
    [
        ({}, 7, None),
        ({}, 13, 3),
        ({"method": "fedavg"}, 8, 2),
        ({"method": "fedavg", "cloud": {"fraction": 0.5}}, 8, 4),
        ({"method": "pooled"}, 8, 8),
        ({"compute": {"threads": 2}}, 8, None),
        ({"compute": {"threads": 4}}, 2, 2),
    ],
)
def test_plan_suggests_the_threads_that_fill_the_cores(
    tmp_path: Path, settings: dict[str, object], cores: int, threads: int | None
) -> None:
    plan = compile_plan(load_scenario(write(tmp_path, **settings), []))
    suggested = re.findall(r"compute\.threads: (\d+)", advise_on_threads(plan, cores))
    assert suggested == ([str(threads)] if threads else [])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["detection", "multilabel", "regression", "segmentation"])
def test_run_time_benchmark_measures_training_and_evaluation_for_each_task(name: str) -> None:
    plan = compile_plan(load_scenario(SCENARIOS / f"{name}.yaml", []))
    costs = TimingTrial(plan).measure_round(0)
    assert costs.training.predict_seconds(100) > 0
    assert costs.evaluation.predict_seconds(100) > 0
