"""A stuck test fails with the place where it waited, and the other tests go on."""

import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.support.runs import ROOT

# Only the stuck tests get the short limit, so that a slow machine cannot fail the last one.
STUCK_TESTS = """
import asyncio, signal, socket, threading
import pytest

limited = pytest.mark.timeout(1, func_only=True)

@limited
def test_socket():
    signal.setitimer(signal.ITIMER_REAL, 0)  # as a run with a time limit does
    silent_peer, other = socket.socketpair()
    with silent_peer, other:
        silent_peer.recv(1)

async def receive_missing_reply():
    await asyncio.Event().wait()

@limited
def test_task():
    async def check():
        await receive_missing_reply()
    asyncio.run(check())

def test_healthy():
    pass
"""
DEAF_TEST = """
import itertools
import pytest

@pytest.mark.timeout(1, func_only=True)
def test_deaf():
    sum(itertools.repeat(0))  # holds the interpreter lock
"""
STUCK_THREAD = """
import threading
from concurrent.futures import ThreadPoolExecutor
import pytest

@pytest.mark.timeout(1, func_only=True)
def test_thread():
    ThreadPoolExecutor().submit(threading.Event().wait).result()
"""
STUCK_CLEANUP = """
import threading
import pytest

@pytest.fixture
def server():
    yield
    threading.Event().wait()

@pytest.mark.timeout(1, func_only=True)
def test_stuck_twice(server):
    try:
        threading.Event().wait()
    finally:
        threading.Event().wait()
"""


def run_pytest(folder: Path, tests: str, workers: int = 1) -> subprocess.CompletedProcess[str]:
    """Run tests in workers of pytest-xdist, if any, with the plugin for time limits."""
    file = folder / "test_stuck.py"
    file.write_text(tests)
    plugins = ["-pxdist.plugin", "-ppytest_timeout", "-ptests.support.time_limit"]
    options = ["--disable-plugin-autoload", f"-n{workers}", f"--junit-xml={folder / 'results.xml'}"]
    # Without its own temporary folder, pytest would delete those of earlier sessions.
    folders = [f"--rootdir={folder}", f"--basetemp={folder / 'temporary'}"]
    command = [sys.executable, "-m", "pytest", *plugins, *options, *folders, file]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)


def test_stuck_tests_fail_with_what_they_waited_for_and_later_tests_run(tmp_path: Path) -> None:
    result = run_pytest(tmp_path, STUCK_TESTS)
    cases = ElementTree.parse(tmp_path / "results.xml").iter("testcase")
    failures = {case.get("name"): case.findtext("failure") for case in cases}
    assert ">           silent_peer.recv(1)" in failures["test_socket"], result.stdout
    assert "in receive_missing_reply" in failures["test_task"]
    assert failures["test_healthy"] is None


@pytest.mark.slow
def test_stuck_test_in_native_code_ends_its_worker_with_a_traceback(tmp_path: Path) -> None:
    result = run_pytest(tmp_path, DEAF_TEST)
    assert result.returncode == 1
    assert "line 7 in test_deaf" in result.stderr


@pytest.mark.slow
def test_stuck_cleanup_and_teardown_of_a_stuck_test_are_interrupted_too(tmp_path: Path) -> None:
    assert "1 failed, 1 error" in run_pytest(tmp_path, STUCK_CLEANUP).stdout


@pytest.mark.slow
def test_thread_of_a_stuck_test_does_not_keep_pytest_from_exiting(tmp_path: Path) -> None:
    result = run_pytest(tmp_path, STUCK_THREAD, workers=0)
    assert result.returncode == 1
    assert "1 failed" in result.stdout


def test_quick_test_has_a_limit_of_two_minutes(pytestconfig: pytest.Config) -> None:
    assert pytestconfig.pluginmanager.has_plugin("tests.support.time_limit")
    assert float(pytestconfig.getini("timeout")) <= 120
