"""Test that Ray gives the results of the local executor, and recovers from dead actors.

Whoever is killed comes back or is named; nothing is left behind.
"""

import os
import random
import re
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from importlib.util import find_spec
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import psutil
import pytest

pytest.importorskip("ray")

import ray

from p2pftl.core import events
from p2pftl.core.errors import CheckpointError, P2pftlError, UsageError
from p2pftl.core.params import Vector
from p2pftl.core.utils.import_path import list_import_path
from p2pftl.learning.interfaces import CurrentData, LocalTrainingResult, OptimizerState
from p2pftl.learning.privacy.dp_sgd import NoiseSource
from p2pftl.learning.privacy.gaussian import add_noise
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.simulation import processes
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.ray import cluster, watchdog
from p2pftl.simulation.ray import executor as executor_module
from p2pftl.simulation.ray.environment import MAX_TEMPORARY_PATH
from p2pftl.simulation.ray.executor import RayExecutor
from p2pftl.simulation.scheduler import Scheduler
from p2pftl.topology.incidents import Crash
from p2pftl.topology.links import Link
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.topology.topologies import Ring
from p2pftl.twin.secure_aggregation.masking import Roster, mask_values
from p2pftl.twin.security.keys import KeyStore
from p2pftl.twin.settings import ProtocolSettings
from tests.support.actors import killer, needs_forks
from tests.support.cases import keep_fast, slow
from tests.support.dashboard import (
    BROWSER,
    open_actor,
    open_actors_page,
    read_login,
    request_jobs,
    wait_for_log_agent,
)
from tests.support.toys import (
    Large,
    Leaky,
    Mortal,
    Pull,
    Toy,
    conduct,
    make_faulty_run,
    make_outcome,
    simulate,
    toy,
)
from tests.support.waiting import wait_for

pytestmark = pytest.mark.ray
FOUR = Ring(twins=4).build(1)


@pytest.fixture(scope="module")
def import_path(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The driver's import path. No new process would find its last folder by itself."""
    return [*list_import_path(), str(tmp_path_factory.mktemp("project"))]


@pytest.fixture(scope="module")
def executor(
    import_path: list[str], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RayExecutor]:
    """One Ray for all tests of this module; at the end nothing of it is left."""
    working_folder = tmp_path_factory.mktemp("working")
    (working_folder / "stray.py").touch()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", import_path.copy())
        patch.chdir(working_folder)
        started = RayExecutor(run="tests")
    folder = started.cluster.folder
    yield started
    pids = [home.location.pid for home in started._actors.actors.values() if home.location]
    assert pids
    started.stop()
    assert folder is not None
    assert not folder.exists()
    assert not [pid for pid in pids if alive(pid)]


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False


def apart(run: Toy) -> list[tuple[str, ...]]:
    """Everybody in a process of its own."""
    return [(name,) for name in run.names]


def packed(run: Toy) -> list[tuple[str, ...]]:
    """Two crews; whose crash is scripted has a process of its own, as a plan arranges it."""
    alone = [name for name in run.names if run.simulated_network.crashes(name)]
    rest = [name for name in run.names if name not in alone]
    return [tuple(rest[0::2]), tuple(rest[1::2]), *((name,) for name in alone)]


@pytest.mark.parametrize(
    ("crews", "processes"),
    [slow(apart, 9), (packed, 4)],
    ids=["one actor each", "packed"],
)
@pytest.mark.parametrize(
    "pace", keep_fast([Synchronous(4.0), Asynchronous()], Asynchronous()), ids=str
)
def test_ray_executor_gives_same_events_and_models_as_local_executor(
    pace: Any,
    executor: RayExecutor,
    crews: Callable[[Toy], list[tuple[str, ...]]],
    processes: int,
    tmp_path: Path,
) -> None:
    run = make_faulty_run(pace=pace)
    outcome = conduct(run, executor, tmp_path / "ray", crews=crews(run))
    assert outcome.digest == simulate(run, tmp_path / "local").digest
    assert not outcome.degraded
    assert len({executor.get_process_id(name) for name in run.names} - {os.getpid()}) == processes


def test_private_ray_cluster_listens_on_loopback_only(executor: RayExecutor) -> None:
    own = {os.getpid(), *(child.pid for child in psutil.Process().children(recursive=True))}
    hosts = [
        ip_address(one.laddr.ip.removeprefix("::ffff:"))
        for one in psutil.net_connections("tcp")
        if one.pid in own and one.status == psutil.CONN_LISTEN
    ]
    assert len(hosts) > 3
    assert [host for host in hosts if not host.is_loopback] == []


def test_ray_sockets_would_fit_below_the_longest_accepted_temporary_folder(
    executor: RayExecutor,
) -> None:
    folder = executor.cluster.folder
    sockets = [path.relative_to(folder.parent) for path in folder.glob("ray/session_2*/sockets/*")]
    # The name of a session ends with a process ID, which can have seven digits.
    longest = [re.sub(r"_\d+/sockets/", "_4194304/sockets/", f"/{path}") for path in sockets]
    assert any("dash" in path for path in longest)
    assert MAX_TEMPORARY_PATH + max(map(len, longest)) <= 107


def test_ray_dashboard_requires_auth_token(executor: RayExecutor) -> None:
    url, token = read_login(executor.cluster.dashboard)
    assert token not in executor.cluster.dashboard
    assert [request_jobs(url, given) for given in ("", "0" * 64, token)] == [401, 403, 200]


def test_ray_token_is_in_no_command_line_log_or_file_that_others_can_read(
    executor: RayExecutor,
) -> None:
    _, token = read_login(executor.cluster.dashboard)
    call_in_each_actor(executor, os.getpid)
    assert processes.find_matching_processes(lambda one: token in " ".join(one.cmdline())) == []
    folder = executor.cluster.folder
    files = [file for file in folder.rglob("*") if file.is_file()]
    (holder,) = [file for file in files if token.encode() in file.read_bytes()]
    assert [path.stat().st_mode & 0o777 for path in (folder, holder)] == [0o700, 0o600]


def call_in_each_actor(executor: RayExecutor, function: Callable[[], Any]) -> list[Any]:
    """Call `function` in two new actors. Ray does not free a name at once, so each is new."""
    names = [os.urandom(4).hex() for _ in range(2)]
    executor.start_torch_import([(name,) for name in names])
    assert len({executor.get_process_id(name) for name in names}) == 2
    actors = map(ray.get_actor, names)
    return ray.get([actor.call_in_worker_thread.remote(function) for actor in actors])


def test_actor_has_exactly_the_import_path_of_the_driver(
    executor: RayExecutor, import_path: list[str]
) -> None:
    answers = call_in_each_actor(executor, lambda: (sys.path, find_spec("stray")))
    assert answers == [(import_path, None)] * 2


@needs_forks
def test_forked_actors_share_no_key_mask_or_unseeded_number(executor: RayExecutor) -> None:
    def draw() -> dict[str, Any]:
        import torch

        keys = KeyStore.generate(["a", "b", "c"])
        return {
            "parent": os.getppid(),
            "signing key": keys.private["a"].signing,
            "exchange key": keys.private["a"].exchange,
            "mask": mask_values(
                np.zeros(8), Roster((("a", 0), ("b", 0))), keys.get_keys("a"), 0
            ).tolist(),
            "noise of DP-SGD": NoiseSource(None).draw_normal(8).tolist(),
            "noise of a release": add_noise(np.zeros(8), 1.0, None).tolist(),
            "random": random.random(),
            "numpy": np.random.random(),
            "torch": torch.rand(8).tolist(),
            "ray": ray.ObjectRef.from_random().hex(),
        }

    first, second = call_in_each_actor(executor, draw)
    assert first["parent"] == executor.cluster.fork_server.process.pid
    assert [key for key in first if first[key] == second[key]] == ["parent"]


def test_actor_refuses_a_call_without_the_token(executor: RayExecutor) -> None:
    import grpc

    _, token = read_login(executor.cluster.dashboard)
    pid, _ = call_in_each_actor(executor, os.getpid)
    connections = psutil.Process(pid).net_connections("tcp")
    (port,) = {one.laddr.port for one in connections if one.status == psutil.CONN_LISTEN}
    with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
        for metadata in ([], [("authorization", "Bearer wrong")]):
            with pytest.raises(grpc.RpcError) as refusal:
                channel.unary_unary("/ray.rpc.CoreWorkerService/PushTask")(b"", metadata=metadata)
            assert refusal.value.code() == grpc.StatusCode.UNAUTHENTICATED
        ask = channel.unary_unary("/ray.rpc.CoreWorkerService/GetCoreWorkerStats")
        assert ask(b"", metadata=[("authorization", f"Bearer {token}")])


@pytest.mark.slow
def test_ray_dashboard_shows_twins_and_rounds_in_browser(
    executor: RayExecutor, tmp_path: Path
) -> None:
    if BROWSER is None:
        pytest.skip("needs Chromium")
    run = toy(Ring(names=("north", "south", "west")).build(1), rounds=2)
    conduct(run, executor, tmp_path, crews=[("north",), ("south", "west")])
    with open_actors_page(executor.cluster.dashboard) as page:
        page.get_by_role("row").filter(has_text="ALIVE").get_by_text("south, west").wait_for()
        if not wait_for_log_agent(executor.cluster.folder):
            pytest.skip("another Ray cluster on this machine has the port of the dashboard agent")
        open_actor(page, "north")
        for number in (1, 2):
            page.get_by_text(re.compile(f"north at .* round {number} done")).wait_for()


@pytest.mark.slow
def test_ray_executor_reuses_prewarmed_processes(executor: RayExecutor, tmp_path: Path) -> None:
    run = toy(FOUR, rounds=2)
    crews = [("ct-01", "ct-02"), ("ct-03", "ct-04")]
    executor.start_torch_import(crews)
    before = [executor.get_process_id(name) for name in run.names]
    assert executor.run_with_torch(os.getpid) == before[0]
    assert (
        conduct(run, executor, tmp_path / "ray", crews=crews).digest
        == simulate(run, tmp_path / "local").digest
    )
    assert [executor.get_process_id(name) for name in run.names] == before


@pytest.mark.slow
def test_ray_actor_loads_custom_classes_without_source_files(
    executor: RayExecutor, tmp_path: Path
) -> None:
    examples = Path(__file__).parents[3] / "examples"
    for file in (examples / "own_topology.yaml", *examples.glob("*.py")):
        shutil.copy(file, tmp_path)
    plan = compile_plan(load_scenario(tmp_path / "own_topology.yaml"))
    for file in tmp_path.iterdir():
        file.unlink()
    executor.start_torch_import([("ct-01",)])
    factory = plan.make_participant_factory(None)
    assert executor.run_with_torch(partial(getattr, factory, "source")) == factory.source
    assert executor.get_process_id("ct-01") != os.getpid()


@dataclass(frozen=True)
class TellsItsKeys(Toy):
    """Its twins name all private keys that their process holds."""

    def __call__(self, name: str) -> Any:
        twin: Any = super().__call__(name)
        twin.description["scanner"] = {"keys": " ".join(sorted(self.keys.private))}
        assert set(self.keys.private) <= {name, "ct-03", "ct-04"}  # also after a revival
        return twin


@pytest.mark.slow
def test_ray_actor_holds_only_own_private_keys_and_encryption_preserves_results(
    executor: RayExecutor, tmp_path: Path
) -> None:
    incidents = [Crash("ct-02", 1.57, 0.7)]
    run = toy(FOUR, rounds=5, task=Large, pace=Synchronous(4.0), incidents=incidents)
    encrypted = TellsItsKeys(replace(run.settings, encrypt=True), run.simulated_network, task=Large)
    outcome = conduct(
        encrypted, executor, tmp_path, crews=[["ct-01"], ["ct-02"], ["ct-03", "ct-04"]]
    )
    held = [ready.scanner["keys"] for ready in outcome.of(events.TwinReady)]
    assert held == ["ct-01", "ct-02", "ct-03 ct-04", "ct-03 ct-04"]
    assert len(outcome.of(events.Revived)) == 1
    assert outcome.of(events.TwinDone) == simulate(run, tmp_path / "local").of(events.TwinDone)


@pytest.mark.slow
def test_large_ray_messages_are_delivered_after_sender_crashes(
    executor: RayExecutor, tmp_path: Path
) -> None:
    run = toy(
        FOUR,
        rounds=5,
        task=Large,
        pace=Synchronous(4.0),
        incidents=[Crash("ct-02", 1.57, 0.7)],
        link=Link(bandwidth=1e6),
    )
    outcome = conduct(run, executor, tmp_path / "ray", crews=apart(run))
    assert outcome.digest == simulate(run, tmp_path / "local").digest
    assert len(outcome.of(events.Revived)) == 1
    assert not outcome.degraded


@pytest.mark.parametrize(
    ("pace", "names"),
    [
        (Synchronous(4.0), ["ct-03"]),
        slow(Asynchronous(), ["ct-02", "ct-03"]),
    ],
    ids=["one, synchronous", "two, asynchronous"],
)
@pytest.mark.slow
def test_killed_ray_actor_is_restarted_and_run_is_marked_degraded(
    executor: RayExecutor, pace: Any, names: list[str], tmp_path: Path
) -> None:
    run = toy(FOUR, rounds=8, rate=0.1, pace=pace)
    outcome = conduct(run, executor, tmp_path, crews=apart(run), watch=killer(executor, names, 9))
    assert {(event.twin, event.rounds) for event in outcome.of(events.TwinDone)} == {
        (name, 8) for name in run.names
    }
    assert {(event.twin, event.incarnation) for event in outcome.of(events.Revived)} == {
        (name, 2) for name in names
    }
    assert {(event.twin, event.scripted) for event in outcome.of(events.Crashed)} == {
        (name, False) for name in names
    }
    assert [why for why in outcome.degraded if "died" in why]
    times = [event.t for event in outcome.events]
    assert times == sorted(times)


@pytest.mark.slow
def test_killed_ray_worker_restarts_all_its_twins(executor: RayExecutor, tmp_path: Path) -> None:
    run = toy(FOUR, rounds=6, rate=0.1, pace=Asynchronous())
    crews = [("ct-01", "ct-02"), ("ct-03", "ct-04")]
    outcome = conduct(run, executor, tmp_path, crews=crews, watch=killer(executor, ["ct-03"], 8))
    assert {event.twin for event in outcome.of(events.Revived)} == {"ct-03", "ct-04"}
    assert len(outcome.of(events.TwinDone)) == 4


@pytest.mark.slow
def test_repeatedly_crashing_ray_actor_is_dropped_and_other_twins_finish(
    executor: RayExecutor, tmp_path: Path
) -> None:
    """It does not catch up, so it dies in the same round each time."""
    run = toy(FOUR, rounds=4, task=Mortal, pace=Synchronous(3.0, catch_up=False))
    outcome = conduct(run, executor, tmp_path, crews=apart(run))
    assert [event.twin for event in outcome.of(events.TwinLost)] == ["ct-01"]
    assert {event.twin for event in outcome.of(events.TwinDone)} == {"ct-02", "ct-03", "ct-04"}
    assert outcome.degraded


@pytest.mark.slow
def test_final_model_is_read_from_checkpoint_when_actor_dies_after_finishing(
    executor: RayExecutor, tmp_path: Path
) -> None:
    run = toy(FOUR, rounds=3, rate=0.1)
    expected = conduct(run, executor, tmp_path / "ray", crews=packed(run)).vectors
    os.kill(executor.get_process_id("ct-02"), signal.SIGKILL)
    for name in run.names:
        assert (executor.vector(name) == expected[name]).all()


@pytest.mark.slow
def test_ray_actor_that_dies_during_checkpointing_is_restarted(
    executor: RayExecutor, tmp_path: Path
) -> None:
    run, reports = toy(FOUR, rounds=6, rate=0.1), iter(range(9))
    scheduler = Scheduler(
        run.simulated_network,
        executor,
        executor.start_participants(run, packed(run), CheckpointStore(tmp_path)),
        pause_requested=lambda: next(reports, None) == 8,
    )
    past = list(scheduler)
    assert scheduler.paused
    os.kill(executor.get_process_id("ct-02"), signal.SIGKILL)
    for save in (partial(executor.save_checkpoint, tmp_path), partial(executor.vector, "ct-02")):
        with pytest.raises(CheckpointError, match="E610"):
            save()
    outcome = make_outcome([*past, *scheduler], scheduler)
    assert {event.twin for event in outcome.of(events.Revived)} == {"ct-02", "ct-04"}
    assert {event.rounds for event in outcome.of(events.TwinDone)} == {6}


@pytest.mark.slow
def test_ray_checkpointing_does_not_block_on_running_training(
    executor: RayExecutor, tmp_path: Path
) -> None:
    hold = tmp_path / "hold"
    run = toy(FOUR, rounds=2, task=partial(Sleepy, hold=hold))
    first = executor.start_participants(run, apart(run), CheckpointStore(tmp_path))
    scheduler = Scheduler(run.simulated_network, executor, first, pause_requested=lambda: True)
    assert not [event for event in scheduler if isinstance(event, events.TrainingFinished)]
    assert scheduler.paused
    hold.touch()  # from now on no training ends, so a call that waits for one fails
    try:
        assert executor.save_checkpoint(tmp_path)
        for name in run.names:
            executor.vector(name)
    finally:
        hold.unlink()


@pytest.mark.slow
def test_remote_torch_call_raises_clean_error_on_exception_or_process_death(
    executor: RayExecutor,
) -> None:
    executor.start_torch_import([("ct-01",)])
    with pytest.raises(P2pftlError, match=r"E700 .*ValueError"):
        executor.run_with_torch(partial(int, "DOE"))
    with pytest.raises(UsageError, match=r"E610 .*ct-01 .*torch"):
        executor.run_with_torch(Stillborn(toy(FOUR)).ask)


@pytest.mark.slow
def test_ray_executor_raises_when_actor_dies_at_startup_three_times(
    executor: RayExecutor, tmp_path: Path
) -> None:
    run = Stillborn(toy(FOUR))
    with pytest.raises(UsageError, match=r"E610 .*ct-03 .*studies, 3 times"):
        conduct(run, executor, tmp_path, crews=apart(run.toy))  # type: ignore[arg-type]


@pytest.mark.slow
def test_ray_actor_that_dies_once_at_startup_is_retried(
    executor: RayExecutor, tmp_path: Path
) -> None:
    run, crews = toy(FOUR, rounds=3, rate=0.1), [("ct-01", "ct-02"), ("ct-03", "ct-04")]
    executor.start_torch_import(crews)
    assert executor.run_with_torch(Stillborn(run, tmp_path / "first").ask) == "alive"
    again = Stillborn(run, tmp_path / "second")
    outcome = conduct(again, executor, tmp_path / "ray", crews=crews)  # type: ignore[arg-type]
    assert (tmp_path / "first").exists()
    assert (tmp_path / "second").exists()
    assert outcome.digest == simulate(run, tmp_path / "local").digest
    assert not outcome.degraded


@pytest.mark.slow
def test_watchdog_restarts_frozen_actor_but_not_actor_in_long_training(
    executor: RayExecutor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watchdog, "CHECK_INTERVAL", 0.3)
    run = toy(FOUR, rounds=4, rate=0.1, task=Selfish, pace=Asynchronous())
    watch = killer(executor, ["ct-03"], 5, signal.SIGSTOP)
    outcome = conduct(run, executor, tmp_path, crews=apart(run), watch=watch)
    assert any("ct-03" in reason and "frozen" in reason for reason in outcome.degraded)
    assert [event.twin for event in outcome.of(events.Revived)] == ["ct-03"]
    assert len(outcome.of(events.TwinDone)) == 4
    os.kill(executor.get_process_id("ct-02"), signal.SIGSTOP)
    assert (executor.vector("ct-02") == outcome.vectors["ct-02"]).all()


@pytest.mark.slow
def test_work_in_an_actor_may_take_hours(
    executor: RayExecutor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = toy(FOUR, rounds=1)
    conduct(run, executor, tmp_path, crews=packed(run))
    clock = SimpleNamespace(monotonic=lambda: 3600 * time.monotonic())  # an hour in each second
    for module in cluster, executor_module:
        monkeypatch.setattr(module, "time", clock)
    assert executor.run_with_torch(partial(time.sleep, 2.0)) is None
    executor._actors[executor._actor_numbers["ct-01"]].actor.call_in_worker_thread.remote(
        partial(time.sleep, 2.0)  # the next call waits for this one, as for a long final test
    )
    executor.set_total_rounds(["ct-01"], 1)


@pytest.mark.slow
@pytest.mark.parametrize("machine", ["this", "another"])
def test_watchdog_spares_actor_that_computes_without_answering(
    machine: str, executor: RayExecutor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = toy(FOUR, rounds=1)
    conduct(run, executor, tmp_path, crews=packed(run))
    number = executor._actor_numbers["ct-01"]
    record = executor._actors[number]
    process = psutil.Process(executor.get_process_id("ct-01"))
    watcher = watchdog.ActorWatchdog(executor._actors)
    watcher.stop()  # the test makes the checks itself
    if machine == "another":
        watcher._machine = "elsewhere"
    monkeypatch.setattr(watchdog, "WORKING_LOAD", 1e-6)  # on a busy machine it gets little
    record.actor.call_in_worker_thread.remote(partial(sum, range(10**15)))  # holds the GIL

    def count_checks() -> int:
        record.has_reported = False
        time.sleep(0.05)
        watcher._is_frozen(number, record)
        return watcher._probes[number].checks

    try:
        wait_for(lambda: not ray.wait([record.actor.get_location.remote()], timeout=1.0)[0])
        count_checks()
        probe = watcher._probes[number]
        probe.checks = watchdog.MAX_IDLE_CHECKS
        wait_for(lambda: count_checks() == 0)
        assert watcher._probes[number] is probe
    finally:
        process.kill()


@pytest.mark.slow
def test_function_that_exits_in_an_actor_is_an_error_and_no_endless_wait(
    executor: RayExecutor, tmp_path: Path
) -> None:
    run = toy(FOUR, rounds=1)
    conduct(run, executor, tmp_path, crews=packed(run))
    with pytest.raises(P2pftlError, match=r"E700 .*SystemExit"):
        executor.run_with_torch(sys.exit)


@pytest.mark.slow
def test_actor_that_ray_kills_for_lack_of_memory_is_restarted_and_then_reported(
    executor: RayExecutor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = toy(FOUR, rounds=1)
    conduct(run, executor, tmp_path, crews=packed(run))
    get = ray.get
    failures = [1]

    def get_or_fail(ref: Any, **options: Any) -> Any:
        result = get(ref, **options)
        if result == 7 and failures[0]:
            failures[0] -= 1
            raise ray.exceptions.OutOfMemoryError("DOE^JANE")
        return result

    monkeypatch.setattr(ray, "get", get_or_fail)
    assert executor.run_with_torch(lambda: 7) == 7
    failures[0] = executor_module.MAX_START_ATTEMPTS
    with pytest.raises(UsageError, match=r"E622 .*ran out of memory .* 3 times"):
        executor.run_with_torch(lambda: 7)


@pytest.mark.slow
def test_actor_restart_loses_no_completed_round_events(
    executor: RayExecutor, tmp_path: Path
) -> None:
    """Its process dies after round 1 was computed, and before the driver has heard of it."""
    once = partial(MortalOnce, flag=tmp_path / "died")
    run = toy(FOUR, rounds=4, task=once, pace=Synchronous(3.0))
    outcome = conduct(run, executor, tmp_path / "state", crews=apart(run))
    (revived,) = outcome.of(events.Revived)
    rounds = [event.round for event in outcome.of(events.RoundDone) if event.twin == "ct-01"]
    assert revived.twin == "ct-01"
    assert set(range(revived.round)) <= set(rounds)
    assert rounds[-1] == 3


def test_ray_actor_error_reports_twin_and_location_without_patient_data(
    executor: RayExecutor, tmp_path: Path
) -> None:
    """Keep this test last: the other actors fail too, and would report that to the next start."""
    run = toy(FOUR, rounds=2, task=Leaky)
    with pytest.raises(P2pftlError, match=r"E700 ct-0\d .*ValueError at ") as caught:
        conduct(run, executor, tmp_path, crews=apart(run))
    assert "DOE" not in repr(caught.value)
    assert caught.value.__cause__ is None


@dataclass(frozen=True)
class Selfish(Pull):
    """The first twin's second local training lets no other thread of its process run for some
    seconds.
    """

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        if self.name == "ct-01" and round == 1:
            sum(range(80_000_000))
        return super().train_locally(vector, round, data, optimizer_state)


@dataclass(frozen=True)
class Sleepy(Pull):
    """Each local training takes some seconds, and goes on while the file `hold` exists."""

    hold: Path = Path()

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        time.sleep(8.0)
        while self.hold.exists():
            time.sleep(0.05)
        return super().train_locally(vector, round, data, optimizer_state)


@dataclass(frozen=True)
class MortalOnce(Mortal):
    """The first twin's process is killed when it fits round 2 for the first time."""

    flag: Path = Path()

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult:
        if self.name == "ct-01" and round == 2 and not self.flag.exists():
            self.flag.touch()
            return super().train_locally(vector, round, data, optimizer_state)
        return Pull.train_locally(self, vector, round, data, optimizer_state)


@dataclass(frozen=True)
class Stillborn:
    """A recruit whose third twin kills its process; only the first time if there is a `flag`."""

    toy: Toy
    flag: Path | None = None

    @property
    def settings(self) -> ProtocolSettings:
        return self.toy.settings

    @property
    def simulated_network(self) -> SimulatedNetwork:
        return self.toy.simulated_network

    def get_speed(self, name: str) -> float:
        return self.toy.get_speed(name)

    def __call__(self, name: str) -> Any:
        if name == "ct-03":
            self.ask()
        return self.toy(name)

    def ask(self) -> str:
        if self.flag is None or not self.flag.exists():
            if self.flag is not None:
                self.flag.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return "alive"
