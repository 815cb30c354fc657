"""Workers that come from a process which has imported what they need."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import ray

from p2pftl.simulation import processes
from p2pftl.simulation.ray.cluster import RayCluster
from p2pftl.simulation.ray.fast_start import prefork
from p2pftl.simulation.ray.fast_start.prefork import (
    WORKER_SCRIPT,
    start_prefork_process,
    take_prefork_process,
)

pytestmark = pytest.mark.ray


@pytest.fixture
def cluster() -> Iterator[RayCluster]:
    made = RayCluster(None, "tests", fast_start=True)
    made.connect()
    yield made
    made.stop()


class Newborn:
    def origin(self) -> tuple[int, bool, bool]:
        """Parent, whether it leads a process group of its own, and whether torch was there
        already.
        """
        return os.getppid(), os.getpgrp() == os.getpid(), "torch" in sys.modules

    def may_use_a_gpu(self) -> bool:
        """Whether nobody had asked CUDA anything before the fork: CUDA refuses to work in a child
        of one who has.
        """
        import torch

        return not torch._C._cuda_isInBadFork()


@contextmanager
def newborn() -> Iterator[Any]:
    """A new actor."""
    actor = ray.remote(num_cpus=0)(Newborn).remote()
    try:
        yield actor
    finally:
        ray.kill(actor)


def get_worker_origin() -> tuple[int, bool, bool]:
    """What a new actor says of its origin."""
    with newborn() as actor:
        found: tuple[int, bool, bool] = ray.get(actor.origin.remote(), timeout=60)
    return found


def test_workers_are_forked_in_groups_of_their_own_and_by_ray_itself_once_nobody_is_ready(
    cluster: RayCluster,
) -> None:
    (ready,) = processes.find_processes_by_command("p2pftl.simulation.ray.fast_start.prefork")
    assert [get_worker_origin() for _ in range(4)] == [(ready.pid, True, True)] * 4
    with newborn() as actor:
        assert ray.get(actor.may_use_a_gpu.remote(), timeout=60)
    processes.kill_process_tree(ready)
    parent, _, torch = get_worker_origin()
    assert parent != ready.pid
    assert not torch


def test_one_that_no_cluster_took_ends_and_leaves_nothing() -> None:
    with start_prefork_process(wanted=True):
        (ready,) = prefork._prefork_processes
        assert ready.folder.stat().st_mode & 0o077 == 0
        assert processes.find_processes_by_command(ready.address)
    assert not processes.find_processes_by_command(ready.address)
    assert not ready.folder.exists()


def test_the_first_cluster_takes_the_one_that_has_begun_and_the_next_another() -> None:
    with start_prefork_process(wanted=True):
        (early,) = prefork._prefork_processes
        first, second = take_prefork_process(), take_prefork_process()
    try:
        assert first is early
        assert second.folder != first.folder
    finally:
        for ready in (first, second):
            ready.end()
            processes.remove_folder(ready.folder)


@pytest.mark.parametrize("address", [None, "nobody"])
def test_the_script_does_as_ray_would_if_nobody_is_ready(
    tmp_path: Path, address: str | None
) -> None:
    worker = tmp_path / "default_worker.py"
    (tmp_path / "setup_worker.py").write_text("import sys; print(*sys.argv[1:])")
    environment = {
        key: value for key, value in os.environ.items() if key != prefork.PREFORK_ADDRESS_VARIABLE
    }
    environment |= (
        {} if address is None else {prefork.PREFORK_ADDRESS_VARIABLE: str(tmp_path / address)}
    )
    command = [sys.executable, str(WORKER_SCRIPT), str(worker), "--node-id=1", "--language=PYTHON"]
    said = subprocess.run(
        command, capture_output=True, text=True, check=True, env=environment
    ).stdout.split()
    assert said == command[2:]


def test_it_ends_with_its_driver_and_takes_the_folder_with_it() -> None:
    code = (
        "import os; from p2pftl.simulation.ray.fast_start.prefork import PreforkProcess as Process;"
        " r = Process(); print(r.folder, r._process.pid, flush=True); os._exit(1)"
    )
    folder, pid = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True
    ).stdout.split()
    until = time.monotonic() + 10
    while (
        Path(folder).exists() or Path(f"/proc/{pid}/fd/0").exists()
    ) and time.monotonic() < until:
        time.sleep(0.02)
    assert not Path(folder).exists()
    assert not Path(f"/proc/{pid}/fd/0").exists()
