"""A member's false status keeps no node busy, and honest twins still get their cycles."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import events
from p2pftl.hospital.membership.federation_file import ENDLESS_ROUNDS, ScenarioSummary
from p2pftl.hospital.membership.records import Signed
from p2pftl.hospital.membership.site import create_site
from p2pftl.hospital.network.peer_server import MIN_SWAP_PAUSE
from p2pftl.hospital.network.status import (
    RelayedStatus,
    SiteStatus,
    StatisticsSharingStatus,
    StatusBoard,
    Swap,
    TwinStatus,
)
from p2pftl.hospital.node import driver
from p2pftl.hospital.node.cycles import CyclePlanner
from p2pftl.hospital.node.host import Host
from p2pftl.hospital.node.node import Node
from p2pftl.hospital.node.presence import PresenceTracker
from p2pftl.hospital.node.remote_events import RemoteEventFeed
from p2pftl.hospital.node.sum_waiting import StatisticsSharingProgress
from p2pftl.policies.pace import Synchronous
from tests.support.hospital.nodes import FINGERPRINT, LiveToy, Sites, wait_until
from tests.support.hospital.peer_requests import ask
from tests.support.hospital.toy_runs import make_toy

PATIENCE = 3
TWINS = {"north": ["n"], "south": ["s"], "east": ["e"], "west": ["w1", "w2"]}
_versions = count()


def sign_status(sites: Sites, site: str, twins: dict[str, TwinStatus], age: float = 0.0) -> Swap:
    status = SiteStatus(version=(1, next(_versions)), process=b"x", leaving=False, twins=twins)
    signed = Signed.sign(status, sites.by_name[site].keys.signing, FINGERPRINT)
    return Swap(statuses={site: RelayedStatus(status=signed, age=age)}, members_version=1)


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Sites:
    folder, url = tmp_path_factory.mktemp("sites"), "https://127.0.0.1:1"
    settings = {s: {"name": s, "url": url, "twins": {t: {} for t in TWINS[s]}} for s in TWINS}
    return Sites({site: create_site(folder / site, settings[site]) for site in TWINS})


class North:
    """The planner of the twin n, which completes at once each round that it begins."""

    def __init__(self, sites: Sites, cycle: int = 2, start_with: int | None = None) -> None:
        self.sites, self.completed, self.suspects = sites, 2 * cycle, list[str]()
        key, members = sites.by_name["north"].keys.signing, sites.list_members()
        self.board = StatusBoard("north", key, members, 60, lambda: {"n": TwinStatus(state="idle")})
        outline = ScenarioSummary(
            rounds=cycle, receivers={}, shared=1, deadline=60, start_with=start_with, new_studies=1
        )
        self.presence = PresenceTracker(self.board, outline)
        self.planner = CyclePlanner("n", self.presence, PATIENCE)

    def hear(self, site: str, **fields: Any) -> None:
        twins = dict.fromkeys(TWINS[site], TwinStatus(**{"state": "idle"} | fields))
        self.board.merge_status_exchange(sign_status(self.sites, site, twins))

    def step(self, times: int = 1) -> None:
        for _ in range(times):
            plan = self.planner.plan_next_cycle(self.completed, False)
            self.completed += TwinStatus(goal=plan.goal).goal > self.completed  # it must fit there
            self.suspects += plan.suspects


CLAIMS: dict[str, Callable[[int, int], dict[str, Any]]] = {
    "a far round": lambda done, step: {"round": 1000},
    "the largest round": lambda done, step: {"round": 2**53 - 1},
    "a rising far round": lambda done, step: {"round": 1000 + step},
    "always one round more": lambda done, step: {"round": done + 1},
    "a far goal": lambda done, step: {"round": done, "goal": 1000},
    "always the next goal": lambda done, step: {"round": done, "goal": done + 2},
    "always behind": lambda done, step: {"round": 0, "goal": done + 2},
    "its twins have heard each other": lambda done, step: {
        "round": done + 1,
        "heard": {"w1": step, "w2": step},
    },
    "a flapping state": lambda done, step: {"round": 1000, "state": ("idle", "done")[step % 2]},
    "a flapping round": lambda done, step: {"round": (done + 1, done)[step % 2]},
    "new starts": lambda done, step: {"round": done + 1, "incarnation": step},
}


@pytest.mark.parametrize("claim", CLAIMS)
def test_false_peer_status_triggers_at_most_one_training_cycle_and_is_flagged(
    sites: Sites, claim: str
) -> None:
    north = North(sites)
    for step in range(20):
        north.hear("south", round=north.completed, heard={"n": north.completed, "w1": 4})
        north.hear("west", **CLAIMS[claim](north.completed, step))
        north.step()
    assert north.completed <= 4 + 2
    assert north.suspects == ["west"]


def test_false_round_number_from_active_peer_triggers_only_one_training_cycle(sites: Sites) -> None:
    north = North(sites)
    for step in range(20):
        north.hear("west", round=1000 + step)
        north.planner.record_peer_activity("w1")
        north.step()
    assert (north.completed, north.suspects) == (6, ["west"])
    assert north.planner.plan_next_cycle(
        6, True
    ).is_in_time  # else its own news would stay news for ever


@pytest.mark.parametrize("goal", [6, 1002])
def test_false_round_number_does_not_propagate_through_honest_peer(sites: Sites, goal: int) -> None:
    north = North(sites)
    north.hear("south", round=3, goal=goal, state="waiting")
    north.step()
    assert north.completed == 4


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("cycle", [1, 3])
@pytest.mark.parametrize("witness", ["north", "east"])
@pytest.mark.parametrize("is_message_first", [False, True])
def test_twin_joins_every_training_cycle_started_by_honest_peer(
    sites: Sites, cycle: int, witness: str, is_message_first: bool
) -> None:
    north = North(sites, cycle)

    def send(number: int) -> None:
        if witness == "north":
            north.planner.record_peer_activity("s")
        else:  # south is no neighbour of north
            north.hear("east", heard={"s": number})

    for number in range(2, 8):
        north.step(PATIENCE + 1)
        assert north.completed == number * cycle
        if is_message_first:
            send(number)
        north.hear("south", round=number * cycle, goal=(number + 1) * cycle)
        north.step()
        if not is_message_first:
            send(number)
    assert not north.suspects


def test_training_request_of_crashed_peer_is_honoured_after_its_next_message(sites: Sites) -> None:
    north = North(sites)
    north.hear("south", round=4, goal=6)
    north.step(2)
    north.hear("south", round=0, goal=8)
    assert north.planner.plan_next_cycle(6, False).goal == 6
    north.planner.record_peer_activity("s")
    assert north.planner.plan_next_cycle(6, False).goal == 8


def test_twin_catches_up_only_to_round_confirmed_by_two_sites(sites: Sites) -> None:
    north = North(sites)
    north.hear("south", round=12)
    north.hear("west", round=1000)
    north.step(20)
    assert (north.completed, north.suspects) == (12, ["west"])


def test_false_restart_count_from_one_site_does_not_start_first_round(sites: Sites) -> None:
    north = North(sites)
    north.hear("west", incarnation=7)
    assert north.presence.list_awaited_participants() == ["e", "s"]
    north.hear("south", incarnation=1)
    assert north.presence.list_awaited_participants() == []


def test_first_round_starts_when_peer_has_started_and_absent_sites_were_ready(sites: Sites) -> None:
    north = North(sites)
    for site in ("south", "east"):  # they have died since
        ready = dict.fromkeys(TWINS[site], TwinStatus(state="ready"))
        north.board.merge_status_exchange(sign_status(sites, site, ready, age=1e3))
    north.hear("west", incarnation=1)
    assert north.presence.list_awaited_participants() == []


@pytest.mark.slow
def test_status_flood_throttles_only_its_sender(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites = Sites.create(tmp_path, ["a", "b", "c"])
    small = sign_status(sites, "b", {})
    large = small.model_copy(
        update={"statuses": {f"x{number}": small.statuses["b"] for number in range(20_000)}}
    )

    async def swap(remote: Any, body: Swap) -> None:
        assert isinstance(
            await ask(remote, "POST", "/status", body.model_dump_json().encode()), bytes
        )

    async def check() -> None:
        async with sites.serve("a"), sites.dial("b", "a") as b, sites.dial("c", "a") as c:
            began = time.monotonic()
            for _ in range(6):
                await swap(b, small)
            assert time.monotonic() - began >= 4 * MIN_SWAP_PAUSE
            with monkeypatch.context() as patch:  # so that the pause outlasts the test
                patch.setattr("p2pftl.hospital.network.peer_server.SWAP_PAUSE_FACTOR", 1e6)
                await swap(b, large)
            slowed = asyncio.create_task(swap(b, small))
            for _ in range(3):
                await swap(c, small)
            assert not slowed.done()
            slowed.cancel()

    asyncio.run(check())


class Cycles:
    """Three sites of a federation without a last round, whose nodes the test starts and stops."""

    def __init__(self, folder: Path, cycle: int) -> None:
        run = make_toy(rounds=ENDLESS_ROUNDS, cycle=cycle, pace=Synchronous(deadline=2.0))
        self.live, self.cycle = LiveToy(run, Sites.create(folder, run.names)), cycle
        self.news: set[str] = set()

    def make_node(self, name: str, pool: ThreadPoolExecutor) -> Node:
        node = self.live.make_node(name, pool, pool)
        outline = node.outline.model_copy(
            update={"rounds": self.cycle, "new_studies": 1, "start_with": 2}
        )
        host: Any = node.hosted[name].host
        call = host.call

        async def call_with_news(method: Any, *arguments: Any) -> Any:
            if method is Host.begin_round and arguments[0]:
                self.news.discard(name)
            result = await call(method, *arguments)
            return (True, "") if method is Host.poll_for_work and name in self.news else result

        host.call = call_with_news
        self.live.nodes[name] = replace(node, outline=outline)
        return self.live.nodes[name]

    @asynccontextmanager
    async def run(self, name: str) -> AsyncIterator[None]:
        stop = asyncio.Event()
        with ThreadPoolExecutor(1) as pool:
            task = asyncio.create_task(self.make_node(name, pool).run(lambda _: stop.wait()))
            try:
                yield
            finally:
                stop.set()
                await task

    async def settle(self, *names: str) -> int:
        """Wait until the twins have idled at one round for a while, and return that round."""
        since = time.monotonic()

        def is_settled() -> bool:
            nonlocal since
            twins = [self.live.nodes[name].board.get_twin_status(name) for name in names]
            found = {twin and (twin.state, twin.round) for twin in twins}
            if self.news or len(found) > 1 or (found.pop() or ("",))[0] != "idle":
                since = time.monotonic()
            return time.monotonic() - since > 1.0

        await wait_until(is_settled)
        return self.live.nodes[names[0]].drivers[names[0]].get_status().round

    def list_suspects(self) -> list[tuple[str, str]]:
        notices = [one for one in self.live.of(events.Notice) if "suspect" in one.text]
        return sorted((notice.twin, notice.text.split()[0]) for notice in notices)


@pytest.fixture
def _look_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver, "IDLE_SECONDS", 0.1)


@pytest.mark.usefixtures("_look_often")
@pytest.mark.slow
def test_nodes_ignore_repeated_false_round_numbers_but_train_on_new_data(tmp_path: Path) -> None:
    cycles, honest = Cycles(tmp_path, 1), ("ct-01", "ct-02")

    async def claim_forever() -> None:
        for number in count(1000):
            twins = {"ct-03": TwinStatus(state="idle", round=number, incarnation=1)}
            for name in honest:
                cycles.live.nodes[name].board.merge_status_exchange(
                    sign_status(cycles.live.sites, "ct-03", twins)
                )
            await asyncio.sleep(0.2)

    async def check() -> None:
        async with cycles.run("ct-01"), cycles.run("ct-02"):
            before = await cycles.settle(*honest)
            claims = asyncio.create_task(claim_forever())
            await wait_until(lambda: len(cycles.list_suspects()) == 2)
            assert await cycles.settle(*honest) == before + 1
            cycles.news.add("ct-02")
            assert await cycles.settle(*honest) == before + 2
            claims.cancel()

    asyncio.run(check())
    assert cycles.list_suspects() == [("ct-01", "ct-03"), ("ct-02", "ct-03")]


@pytest.mark.usefixtures("_look_often")
@pytest.mark.parametrize("cycle", [1, 2])
@pytest.mark.parametrize("leaders", [1, 2])
@pytest.mark.slow
def test_node_that_missed_rounds_catches_up_and_contributes_again(
    tmp_path: Path, cycle: int, leaders: int
) -> None:
    cycles = Cycles(tmp_path, cycle)

    async def catch_up(*names: str) -> None:
        ahead = await cycles.settle(*names)
        async with cycles.run("ct-03"):
            assert ahead < await cycles.settle("ct-03", *names) <= ahead + 3 * cycle
        merged = [event for event in cycles.live.of(events.Merged) if event.twin == "ct-01"]
        assert "ct-03" in merged[-1].weights

    async def check() -> None:
        async with cycles.run("ct-01"):
            async with cycles.run("ct-02"):
                for _ in range(4):
                    await cycles.settle("ct-01", "ct-02")
                    cycles.news.add("ct-02")
                await cycles.settle("ct-01", "ct-02")
                if leaders == 2:
                    await catch_up("ct-01", "ct-02")
            if leaders == 1:
                await wait_until(lambda: not cycles.live.nodes["ct-01"].board.is_online("ct-02"))
                await catch_up("ct-01")

    asyncio.run(check())
    assert not cycles.list_suspects()


def test_absent_peer_with_flapping_status_is_reported_once(tmp_path: Path) -> None:
    cycles = Cycles(tmp_path, 1)
    planned = events.RunPlanned(
        t=0.0, name="x", seed=0, rounds=1, classes=(), synthetic=False, facts={}
    )

    async def watch(node: Node) -> None:
        feed = RemoteEventFeed(node, planned, ())
        node.clock = driver.RunClock(100.0)
        for state in ("idle", "done") * 10:
            twins = {"ct-03": TwinStatus(state=state)}
            node.board.merge_status_exchange(
                sign_status(cycles.live.sites, "ct-03", twins, age=1e6)
            )
            feed.record_status_changes()

    with ThreadPoolExecutor(1) as pool:
        asyncio.run(cycles.make_node("ct-01", pool).run(watch))
    assert len(cycles.live.of(events.IncidentBegan)) == 1


@pytest.mark.usefixtures("_look_often")
def test_seal_found_just_before_a_round_is_published_before_the_data_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cycles = Cycles(tmp_path, 1)
    sealed: set[str] = set()
    published = []
    ready = StatisticsSharingStatus(cohort="ready")
    unsealed = StatisticsSharingStatus(cohort="unsealed")

    def report_sharing_progress(host: Host) -> StatisticsSharingProgress:
        return StatisticsSharingProgress(ready if host.name in sealed else unsealed)

    def poll_for_work(host: Host) -> tuple[bool, str]:
        if cycles.live.nodes[host.name].presence.has_available_partner(host.name):
            sealed.add(host.name)
        return host.name in sealed, ""

    def begin_round(host: Host, begins_cycle: bool) -> None:
        published.append(cycles.live.nodes[host.name].drivers[host.name].get_status().release)

    async def run() -> None:
        async with cycles.run("ct-01"), cycles.run("ct-02"):
            await wait_until(lambda: bool(published))

    for method in (report_sharing_progress, poll_for_work, begin_round):
        monkeypatch.setattr(Host, method.__name__, method)
    asyncio.run(run())
    assert published[0] == ready
    assert any("preparing" in notice.text for notice in cycles.live.of(events.Notice))
