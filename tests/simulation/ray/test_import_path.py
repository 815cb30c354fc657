"""Test that other processes import what the driver does, and no file of the working folder."""

import json
import os
import pkgutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pftl.simulation.ray.worker_setup import make_setup_hook
from tests.support.hospital.nodes import (
    federate,
    find_free_port,
    p2pftl,
    read_fingerprint,
    write_pictures,
)
from tests.support.own_cluster import start_own_cluster
from tests.support.runs import run_in_new_process
from tests.support.waiting import PATIENCE


def write_stray_modules(folder: Path, names: set[str]) -> Path:
    """Write modules that fail when they run, and return the file in which they leave their name."""
    log = folder / "imported.txt"
    log.touch()
    code = f"with open({str(log)!r}, 'a') as log: print(__name__, file=log)\nraise ImportError\n"
    for name in names:
        (folder / f"{name}.py").write_text(code)
    return log


@pytest.mark.ray
@pytest.mark.slow
def test_live_twin_runs_no_file_of_the_working_folder(tmp_path: Path) -> None:
    north = tmp_path / "north"
    write_pictures(north / "ct", 1)
    url = f"--url=https://127.0.0.1:{find_free_port()}"
    p2pftl(north, "site", "init", "north", "--twin=ct-01=ct", url, "--allow-non-private")
    federated = federate(tmp_path, sites="north", topology={"use": "complete", "twins": 1})
    installed = {module.name for module in pkgutil.iter_modules()}
    log = write_stray_modules(north, installed | sys.stdlib_module_names)
    accept = "--accept", read_fingerprint(federated)
    ended = run_in_new_process("run", "../lung.federation", *accept, cwd=north)
    assert log.read_text() == ""
    assert ended.returncode == 0, ended.stderr


def test_python_m_p2pftl_imports_no_library_from_the_working_folder(tmp_path: Path) -> None:
    log = write_stray_modules(tmp_path, {"typer"})
    command = [sys.executable, "-m", "p2pftl", "--version"]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=PATIENCE)
    assert log.read_text() == ""


LIBRARY_AND_ALARM = """
import atexit, subprocess, sys
from p2pftl.__main__ import main
from p2pftl.core.utils.import_path import copy_users_environment

atexit.register(subprocess.run, [sys.executable, "-c", "import json"])
atexit.register(
    lambda: subprocess.run([sys.executable, "-c", "import helper"], env=copy_users_environment())
)
main()
"""


@pytest.mark.slow
def test_python_started_by_a_library_ignores_the_working_folder_unlike_a_users_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONSAFEPATH", raising=False)
    log = write_stray_modules(tmp_path, {"json", "helper"})
    command = [sys.executable, "-P", "-c", LIBRARY_AND_ALARM, "--version"]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=PATIENCE)
    assert log.read_text().split() == ["helper"]


DRIVER = """
import json, os, platform, sys
from importlib.util import find_spec
from p2pftl.simulation.ray.environment import import_ray_for_loopback

import_ray_for_loopback()
import ray
from p2pftl.simulation.ray.executor import RayExecutor

if sys.argv[1] == "no forks":
    platform.system = lambda: "Darwin"
sys.path.append("project")
executor = RayExecutor(run="paths", address=sys.argv[2] or None)
executor.start_torch_import([("twin",)])
executor.get_process_id("twin")
ask = ray.get_actor("twin").call_in_worker_thread.remote
found = [name for name in ("here", "in_project") if ray.get(ask(lambda: find_spec(name)))]
driver = [os.path.abspath(entry) if entry in ("", "project") else entry for entry in sys.path]
answer = {"driver": driver, "actor": ray.get(ask(lambda: sys.path))}
print(json.dumps(answer | {"found": found, "forked": bool(executor.cluster.fork_server)}))
executor.stop()
"""


@pytest.mark.slow_cases(5)
@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.parametrize("cluster", ["forks", "no forks", "own"])
@pytest.mark.parametrize(
    ("options", "found"),
    [
        (["-P", "-c", DRIVER], ["in_project"]),
        (["-c", DRIVER], ["here", "in_project"]),
        (["driver.py"], ["here", "in_project"]),
        (["project/driver.py"], ["in_project"]),
    ],
    ids=["command", "notebook", "script in the working folder", "script elsewhere"],
)
def test_actor_imports_from_the_working_folder_only_if_the_driver_does(
    cluster: str, options: list[str], found: list[str], tmp_path: Path, short: Path
) -> None:
    (tmp_path / "project").mkdir()
    (tmp_path / "project" / "in_project.py").touch()
    (tmp_path / "here.py").touch()
    for folder in (tmp_path, tmp_path / "project"):
        (folder / "driver.py").write_text(DRIVER)
    with ExitStack() as stack:
        address = stack.enter_context(start_own_cluster(short, "own")) if cluster == "own" else ""
        output = subprocess.check_output(
            [sys.executable, *options, cluster, address],
            cwd=tmp_path,
            env=os.environ | {"RAY_AUTH_TOKEN": "own"},
            timeout=PATIENCE,
        )
    answer = json.loads(output)
    assert answer["actor"] == answer["driver"]
    assert answer["found"] == found
    assert answer["forked"] == (cluster == "forks" and sys.platform == "linux")


def test_worker_with_another_python_keeps_its_own_libraries_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "path", ["/project", "/shared"])
        hook = make_setup_hook()
        patch.setattr(sys, "prefix", "/other")
        patch.setattr(sys, "path", ["/other/lib", "/shared"])
        hook()
        sys.path.insert(0, os.getcwd())  # as Ray does
        path = sys.path
    assert path == ["/other/lib", "/shared", "/project"]
