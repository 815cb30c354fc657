"""Ray's dashboard starts when somebody opens it."""

from __future__ import annotations

import http.client
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest

from p2pftl.simulation.processes import find_processes_by_command
from p2pftl.simulation.ray.cluster import DASHBOARD_COMMAND, RayCluster
from p2pftl.simulation.ray.fast_start.dashboard import DASHBOARD_HOST, LazyDashboard


@pytest.fixture
def opened() -> Iterator[Callable[[Callable[[], str]], LazyDashboard]]:
    made: list[LazyDashboard] = []

    def make(start: Callable[[], str]) -> LazyDashboard:
        made.append(LazyDashboard(start))
        return made[-1]

    yield make
    for dashboard in made:
        dashboard.close()


def ask(url: str, path: str = "/") -> tuple[int, str, str]:
    """Status, place it leads to, and text."""
    connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=10)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.status, answer.getheader("Location", ""), answer.read().decode()
    finally:
        connection.close()


def ask_on(url: str, path: str = "/") -> tuple[int, str, str]:
    """Ask until it is no longer starting."""
    until = time.monotonic() + 60
    while (answer := ask(url, path))[0] == 503 and time.monotonic() < until:
        time.sleep(0.05)
    return answer


def test_nothing_starts_before_somebody_asks_and_then_once(
    opened: Callable[[Callable[[], str]], LazyDashboard],
) -> None:
    go, starters = threading.Event(), []

    def start() -> str:
        starters.append(threading.current_thread())
        go.wait(10)
        return "127.0.0.1:9"

    dashboard = opened(start)
    assert starters == []
    assert "starting" in ask(dashboard.url)[2]
    assert ask(dashboard.url)[0] == 503
    go.set()
    assert ask_on(dashboard.url, "/#/actors?a=b")[:2] == (307, "http://127.0.0.1:9/#/actors?a=b")
    assert len(starters) == 1
    assert starters[0].is_alive()  # Linux ends a process with the thread that started it
    dashboard.close()
    starters[0].join(10)
    assert not starters[0].is_alive()


def test_one_that_does_not_start_is_told_of_where_it_was_asked_for(
    opened: Callable[[Callable[[], str]], LazyDashboard],
) -> None:
    def start() -> str:
        raise OSError("no room")

    status, _, text = ask_on(opened(start).url)
    assert status == 502
    assert "did not start" in text
    assert "no room" not in text


@pytest.mark.ray
def test_a_cluster_has_none_until_its_address_is_opened_on_a_port_that_is_free() -> None:
    cluster = RayCluster(None, "tests", fast_start=True)
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with suppress(OSError):  # somebody holds the port that it likes already
            taken.bind((DASHBOARD_HOST, 8265))
            taken.listen()
        try:
            cluster.connect()
            assert len(cluster.machines()) == 1
            assert cluster.dashboard.startswith(f"http://{DASHBOARD_HOST}:")
            assert not cluster.dashboard.endswith(":8265")
            assert not find_processes_by_command(DASHBOARD_COMMAND)
            status, place, _ = ask_on(cluster.dashboard)
            assert status == 307
            assert "Ray Dashboard" in ask(place.removesuffix("/"))[2]
            assert find_processes_by_command(DASHBOARD_COMMAND)
        finally:
            cluster.stop()
    assert not find_processes_by_command(DASHBOARD_COMMAND)
