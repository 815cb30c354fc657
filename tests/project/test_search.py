"""examples/optuna_search.py chooses by validation scores, and continues after Ctrl-C."""

import runpy
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

import p2pftl
from p2pftl.experiments.comparison.tuning import average_validation_scores
from tests.support.runs import ROOT, write_scenario

SCRIPT = ROOT / "examples" / "optuna_search.py"
SCENARIO = {
    "rounds": 2,
    "topology": {"use": "line", "twins": 2},
    "data": {"use": "own_source:Stripes", "images": 40},
    "training": {"steps": 2},
}


@pytest.mark.slow
def test_optuna_search_resumes_after_interrupt_and_selects_by_validation_score(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("optuna", reason="optuna is not installed: pip install '.[experiments]'")
    (tmp_path / "own_source.py").write_text((ROOT / "examples" / "own_source.py").read_text())
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["", str(write_scenario(tmp_path, SCENARIO)), "2"])
    run, started = p2pftl.run, []

    def run_or_interrupt(*arguments: Any, **settings: Any) -> Any:
        started.append(settings["out"])
        if len(started) == 2:
            raise KeyboardInterrupt
        result = run(*arguments, **settings)
        result.curves.loc[result.curves.split == "test", "value"] = -1.0  # would show if used
        return result

    monkeypatch.setattr(p2pftl, "run", run_or_interrupt)
    with pytest.raises(KeyboardInterrupt):
        runpy.run_path(str(SCRIPT))
    runpy.run_path(str(SCRIPT))
    script = runpy.run_path(str(SCRIPT))  # nothing is left to do
    trials = script["study"].trials
    best = script["study"].best_trial
    script["storage"].engine.dispose()

    assert started == [f"runs/search/{number}" for number in range(3)]
    for trial in (trials[0], trials[2]):
        folder = tmp_path / started[trial.number]
        training = yaml.safe_load((folder / "scenario.yaml").read_text())["training"]
        assert trial.params == {"lr": training["lr"], "momentum": training["momentum"]}
        validation = average_validation_scores(p2pftl.open(folder).summary, "balanced_accuracy")
        assert trial.value == pytest.approx(validation)
    assert f"best: {started[best.number]} " in capsys.readouterr().out
