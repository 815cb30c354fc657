"""Test multi-machine clusters: placement, data locality and lost machines.

A machine that is lost takes nobody with it for good.
"""

import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("ray")

import ray
from ray.cluster_utils import Cluster

from p2pftl.core import events
from p2pftl.core.errors import DataError
from p2pftl.core.events import Event
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.simulation import processes
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.ray.environment import LOOPBACK_ONLY, forget_token, set_environment
from p2pftl.simulation.ray.executor import RayExecutor
from p2pftl.topology.topologies import Ring
from tests.support.own_cluster import prepare_own_cluster
from tests.support.private_data import write_private_scenario
from tests.support.runs import (
    FAULTY_SCENARIO,
    CliResult,
    Watched,
    run_in_new_process,
    run_locally,
    write_scenario,
)
from tests.support.toys import Toy, conduct, simulate, toy
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.ray, pytest.mark.slow]

QUICK = {
    "health_check_initial_delay_ms": 500,
    "health_check_period_ms": 500,
    "health_check_timeout_ms": 2000,
    "health_check_failure_threshold": 2,
}
SIX = Ring(twins=6).build(1)
LONG = 300  # rounds, so that a machine is lost long before the end
PAIRS = [("ct-01", "ct-02"), ("ct-03", "ct-04"), ("ct-05", "ct-06")]


@pytest.fixture(scope="module", autouse=True)
def keep_to_loopback_and_use_a_token() -> Iterator[None]:
    with set_environment(**LOOPBACK_ONLY, RAY_AUTH_MODE="token", RAY_AUTH_TOKEN="c" * 64):
        yield
    forget_token()


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Three Ray machines on this one; the second says that it holds the data of ct-05."""
    before = processes.find_descendants()
    folder = Path(tempfile.mkdtemp(prefix="c", dir="/tmp"))
    common = {"num_cpus": 2, "object_store_memory": 100_000_000}
    (folder / "ray").mkdir()
    with set_environment(**prepare_own_cluster(folder)):
        made = Cluster(
            initialize_head=True,
            head_node_args={
                **common,
                "_system_config": QUICK,
                "include_dashboard": False,
                "dashboard_port": None,  # Ray leaks a socket if another run has the default one
                "temp_dir": str(folder),
            },
        )
    made.add_node(**common, resources={"ct-05": 1})
    made.spare = made.add_node(**common)
    made.wait_for_nodes()
    yield made
    made.shutdown()
    processes.kill_processes([one for one in processes.find_descendants() if one not in before])
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def executor(cluster: Cluster) -> Iterator[RayExecutor]:
    started = RayExecutor(run="cluster", address=cluster.address)
    yield started
    started.stop()


def where(executor: RayExecutor, run: Toy) -> dict[str, str]:
    return {name: executor.get_machine_id(name) for name in run.names}


def test_multi_node_run_spreads_workers_evenly_and_matches_local_digest(
    cluster: Cluster, executor: RayExecutor, tmp_path: Path
) -> None:
    run = toy(SIX, rounds=5, rate=0.2, pace=Asynchronous())
    outcome = conduct(run, executor, tmp_path / "ray", crews=PAIRS)
    assert outcome.digest == simulate(run, tmp_path / "local").digest
    assert not outcome.degraded
    assert sorted(Counter(where(executor, run).values()).values()) == [2, 2, 2]
    # Of six cores, the run keeps one for each actor. ct-05 has its own actor, beside its data.
    wait_for(lambda: ray.available_resources()["CPU"] == 2)


def test_twin_is_pinned_to_node_holding_its_data_in_separate_process(
    cluster: Cluster, executor: RayExecutor, tmp_path: Path
) -> None:
    run = toy(SIX, rounds=2)
    executor.start_participants(run, [run.names[:3], run.names[3:]], CheckpointStore(tmp_path))
    hospital = next(one["NodeID"] for one in ray.nodes() if "ct-05" in one["Resources"])
    assert where(executor, run)["ct-05"] == hospital
    assert [
        name
        for name in run.names
        if executor.get_process_id(name) == executor.get_process_id("ct-05")
    ] == ["ct-05"]
    assert executor.get_process_id("ct-04") == executor.get_process_id("ct-06")


class Elsewhere:
    """A recruit whose third twin's studies are not on its machine."""

    def __init__(self, toy: Toy) -> None:
        self.toy, self.simulated_network, self.get_speed = toy, toy.simulated_network, toy.get_speed

    def __call__(self, name: str) -> Any:
        if name == "ct-03":
            Path("/nowhere/DOE^JANE.dcm").read_bytes()
        return self.toy(name)


def test_missing_data_on_cluster_node_raises_with_node_address(
    executor: RayExecutor, tmp_path: Path
) -> None:
    with pytest.raises(
        DataError,
        match=r"E301 .*ct-03, ct-04: .* \d+\.\d+\.\d+\.\d+; .*live mode",
    ) as caught:
        executor.start_participants(Elsewhere(toy(SIX)), PAIRS, CheckpointStore(tmp_path))
    assert "DOE" not in str(caught.value)


def test_run_on_existing_ray_cluster_matches_local_digest(
    cluster: Cluster, synthetic_cache: Path, tmp_path: Path
) -> None:
    file = write_scenario(
        tmp_path,
        {
            **FAULTY_SCENARIO,
            "local_baseline": None,
            "data": {**FAULTY_SCENARIO["data"], "cache": str(synthetic_cache)},
        },
    )
    ended = run_in_new_process("run", file, "--address", cluster.address, "--out", tmp_path / "out")
    assert ended.returncode == 0, ended.stderr
    assert run_locally(file, out=tmp_path / "local").digest in ended.stdout


# Code of the scenario, so it runs in every actor: notes how each message looks when it arrives.
WIRETAP = """
import os

from p2pftl.twin.security.encryption import ENCRYPTED_MAGIC, MessageCipher

open_message = MessageCipher.decrypt


def note_message(self, message, sender):
    with open(LOG, "a") as file:
        print(os.getpid(), message.head.startswith(ENCRYPTED_MAGIC), file=file)
    return open_message(self, message, sender)


MessageCipher.decrypt = note_message
"""


@pytest.mark.parametrize(
    ("security", "is_encrypted"),
    [({}, True), ({"encrypt": "off"}, False)],
)
def test_cluster_messages_are_encrypted_by_default_without_changing_digest(
    cluster: Cluster, security: dict[str, str], is_encrypted: bool, tmp_path: Path
) -> None:
    local = run_locally(write_private_scenario(tmp_path / "plain"), out=tmp_path / "local")
    file, log = write_private_scenario(tmp_path, security=security), tmp_path / "messages.txt"
    with (tmp_path / "by_heart.py").open("a") as code:
        code.write(f"LOG = {str(log)!r}{WIRETAP}")
    ended = run_in_new_process("run", file, "--address", cluster.address, "--out", tmp_path / "out")
    assert ended.returncode == 0, ended.stderr
    assert f"digest {local.digest}" in ended.stdout
    assert ("messages are encrypted" in ended.stdout + ended.stderr) == is_encrypted
    assert log.exists() == is_encrypted
    if not is_encrypted:
        return
    actors, encrypted = zip(*map(str.split, log.read_text().splitlines()), strict=True)
    assert sorted(Counter(actors).values()) == [3, 3]
    assert set(encrypted) == {"True"}


def test_twins_of_failed_node_restart_elsewhere_and_failure_is_reported(
    cluster: Cluster, executor: RayExecutor, tmp_path: Path
) -> None:
    run = toy(SIX, rounds=LONG, rate=0.1, pace=Synchronous(4.0))
    left = Counter(rounds=12)
    lost: set[str] = set()

    def watch(event: Event) -> None:
        left["rounds"] -= isinstance(event, events.RoundDone)
        if left["rounds"] == 0:
            left["rounds"] = -1
            lost.update(
                name
                for name, machine in where(executor, run).items()
                if machine == cluster.spare.node_id
            )
            cluster.remove_node(cluster.spare, allow_graceful=False)

    outcome = conduct(run, executor, tmp_path, crews=PAIRS, watch=watch)
    assert len(lost) == 2
    assert {(event.twin, event.rounds) for event in outcome.of(events.TwinDone)} == {
        (name, LONG) for name in run.names
    }
    assert {event.twin for event in outcome.of(events.Revived)} == lost
    assert {f"{name} died: its machine is gone" for name in lost} <= set(outcome.degraded)
    assert cluster.spare.node_id not in where(executor, run).values()
    assert len({executor.get_process_id(name) for name in lost}) == 1


def test_twin_pinned_to_failed_node_is_lost_while_others_finish(
    cluster: Cluster, executor: RayExecutor, tmp_path: Path
) -> None:
    hospital = next(
        one for one in cluster.list_all_nodes() if "ct-05" in (one._ray_params.resources or {})
    )
    run = toy(SIX, rounds=LONG, rate=0.1, pace=Synchronous(4.0))
    left = Counter(rounds=12)

    def watch(event: Event) -> None:
        left["rounds"] -= isinstance(event, events.RoundDone)
        if left["rounds"] == 0:
            left["rounds"] = -1
            cluster.remove_node(hospital, allow_graceful=False)

    outcome = conduct(
        run, executor, tmp_path, crews=[PAIRS[0], PAIRS[1], ("ct-05",), ("ct-06",)], watch=watch
    )
    assert [event.twin for event in outcome.of(events.TwinLost)] == ["ct-05"]
    assert any("ct-05" in reason and "its data" in reason for reason in outcome.degraded)
    assert len(outcome.of(events.TwinDone)) == 5


def test_run_command_exits_degraded_and_reports_reason_after_node_failure(
    cluster: Cluster, synthetic_cache: Path, tmp_path: Path
) -> None:
    large = cluster.add_node(num_cpus=30, object_store_memory=100_000_000)
    cluster.wait_for_nodes()
    small = {
        "local_baseline": None,
        "incidents": [],
        "cloud": None,
        "rounds": 30,
        "data": {**FAULTY_SCENARIO["data"], "cache": str(synthetic_cache)},
    }
    temporary = tmp_path / "t"
    temporary.mkdir()
    with Watched(
        write_scenario(tmp_path, FAULTY_SCENARIO, **small),
        "--address",
        cluster.address,
        out=tmp_path / "out",
        temporary=temporary,
    ) as run:
        run.until("round 2/30")
        cluster.remove_node(large, allow_graceful=False)
        assert run.ended() == 3, run.said
    ended = CliResult(3, run.said, "", tmp_path / "out")
    # The run reserves a core for each twin, and the largest machine gets at least one of them.
    assert any("died: its machine is gone" in reason for reason in ended.summary["reasons"])
    assert [twin["rounds"] for twin in ended.summary["twins"].values()] == [30, 30, 30]
    assert "its machine is gone" in ended.page
