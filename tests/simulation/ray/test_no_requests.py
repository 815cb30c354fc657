"""Test that Ray sends no request to another machine, and leaves the user's home as it is."""

import os
import re
import sys
from pathlib import Path

import pytest

from tests.support.hospital.nodes import (
    federate,
    find_free_port,
    p2pftl,
    read_fingerprint,
    write_pictures,
)
from tests.support.recording_proxy import record_requests
from tests.support.runs import COMMAND, ROOT

pytestmark = pytest.mark.slow

REQUEST_TO_OWN_SERVER = """
import requests, socket

with socket.create_server(("127.0.0.2", 8000)):
    print(requests.get("http://127.0.0.2:8000/", timeout=600).status_code)
"""
CLUSTER = """
import os, sys
from contextlib import ExitStack
from pathlib import Path
from p2pftl.simulation.ray.environment import import_ray_for_loopback

import_ray_for_loopback()
import ray
from p2pftl.simulation.ray.executor import RayExecutor
from tests.support.own_cluster import start_own_cluster
from tests.support.waiting import wait_for

with ExitStack() as stack:
    folder = Path(os.environ["TMPDIR"])
    is_own = sys.argv[1] == "own"
    address = stack.enter_context(start_own_cluster(folder, "own")) if is_own else None
    executor = RayExecutor(run="silent", address=address)
    stack.callback(executor.stop)
    executor.start_torch_import([("twin",)])
    executor.get_process_id("twin")
    print(ray.get(ray.get_actor("twin").call_in_worker_thread.remote(Path.home)))
    # The dashboard logs this after the place where it would ask for the cloud's metadata.
    log = (executor.cluster.folder or folder) / "ray/session_latest/logs/dashboard.log"
    wait_for(lambda: "Usage reporting is disabled" in log.read_text())
print(Path.home())
"""


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (tmp_path / "home").mkdir()
    return tmp_path / "home"


def test_proxy_records_a_request_to_a_server_on_loopback(tmp_path: Path) -> None:
    ended, requests = record_requests([sys.executable, "-c", REQUEST_TO_OWN_SERVER], tmp_path)
    assert ended.stdout == "403\n", ended.stderr
    assert requests == ["GET http://127.0.0.2:8000/ HTTP/1.1"]


@pytest.mark.ray
@pytest.mark.parametrize("cluster", ["private", "own"])
def test_cluster_sends_no_request_and_its_actors_keep_the_users_home(
    cluster: str, tmp_path: Path, home: Path, short: Path
) -> None:
    command = [sys.executable, "-c", CLUSTER, cluster]
    variables = {"HOME": str(home), "TMPDIR": str(short), "RAY_AUTH_TOKEN": "own"}
    ended, requests = record_requests(command, tmp_path, **variables)
    assert ended.stdout.split() == [str(home)] * 2, ended.stderr
    assert requests == []
    assert list(home.iterdir()) == []


@pytest.mark.ray
def test_head_that_is_started_as_the_guide_says_sends_no_request(
    tmp_path: Path, home: Path, short: Path
) -> None:
    page = (ROOT / "docs/how-to/cluster.md").read_text(encoding="utf-8")
    commands = re.findall(r"^\$ (.*?) +# on (?:every|one) machine", page, re.MULTILINE)
    log = short / "ray/session_latest/logs/dashboard.log"
    commands += [f"until grep -q 'reporting is disabled' {log}; do sleep 1; done", "ray list nodes"]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    variables = {"HOME": str(home), "TMPDIR": str(short), "PATH": path}
    ended, requests = record_requests(["bash", "-ec", "\n".join(commands)], tmp_path, **variables)
    assert ended.returncode == 0, ended.stderr
    assert requests == []
    assert list(home.iterdir()) == []


@pytest.mark.ray
def test_default_run_sends_no_request(tmp_path: Path, home: Path) -> None:
    command = [*COMMAND, "run", "quickstart", "--set", "rounds=1"]
    ended, requests = record_requests(command, tmp_path, HOME=str(home))
    assert ended.returncode == 0, ended.stderr
    assert requests == []


@pytest.mark.ray
def test_live_node_sends_no_request(tmp_path: Path, home: Path) -> None:
    north = tmp_path / "north"
    write_pictures(north / "ct", 1)
    url = f"--url=https://127.0.0.1:{find_free_port()}"
    p2pftl(north, "site", "init", "north", "--twin=ct-01=ct", url, "--allow-non-private")
    federated = federate(tmp_path, sites="north", topology={"use": "complete", "twins": 1})
    command = [*COMMAND, "run", "../lung.federation", "--accept", read_fingerprint(federated)]
    ended, requests = record_requests(command, north, HOME=str(home))
    assert ended.returncode == 0, ended.stderr
    assert requests == []
