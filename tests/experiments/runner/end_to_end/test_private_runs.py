"""Test DP-SGD in whole runs: budget, reporting and invalid settings."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from safetensors import safe_open
from typer.testing import CliRunner

from p2pftl.core.errors import P2pftlError
from p2pftl.core.events import PrivacySpent, TrainingFinished
from p2pftl.learning.privacy import dp_sgd
from p2pftl.learning.privacy.accounting import compute_epsilon
from p2pftl.learning.tasks.classification.task import ClassificationLearner
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.cli.app import app
from tests.support.learning import unfreezing
from tests.support.private_data import write_private_scenario
from tests.support.runs import ROOT, CliResult, run_locally, write_scenario


def run(tmp_path: Path, **changes: Any) -> CliResult:
    return run_locally(write_private_scenario(tmp_path / "in", **changes), out=tmp_path / "run")


def test_dp_run_reports_spent_epsilon_in_summary_terminal_report_and_model_card(
    tmp_path: Path,
) -> None:
    ran = run(tmp_path)
    spent = ran.summary["privacy"]
    assert ran.code == 0
    assert 7.95 < spent["epsilon"] <= 8
    for name, twin in spent["twins"].items():
        assert (twin["units"], twin["sampling_rate"]) == (11, 8 / 22)  # two images a patient
        assert twin["steps"] == sum(event.steps for event in ran.of(TrainingFinished, name)) == 6
        epsilon = compute_epsilon(8 / 22, twin["noise"], 6, 1e-5)
        assert epsilon <= twin["epsilon"] <= epsilon + 0.001
    said = f"epsilon {spent['epsilon']:g} per patient, delta 1e-05"
    assert said in ran.out
    assert said in ran.page
    assert f", epsilon {spent['epsilon']:.3g}, " in ran.out  # in the line of the last round
    top = ran.page.partition("<h2")[0]
    assert f"epsilon {spent['epsilon']:g}" in top
    assert "best model" not in ran.page
    # The terminal warns before the first round, and again beside the result.
    assert (ran.out.count("E169"), top.count("E169"), ran.out.count("E170")) == (2, 1, 0)
    with safe_open(ran.folder / "models" / "ct-01.safetensors", "np") as file:
        card = json.loads(file.metadata()["p2pftl"])["privacy"]
    assert (card["epsilon"], card["unit"]) == (spent["epsilon"], "patient")
    assert not (ran.folder / "models" / "best").exists()  # validation patients would choose them
    plan = CliRunner().invoke(app, ["plan", str(ran.folder / "scenario.yaml")]).stdout
    assert "per patient" in plan
    assert "from the seed" in plan
    more = run_locally("--resume", ran.folder, "--set", "rounds=4", out=ran.folder)
    assert (more.code, more.err[:4]) == (2, "E168")


def test_plan_warns_only_when_dp_noise_dominates_signal(tmp_path: Path) -> None:
    # 2 twins with 11 patients, all in each of 8 steps; 514 parameters: noise x sqrt(514 / 16) / 11
    file = write_private_scenario(tmp_path, rounds=4, training={"batch": 22, "steps": 2})
    for noise, warning in ((1.9, ""), (4, "E169 the noise is 2.06 times")):
        plan = CliRunner().invoke(app, ["plan", str(file), "--set", f"privacy={{noise: {noise}}}"])
        assert (plan.exit_code, "E169" in plan.stdout) == (0, bool(warning))
        assert warning in plan.stdout


@pytest.mark.slow
def test_plan_explains_huge_epsilon_and_trust_assumption_of_distributed_noise(
    tmp_path: Path,
) -> None:
    twins = {"use": "complete", "twins": 3}
    file = write_private_scenario(tmp_path, method="gossip_lda", training=None, topology=twins)

    def plan(*settings: str) -> str:
        result = CliRunner().invoke(app, ["plan", str(file), *(f"--set={one}" for one in settings)])
        assert result.exit_code == 0, result.output
        return " ".join(result.stdout.replace("│", " ").split())

    huge, shared = plan("privacy.epsilon=1000"), plan("privacy.epsilon=8", "secure_aggregation={}")
    assert "E170 the run spends epsilon 91.96 (not 1000, because the noise" in huge
    assert "E170" not in shared
    assert ("at most a third" in shared, "at most a third" in huge) == (True, False)
    assert "not differentially private" not in shared
    assert "not differentially private" in plan("privacy=null", "secure_aggregation={}")


@pytest.mark.parametrize(
    ("command", "public", "found"),
    [
        ("validate", "gone", "is not a folder"),
        ("validate", "gone.safetensors", "is not a file"),
        ("validate", "empty", "neither images nor DICOM"),
        ("plan", "gone", "is not a folder"),
        ("plan", "texts", "neither images nor DICOM"),
    ],
)
def test_missing_public_dataset_error_names_privacy_setting(
    command: str, public: str, found: str, tmp_path: Path
) -> None:
    for name in ("empty", "texts"):
        (tmp_path / name).mkdir()
    (tmp_path / "texts" / "readme.txt").write_text("no image")
    privacy = {"epsilon": 3, "public": public}
    file = write_private_scenario(tmp_path, method="gossip_lda", training=None, privacy=privacy)
    result = CliRunner().invoke(app, [command, str(file)])
    assert (result.exit_code, result.stderr[:4]) == (2, "E301")
    assert all(part in result.stderr for part in ("privacy.public", str(tmp_path / public), found))


@pytest.mark.slow
def test_dp_rounds_repeated_after_crash_spend_budget_and_use_fresh_noise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys, begin = [], dp_sgd.NoiseSource.__init__
    monkeypatch.setattr(
        dp_sgd.NoiseSource, "__init__", lambda self, key: keys.append(key) or begin(self, key)
    )
    crash = {"kind": "crash", "twin": "ct-01", "at": 1.2, "revive_after": 0.1}
    ran = run(tmp_path, incidents=[crash], checkpoint={"every": 2}, pace="asynchronous")
    twins, fits = ran.summary["privacy"]["twins"], ran.of(TrainingFinished, "ct-01")
    assert [event.round for event in fits] == [0, 0, 1, 2]
    assert [event.steps for event in ran.of(PrivacySpent, "ct-01")] == [2, 6, 8, 10]
    assert twins["ct-01"]["noise"] > twins["ct-02"]["noise"]
    assert twins["ct-01"]["epsilon"] <= 8
    assert len(set(keys)) == len(keys) == 7


@pytest.mark.slow
def test_dp_training_stops_when_privacy_budget_is_exhausted(tmp_path: Path) -> None:
    budget = compute_epsilon(8 / 22, 2.0, 9, 1e-5)
    first = run(tmp_path, privacy={"noise": 2, "epsilon": budget})
    ran = run_locally("--resume", first.folder, "--set", "rounds=6", out=first.folder)
    assert [event.round for event in ran.of(TrainingFinished, "ct-01")] == [0, 1, 2, 3]
    assert ran.summary["twins"]["ct-01"]["rounds"] == 6
    assert ran.summary["privacy"]["epsilon"] <= budget
    assert "2 twins ran out" in ran.out
    whole = run(tmp_path / "whole", privacy={"noise": 2, "epsilon": budget}, rounds=6)
    assert whole.digest == ran.digest


@pytest.mark.slow
def test_dp_with_os_randomness_charges_budget_for_rounds_replayed_on_resume(tmp_path: Path) -> None:
    first = run(tmp_path, privacy={"noise": 2, "randomness": "system"})
    assert "operating system" in first.out
    assert "same digest" not in first.page
    before = first.of(TrainingFinished, "ct-01")
    ran = run_locally("--resume", first.folder, "--set", "rounds=4", out=first.folder)
    new = [event for event in ran.of(TrainingFinished, "ct-01") if event not in before]
    assert len(new) > 1  # it went on from a checkpoint before the last round
    assert ran.summary["privacy"]["twins"]["ct-01"]["steps"] == 2 * (len(before) + len(new))
    (ran.folder / "privacy" / "ct-01.steps").write_text("?")
    assert "E511" in run_locally("--resume", ran.folder, "--set", "rounds=5", out=ran.folder).err


VALUES = {"use": "synthetic_slices", "targets": ["affected_lung"]}


@pytest.mark.parametrize(
    ("changes", "code", "says"),
    [
        ({"privacy": {}}, "E129", "neither"),
        ({"privacy": {"epsilon": 0}}, "E118", "privacy.epsilon"),
        ({"privacy": {"epsilon": 1e-4}}, "E129", "even with noise"),
        ({"privacy": {"epsilon": 1, "noise": 0.5}}, "E129", "first round"),
        ({"privacy": {"epsilon": 8, "delta": 0.1}}, "E129", "11 patients"),
        ({"algorithm": "scaffold"}, "E165", "algorithm: null"),
        ({"method": "fedavg", "transfer": "head", "knowledge": "lda"}, "E165", "knowledge: null"),
        ({"training": {"loss": "balanced"}}, "E165", "classes"),
        ({"task": "regression", "data": VALUES}, "E165", "task.mean and task.deviation"),
        ({"stop": {"metric": "loss", "patience": 2}}, "E165", "run ends"),
        ({"device": {}}, "E165", "device: null"),
        ({"arrivals": {}}, "E165", "arrivals: null"),
    ],
)
def test_dp_scenario_rejects_invalid_budget_and_non_private_features(
    changes: dict[str, Any], code: str, says: str, tmp_path: Path
) -> None:
    with pytest.raises(P2pftlError, match=says) as caught:
        compile_plan(load_scenario(write_private_scenario(tmp_path, **changes))).to_plan_info()
    assert caught.value.code == code


def test_dp_run_rejects_task_with_custom_training_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ClassificationLearner, "train_locally", lambda *_: None)
    ran = run(tmp_path)
    assert (ran.code, ran.err[:4]) == (2, "E166")


SLICES = {"use": "synthetic_slices", "patients": 10, "slices": 8, "size": 32}
SYNTHETIC = {"use": "synthetic_ct", "patients": 10, "slices": 2}
TASKS: dict[str, dict[str, Any]] = {
    "multilabel": {"task": "multilabel", "data": SLICES, "transfer": "head"},
    "regression": {
        "task": {"use": "regression", "mean": 5, "deviation": 10},
        "data": {**SLICES, **VALUES},
    },
    "segmentation": {
        "task": {"use": "segmentation", "patch": [32, 32]},
        "data": {**SLICES, "use": "synthetic_volumes"},
    },
    "detection": {
        "task": {"use": "detection", "stages": 1, "anchors": [6, 12]},
        "data": {"use": "synthetic_boxes", "patients": 10, "slices": 1, "size": 128},
    },
    "masked images": {"task": "masked_images", "data": SYNTHETIC},
    "universal": {"task": "universal", "data": SYNTHETIC, "transfer": "fedper"},
    "own task": {"task": "own_task:TissueShare", "data": SYNTHETIC},
    "own functions": {
        "data": SYNTHETIC,
        "transfer": "unfreezing:BodyOnly",
        "privacy": {"noise": 1, "unit": "image"},
        "training": {
            "loss": "own_functions:focal",
            "augment": "own_functions:add_noise",
        },
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("task", TASKS)
def test_every_task_trains_with_dp_sgd_and_can_be_audited(task: str, tmp_path: Path) -> None:
    base = {"seed": 1, "rounds": 1, "topology": {"use": "complete", "twins": 2}}
    base |= {"training": {"batch": 8, "steps": 2, "lr": 0.001}, "privacy": {"epsilon": 8}}
    shutil.copytree(ROOT / "examples", tmp_path / "in")
    shutil.copy(unfreezing.__file__, tmp_path / "in")
    ran = run_locally(write_scenario(tmp_path / "in", base, **TASKS[task]), out=tmp_path / "run")
    assert ran.code == 0, ran.err
    assert all(event.loss > 0 for event in ran.of(TrainingFinished))
    assert len(ran.of(PrivacySpent)) == len(ran.of(TrainingFinished)) == 2
    steps = 1 if task == "own functions" else 2  # BodyOnly trains for one epoch of one batch
    assert {event.steps for event in ran.of(TrainingFinished)} == {steps}
    assert {twin["steps"] for twin in ran.summary["privacy"]["twins"].values()} == {steps}
    audit = CliRunner().invoke(app, ["audit", str(ran.folder), "--shadows", "4", "--trust"])
    assert audit.exit_code == 0, audit.stderr
    assert "likelihood ratio" in audit.stdout
