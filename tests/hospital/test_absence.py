"""Live federations in which a site stops its node, and starts it again later."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import events
from p2pftl.hospital.live_scenario import make_live_participant_factory, make_scenario_summary
from p2pftl.hospital.node.driver import HostedParticipant, RunClock
from p2pftl.hospital.node.host import ThreadHost
from p2pftl.hospital.node.node import Node
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import Plan, compile_plan
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.security.key_files import KeyFolder
from p2pftl.twin.transport.messages import DISHONEST_CODES
from tests.support.hospital.nodes import Sites, wait_until
from tests.support.textbook import write_textbook_scenario

pytestmark = pytest.mark.slow
TWINS = ("ct-01", "ct-02", "ct-03")
ROUNDS = 18
RETURN_ROUND = 7
DEADLINE = 3


def make_node(
    plan: Plan, sites: Sites, name: str, pool: ThreadPoolExecutor, log: list[Any]
) -> Node:
    site = sites.by_name[name]
    members = sites.list_members()
    outline = make_scenario_summary(plan)
    keys = KeyFolder(members.make_key_ring(), folder=site.keys_folder)
    factory = make_live_participant_factory(plan, keys, outline)
    # Cycles follow each other at once, without waiting for new studies.
    factory = replace(factory, settings=replace(factory.settings, cycle=2))
    hosted = {name: HostedParticipant(ThreadHost(name, pool, pool), factory)}
    clock = RunClock(max((event.t for event in log), default=0.0))
    return Node(site, outline, members, site.folder, hosted, clock, log.append)


def select(log: list[Any], kind: type[events.Event], twin: str) -> list[Any]:
    return [event for event in log if type(event) is kind and event.twin == twin]


def play(folder: Path, *, joins_late: bool = False, **keys: Any) -> list[Any]:
    """Return the events of a run that ct-03 misses until `RETURN_ROUND`.

    Unless it joins late, the twin takes part in the first two rounds.
    """
    keys |= {"rounds": ROUNDS, "topology": {"use": "complete", "twins": 3}}
    live = {"round_seconds": 1, "start_with": 2 if joins_late else None}
    file = write_textbook_scenario(folder, live=live, **keys)
    plan = compile_plan(load_scenario(file)).prepare_data(lambda done, total: None)
    sites = Sites.create(folder, [*TWINS, CLOUD] if plan.settings.cloud else TWINS)
    log: list[Any] = []

    async def run_until(name: str, holds: Callable[[], bool]) -> None:
        await make_node(plan, sites, name, pool, log).run(lambda node: wait_until(holds))

    async def run_site(name: str) -> None:
        if name == "ct-03":
            if not joins_late:
                await run_until(name, lambda: len(select(log, events.RoundDone, name)) >= 2)
            await wait_until(lambda: len(select(log, events.RoundDone, "ct-01")) >= RETURN_ROUND)
        await run_until(name, lambda: all(select(log, events.TwinDone, twin) for twin in TWINS))

    async def run_all() -> None:
        await asyncio.gather(*map(run_site, sites.by_name))

    with ThreadPoolExecutor(1) as pool:
        asyncio.run(run_all())
    refusals = {event.code for event in log if isinstance(event, events.MessageRefused)}
    assert not refusals & DISHONEST_CODES
    if plan.settings.pace.lockstep:
        assert len({select(log, events.TwinDone, twin)[0].model for twin in TWINS}) == 1
    return log


def test_returning_site_takes_the_model_of_the_server_before_it_contributes(tmp_path: Path) -> None:
    log = play(tmp_path, method="fedavg", cloud={"deadline": DEADLINE})
    (revived,) = select(log, events.Revived, "ct-03")
    means = select(log, events.CloudMerged, CLOUD)
    merges = select(log[log.index(revived) :], events.Merged, "ct-03")
    caught_up = next(merge for merge in merges if merge.weights)
    assert caught_up.round >= RETURN_ROUND - 1
    assert {mean.twins for mean in means[RETURN_ROUND - 1 : caught_up.round + 1]} == {TWINS[:2]}
    assert means[-1].twins == TWINS


def test_record_of_a_stopped_site_counts_in_every_cycle_until_it_returns(tmp_path: Path) -> None:
    pace = {"use": "synchronous", "deadline": DEADLINE}
    log = play(
        tmp_path, method="gossip_lda", pace=pace, exchange={"use": "records", "head": "shared"}
    )
    assert select(log, events.Revived, "ct-03")
    assert {merge.used for merge in select(log, events.RecordsMerged, "ct-01")[2:]} == {3}
    assert select(log, events.RecordsMerged, "ct-03")[-1].used == 3


def test_asynchronous_site_that_starts_late_takes_the_model_of_its_peers(tmp_path: Path) -> None:
    pace = {"use": "asynchronous", "deadline": DEADLINE}
    log = play(tmp_path, joins_late=True, method="gossip", pace=pace)
    first = next(merge for merge in select(log, events.Merged, "ct-03") if merge.weights)
    assert sum(first.weights.values()) == pytest.approx(1)
    uses = [merge for merge in select(log, events.Merged, "ct-01") if "ct-03" in merge.weights]
    assert min(merge.sender_rounds.get("ct-03", merge.round) for merge in uses) > first.round
