"""Test a private cluster whose start fails, whose fork server dies, or that has logical GPUs."""

import os
from pathlib import Path

import psutil
import pytest
import ray

from p2pftl.core import events
from p2pftl.core.errors import UsageError
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.simulation import processes
from p2pftl.simulation.ray import head
from p2pftl.simulation.ray.cluster import START_ATTEMPTS, RayCluster
from p2pftl.simulation.ray.executor import RayExecutor
from p2pftl.simulation.reaper import start_cleanup_process
from p2pftl.topology.topologies import Ring
from tests.support.actors import killer, needs_forks
from tests.support.cases import slow
from tests.support.nvidia_smi import pretend_gpus
from tests.support.toys import conduct, toy

QUICKSTART = Path(__file__).parents[3] / "scenarios" / "quickstart.yaml"


@pytest.mark.ray
@pytest.mark.slow
def test_sixteen_twins_get_one_actor_on_each_card_that_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_gpus(tmp_path, monkeypatch, 100, 2000, 2000)
    monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", '{"GPU": 3}')
    monkeypatch.setattr("p2pftl.simulation.ray.cluster.count_usable_cores", lambda: 3)
    executor = RayExecutor(run="gpus")
    try:
        cores, gpus = executor.reserve(16)
        assert cores == 3
        federation = build_federation(load_scenario(QUICKSTART, ["topology.twins=16"]))
        workers = federation.assign_worker_processes(32, gpus).workers
        executor.start_torch_import(workers)
        cards = [
            ray.get_actor(f"{names[0]} and 7 more").call_in_worker_thread.remote(
                lambda: os.environ["CUDA_VISIBLE_DEVICES"]
            )
            for names in workers
        ]
        assert sorted(ray.get(cards)) == ["1", "2"]
    finally:
        executor.stop()


FAILING_HEAD = """
import os, pathlib, subprocess, sys

logs = pathlib.Path(os.environ["RAY_TMPDIR"], "ray", "session_latest", "logs")
logs.mkdir(parents=True, exist_ok=True)
(logs / "raylet.err").write_text({log!r})
orphan = subprocess.Popen(["sleep", "9000"], process_group=0)
with open({orphans!r}, "a") as file:
    print(orphan.pid, file=file)
sys.exit("the node timed out")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("log", "cause"),
    [("Check failed: Timed out waiting for file agent_port", "agent.*15 s"), slow("", "timed out")],
)
def test_failing_start_is_repeated_names_its_cause_and_leaves_no_process_or_open_file(
    log: str, cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = tmp_path / "head.py"
    script.write_text(FAILING_HEAD.format(log=log, orphans=str(tmp_path / "orphans")))
    monkeypatch.setattr(head, "__file__", str(script))
    start_cleanup_process()
    own = psutil.Process()
    children = set(own.children())
    files = set(own.open_files())
    notices: list[str] = []
    cluster = RayCluster(None, "failing", notices.append)
    with pytest.raises(UsageError, match=f"E604.*{cause}"):
        cluster.connect()
    assert len(notices) == START_ATTEMPTS - 1
    orphans = {int(pid) for pid in (tmp_path / "orphans").read_text().split()}
    assert len(orphans) == START_ATTEMPTS
    assert processes.find_matching_processes(lambda one: one.pid in orphans) == []
    assert set(own.children()) <= children
    assert {file.path for file in own.open_files()} <= {file.path for file in files}
    assert not cluster.folder.exists()


@pytest.mark.ray
@pytest.mark.slow
@needs_forks
def test_actor_comes_back_without_the_fork_server_and_gives_the_same_digest(tmp_path: Path) -> None:
    run = toy(Ring(twins=4).build(1), rounds=8, rate=0.1)
    crews = [run.names[:2], run.names[2:]]
    executor = RayExecutor(run="orphans")
    try:
        forked = conduct(run, executor, tmp_path / "forked", crews=crews)
        server = executor.cluster.fork_server.process
        assert psutil.Process(executor.get_process_id("ct-01")).parent() == server
        server.kill()
        kill = killer(executor, ["ct-01"], 9)
        outcome = conduct(run, executor, tmp_path / "killed", crews=crews, watch=kill)
        assert {event.twin for event in outcome.of(events.Revived)} == {"ct-01", "ct-02"}
        assert [event.rounds for event in outcome.of(events.TwinDone)] == [8] * 4
        plain = conduct(run, executor, tmp_path / "plain", crews=[run.names])
        assert plain.digest == forked.digest
    finally:
        executor.stop()
