"""Test each tracker by reading its log back with its own library."""

import json
import re
import shutil
import signal
import struct
import sys
from collections import defaultdict
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import p2pftl
from p2pftl.experiments.trackers.tracker import read_tracked_run
from tests.support.cases import slow
from tests.support.cli.app import app
from tests.support.runs import ROOT, CliResult, Watched, run_locally, write_scenario

Curves = dict[str, list[tuple[int, float]]]
PATIENT = "DOE_JANE"
SCENARIO = {
    "name": "study",
    "seed": 1,
    "rounds": 2,
    "topology": {"use": "line", "twins": 2},
    "data": {"use": f"{PATIENT}:Stripes", "images": 40},
    "training": {"lr": 0.1, "steps": 2},
    "checkpoint": {"seconds": 0},
}
pytestmark = pytest.mark.filterwarnings("ignore:The ``noload`` loader")  # MLflow's, of SQLAlchemy


@pytest.fixture
def scenario_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working folder, with study.yaml; the environment asks for servers."""
    shutil.copy(ROOT / "examples" / "own_source.py", tmp_path / f"{PATIENT}.py")
    write_scenario(tmp_path, SCENARIO)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["p2pftl", PATIENT])
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "http://127.0.0.1:9")
    monkeypatch.setenv("WANDB_MODE", "online")
    return tmp_path


def read_tensorboard(run: Path) -> tuple[Curves, dict[str, str]]:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    folder = str(run / "sinks" / "tensorboard")
    read = EventAccumulator(folder, purge_orphaned_data=False).Reload()
    (text,) = read.Tensors("settings/text_summary")
    lines = text.tensor_proto.string_val[0].decode().splitlines()
    curves = {tag: [(p.step, p.value) for p in read.Scalars(tag)] for tag in read.Tags()["scalars"]}
    return curves, dict(line.strip().split(": ") for line in lines)


def read_mlflow(run: Path, file: str = "mlflow.db") -> tuple[Curves, dict[str, str]]:
    from mlflow import MlflowClient

    client = MlflowClient(f"sqlite:///{run.parent / file}")
    experiment = client.get_experiment_by_name("study").experiment_id
    (found,) = client.search_runs([experiment], f"attributes.run_name = '{run.name}'")
    assert found.info.status == "FINISHED"
    curves = {
        name: sorted((p.step, p.value) for p in client.get_metric_history(found.info.run_id, name))
        for name in found.data.metrics
    }
    return curves, found.data.params


def read_wandb(run: Path) -> tuple[Curves, dict[str, str]]:
    """It has no reader for offline runs, so its messages are taken out of the LevelDB log here."""
    from wandb.proto.wandb_internal_pb2 import Record

    (file,) = (run / "sinks" / "wandb").glob("offline-run-*/*.wandb")
    data, at, message = file.read_bytes(), 7, b""
    assert str(run.parent).encode() not in data
    assert not list((file.parent / "files").rglob("*"))  # these would be uploaded
    curves: Curves = defaultdict(list)
    settings = {}
    while at < len(data):
        _, size, kind = struct.unpack_from("<IHB", data, at)
        message, at = message + data[at + 7 : at + 7 + size], at + 7 + size
        at += -at % 32768 if -at % 32768 < 7 else 0
        if kind in (1, 4):  # whole, or the last part
            record, message = Record.FromString(message), b""
            settings |= {i.key: str(json.loads(i.value_json)) for i in record.run.config.update}
            row = {i.key or i.nested_key[0]: json.loads(i.value_json) for i in record.history.item}
            for name in filter(lambda name: "/" in name, row):
                curves[name].append((row["round"], row[name]))
    return curves, settings


READERS = {"tensorboard": read_tensorboard, "mlflow": read_mlflow, "wandb": read_wandb}


def check_tracker(tracker: str, ran: CliResult, rounds: int) -> None:
    assert ran.code == 0
    assert "stopped" not in ran.out
    curves, settings = READERS[tracker](ran.folder)
    table = p2pftl.open(ran.folder).curves
    for (twin, split, metric), rows in table.groupby(["twin", "split", "metric"]):
        expected = list(zip(rows["round"], map(pytest.approx, rows.value), strict=True))
        assert curves[f"{twin}/{split}/{metric}"] == expected
    assert [step for step, _ in curves["test/loss"]] == [*range(1, rounds + 1)]
    assert curves["test/loss"][-1][1] == pytest.approx(ran.summary["mean"]["loss"])
    sent = sum(value for _, value in curves["ct-01/cost/bytes_sent"])
    assert sent == ran.summary["twins"]["ct-01"]["bytes_sent"]
    assert [settings[key] for key in ("rounds", "training.lr")] == [str(rounds), "0.1"]
    for file in (*(ran.folder / "sinks").rglob("*"), *Path().glob("*.db")):
        assert not file.is_file() or PATIENT.encode() not in file.read_bytes(), file


def export(*arguments: object) -> Any:
    return CliRunner().invoke(app, ["export", *map(str, arguments)])


def require(tracker: str) -> None:
    if find_spec(tracker) is None:
        pytest.skip(f"{tracker} is not installed: pip install '.[experiments]'")


@pytest.mark.parametrize(
    "tracker",
    ["tensorboard", *(slow(name) for name in ("mlflow", "wandb"))],
)
@pytest.mark.slow
def test_experiment_tracker_logs_each_value_once_across_resume_and_export(
    scenario_folder: Path, tracker: str
) -> None:
    require(tracker)
    run = scenario_folder / "run"
    check_tracker(tracker, run_locally("study.yaml", "--set", f"sinks=[{tracker}]", out=run), 2)
    resumed = run_locally("--resume", run, "--set", "rounds=3", out=run)
    check_tracker(tracker, resumed, 3)
    assert export(run, "--to", tracker).exit_code == 0
    check_tracker(tracker, resumed, 3)

    untracked = run_locally("study.yaml", "--set", "rounds=3", out=scenario_folder / "untracked")
    assert untracked.digest == resumed.digest
    assert f"to see them: {tracker} " in export(untracked.folder, "--to", tracker).output
    check_tracker(tracker, untracked, 3)
    check_tracker(tracker, resumed, 3)


@pytest.mark.slow
def test_mlflow_uses_configured_uri_and_server_outage_does_not_fail_run(
    scenario_folder: Path,
) -> None:
    require("mlflow")
    down = "http://me:secret@127.0.0.1:9"
    ran = run_locally(
        "study.yaml",
        "--set",
        f"sinks=[{{use: mlflow, uri: '{down}'}}]",
        out=scenario_folder / "run",
    )
    assert ran.code == 0
    assert "MLflow stopped" in ran.out
    refused = export("run", "--to", "mlflow", "--uri", down)
    assert refused.exit_code == 2
    assert "E510" in refused.output
    assert "secret" not in ran.out + ran.err + refused.output
    assert (
        export("run", "--to", "mlflow", "--uri", f"sqlite:///{scenario_folder}/own.db").exit_code
        == 0
    )
    assert len(read_mlflow(ran.folder, "own.db")[0]["test/loss"]) == 2
    assert not (scenario_folder / "mlflow.db").exists()


@pytest.mark.slow
def test_sigterm_to_run_and_wandb_service_prints_no_traceback(
    scenario_folder: Path, short: Path
) -> None:
    require("wandb")
    words = ("--executor", "local", "--set", "sinks=[wandb]", "--set", "rounds=500")
    with Watched(
        scenario_folder / "study.yaml", *words, out=scenario_folder / "run", temporary=short
    ) as run:
        run.until(r"round \d+/500")
        (service,) = (one for one in run.find_descendants() if one.name() == "wandb-core")
        service.terminate()
        run.signal(signal.SIGTERM)
        assert run.ended() == 143
    assert "Traceback" not in run.said


@pytest.mark.parametrize("tracker", READERS)
def test_missing_tracker_library_fails_early_with_install_hint(
    scenario_folder: Path, tracker: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, tracker, None)
    scenario = ["study.yaml", "--set", f"sinks=[{tracker}]"]
    for words in (
        ["plan", *scenario],
        ["run", *scenario, "--executor", "local"],
        ["export", "run", "--to", tracker],
    ):
        result = CliRunner().invoke(app, words)
        assert result.exit_code == 2
        assert re.search(f"pip install .*{tracker}", result.output)
    assert not (scenario_folder / "runs").exists()


@pytest.mark.parametrize(
    ("options", "code"),
    [("", "E501"), ("--format torch", "E613"), ("--twin a", "E613"), ("--uri x", "E613")],
)
def test_tracker_export_rejects_non_run_folder_and_inapplicable_options(
    scenario_folder: Path, options: str, code: str
) -> None:
    result = export(".", "--to", "tensorboard", *options.split())
    assert result.exit_code == 2
    assert code in result.output
    assert not (scenario_folder / "sinks").exists()


def test_settings_sent_to_trackers_exclude_paths_and_free_text(tmp_path: Path) -> None:
    scenario = {
        "name": "scenario",
        "data": {"use": "dicom", "path": f"/ct/{PATIENT}", "patient": 4711, "split": {"alpha": 1}},
        "model": {"use": f"{PATIENT}:Net@sha256:12", "weights": f"{PATIENT}.safetensors"},
        "task": {"note": PATIENT, "ids": [4711], "by_file": {f"{PATIENT}/1.dcm": 1}},
        "training": {"lr": 0.1, "optimizer": "sgd"},
    }
    write_scenario(tmp_path / "fedavg" / "seed-2", scenario)
    run = read_tracked_run(tmp_path / "fedavg" / "seed-2" / "sinks")
    assert run.name == "fedavg/seed-2"
    assert run.settings == {
        "data.use": "dicom",
        "data.split.alpha": 1,
        "model.use": "Net",
        "training.lr": 0.1,
        "training.optimizer": "sgd",
    }
