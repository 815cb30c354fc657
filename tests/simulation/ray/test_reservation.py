"""Test a run on a cluster whose cores and GPUs are partly held by other jobs."""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.cluster_utils import Cluster
from ray.util import placement_group, placement_group_table, remove_placement_group

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.simulation import processes
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.ray.environment import LOOPBACK_ONLY, forget_token, set_environment
from p2pftl.simulation.ray.executor import RayExecutor
from p2pftl.simulation.ray.placement import Machine
from p2pftl.topology.topologies import Ring
from tests.support.nvidia_smi import pretend_gpus
from tests.support.own_cluster import prepare_own_cluster
from tests.support.toys import toy
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.ray, pytest.mark.slow]

MEBIBYTES = 8000
TOTAL = {"CPU": 4.0, "GPU": 2.0}
Connect = Callable[..., RayExecutor]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """One machine with four cores and two cards."""
    before = processes.find_descendants()
    folder = Path(tempfile.mkdtemp(prefix="c", dir="/tmp"))
    (folder / "ray").mkdir()
    with set_environment(**LOOPBACK_ONLY, RAY_AUTH_MODE="token", RAY_AUTH_TOKEN="c" * 64):
        with set_environment(**prepare_own_cluster(folder)), pytest.MonkeyPatch.context() as patch:
            patch.setenv("RAY_enable_worker_prestart", "0")
            pretend_gpus(folder, patch, MEBIBYTES, MEBIBYTES)
            options = {"num_cpus": 4, "num_gpus": 2, "object_store_memory": 100_000_000}
            quiet = {"include_dashboard": False, "dashboard_port": None, "temp_dir": str(folder)}
            made = Cluster(initialize_head=True, head_node_args=options | quiet)
        yield made
        made.shutdown()
    forget_token()
    processes.kill_processes([one for one in processes.find_descendants() if one not in before])
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def connect(cluster: Cluster) -> Iterator[Connect]:
    """Return a function that connects to the idle cluster."""
    executors = []

    def start(**options: Any) -> RayExecutor:
        executors.append(RayExecutor(run="shared", address=cluster.address, **options))
        wait_for(lambda: measure_free() == TOTAL)
        return executors[-1]

    yield start
    for executor in executors:
        executor.stop()


def measure_free() -> dict[str, float]:
    return {name: ray.available_resources().get(name, 0.0) for name in TOTAL}


def occupy(*bundles: dict[str, float]) -> Any:
    """Hold resources as another job would."""
    group = placement_group(list(bundles))
    assert group.wait(600)
    return group


def list_pending_bundles() -> list[dict[str, float]]:
    groups = placement_group_table().values()
    return [group["bundles"][0] for group in groups if group["state"] == "PENDING"]


def test_run_takes_only_the_free_cores_and_share_of_a_gpu(connect: Connect) -> None:
    executor = connect()
    occupy({"GPU": 1, "CPU": 1}, {"GPU": 0.25})
    cores, (gpu,) = executor.reserve(16)
    assert cores == 3
    assert gpu.free_bytes == 0.75 * MEBIBYTES * 2**20
    assert list_pending_bundles() == []


def test_actor_keeps_a_core_for_each_of_its_threads(connect: Connect) -> None:
    executor = connect(device="cpu")
    cores, _ = executor.reserve(2, threads=3)
    assert cores == 4
    executor.start_torch_import([["ct-01"]])
    wait_for(lambda: measure_free() == TOTAL | {"CPU": 1.0})


def test_actor_keeps_one_core_and_its_card_and_frees_the_rest(
    connect: Connect, tmp_path: Path
) -> None:
    executor = connect()
    cores, gpus = executor.reserve(16)
    assert (cores, {gpu.name for gpu in gpus}) == (4, {"0", "1"})
    run = toy(Ring(twins=4).build(1))
    executor.start_participants(run, [run.names], CheckpointStore(tmp_path))
    wait_for(lambda: measure_free() == {"CPU": 3, "GPU": 1})
    own = executor.run_with_torch(lambda: os.environ["CUDA_VISIBLE_DEVICES"])
    other = ray.remote(num_gpus=1)(lambda: os.environ["CUDA_VISIBLE_DEVICES"])
    assert {own, ray.get(other.remote())} == {"0", "1"}


@pytest.mark.parametrize(
    ("device", "held", "word"), [("auto", [{"GPU": 1}] * 2, "GPU"), ("cpu", [{"CPU": 4}], "core")]
)
def test_run_on_full_cluster_says_that_it_waits_and_starts_when_there_is_room(
    connect: Connect, device: str, held: list[dict[str, float]], word: str
) -> None:
    notices: list[str] = []
    demands = []

    def end_other_job_once_the_run_waits() -> None:
        if notices and not demands:
            demands.extend(list_pending_bundles())
            remove_placement_group(other_job)

    executor = connect(
        device=device, notice=notices.append, raise_if_stopped=end_other_job_once_the_run_waits
    )
    other_job = occupy(*held)
    cores, gpus = executor.reserve(2)
    assert f"waiting for a free {word}" in notices[0]
    assert [demand["CPU"] for demand in demands] == [1, 1]  # an autoscaler reacts to this
    assert cores >= 1
    assert bool(gpus) == (device == "auto")


def test_waiting_run_takes_the_machines_that_an_autoscaler_adds_one_by_one(
    connect: Connect, cluster: Cluster
) -> None:
    notices: list[str] = []
    added: list[Any] = []

    def add_machine_for_demand() -> None:
        is_settled = len(list_pending_bundles()) == 2 - len(added)
        if notices and is_settled and len(added) < 2:
            added.append(cluster.add_node(num_cpus=1, object_store_memory=100_000_000))

    executor = connect(device="cpu", notice=notices.append, raise_if_stopped=add_machine_for_demand)
    occupy({"CPU": 4})
    try:
        assert executor.reserve(2) == (2, [])
    finally:
        for node in added:
            cluster.remove_node(node)


def test_waiting_run_can_be_interrupted(connect: Connect) -> None:
    notices: list[str] = []

    def interrupt() -> None:
        if notices:
            raise KeyboardInterrupt

    executor = connect(notice=notices.append, raise_if_stopped=interrupt)
    occupy({"CPU": 4})
    with pytest.raises(KeyboardInterrupt):
        executor.reserve(2)


def test_cuda_on_cluster_without_gpu_raises(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    executor = connect(device="cuda")
    monkeypatch.setattr(executor.cluster, "machines", lambda: [Machine("a", 2)])
    with pytest.raises(UsageError, match=codes.NO_GPU_IN_CLUSTER):
        executor.reserve(2)
