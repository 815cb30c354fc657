"""Rehearse a live run on this machine: one node per twin, with TLS on loopback."""

import asyncio
import os
import shutil
import socket
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

from p2pftl.core.utils.progress import track_activity
from p2pftl.experiments.runner.event_sinks import OpenedSink, check_sinks
from p2pftl.experiments.runner.finalize import RunOutcome, finish_run, log_outcome
from p2pftl.experiments.runner.run_folder import (
    NODES_FOLDER,
    PREVIEWS_FOLDER,
    SINKS_FOLDER,
    RunFolder,
)
from p2pftl.experiments.runner.run_pass import ExecutionOutcome, make_run_planned_event
from p2pftl.experiments.runner.signals import InterruptHandler, block_signals
from p2pftl.hospital.live_run import LiveResults, ParticipantHosts, open_hosts
from p2pftl.hospital.live_scenario import (
    load_scenario_from_dict,
    make_live_participant_factory,
    make_live_settings,
    make_scenario_summary,
)
from p2pftl.hospital.membership.cards import MemberList, Members
from p2pftl.hospital.membership.records import Signed
from p2pftl.hospital.membership.site import Site, create_site
from p2pftl.hospital.node.driver import HostedParticipant, RunClock
from p2pftl.hospital.node.host import HostDied
from p2pftl.hospital.node.node import Node, find_first_error
from p2pftl.reporting.report.terminal.console_log import RunDisplay
from p2pftl.reporting.results.profiles import write_profiles
from p2pftl.scenario.federation import build_federation, check_colour_is_declared, profile_twins
from p2pftl.scenario.plan import Plan, build_plan_from_federation
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario
from p2pftl.simulation.checkpoint_store import translate_disk_errors
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.security.key_files import KeyFolder

WATCH_SECONDS = 0.05


def run_live_rehearsal(
    scenario: Scenario,
    path: Path,
    out: Path | None,
    executor: str,
    *,
    view: RunDisplay,
    force: bool = False,
    time_limit: float | None = None,
) -> RunOutcome:
    """Run a scenario live, with the data split as in the simulator, and write its run folder.

    Args:
        path: path of the scenario file
        view: progress display. See `run_scenario` for the other arguments.

    Raises:
        P2pftlError: E645 if the scenario cannot run live, or any other error that the user can
            correct
    """
    values, notes = make_live_settings(scenario)
    scenario = replace(
        load_scenario_from_dict(values, path),
        sinks=scenario.sinks,
        dropped_presets=scenario.dropped_presets,
        head_presets=scenario.head_presets,
        load_notes=(*scenario.load_notes, *notes),
    )
    check_sinks(scenario.sinks)
    folder = RunFolder(out, scenario.name, force=force)
    with closing(folder), folder.log, InterruptHandler(time_limit) as interrupts:
        with ExitStack() as stack:
            try:
                with block_signals():
                    stack.enter_context(view)
                plan, hosts = _prepare(scenario, executor, view, interrupts, stack)
                folder.write_scenario(dump_scenario(scenario), scenario.files)
                with translate_disk_errors("the profiles"):
                    write_profiles(folder.path, profile_twins(plan))
            except BaseException:
                folder.remove_unstarted_run()
                raise
            # The temporary sites, including their private keys, are deleted after the run.
            stack.callback(shutil.rmtree, folder.path / NODES_FOLDER, ignore_errors=True)
            planned = make_run_planned_event(plan)
            # The warnings predict virtual times, which a live run does not follow.
            planned = replace(planned, facts={**planned.facts, "live": {}, "deadline_warnings": []})
            sinks = [OpenedSink(sink, folder.path / SINKS_FOLDER) for sink in scenario.sinks]
            results = LiveResults(folder.path, plan, planned, [view, *sinks])
            view.show_status("starting the nodes")
            outcome = asyncio.run(
                _run_plan(plan, hosts, results, lambda: interrupts.stop_requested)
            )
            results.close(outcome)
        ended = finish_run(folder.path, outcome, None, executor, results.journal.wall_seconds, "")
        return log_outcome(replace(ended, stop_signal=interrupts.stop_signal))


def create_loopback_sites(
    folder: Path, names: Iterable[str]
) -> tuple[dict[str, Site], Signed, bytes]:
    """Create a site with new keys and a free port for each twin and the cloud.

    Returns:
        The sites, their member list signed by the first site, and a random federation fingerprint.
    """
    sites = {}
    with ExitStack() as stack:  # all ports are held at once, so that they differ
        for name in names:
            port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            seat = {"cloud": True} if name == CLOUD else {"twins": {name: {"max_samples": 10**9}}}
            settings = {"name": name, "url": f"https://127.0.0.1:{port}", **seat}
            sites[name] = create_site(folder / name, settings)
    listed = MemberList(version=1, cards=tuple(site.make_card() for site in sites.values()))
    fingerprint = os.urandom(32)
    return (
        sites,
        Signed.sign(listed, next(iter(sites.values())).keys.signing, fingerprint),
        fingerprint,
    )


@track_activity("preparing the nodes")
def _prepare(
    scenario: Scenario,
    executor: str,
    view: RunDisplay,
    interrupts: InterruptHandler,
    stack: ExitStack,
) -> tuple[Plan, ParticipantHosts]:
    """Load the data, start the hosts and build the run's plan."""
    with interrupts.allow_interrupts():
        view.show_status("reading the scenario's data")
        federation = build_federation(scenario)
        check_colour_is_declared(scenario, federation.catalogue)
        federation = federation.prepare_data()
    hosts = stack.enter_context(open_hosts(federation.names, executor, view, interrupts))
    with interrupts.allow_interrupts():
        view.show_status("importing torch")
        return build_plan_from_federation(
            federation, hosts.make_torch_runner(scenario.files)
        ), hosts


async def _run_plan(
    plan: Plan, hosts: ParticipantHosts, results: LiveResults, must_stop: Callable[[], bool]
) -> ExecutionOutcome:
    """Run all nodes in one event loop until every twin's models are saved."""
    nodes = _build_nodes(plan, hosts, results)
    saved: set[str] = set()

    async def watch(node: Node) -> None:
        name = node.site.config.name
        while not (must_stop() or saved >= set(plan.topology.names)):
            await asyncio.sleep(WATCH_SECONDS)
            hosts.check_alive()
            if name not in (*saved, CLOUD) and all(other.is_done for other in nodes):
                try:
                    host = hosts.by_name[name]
                    await results.save_models(name, host, plan)
                    await results.compare_with_local(name, host, plan, lambda: not must_stop())
                except HostDied:  # the driver restarts the host
                    continue
                saved.add(name)

    try:
        async with asyncio.TaskGroup() as tasks:
            for node in nodes:
                tasks.create_task(node.run(watch))
    except ExceptionGroup as group:
        error = find_first_error(group)
        assert isinstance(error, Exception)
        return results.determine_outcome(False, error=error)
    return results.determine_outcome(saved >= set(plan.topology.names))


def _build_nodes(plan: Plan, hosts: ParticipantHosts, results: LiveResults) -> list[Node]:
    folder = results.folder.absolute()
    clock = RunClock()
    outline = make_scenario_summary(plan).model_copy(
        update={"new_studies": None}
    )  # no studies arrive
    sites, signed, fingerprint = create_loopback_sites(folder / NODES_FOLDER, plan.names)
    cards = MemberList.model_validate_json(signed.content).cards
    nodes = []
    for name, site in sites.items():
        members = Members(fingerprint, cards[0].key, signed, [card.fingerprint for card in cards])
        keys = KeyFolder(members.make_key_ring(), folder=site.keys_folder)
        factory = make_live_participant_factory(plan, keys, outline, folder / PREVIEWS_FOLDER)
        hosted = {name: HostedParticipant(hosts.by_name[name], factory)}
        nodes.append(Node(site, outline, members, site.folder, hosted, clock, results.journal))
    return nodes
