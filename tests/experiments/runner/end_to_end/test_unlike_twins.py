"""Run twins that differ in network and training, and exchange predictions on public images."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

import p2pftl
from p2pftl.core import codes, events
from p2pftl.learning.interfaces import CurrentData, Teacher
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.experiments.unlike_twins import PUBLIC_IMAGES, TWINS, write_unlike_scenario
from tests.support.runs import CliResult, run_in_new_process, run_locally

NAMES = ("ct-01", "ct-02", "ct-03")
OUTAGE = {
    "incidents": [{"kind": "outage", "twin": "ct-02", "at": 2, "until": 6}],
    "pace": {"use": "synchronous", "deadline": 2},
}


def run(folder: Path, out: str, *options: str, **changes: Any) -> CliResult:
    ran = run_locally(write_unlike_scenario(folder, **changes), "-q", *options, out=folder / out)
    assert ran.code == 0, ran.out + ran.err
    return ran


@pytest.fixture(scope="module")
def unlike(tmp_path_factory: pytest.TempPathFactory) -> CliResult:
    return run(tmp_path_factory.mktemp("unlike"), "run", local_baseline=True)


@pytest.mark.slow
def test_unlike_twins_merge_messages_that_hold_only_predictions(unlike: CliResult) -> None:
    predicted = unlike.of(events.RunPlanned)[0].facts["predicted"]
    assert predicted["message_bytes"] - predicted["header_bytes"] == 4 * PUBLIC_IMAGES * 2
    assert unlike.summary["bytes_sent"] == pytest.approx(predicted["bytes"], rel=0.01)
    assert [len(merged.weights) for merged in unlike.of(events.Merged)] == [2] * 9


def test_twin_distils_and_trains_for_its_own_steps_and_is_charged_for_both(
    unlike: CliResult,
) -> None:
    steps = {
        name: [one.steps for one in unlike.of(events.TrainingFinished, name)] for name in NAMES
    }
    assert steps == {"ct-01": [2, 4, 4], "ct-02": [5, 10, 10], "ct-03": [2, 4, 4]}
    started = unlike.of(events.TrainingStarted, "ct-02")
    for start, end in zip(started, unlike.of(events.TrainingFinished, "ct-02"), strict=True):
        assert end.t - start.t == pytest.approx(0.05 * (end.samples + PUBLIC_IMAGES / 3))


def test_report_shows_each_twins_network(unlike: CliResult) -> None:
    for text in ("compact, ", "build(width=4)", "build(width=7)", "steps 5, batch 4"):
        assert text in unlike.page


@pytest.mark.slow
def test_saved_models_load_with_their_own_networks(unlike: CliResult) -> None:
    image = unlike.folder.parent / "public" / "000.png"
    for name, width in (("ct-02", 4), ("ct-03", 7)):
        file = unlike.folder / "models" / f"{name}.safetensors"
        tensors = load_file(file)
        assert tensors["0.weight"].shape[0] == width
        assert not any(key.startswith("public") for key in tensors)
        # Loading checks the outputs against those that the twin recorded in the card.
        model = p2pftl.load_model(file, trust=True)
        assert model.card["answers"]
        assert len(model.predict([image])) == 1


@pytest.mark.slow
@pytest.mark.parametrize("transfer", ["full", "head"])
def test_twin_in_local_baseline_equals_twin_of_run_in_which_all_have_its_settings(
    tmp_path: Path, transfer: str
) -> None:
    mixed = run(tmp_path, "mixed", local_baseline=True, transfer=transfer)
    alike = run(
        tmp_path,
        "alike",
        method="local",
        transfer=transfer,
        twins=None,
        model=TWINS["ct-02"]["model"],
        training={"lr": 0.01, "batch": 4, "steps": 5},
    )
    (baseline,) = mixed.folder.glob("*/models")
    alone = replace(mixed, folder=baseline.parent).parameters
    assert alone["ct-02.safetensors"] == alike.parameters["ct-02.safetensors"]
    assert alone["ct-02.safetensors"] != mixed.parameters["ct-02.safetensors"]


@pytest.mark.slow
def test_twins_that_receive_nothing_train_as_they_would_alone(tmp_path: Path) -> None:
    groups = [["ct-01"], ["ct-02"]]
    cut_off = run(tmp_path, "cut", incidents=[{"kind": "partition", "groups": groups, "at": 0}])
    assert cut_off.parameters == run(tmp_path, "alone", method="local").parameters


@pytest.mark.slow
def test_distillation_moves_predictions_to_the_merged_ones(tmp_path: Path) -> None:
    twins = {"ct-02": {**TWINS["ct-02"], "training": {"steps": 30, "lr": 0.05}}}
    loss = {"loss": "losses.py:ignore_labels", "batch": 8}
    (tmp_path / "losses.py").write_text("def ignore_labels(out, _):\n    return 0 * out.sum()\n")
    plan = compile_plan(load_scenario(write_unlike_scenario(tmp_path, twins=twins, training=loss)))
    factory = plan.make_participant_factory(None)
    task = factory.build_task("ct-02", factory.read_cohorts("ct-02"))
    size = 2 * PUBLIC_IMAGES
    for target in (0.1, 0.8):
        vector = task.initial_parameters().copy()
        vector[-size:] = np.tile([target, 1 - target], PUBLIC_IMAGES)
        teachers = [Teacher("ct-01", vector, 0.5, 1)]
        sent = task.train_locally(vector, 1, CurrentData(), None, teachers).vector[-size:]
        assert sent[::2].mean() == pytest.approx(target, abs=0.07)


@pytest.mark.slow
def test_equal_networks_exchange_predictions_and_keep_their_own_parameters(tmp_path: Path) -> None:
    ran = run(tmp_path, "run", twins=None)
    assert len({ran.parameters[f"{name}.safetensors"] for name in NAMES}) == 3
    assert ran.summary["bytes_sent"] < 18 * 1000


@pytest.mark.slow
def test_scaffold_uses_each_twins_own_learning_rate_and_steps(tmp_path: Path) -> None:
    keys = {"method": "scaffold", "knowledge": None}
    own = {"training": {"lr": 0.03, "steps": 3}}
    by_twin = run(tmp_path, "own", **keys, twins=dict.fromkeys(NAMES, own))
    common = run(tmp_path, "common", **keys, twins=None, training={"batch": 4, **own["training"]})
    assert by_twin.parameters == common.parameters


@pytest.mark.slow
def test_digest_with_outage_is_the_same_on_ray_locally_and_after_resume(tmp_path: Path) -> None:
    local = run(tmp_path, "local", **OUTAGE, rounds=5)
    assert any(len(merged.weights) < 2 for merged in local.of(events.Merged))
    file = write_unlike_scenario(tmp_path, **OUTAGE, rounds=5)
    on_ray = run_in_new_process("run", file, "--executor", "ray", "--out", tmp_path / "ray")
    assert on_ray.returncode == 0, on_ray.stdout + on_ray.stderr
    assert json.loads((tmp_path / "ray/summary.json").read_text())["digest"] == local.digest
    short = run(tmp_path, "resumed", **OUTAGE, rounds=3)
    resumed = run_in_new_process(
        "run", "--resume", short.folder, "--trust", "--executor", "local", "--set", "rounds=5"
    )
    assert "continuing after round" in resumed.stdout, resumed.stdout + resumed.stderr
    assert short.summary["digest"] == local.digest
    assert short.parameters == local.parameters


@pytest.mark.slow
def test_run_is_not_resumed_with_other_public_images(tmp_path: Path) -> None:
    ran = run(tmp_path, "run")
    shutil.copy(tmp_path / "public" / "001.png", tmp_path / "public" / "000.png")
    resumed = run_in_new_process(
        "run", "--resume", ran.folder, "--trust", "--executor", "local", "--set", "rounds=5"
    )
    assert resumed.returncode == 2
    assert codes.CANNOT_RESUME in resumed.stderr
