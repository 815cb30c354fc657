"""Test that `p2pftl run --resume` gives the result of an uninterrupted run."""

import shutil
import signal
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from p2pftl.cli.outcomes import TIME_LIMIT_EXIT_CODE
from p2pftl.core.errors import CheckpointError
from p2pftl.core.events import Event, RoundDone, RunFinished, TwinDone
from p2pftl.core.formats.stored_format import StoredFormat
from p2pftl.core.utils import state_codec
from p2pftl.core.utils.state_codec import pack_state
from p2pftl.experiments.runner import checkpoints
from p2pftl.experiments.runner.checkpoints import CheckpointSaver
from p2pftl.experiments.runner.event_sinks import DivergenceCheck
from p2pftl.experiments.runner.run_folder import STATE_FOLDER
from p2pftl.reporting.results.event_log import EventRecorder
from p2pftl.scenario.plan import Plan
from p2pftl.simulation.checkpoint_store import (
    Checkpoint,
    CheckpointHistory,
    RunProgress,
    write_state_file,
)
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.participant_state import SchedulerState
from tests.support.cases import sweep
from tests.support.runs import (
    COMMAND,
    FAULTY_SCENARIO,
    CliResult,
    Watched,
    finished,
    run_in_new_process,
    run_locally,
    write_scenario,
)

SHAPES: dict[str, Any] = {
    **FAULTY_SCENARIO,
    "rounds": 12,
    "topology": {"use": "complete", "twins": 4},
    "links": {"latency": 0.1, "bandwidth": 2e6, "jitter": 0.02, "loss": 0.1, "duplication": 0.1},
    "pace": "asynchronous",
    "device": {"day_s": 0.5},
    "incidents": [
        {"kind": "outage", "twin": "cloud", "at": 0.2, "until": 0.6},
        {"kind": "outage", "twin": "ct-04", "at": 1.0, "until": 2.5},
        {"kind": "crash", "twin": "ct-02", "at": 1.5, "revive_after": 0.3},
        {"kind": "hu_step", "twin": "ct-01", "day": 2, "hu": 9},
    ],
    "checkpoint": {"seconds": 0},
    "local_baseline": None,
}


@pytest.fixture(scope="module")
def scenario(tmp_path_factory: pytest.TempPathFactory, synthetic_cache: Path) -> Path:
    data = {**FAULTY_SCENARIO["data"], "cache": str(synthetic_cache)}
    return write_scenario(tmp_path_factory.mktemp("resume"), SHAPES, data=data)


@pytest.fixture(scope="module")
def undisturbed(scenario: Path) -> CliResult:
    return run_locally(scenario, out=scenario.parent / "undisturbed")


def stop_at(
    share: float,
    number: int,
    scenario: Path,
    executor: str,
    out: Path,
    short: Path,
    whole: CliResult,
) -> None:
    """Run a scenario, and send a signal once `share` of all events is recorded."""
    size = share * (whole.folder / "events.msgpack").stat().st_size
    events = out / "events.msgpack"
    with Watched(scenario, "--executor", executor, out=out, temporary=short) as run:
        run.until(lambda: events.exists() and events.stat().st_size >= size)
        run.signal(number)
        run.ended()


MOMENTS = [
    ("local", "local", signal.SIGKILL, 0.6),
    ("ray", "local", signal.SIGKILL, 0.6),
    ("local", "ray", signal.SIGINT, 0.8),
]
DRAWN = np.random.default_rng(18).uniform(size=8)  # one for each pair of executors and signal


@pytest.mark.parametrize(
    ("first", "then", "number", "share"),
    [
        *MOMENTS,
        *(
            sweep(
                ("local", "ray")[k % 2],
                ("local", "ray")[k // 2 % 2],
                (signal.SIGKILL, signal.SIGTERM)[k // 4 % 2],
                float(share),
            )
            for k, share in enumerate(DRAWN)
        ),
    ],
)
@pytest.mark.slow
@pytest.mark.ray
@pytest.mark.slow_cases(1)
def test_run_killed_at_random_point_resumes_to_identical_result(
    first: str,
    then: str,
    number: int,
    share: float,
    scenario: Path,
    undisturbed: CliResult,
    short: Path,
    tmp_path: Path,
) -> None:
    out = tmp_path / "run"
    stop_at(share, number, scenario, first, out, short, undisturbed)
    # On Ray the first pause is at a share of 0.57, after a step that can outlast SAVE_PATIENCE.
    if share > (0.6 if first == "ray" else 0.5) and number != signal.SIGKILL:
        assert list((out / STATE_FOLDER).glob("checkpoint-*/contents.state"))
    shutil.rmtree(short)
    short.mkdir()
    if first == then == "local":
        resumed = run_locally(scenario, "--resume", out=out)
    else:
        resumed = finished(scenario, "--resume", "--executor", then, out=out, temporary=short)
    assert resumed.code == undisturbed.code, resumed.out
    assert resumed.digest == undisturbed.digest
    assert resumed.models == undisturbed.models
    assert resumed.summary["twins"] == undisturbed.summary["twins"]


# ---------------------------------------------------------------------- what may change


@pytest.fixture(scope="module")
def short_run(tmp_path_factory: pytest.TempPathFactory, synthetic_cache: Path) -> CliResult:
    """Three rounds of three twins, done."""
    folder = tmp_path_factory.mktemp("short")
    data = {**FAULTY_SCENARIO["data"], "cache": str(synthetic_cache)}
    file = write_scenario(folder, data=data, cloud=None, incidents=None, local_baseline=None)
    return run_locally(file, out=folder / "run")


def copy_run(run: CliResult, target: Path) -> Path:
    shutil.copytree(run.folder, target)
    return target


def test_extending_finished_run_matches_single_longer_run(
    short_run: CliResult, tmp_path: Path
) -> None:
    file = short_run.folder.parent / "storm.yaml"
    whole = run_locally(file, "--set", "rounds=5", out=tmp_path / "whole")
    copy = copy_run(short_run, tmp_path / "copy")
    extended = run_locally("--resume", copy, "--set", "rounds=5", out=copy)
    assert "continuing after round" in extended.out
    assert (extended.digest, extended.models) == (whole.digest, whole.models)
    assert "is done" in run_locally("--resume", copy, out=copy).out


@pytest.mark.slow
def test_ctrl_c_after_last_twin_finishes_still_completes_run(
    short_run: CliResult, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    last = short_run.of(TwinDone)[-1].twin
    collect = DivergenceCheck.__call__

    def interrupt_after_last_twin(sink: DivergenceCheck, event: Event) -> None:
        collect(sink, event)
        if isinstance(event, TwinDone) and event.twin == last:
            signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(DivergenceCheck, "__call__", interrupt_after_last_twin)
    stopped = run_locally(short_run.folder.parent / "storm.yaml", out=tmp_path / "run")
    assert (stopped.summary["status"], stopped.digest) == ("done", short_run.digest)
    assert stopped.models == short_run.models


@pytest.mark.slow
def test_interrupted_local_baseline_resumes_to_identical_result(
    short_run: CliResult, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove_links = Plan.without_exchange

    def interrupt(plan: Plan) -> Plan:
        signal.raise_signal(signal.SIGINT)
        return remove_links(plan)

    file, out = short_run.folder.parent / "storm.yaml", tmp_path / "run"
    with monkeypatch.context() as patch:
        patch.setattr(Plan, "without_exchange", interrupt)
        stopped = run_locally(file, "--set", "local_baseline=true", out=out)
    assert "p2pftl run --resume" in stopped.out
    assert "local_baseline" not in stopped.summary  # no margin over half a run
    whole = run_locally(file, "--set", "local_baseline=true", out=tmp_path / "whole")
    resumed = run_locally("--resume", out, out=out)
    assert resumed.digest == whole.digest
    assert resumed.summary["local_baseline"] == whole.summary["local_baseline"]


@pytest.mark.slow
def test_run_stays_resumable_when_extension_is_interrupted_at_startup(
    short_run: CliResult, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = copy_run(short_run, tmp_path / "copy")

    def interrupt(*arguments: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(LocalExecutor, "start_participants", interrupt)
        run_locally("--resume", copy, "--set", "rounds=5", out=copy)
    assert "continuing after round" in run_locally("--resume", copy, out=copy).out


@pytest.mark.slow
def test_async_run_resumed_after_first_twin_finished_can_be_extended(
    short_run: CliResult, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    collect = DivergenceCheck.__call__

    def interrupt_after_first_twin(sink: DivergenceCheck, event: Event) -> None:
        collect(sink, event)
        if isinstance(event, TwinDone):
            signal.raise_signal(signal.SIGINT)

    # Without a short deadline, the fast twins would wait for the slow one in their last round.
    pace = "pace={use: asynchronous, deadline: 0.2}"
    changes = (pace, "twins.ct-03.speed=0.2", "checkpoint.seconds=0")
    arguments = [part for change in changes for part in ("--set", change)]
    out = tmp_path / "run"
    with monkeypatch.context() as patch:
        patch.setattr(DivergenceCheck, "__call__", interrupt_after_first_twin)
        stopped = run_locally(short_run.folder.parent / "storm.yaml", *arguments, out=out)
    assert stopped.summary["status"] == "interrupted"
    assert run_locally("--resume", out, out=out).summary["status"] == "done"
    assert "continuing after" in run_locally("--resume", out, "--set", "rounds=4", out=out).out


@pytest.mark.parametrize(
    ("megabytes", "seconds", "delay"),
    [(1, 5.0, 0), (180, 5.0, 225), (180, 600.0, 225), (180, 0, 0)],
)
def test_first_checkpoint_waits_until_its_predicted_cost_is_two_percent(
    megabytes: int, seconds: float, delay: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 1000.0)
    monkeypatch.setattr(checkpoints, "time", clock)
    saver = CheckpointSaver(tmp_path, 9, seconds, lambda: False, model_bytes=megabytes * 10**6)
    saver(Mock(RoundDone, round=0))
    assert saver.is_due() == (not delay)
    clock.monotonic = lambda: 999.0 + delay
    assert not (delay and saver.is_due())
    clock.monotonic = lambda: 1001.0 + delay
    assert saver.is_due()


@pytest.mark.slow
def test_run_that_ends_before_its_first_checkpoint_can_be_extended(
    short_run: CliResult, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoints, "MODEL_BYTES_PER_SECOND", 1.0)
    file = short_run.folder.parent / "storm.yaml"
    first = run_locally(file, "--set", "checkpoint.seconds=5", out=tmp_path / "first")
    assert not list(first.folder.glob(f"{STATE_FOLDER}/checkpoint-*"))
    whole = run_locally(file, "--set", "rounds=5", out=tmp_path / "whole")
    extended = run_locally("--resume", first.folder, "--set", "rounds=5", out=first.folder)
    assert extended.summary["rounds"] == 5
    assert (extended.digest, extended.models) == (whole.digest, whole.models)


@pytest.mark.slow
def test_resume_without_checkpoint_restarts_with_notice(
    short_run: CliResult, tmp_path: Path
) -> None:
    copy = copy_run(short_run, tmp_path / "copy")
    shutil.rmtree(copy / STATE_FOLDER)
    assert "begins again" in run_locally("--resume", copy, "--set", "rounds=4", out=copy).out


@pytest.mark.slow
def test_resume_starts_new_run_when_folder_is_missing(short_run: CliResult, tmp_path: Path) -> None:
    """So one job script serves all jobs of a run."""
    file = short_run.folder.parent / "storm.yaml"
    assert run_locally(file, "--resume", out=tmp_path / "run").digest == short_run.digest
    assert "is done" in run_locally(file, "--resume", out=tmp_path / "run").out


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("training.lr=0.5", "training.lr is 0.5"),
        ("rounds=2", "3 rounds"),
        ("data.patients=25", "data.patients is 25"),
        ("cloud={use: fedavg}", "not set"),
    ],
)
def test_resume_rejects_changed_settings_and_leaves_files_untouched(
    change: str, reason: str, short_run: CliResult
) -> None:
    before = {path: path.stat().st_mtime_ns for path in short_run.folder.rglob("*")}
    refused = run_locally("--resume", short_run.folder, "--set", change, out=short_run.folder)
    assert refused.code == 2
    assert "E503" in refused.err
    assert reason in refused.err
    assert {path: path.stat().st_mtime_ns for path in short_run.folder.rglob("*")} == before


def test_checkpoint_deduplicates_identical_array_views_and_preserves_others() -> None:
    whole = np.arange(1, 10_001, dtype=np.float32).reshape(100, 100)
    same = [whole.view() for _ in range(10)]
    assert sum(map(len, pack_state(same))) < 1.1 * whole.nbytes
    views = [*same, whole.T, whole[:50], whole[50:], whole.view(np.int32), whole.ravel()]
    loaded = state_codec.unpack_state(state_codec.join_byte_chunks(pack_state(views)))
    for before, after in zip(views, loaded, strict=True):
        np.testing.assert_array_equal(after, before, strict=True)


def test_corrupt_checkpoint_is_reported_and_previous_one_is_loaded(tmp_path: Path) -> None:
    scheduler = SchedulerState(
        participants={}, held=[], released_until=0.0, degraded=[], finished_at=0.0,
        latest_event_at=0.0, interval_end=0.0, rounds=None,
    )  # fmt: skip
    history = CheckpointHistory(tmp_path)
    for number in (1, 2):
        folder = history.create_folder()
        write_state_file(folder / "worker-1.state", pack_state({"ct-01": number}))
        history.commit(
            Checkpoint(
                folder, {"ct-01": "worker-1.state"}, scheduler, RunProgress(event_count=number)
            )
        )
    file = tmp_path / "checkpoint-000002" / "worker-1.state"
    content = bytearray(file.read_bytes())
    content[-1] ^= 1
    file.write_bytes(content)
    newest = CheckpointHistory(tmp_path)
    found = newest.load_newest()
    assert found is not None
    assert (found.scheduler, found.progress) == (scheduler, RunProgress(event_count=1))
    assert newest.damaged == ["checkpoint-000002"]


@pytest.mark.slow
def test_checkpoint_with_other_schema_version_is_rejected_and_preserved(
    short_run: CliResult, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = copy_run(short_run, tmp_path / "copy")
    with monkeypatch.context() as patch:
        patch.setattr(state_codec, "CHECKPOINT", StoredFormat("saved state", oldest=99))
        refused = run_locally("--resume", copy, "--set", "rounds=4", out=copy)
    assert refused.code == 2
    assert "E505" in refused.err
    assert "is done" in run_locally("--resume", copy, out=copy).out
    extended = run_locally("--resume", copy, "--set", "rounds=4", out=copy)
    assert "continuing after round" in extended.out


# ---------------------------------------------------------------------- no room, no time


@pytest.mark.slow
def test_run_stopped_by_full_disk_resumes_to_identical_result(
    short_run: CliResult, tmp_path: Path
) -> None:
    """`ulimit -f` refuses to write more to a file, as a full disk or a quota does."""
    file, out = short_run.folder.parent / "storm.yaml", tmp_path / "run"
    # with small states, so that the events are the first file that is too large
    changes = ("rounds=40", "checkpoint.seconds=0", "transfer=head", "models=trained")
    rounds = [part for change in changes for part in ("--set", change)]
    whole = run_locally(file, *rounds, out=tmp_path / "whole")
    limit = (whole.folder / "events.msgpack").stat().st_size * 2 // 3
    largest = max(path.stat().st_size for path in (whole.folder / STATE_FOLDER).rglob("*"))
    kilobytes = max(limit, largest + 10_000) // 1024
    command = f'ulimit -f {kilobytes}; exec "$@"'
    arguments = ["run", str(file), *rounds, "--executor", "local", "--out", str(out)]
    ended = subprocess.run(
        ["bash", "-c", command, "bash", *COMMAND, *arguments],
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 2, ended.stdout + ended.stderr
    assert "E509" in ended.stderr
    assert f"p2pftl run --resume {out}" in ended.stderr
    assert len(list((out / "models").glob("*.safetensors"))) == 3
    resumed = run_locally("--resume", out, out=out)
    assert (resumed.digest, resumed.models) == (whole.digest, whole.models)


@pytest.mark.slow
def test_full_disk_at_final_event_keeps_models_and_allows_resume(
    short_run: CliResult, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = EventRecorder.__call__

    def refuse_last_event(recorder: EventRecorder, event: Event) -> None:
        if isinstance(event, RunFinished):
            raise CheckpointError("E509", "events cannot be written (the disk is full)")
        write(recorder, event)

    with monkeypatch.context() as patch:
        patch.setattr(EventRecorder, "__call__", refuse_last_event)
        ended = run_locally(short_run.folder.parent / "storm.yaml", out=tmp_path / "run")
    assert (ended.code, ended.parameters) == (2, short_run.parameters)
    assert f"p2pftl run --resume {ended.folder}" in ended.err
    resumed = run_locally("--resume", ended.folder, out=ended.folder)
    assert (resumed.code, resumed.digest) == (0, short_run.digest)
    assert resumed.models == short_run.models  # the cards now state the findings of the test


@pytest.mark.slow
def test_time_limit_saves_checkpoint_and_exits_with_dedicated_code(
    short_run: CliResult, tmp_path: Path
) -> None:
    file, out = short_run.folder.parent / "storm.yaml", tmp_path / "run"
    ended = run_in_new_process(
        *("run", file, "--set", "rounds=100000", "--executor", "local"),
        *("--out", out, "--time-limit", "12s"),
    )
    assert ended.returncode == TIME_LIMIT_EXIT_CODE, ended.stdout + ended.stderr
    assert ended.stdout.endswith(f"p2pftl run --resume {out}\n")
    assert list((out / STATE_FOLDER).glob("checkpoint-*/contents.state"))
