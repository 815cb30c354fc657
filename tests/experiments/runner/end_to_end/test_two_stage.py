"""Test two-stage transfer learning (`source:`) from scenario to report."""

import json
import re
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file, save

from p2pftl.core.errors import P2pftlError, ScenarioError, UsageError
from p2pftl.core.findings import Finding, Level
from p2pftl.core.utils.rng import derive_seed, make_generator
from p2pftl.experiments.runner import run as runner
from p2pftl.experiments.runner.run_pass import RunObserver
from p2pftl.experiments.runner.source_task import SourceStage
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.model_file import CARD_FORMAT, encode_card
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.scenario.federation import Federation
from p2pftl.scenario.load import load_scenario, load_source_task
from p2pftl.scenario.plan import Plan, build_plan_from_federation, compile_plan
from p2pftl.scenario.pretraining import make_no_transfer_scenario
from p2pftl.scenario.serialize import dump_scenario
from tests.support.cli.output import plain
from tests.support.experiments.two_stage import archive, base, pair
from tests.support.hub import require_hub_model
from tests.support.project.markdown import rows, section
from tests.support.runs import CliResult, Watched, finished, run_locally, write_scenario


def catch_load_error(path: Path) -> P2pftlError:
    with pytest.raises(P2pftlError) as caught:
        SourceStage.from_target(compile_plan(load_scenario(path)))
    assert "\n" not in str(caught.value)
    return caught.value


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("two")


@pytest.fixture(scope="module")
def target(place: Path) -> Path:
    return pair(place)


@pytest.fixture(scope="module")
def run_target(place: Path, target: Path) -> CliResult:
    return run_locally(target, out=place / "out")


# ---------------------------------------------------------------------- a run


@pytest.mark.slow
def test_reported_gains_equal_differences_to_no_transfer_and_local_baselines(
    target: Path, run_target: CliResult, tmp_path: Path
) -> None:
    baselines = "--set", "transfer_baseline=true", "--set", "local_baseline=true"
    ran = run_locally(target, *baselines, out=tmp_path / "both")
    scratch = run_locally(target, "--set", "source=null", out=tmp_path / "scratch")
    record, plain_record = load_run(ran.folder), load_run(scratch.folder)
    assert ran.digest == run_target.digest
    assert record.no_transfer is not None
    assert record.no_transfer.losses == plain_record.history.losses != record.history.losses
    assert not any(ran.folder.glob("no_transfer/models/*"))
    gain = record.headline.gains["transfer"]
    assert gain.baseline == plain_record.headline.score
    expected = record.headline.value - plain_record.headline.value
    assert gain.difference[0] == pytest.approx(expected, abs=1e-5)
    for title in ("gain from transfer", "gain over local training"):
        assert ran.out.count(title) == ran.page.count(title) == 1


@pytest.mark.slow
def test_no_transfer_baseline_of_pretrained_weights_equals_run_from_random_weights(
    tmp_path: Path,
) -> None:
    file = pair(tmp_path, source=None)
    settings = "--set", "model.weights=SYNTHETIC_CT_V1", "--set", "transfer_baseline=true"
    pretrained = load_run(run_locally(file, *settings, out=tmp_path / "pretrained").folder)
    scratch = load_run(run_locally(file, out=tmp_path / "scratch").folder)
    assert pretrained.no_transfer is not None
    assert pretrained.no_transfer.losses == scratch.history.losses != pretrained.history.losses


def test_no_transfer_baseline_is_refused_without_pretraining(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"E128.*transfer_baseline"):
        load_scenario(pair(tmp_path, source=None, transfer_baseline=True))


@pytest.mark.parametrize("head", [False, True])
def test_no_transfer_baseline_standardises_features_like_main_run(
    tmp_path: Path, head: bool
) -> None:
    (tmp_path / "start.safetensors").touch()
    model = {"weights": "start.safetensors", "head": head}
    file = pair(tmp_path, source=None, model=model, transfer="head", transfer_baseline=True)
    scenario = load_scenario(file)
    assert scenario.transfer.is_standardised == (not head)
    assert make_no_transfer_scenario(scenario).transfer.is_standardised == (not head)


@pytest.mark.slow
def test_no_transfer_baseline_of_hub_model_has_random_weights(tmp_path: Path) -> None:
    require_hub_model("timm/resnet18.a1_in1k")
    model = {"use": "timm/resnet18.a1_in1k", "size": 32}
    file = pair(tmp_path, source=None, model=model, transfer="head", transfer_baseline=True)
    record = load_run(run_locally(file, out=tmp_path / "run").folder)
    assert record.no_transfer is not None
    assert record.no_transfer.losses != record.history.losses


@pytest.mark.slow
def test_no_transfer_baseline_matches_linear_probe_accuracy_on_trivial_data(tmp_path: Path) -> None:
    file = pair(tmp_path, transfer="head", rounds=3)
    ran = run_locally(file, "--set", "transfer_baseline=true", out=tmp_path / "run")
    # Random features separate dark from bright images as well.
    assert ran.summary["headline"]["gains"]["transfer"]["difference"][0] == 0


@pytest.mark.slow
def test_degraded_no_transfer_baseline_is_flagged_in_output_and_report(
    target: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def observe(self: RunObserver) -> list[Finding]:
        lost = Finding("E802", Level.PROBLEM, "ct-01 was lost")
        return [lost] * (tmp_path / "run/no_transfer").exists()

    monkeypatch.setattr(RunObserver, "observe", observe)
    ran = run_locally(target, "--set", "transfer_baseline=true", out=tmp_path / "run")
    assert re.search("warning E816 the baseline without transfer .*ct-01 was lost", ran.out)
    assert "without transfer was degraded" in (ran.folder / "report.html").read_text()


@pytest.mark.slow
def test_ctrl_c_before_no_transfer_baseline_keeps_results_and_allows_resume(
    target: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt_baseline(federation: Federation, *arguments: Any) -> Plan:
        if federation.scenario.models == "none":
            raise KeyboardInterrupt
        return build_plan_from_federation(federation, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(runner, "build_plan_from_federation", interrupt_baseline)
        ended = run_locally(target, "--set", "transfer_baseline=true", out=tmp_path / "run")
    assert "transfer" not in ended.summary["headline"]["gains"]
    assert "gain from transfer" in run_locally("--resume", ended.folder, out=ended.folder).out


@pytest.mark.slow
def test_resume_after_ctrl_c_does_not_repeat_finished_pretraining(
    target: Path, run_target: CliResult, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt_target(federation: Federation, *arguments: Any) -> Plan:
        if federation.scenario.name == "target":
            raise KeyboardInterrupt
        return build_plan_from_federation(federation, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(runner, "build_plan_from_federation", interrupt_target)
        ended = run_locally(target, out=tmp_path / "run")
    assert f"p2pftl run --resume {ended.folder}" in ended.out
    resumed = run_locally("--resume", ended.folder, out=ended.folder)
    assert "source task: digest" not in resumed.out  # it is not run again
    assert resumed.digest == run_target.digest


@pytest.mark.slow
def test_pretraining_run_is_saved_and_linked_from_target_summary_and_report(
    run_target: CliResult,
) -> None:
    assert (run_target.code, run_target.err) == (0, "")
    source = json.loads((run_target.folder / "source" / "summary.json").read_text())
    told = run_target.summary["source"]
    assert (source["status"], source["name"], source["seed"]) == (
        "done",
        "stage-1",
        derive_seed(4, "source"),
    )
    assert (told["digest"], told["value"]) == (source["digest"], source["mean"]["accuracy"])
    assert f"source task: digest {source['digest']}" in run_target.out
    assert "source task stage-1" in run_target.out.splitlines()[0]
    assert 'href="source/report.html"' in run_target.page
    assert "models of stage-1" in run_target.page
    assert (
        f"scenario: {run_target.folder.parent}/stage-1.yaml"
        in (run_target.folder / "scenario.yaml").read_text()
    )


@pytest.mark.slow
def test_docs_list_every_source_task_key_of_run_summary(run_target: CliResult) -> None:
    (row,) = (
        row
        for row in rows(section("docs/reference/run-folder.md", "summary.json"))
        if row[0] == "`source`"
    )
    assert set(re.findall(r"`(\w+)`", row[2])) == run_target.summary["source"].keys()


def test_target_task_starts_from_averaged_source_backbone_and_fresh_head(
    run_target: CliResult, target: Path
) -> None:
    models = [
        load_file(file)
        for file in sorted((run_target.folder / "source/models").glob("*.safetensors"))
    ]
    scenario = load_scenario(target)
    file = min((run_target.folder / "source" / "start").glob("mean-*.safetensors"))
    layout = compile_plan(scenario).layout
    begun = layout.unflatten(
        build_model(ModelSpec(weights=str(file)), 2, scenario.seed).to_vector()
    )
    fresh = layout.unflatten(build_model(scenario.model, 2, scenario.seed).to_vector())
    head = set(layout.names_in_groups(layout.depth - 1))
    for name in layout.names:
        mean = np.mean([model[name].astype(np.float64) for model in models], axis=0).astype(
            np.float32
        )
        np.testing.assert_array_equal(begun[name], fresh[name] if name in head else mean)
    assert len(models) == 3


@pytest.mark.slow
def test_two_stage_run_is_reproducible_from_saved_scenario(
    run_target: CliResult, place: Path
) -> None:
    again = run_locally(run_target.folder / "scenario.yaml", out=place / "again")
    assert (again.digest, again.models) == (run_target.digest, run_target.models)


@pytest.mark.slow
def test_finished_pretraining_run_is_reused_when_its_folder_is_given(
    run_target: CliResult, target: Path, place: Path
) -> None:
    again = run_locally(
        target, "--set", f"source.folder={run_target.folder / 'source'}", out=place / "reused"
    )
    assert (again.digest, again.models) == (run_target.digest, run_target.models)
    assert not (again.folder / "source").exists()


@pytest.mark.slow
def test_force_overwrites_previous_two_stage_run(
    run_target: CliResult, target: Path, place: Path
) -> None:
    first = run_locally(
        target, "--set", "source.model=ct-02", "--set", "source.head=true", out=place / "over"
    )
    assert first.digest != run_target.digest
    assert run_locally(target, "--force", out=place / "over").digest == run_target.digest


def test_transfer_with_head_copies_all_weights_of_selected_source_twin(
    target: Path, run_target: CliResult
) -> None:
    changes = [
        "source.model=ct-02",
        "source.head=true",
        f"source.folder={run_target.folder / 'source'}",
    ]
    plan = SourceStage.from_target(
        compile_plan(load_scenario(target, changes))
    ).load_target_federation(run_target.folder / "source")
    begun = plan.layout.unflatten(build_model(plan.scenario.model, 2, 4).to_vector())
    for name, tensor in load_file(
        run_target.folder / "source" / "models" / "ct-02.safetensors"
    ).items():
        np.testing.assert_array_equal(begun[name], tensor)


def test_plan_command_describes_pretraining_stage(target: Path) -> None:
    from typer.testing import CliRunner

    from p2pftl.cli.main import app

    said = " ".join(plain(CliRunner().invoke(app, ["plan", str(target)]).stdout).split())
    assert "stage-1 (3 twins, 40 images of 0, 1, 2 rounds" in said
    assert "weights of the source task" in said


@pytest.mark.ray
@pytest.mark.slow
def test_two_stage_run_on_ray_matches_local_executor(
    run_target: CliResult, target: Path, place: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    temporary = Path(tmp_path_factory.mktemp("t"))
    other = finished(target, out=place / "ray", temporary=temporary)
    assert len([line for line in other.commands if "/raylet/raylet " in line]) == 1, "one cluster"
    assert (other.code, other.digest, other.models) == (0, run_target.digest, run_target.models)
    assert other.summary["source"] == run_target.summary["source"]


@pytest.mark.slow
def test_diverged_pretraining_exits_3_without_starting_target_task(place: Path) -> None:
    path = pair(
        place / "diverges",
        stage={"training": {"lr": 100.0, "momentum": 0.99, "batch": 4, "steps": 20}},
    )
    ended = run_locally(path, out=place / "diverges" / "out")
    assert ended.code == 3
    assert "the target was not started" in ended.out
    assert not (ended.folder / "events.msgpack").exists()
    assert (
        json.loads((ended.folder / "source" / "summary.json").read_text())["status"] == "degraded"
    )
    assert run_locally(path, "--force", "--set", "source=null", out=ended.folder).code == 0
    assert not (ended.folder / "source").exists()


@pytest.mark.slow
def test_ctrl_c_during_pretraining_exits_without_starting_target_task(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    path = pair(tmp_path, stage={"rounds": 5000})
    temporary = tmp_path_factory.mktemp("t")
    with Watched(path, "--executor", "local", out=tmp_path / "out", temporary=temporary) as run:
        run.until("round 2/5000")
        run.signal(signal.SIGINT)
        assert run.ended() == 128 + signal.SIGINT
        assert "the target was not started" in run.said
    assert (
        json.loads((tmp_path / "out" / "source" / "summary.json").read_text())["status"]
        == "interrupted"
    )
    assert not (tmp_path / "out" / "events.msgpack").exists()


@pytest.mark.slow
@pytest.mark.ray
def test_target_data_preparation_overlaps_pretraining_and_stops_on_ctrl_c(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    cache, patients = tmp_path / "cache", 2000
    data = {"use": "synthetic_ct", "patients": patients, "slices": 1, "cache": str(cache)}
    path = pair(tmp_path, stage={"rounds": 5000, "twins_per_actor": 3}, data=data)
    with Watched(path, out=tmp_path / "out", temporary=tmp_path_factory.mktemp("t")) as run:
        run.until(lambda: "round 2/5000" in run.said and any(cache.rglob("*.dcm")))
        run.signal(signal.SIGINT)
        assert run.ended() == 128 + signal.SIGINT
        assert "Traceback" not in run.said
        assert run.living() == []
    assert len([*cache.rglob("*.dcm")]) < patients


@pytest.mark.slow
@pytest.mark.ray
def test_target_data_error_keeps_finished_pretraining_run(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    (tmp_path / "file").touch()
    data = {"use": "synthetic_ct", "patients": 16, "cache": str(tmp_path / "file" / "cache")}
    path = pair(tmp_path, stage={"twins_per_actor": 3}, data=data, twins_per_actor=3)
    ran = finished(path, out=tmp_path / "out", temporary=tmp_path_factory.mktemp("t"))
    assert (ran.code, ran.out.count("E307")) == (2, 1)
    assert load_run(ran.folder / "source").summary["status"] == "done"


# ---------------------------------------------------------------------- seeds and studies


def test_source_task_seed_is_derived_from_target_seed(target: Path) -> None:
    seeds = {load_source_task(load_scenario(target, [f"seed={seed}"])).seed for seed in (4, 5)}
    assert seeds == {derive_seed(4, "source"), derive_seed(5, "source")}
    assert load_source_task(load_scenario(target, ["source.overlap=true"])).seed == 4


def test_synthetic_source_task_uses_different_seed_unless_overlap_is_allowed(
    tmp_path: Path,
) -> None:
    data = {"use": "synthetic_ct", "patients": 16, "slices": 1}
    write_scenario(tmp_path, {**base(tmp_path, "stage-1"), "data": data})
    path = write_scenario(
        tmp_path,
        {
            **base(tmp_path, "target"),
            "data": data,
            "seed": 3,
            "source": {"scenario": "stage-1.yaml"},
        },
    )
    stage = SourceStage.from_target(compile_plan(load_scenario(path)))
    assert stage.scenario.seed != stage.target.scenario.seed
    assert (
        SourceStage.from_target(
            compile_plan(load_scenario(path, ["source.overlap=true"]))
        ).scenario.seed
        == 3
    )


def test_source_and_target_data_overlap_is_rejected_unless_allowed(
    tmp_path: Path,
) -> None:
    path = pair(tmp_path, stage={"data": base(tmp_path, "target")["data"]})
    error = catch_load_error(path)
    assert error.code == "E136"
    assert "40 studies" in error.problem
    SourceStage.from_target(compile_plan(load_scenario(path, ["source.overlap=true"])))


def test_pretraining_on_target_test_data_is_rejected_even_with_overlap_allowed(
    tmp_path: Path,
) -> None:
    from PIL import Image

    for label in ("a", "b"):
        (tmp_path / "all" / label).mkdir(parents=True)
        for image in range(12):
            Image.fromarray(
                make_generator(image, label).integers(0, 255, (32, 32)).astype(np.uint8)
            ).save(tmp_path / "all" / label / f"{image}.png")
    data = {"use": "images", "path": str(tmp_path / "all"), "size": 32}
    write_scenario(tmp_path, {**base(tmp_path, "stage-1"), "data": {**data, "test": 0.1}})
    text = {**base(tmp_path, "target"), "data": {**data, "test": 0.4}, "seed": 3}
    path = write_scenario(
        tmp_path, {**text, "source": {"scenario": "stage-1.yaml", "overlap": True}}
    )
    error = catch_load_error(path)
    assert (error.code, "tested" in error.problem) == ("E136", True)


# ---------------------------------------------------------------------- what cannot be


@pytest.mark.parametrize(
    ("stage", "target", "code", "says"),
    [
        (
            {"model": {"backbone": "resnet18"}},
            {},
            "E128",
            "resnet18",
        ),
        ({"source": {"scenario": "target.yaml"}}, {}, "E128", "itself"),
        ({"source": {"scenario": "stage-1.yaml"}}, {}, "E128", "itself"),
        ({}, {"model": {"weights": "x.safetensors"}}, "E127", "no such file"),
        ({}, {"source": {"scenario": "stag-1.yaml"}}, "E101", "source task"),
        (
            {},
            {"source": {"scenario": "stage-1.yaml", "model": "ct-09"}},
            "E120",
            "ct-09",
        ),
        (
            {},
            {"source": {"scenario": "stage-1.yaml", "modle": "mean"}},
            "E109",
            "source.modle: unknown key",
        ),
        ({"rounds": 0}, {}, "E118", "source task: rounds = 0"),
        (
            {},
            {"model": {"head": True}, "source": None},
            "E128",
            "model.weights",
        ),
    ],
)
def test_invalid_source_task_configuration_is_rejected_with_reason(
    stage: dict[str, Any], target: dict[str, Any], code: str, says: str, tmp_path: Path
) -> None:
    error = catch_load_error(pair(tmp_path, stage=stage, **target))
    assert error.code.startswith(code)
    assert says in str(error)


def test_weights_file_and_source_task_are_mutually_exclusive(
    tmp_path: Path, run_target: CliResult
) -> None:
    file = min((run_target.folder / "source" / "start").iterdir())
    error = catch_load_error(pair(tmp_path, model={"weights": str(file)}))
    assert (
        error.code,
        "already" in error.problem,
    ) == (
        "E128",
        True,
    )


def test_head_transfer_is_rejected_when_source_and_target_classes_differ(tmp_path: Path) -> None:
    archive(tmp_path / "three.npz", "three", classes=3)
    data = {"use": "npz", "path": str(tmp_path / "three.npz"), "size": 28}
    error = catch_load_error(
        pair(tmp_path, stage={"data": data}, source={"scenario": "stage-1.yaml", "head": True})
    )
    assert isinstance(error, ScenarioError)
    assert "0, 1, 2" in error.problem


def test_mismatched_or_incomplete_pretraining_folder_is_rejected(
    target: Path, run_target: CliResult, tmp_path: Path
) -> None:
    plan = compile_plan(
        load_scenario(target, ["seed=5", f"source.folder={run_target.folder / 'source'}"])
    )
    with pytest.raises(UsageError, match=r"E619.*stage-1.*seed"):
        SourceStage.from_target(plan).load_target_federation(run_target.folder / "source")
    with pytest.raises(UsageError, match=r"E619.*complete"):
        SourceStage.from_target(plan).load_target_federation(tmp_path)


def test_source_model_that_lacks_a_tensor_is_rejected(
    target: Path, run_target: CliResult, tmp_path: Path
) -> None:
    def save_file(tensors: dict[str, np.ndarray], file: Path) -> None:
        file.write_bytes(save(tensors, encode_card({"format": CARD_FORMAT}, tensors)))

    stage = SourceStage.from_target(compile_plan(load_scenario(target)))
    source = tmp_path / "source"
    (source / "models").mkdir(parents=True)
    for name in ("summary.json", "scenario.yaml"):
        (source / name).write_bytes((run_target.folder / "source" / name).read_bytes())
    model = load_file(run_target.folder / "source" / "models" / "ct-01.safetensors")
    lacks = min(model)
    save_file(
        {name: tensor for name, tensor in model.items() if name != lacks},
        source / "models" / "ct-01.safetensors",
    )
    with pytest.raises(ScenarioError, match=rf"E127.*missing {lacks}"):
        compile_plan(stage.load_target_federation(source).scenario)


def test_scenario_with_source_task_round_trips_through_yaml(target: Path, tmp_path: Path) -> None:
    scenario = load_scenario(target)
    (tmp_path / "again.yaml").write_text(dump_scenario(scenario), encoding="utf-8")
    assert load_scenario(tmp_path / "again.yaml") == scenario
