"""The refactoring guard notices changed results and ignores what varies between equal runs."""

from pathlib import Path
from typing import Any

import pytest
import yaml

import p2pftl
from benchmarks.guard import ASPECTS, find_differences, read_run, shrink_scenario
from benchmarks.workload import Workload, scenario, write_noise


@pytest.mark.slow
def test_run_diff_ignores_identical_runs_and_detects_changed_learning_rate(tmp_path: Path) -> None:
    work = Workload("M1", 2, 1)
    write_noise(tmp_path / "noise.npz", work)

    def run(name: str, rate: float) -> dict[str, dict[str, str]]:
        document = scenario(work, tmp_path / "noise.npz")
        document["training"] = {"steps": 1, "lr": rate}
        (tmp_path / "s.yaml").write_text(yaml.safe_dump(document))
        p2pftl.run(tmp_path / "s.yaml", out=tmp_path / name, executor="local")
        return {"s": read_run(tmp_path / name)}

    first, second, other = run("a", 0.1), run("b", 0.1), run("c", 0.2)
    assert not list(find_differences(first, second, ASPECTS))
    assert all(list(find_differences(first, other, [aspect])) for aspect in ASPECTS)


def test_run_diff_matches_renamed_runs_and_reports_missing_runs() -> None:
    before = {"old": {"models": "1"}, "kept": {"models": "2"}}
    renamed = {"new": {"models": "1"}, "kept": {"models": "2"}}
    assert not list(find_differences(before, renamed, ["models"]))
    assert len(list(find_differences(before, {"kept": {"models": "2"}}, ["models"]))) == 1
    assert len(list(find_differences(before, renamed | {"new": {"models": "3"}}, ["models"]))) == 2


def test_run_diff_does_not_treat_two_failed_runs_as_equal(tmp_path: Path) -> None:
    failed = {"s": read_run(tmp_path)}
    assert list(find_differences(failed, failed, ASPECTS))


def test_shrinking_scenario_preserves_simulated_duration() -> None:
    def duration(document: dict[str, Any]) -> float:
        training = document["training"]
        return float(document["rounds"] * training["steps"] * training["seconds_per_sample"])

    file = Path(__file__).parents[2] / "scenarios" / "two-stage.yaml"
    original = yaml.safe_load(file.read_text())
    small = shrink_scenario(original)
    assert small["rounds"] < original["rounds"]
    assert duration(small) == pytest.approx(duration(original))
