"""Run the node of one site in a federation, until all members are done."""

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from p2pftl.core import codes, events
from p2pftl.core.errors import DataError, P2pftlError, UsageError
from p2pftl.core.events.facts import LiveSiteInfo
from p2pftl.core.findings import Finding, Level
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.log_file import LogFile
from p2pftl.core.utils.progress import track_activity
from p2pftl.data.sources.profiles import DataProfile
from p2pftl.experiments.runner.event_sinks import OpenedSink, check_sinks
from p2pftl.experiments.runner.finalize import (
    RunOutcome,
    draw_report,
    finish_run,
    log_outcome,
    read_outcome,
    write_summary,
)
from p2pftl.experiments.runner.run_folder import MODELS_FOLDER, SINKS_FOLDER
from p2pftl.experiments.runner.run_pass import ExecutionOutcome, make_run_planned_event
from p2pftl.experiments.runner.signals import InterruptHandler, block_signals
from p2pftl.hospital.admission import FINISHED_FILE, AdmittedSite, find_run_folder
from p2pftl.hospital.data_locations import check_data_locations, record_data_locations
from p2pftl.hospital.folder_twin import FolderTwinFactory
from p2pftl.hospital.ledger.ledger_file import check_not_restored
from p2pftl.hospital.live_run import LiveResults, ParticipantHosts, open_hosts
from p2pftl.hospital.live_scenario import make_live_participant_factory
from p2pftl.hospital.membership.decisions import DecisionStore, Seal, read_end_date
from p2pftl.hospital.membership.federation_file import Terms
from p2pftl.hospital.membership.records import format_fingerprint
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.node.append_log import SENT_STATUSES, AppendLog
from p2pftl.hospital.node.driver import HostedParticipant, RunClock
from p2pftl.hospital.node.host import Host, HostDied
from p2pftl.hospital.node.network_view import build_network_view
from p2pftl.hospital.node.node import TICK_SECONDS, Node
from p2pftl.hospital.node.remote_events import RemoteEventFeed, explain_absence
from p2pftl.hospital.node.status_accumulator import StatusAccumulator
from p2pftl.hospital.node.sum_waiting import get_secure_sum_wait_status, list_declined_members
from p2pftl.hospital.node.view import VIEW_FILE, NetworkView, serve_metrics
from p2pftl.hospital.organiser import get_today
from p2pftl.hospital.preflight import check_disk
from p2pftl.hospital.privacy.budget import check_budget, make_ledger_opener
from p2pftl.hospital.privacy.shared_profile import share_profile
from p2pftl.hospital.received import PacsTwinFactory
from p2pftl.hospital.retention import expire_images
from p2pftl.hospital.site_alerts import count_alerts
from p2pftl.hospital.site_pacs import ANSWER_HOST, SitePacs
from p2pftl.hospital.site_page import PAGE_FILE
from p2pftl.hospital.site_plan import SitePlan, plan_site, read_site_data
from p2pftl.hospital.withdrawal import delete_restored_images
from p2pftl.reporting.report.pages.run_report import write_run_report
from p2pftl.reporting.report.terminal.console_log import RunDisplay
from p2pftl.reporting.results.event_log import EVENTS_FILE
from p2pftl.reporting.results.profiles import Profiles, write_profiles
from p2pftl.scenario.federation import profile_twins
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.messaging import find_round_partners
from p2pftl.twin.security.key_files import KeyFolder

logger = logging.getLogger(__name__)

EXPIRED_FILE = "expired"  # the results were written after the end date, by this machine's clock
SAVE_SECONDS = 1.0
DECLINED = "this site has declined the federation"


def run_site(
    admission: AdmittedSite,
    executor: str,
    *,
    view: RunDisplay,
    time_limit: float | None = None,
    stays: bool = False,
) -> RunOutcome:
    """Run or continue a site's part of a federation, and write its models and report.

    Args:
        executor: "ray" for the twins as actors on a private cluster, "local" for this process
        view: shows the progress
        time_limit: seconds after which the node ends; None for no limit
        stays: whether to keep running until absent members finish, even if they do not need this
            site

    Raises:
        P2pftlError: for any problem that the operator can correct
    """
    site = admission.site
    folder = admission.folder
    delete_restored_images(site)
    check_not_restored(site)
    if has_left(site, admission.file.terms):
        expire_images(site, time.time())
        return RunOutcome(folder, [DECLINED])
    if is_federation_over(site, admission.file.terms):
        expire_images(site, time.time())
        cause = "is over" if (folder / FINISHED_FILE).exists() else _describe_expiry(admission)
        line = f"this federation {cause}; its results are in {folder}"
        return (
            read_outcome(folder, line)
            if site.config.participant_names
            else RunOutcome(folder, [line])
        )
    check_sinks(site.config.sinks)
    lock = admission.lock_folder()
    log = LogFile(site.folder, enabled=True)
    with closing(lock), site.lock_keys(), log, InterruptHandler(time_limit) as interrupts:
        logger.info("federation %s, members %s", folder.name, ", ".join(admission.members.cards))
        with ExitStack() as stack:
            with block_signals():
                stack.enter_context(view)
            seal = admission.consent.decisions.read_cohort_seal()
            try:
                plan, hosts = _prepare(admission, executor, view, interrupts, stack)
            except KeyboardInterrupt:
                return log_outcome(RunOutcome(folder, stop_signal=interrupts.stop_signal))
            # The results of an earlier start are outdated once the run continues.
            lock.remove_derived_files()
            (folder / EXPIRED_FILE).unlink(missing_ok=True)
            run = _SiteRun(admission, plan, hosts, view, executor, stays, seal)
            if (port := site.config.metrics_port) is not None:
                with block_signals():
                    run.links["metrics"] = stack.enter_context(
                        serve_metrics(
                            port, lambda: run.network, lambda: count_alerts(site, run.network)
                        )
                    )
            if plan and site.config.pacs:
                runner = hosts.make_torch_runner(plan.dataless.scenario.files, ANSWER_HOST)
                with block_signals():
                    run.pacs = stack.enter_context(SitePacs(admission, plan.dataless, runner))
                view.show_status(f"page {site.folder / PAGE_FILE}")
            outcome = run.run(interrupts)
        ended = run.finish(outcome)
        if has_left(site, admission.file.terms) and not interrupts.stop_requested:
            ended.lines.append(DECLINED)
        elif not outcome.ran_to_end or (stays and interrupts.stop_requested):
            if not run.is_replaced:
                ended.lines.append("the same command continues")
            ended.stop_signal = interrupts.stop_signal
        return log_outcome(ended)


def is_federation_over(site: Site, terms: Terms) -> bool:
    """Return whether a site has written its final results for a federation.

    A federation that expired only because the clock was wrong resumes once the clock is corrected.
    """
    folder = find_run_folder(site, terms)
    is_late = get_today() > read_end_date(site.folder, terms)
    return (folder / FINISHED_FILE).exists() or (is_late and (folder / EXPIRED_FILE).exists())


def has_left(site: Site, terms: Terms) -> bool:
    """Return whether a site has declined a federation, and its twins must stop.

    In a private sum they go on without releasing patients, because an open sum may need them.
    """
    is_declined = DecisionStore(site.folder, terms.experiment_key).is_declined
    return is_declined and not terms.outline.has_private_sum


def _describe_expiry(admission: AdmittedSite) -> str:
    return f"ended on {admission.ends} (this machine's date is {get_today()})"


@track_activity("preparing the node")
def _prepare(
    admission: AdmittedSite,
    executor: str,
    view: RunDisplay,
    interrupts: InterruptHandler,
    stack: ExitStack,
) -> tuple[SitePlan | None, ParticipantHosts]:
    """Load the site's data, start the hosts, build the plans and check the privacy budget."""
    site = admission.site
    file = admission.file
    with interrupts.allow_interrupts():
        check_disk(admission)
        if not site.config.participant_names:
            return None, ParticipantHosts({})
        check_data_locations(site, file.terms)
        view.show_status("reading this site's data")
        federations = read_site_data(file, site, admission.folder)
    names = list(site.config.participant_names)
    if site.config.pacs:
        names.append(ANSWER_HOST)
    hosts = stack.enter_context(open_hosts(names, executor, view, interrupts))
    with interrupts.allow_interrupts():
        view.show_status("importing torch")
        plan = plan_site(file, federations, hosts.make_torch_runner(federations[""].scenario.files))
        check_budget(site, plan.twins, file.terms.fingerprint)
        record_data_locations(site, file.terms)
    return plan, hosts


class _SiteRun:
    """Runs a site's node and keeps its progress display, status files and results up to date.

    Attributes:
        plan: the site's plans, or None at a relay
        network: the latest network view, which the metrics server reads from another thread
        pacs: the DICOM services, or None if the site receives no studies
        is_replaced: whether the operator has ended this experiment, by declining it or by
            approving the next one
    """

    def __init__(
        self,
        admission: AdmittedSite,
        plan: SitePlan | None,
        hosts: ParticipantHosts,
        view: RunDisplay,
        executor: str,
        stays: bool,
        seal: Seal | None,
    ) -> None:
        self._seal_at_start = seal
        self.admission = admission
        self.plan = plan
        self.hosts = hosts
        self.view = view
        self.executor = executor
        self.folder = admission.folder
        site = admission.site
        self.links = {"dashboard": hosts.dashboard} if hosts.dashboard else {}
        self.network: NetworkView | None = None
        self.pacs: SitePacs | None = None
        file = self.folder / EVENTS_FILE
        # The downtime is a difference of two local times, so a constant clock offset does no harm.
        downtime = max(0.0, time.time() - file.stat().st_mtime) if file.exists() else 0.0
        planned = self._make_planned_event()
        sinks = [OpenedSink(sink, self.folder / SINKS_FOLDER) for sink in site.config.sinks]
        self.results = LiveResults(
            self.folder, plan.combined_plan if plan else None, planned, [view, *sinks]
        )
        journal = self.results.journal
        last = self.results.summary.last_state.now
        self.node = Node(
            site,
            admission.file.terms.outline,
            admission.members,
            self.folder,
            {
                name: self._make_hosted(name, journal.read_earlier())
                for name in site.config.participant_names
            },
            RunClock(last + downtime if last else 0.0),
            self._record,
            admission.proposals,
        )
        self._own_profiles: dict[str, DataProfile] = {}
        self._saved_profiles: Profiles = {}
        for name in site.config.twins:
            self._profile_data(name)
        self._remote_events = RemoteEventFeed(self.node, planned, journal.read_earlier())
        self._sent_statuses = AppendLog(self.folder / SENT_STATUSES)
        self._last_status: object = None
        self._saved_models: set[str] = set()  # finished twins whose models are saved
        self._saved_rounds: dict[str, int] = {}
        self._saved_at = -math.inf
        self._has_report = False
        self._is_over = False
        self._was_cut_off = False
        self._last_waiting = ""
        self._stays = stays
        self.is_replaced = False
        self._told_proposal = admission.proposals.read_last_decided_proposal_number()

    def run(self, interrupts: InterruptHandler) -> ExecutionOutcome:
        """Run the node until no member needs it, the federation ends or a stop is requested."""
        self._interrupts = interrupts

        async def watch(node: Node) -> None:
            while not interrupts.stop_requested:
                self.hosts.check_alive()
                await self._tick()
                if self._is_over or self.is_replaced:
                    break
                await node.transport_state.news.wait(TICK_SECONDS)
            self._save_state()

        error = None
        try:
            asyncio.run(self.node.run(watch))
        except Exception as failure:
            error = failure
        outcome = self._compute_outcome(error)
        self.results.close(outcome)
        return outcome

    def finish(self, outcome: ExecutionOutcome) -> RunOutcome:
        """Write the report, and return how the run ended."""
        ended = RunOutcome(self.folder)
        wall = self.results.journal.wall_seconds
        if outcome.error and not (self.plan and self.node.started.is_set()):
            raise outcome.error
        # After a removal or a duplicate node, save the results and show only the error.
        if outcome.error and (self._is_removed or self.node.board.is_copy):
            self.admission.consent.reload_members(self.node.members)
            write_summary(self.folder, outcome, None, self.executor, wall)
            draw_report(self.folder)
            raise outcome.error
        expiry = f"the federation {_describe_expiry(self.admission)}"
        if self._is_over and not self.node.started.is_set():
            fix = "correct the clock, or ask the organiser to prolong the federation"
            raise UsageError(
                codes.FEDERATION_ENDED, f"{expiry}, before the first training round began", fix=fix
            )
        if self.plan and self.node.started.is_set():
            ended = finish_run(self.folder, outcome, None, self.executor, wall, "")
        if (self.folder / MODELS_FOLDER).is_dir():
            ended.lines.append(f"models {self.folder / MODELS_FOLDER}")
        # Leave a marker file, so that the next start knows that the federation is over.
        declined = list_declined_members(self.node.presence)
        unfinished = self.node.presence.list_unfinished_twins() or self._find_abandoned_twins()
        if self._is_over and declined and get_today() <= self.admission.ends:
            ended.degraded = True
            ended.lines.append(
                f"the sum needs {', '.join(declined)}, which declined. An open sum completes at no"
                f" further cost if all sites run their nodes by {self.admission.ends}. Otherwise"
                " the organiser can add a site"
            )
        elif self._is_over and not (declined or unfinished):
            (self.folder / FINISHED_FILE).touch()
        elif self._is_over and get_today() > self.admission.ends:
            (self.folder / EXPIRED_FILE).touch()
            ended.lines.append(expiry)
        return ended

    @property
    def _is_removed(self) -> bool:
        return self.node.site.config.name not in self.node.members.cards

    @property
    def _sums_batches(self) -> bool:
        """Whether this site's twins take part in secure sums of batches of patients."""
        is_batched = self.plan is not None and self.plan.dataless.scenario.sends_statistics_once
        return is_batched and self.node.outline.secure_sum is not None

    def _find_abandoned_twins(self) -> dict[str, int]:
        """Return the completed rounds of each local twin that has given up after a decline."""
        if not self.node.board.declines:
            return {}
        statuses = {
            name: driver.get_status()
            for name, driver in self.node.drivers.items()
            if not (self._sums_batches and driver.accumulator.sum_sizes)
        }
        return {
            name: status.round
            for name, status in statuses.items()
            if status.state == "done" and status.round < self.node.outline.rounds
        }

    def _record(self, event: events.Event) -> None:
        self.results.journal(event)
        if self.pacs:
            self.pacs.record_notice(event)

    async def _tick(self) -> None:
        """Do the periodic work: save results, update the status and decide whether to stop."""
        node = self.node
        if self._is_removed:  # the node is about to end
            return
        self._report_connection()
        if self.pacs:
            for notice in self.pacs.pop_queued_notices(node.clock()):
                self._record(notice)
        await self._save_results()
        # There is no await below, so the report and the decision to stop see the same statuses.
        self._remote_events.record_status_changes()
        stranded = node.presence.find_stranded_twins()
        unfinished = sorted({*node.presence.list_unfinished_twins()} - stranded)
        if self._has_report and not unfinished and not node.board.leaving:
            node.board.leaving = True
            node.client.urgent.notify()
        self._is_over = get_today() > self.admission.ends or self._may_leave(unfinished)
        advice = get_secure_sum_wait_status(node.presence).format_lines(node.site.config.name)
        if not node.started.is_set():  # this line says why a site cannot be reached
            advice = list(filter(None, [self._explain_waiting(), *advice]))
        if waiting := "; ".join(advice) or self._explain_waiting():
            self.view.show_status(waiting)
            if waiting != self._last_waiting:
                logger.info(waiting)
        self._last_waiting = waiting
        if time.monotonic() - self._saved_at >= SAVE_SECONDS:
            self._save_state()
            self._follow_proposals()

    def _follow_proposals(self) -> None:
        self.is_replaced = self.admission.consent.find_next_experiment() is not None
        self.is_replaced |= has_left(self.admission.site, self.admission.file.terms)
        if (number := self.admission.proposals.read_proposal_number()) > self._told_proposal:
            self._told_proposal = number
            if text := self.admission.proposals.describe_pending():
                self.node.record(events.Notice(t=self.node.clock(), text=text))

    def _report_connection(self) -> None:
        """Record a notice when this site loses or regains contact with the other sites."""
        node = self.node
        problems = self.node.client.problems
        is_cut_off = node.client.is_cut_off and bool(problems) and all(problems.values())
        if is_cut_off == self._was_cut_off or not node.started.is_set() or node.board.leaving:
            return
        self._was_cut_off = is_cut_off
        if is_cut_off:
            causes = ", ".join(f"{site} ({text})" for site, text in sorted(problems.items()))
            text = f"this site is cut off and keeps trying: it cannot reach {causes}"
            node.record(events.Notice(t=node.clock(), text=text, tone="bad"))
        else:
            node.record(events.Notice(t=node.clock(), text="this site is back", tone="good"))

    def _may_leave(self, unfinished: Sequence[str]) -> bool:
        """Return whether the node may stop because no other member needs it any more."""
        node = self.node
        board = self.node.board
        # A member that has paid for a sum can get the total only from a running twin.
        if not self._has_report or (unfinished and (self._stays or self._sums_batches)):
            return False
        if not node.site.config.url and not node.site.config.cloud:
            # This site stores no messages for others, and its relays forward its last status and
            # messages.
            owners = filter(None, map(node.members.find_hosting_site, unfinished))
            is_heard = "" in node.client.problems.values() or not unfinished
            return is_heard and not any(board.is_online(card.site) for card in owners)
        return not unfinished and node.presence.are_others_leaving()

    async def _save_results(self) -> None:
        """Save each finished twin's models, and write a report once all local twins finish."""
        try:
            for name in self.node.site.config.twins:
                if name not in self._saved_models and self.node.drivers[name].state == "done":
                    rounds = self._find_abandoned_twins().get(name, self.node.outline.rounds)
                    if rounds:  # else the model is untrained
                        await self._save_models(name, rounds)
                    self._saved_models.add(name)
            if self._has_report or self._saved_models != self.node.site.config.twins.keys():
                return
            if self._saved_models and self.node.presence.list_unfinished_twins():
                self._remote_events.record_status_changes()
                wall = self.results.journal.wall_seconds
                outcome = self._compute_outcome(None)
                write_summary(self.folder, outcome, None, self.executor, wall)
                # Drawing the charts takes seconds, and the node must keep serving meanwhile.
                await asyncio.to_thread(write_run_report, self.folder)
            self._has_report = True
        except HostDied:  # the driver restarts the host
            return
        except P2pftlError as error:
            if error.code != codes.DISK_FULL:
                raise
            self.view.show_status(f"waiting: {error}")

    async def _save_between_rounds(self, name: str, completed: int) -> None:
        """Save a twin's models if a periodic save is due after `completed` rounds.

        Models are saved after each cycle. Without cycles, a twin with a scanner saves after each
        evaluation, because its models may be used for PACS results.
        """
        assert self.plan is not None
        period = self.node.outline.rounds_per_cycle
        if not period and name in self.node.site.config.scanners:
            period = self.plan.dataless.settings.evaluate
        # The sum of the test scores can wait for days, and must not hold back the model.
        if self.plan.dataless.scenario.releases_test_scores:
            period = 1
        if not period or completed % period or completed == self._saved_rounds.get(name, 0):
            return
        try:
            await self._save_models(name, completed)
        except P2pftlError as error:
            if error.code != codes.DISK_FULL:
                raise
            self.view.show_status(f"waiting: {error}")
        else:
            self._saved_rounds[name] = completed

    async def _save_models(self, name: str, completed: int) -> None:
        """Save a twin's models, offer them for PACS results and update the local baseline."""
        assert self.plan is not None
        host = self.hosts.by_name[name]
        least = self.node.site.config.limits.min_patients
        received = await host.call(Host.get_samples)
        reads_files = not self.node.site.config.twins[name].learns_from_scanner
        if received and reads_files and received[1] == self.plan.twins[name].shards[name]:
            received = None  # nobody has withdrawn
        if received:
            self.plan = self.plan.replace_samples(name, *received)
            self.results.replace_test_set(name, self.plan.combined_plan)
            await asyncio.to_thread(self._profile_data, name)
        plan = self.plan.twins[name]
        if not plan.shards[name].train:  # without data, the model cannot be described or evaluated
            return
        try:
            await self.results.save_models(name, host, plan, least)
        except DataError:
            if not received:
                raise
            return  # a patient was withdrawn just now, which begins another cycle
        if name in self.node.site.config.scanners and self.pacs and plan.scenario.models == "all":
            file = self.folder / MODELS_FOLDER / f"{name}.safetensors"
            self.pacs.submit_candidate_model(name, file.absolute(), completed, plan)
        if completed % self.node.outline.rounds == 0:
            await self.results.compare_with_local(name, host, plan, self._show_baseline)

    def _show_baseline(self) -> bool:
        """Show that the local baseline is being trained, and return whether to continue."""
        self.view.show_status("training this site's own model for comparison")
        if time.monotonic() - self._saved_at >= SAVE_SECONDS:
            self._save_state()
        return not self._interrupts.stop_requested

    def _profile_data(self, name: str) -> None:
        """Compute a twin's exact data profile and, if the site allows it, the shared version."""
        assert self.plan is not None
        plan = self.plan.twins[name]
        site = self.admission.site
        try:
            self._own_profiles |= profile_twins(plan)
            self.node.hosted[name].accumulator.fields["profile"] = share_profile(site, name, plan)
        except P2pftlError as error:  # e.g. a patient was just withdrawn; training can continue
            logger.warning("the data profile of %s was not renewed: %s", name, error.code)

    def _explain_waiting(self) -> str:
        node = self.node
        if not node.started.is_set() and (awaited := node.presence.list_awaited_participants()):
            return f"waiting for {', '.join(map(self._explain_twin, awaited))}"
        states = {driver.state for name, driver in node.drivers.items() if name != CLOUD}
        if states == {"idle"} and node.outline.rounds_per_cycle:
            if get_secure_sum_wait_status(
                node.presence
            ).missing_sites:  # new patients would not help
                return ""
            return f"idle until a twin has {node.outline.describe_cycle_trigger()}"
        if (
            self._saved_models
            and self._has_report
            and (twins := node.presence.list_unfinished_twins())
        ):
            return f"done here, and serving until {', '.join(twins)} finished; Ctrl-C loses nothing"
        return ""

    def _explain_twin(self, name: str) -> str:
        card = self.node.members.find_hosting_site(name)
        assert card is not None
        is_present = self.node.board.is_online(card.site)
        reason = "starting" if is_present else explain_absence(self.node, card.site)
        return f"{name} ({reason})"

    def _save_state(self) -> None:
        """Reload the consent, and save the member list, statuses and network view.

        If the disk is full, a later call writes the files.
        """
        node = self.node
        self._saved_at = time.monotonic()
        self.network = build_network_view(
            node, self._explain_waiting(), self.links, self._own_profiles
        )
        if self.pacs:
            self.pacs.view = self.network
        twins = self.network.model_dump(mode="json")["sites"][node.site.config.name]["twins"]
        if twins != self._last_status:
            self._last_status = twins
            self._sent_statuses.append_json(twins=twins)
        self.admission.save_members()
        with suppress(OSError):
            self._sent_statuses.flush()
            node.save_statuses()
            write_atomically(self.folder / VIEW_FILE, self.network.model_dump_json())
            if self.network.profiles != self._saved_profiles:
                write_profiles(self.folder, self.network.profiles)
                self._saved_profiles = self.network.profiles

    def _compute_outcome(self, error: Exception | None) -> ExecutionOutcome:
        leavers = ", ".join(sorted(self.node.board.declines))
        reasons = [
            f"{name} stopped after {done} of {self.node.outline.rounds} rounds,"
            f" because {leavers} declined"
            for name, done in self._find_abandoned_twins().items()
        ]
        reasons = reasons or list(self._list_low_participation())
        unfinished = self.node.presence.list_unfinished_twins()
        if (
            self.node.outline.rounds_per_cycle
        ):  # there is no last round, so the end date is the normal end
            return self.results.determine_outcome(self._is_over or self.is_replaced, reasons, error)
        if unfinished and get_today() > (ends := self.admission.ends):
            reasons.append(
                f"the federation ended on {ends}, before {', '.join(unfinished)} finished"
            )
        outcome = self.results.determine_outcome(self._has_report or self._is_over, reasons, error)
        if unfinished and outcome.ran_to_end:
            advice = "" if self.is_replaced else "; run again for all scores"
            text = f"{', '.join(unfinished)} had not finished{advice}"
            outcome.observed.append(Finding(codes.SITES_ABSENT, Level.NOTE, text))
        return outcome

    def _list_low_participation(self) -> Iterator[str]:
        """Yield a warning for each twin that took part in fewer than half of its rounds.

        Nothing is yielded until all twins of this site have finished.
        """
        if not (self.plan and self._saved_models == self.plan.twins.keys()):
            return
        if self._sums_batches:  # one round is enough, and the sum itself lists its members
            return
        plan = self.plan.combined_plan
        board = self.node.board
        statuses = {
            name: board.get_twin_status(name) for name in self.node.members.confirmed_participants
        }
        heard = sum(
            (Counter(status.heard) for status in statuses.values() if status), Counter[str]()
        )
        settings = plan.settings
        cloud = plan.settings.cloud
        for name in sorted(statuses.keys() & (self.node.presence.find_awaited_twins() - {CLOUD})):
            # Count the rounds in which the twin should have sent to a member.
            rounds = sum(
                bool({*find_round_partners(plan.topology, settings, name, round)[0]} & {*statuses})
                or (CLOUD in statuses and cloud is not None and (round + 1) % cloud.every == 0)
                for round in range(settings.rounds - settings.fine_tune)
            )
            # Fixed partners all receive the same rounds, so use their maximum count. With changing
            # partners, add up the counts.
            most = max((s.heard.get(name, 0) for s in statuses.values() if s), default=0)
            is_fixed = plan.topology.static and settings.partners.chooses_all
            if 2 * (count := most if is_fixed else heard[name]) < rounds:
                yield f"{name} took part in only {count} of {rounds} rounds"

    def _make_planned_event(self) -> events.RunPlanned:
        terms = self.admission.file.terms
        config = self.admission.site.config
        if self.plan:
            planned = make_run_planned_event(self.plan.combined_plan)
        else:
            twins: dict[str, object] = {
                name: {} for name in terms.outline.receivers if name != CLOUD
            }
            planned = events.RunPlanned(
                t=0.0, name=terms.name, seed=0, rounds=terms.outline.rounds, classes=(),
                synthetic=False, facts={"twins": twins},
            )  # fmt: skip
        live: LiveSiteInfo = {
            "site": config.name,
            "twins": list(config.twins),
            "fingerprint": format_fingerprint(terms.fingerprint),
            "new_studies": terms.outline.new_studies,
        }
        return replace(planned, facts={**planned.facts, "live": live})

    def _make_hosted(self, name: str, earlier: Iterable[events.Event]) -> HostedParticipant:
        """Prepare the factory and the status accumulator of a local twin or the cloud."""
        assert self.plan is not None
        site = self.admission.site
        plan = self.plan.twins.get(name, self.plan.dataless)
        keys = KeyFolder(self.admission.members.make_key_ring(), folder=site.keys_folder)
        accumulator = StatusAccumulator(
            tuple(plan.settings.metrics.keys) if site.config.limits.share_scores else (),
            is_private=plan.scenario.releases_private_statistics,
        )
        outline = self.admission.file.terms.outline
        needs_total = plan.scenario.sends_statistics_once and outline.secure_sum
        for event in earlier:
            # A twin that gave up tries again, so the others must not see it as done.
            gave_up = isinstance(event, events.TwinDone) and (
                not accumulator.sum_sizes if needs_total else event.rounds < outline.rounds
            )
            if event.twin == name and not gave_up:
                accumulator(event)
        has_noise = accumulator.is_private
        least = site.config.limits.find_min_patients(has_noise=has_noise)
        factory = make_live_participant_factory(
            plan, keys, outline, site=site.folder, min_patients=least
        )
        settings = replace(factory.settings, shares_test_scores=site.config.limits.share_scores)
        factory = replace(factory, settings=settings)
        if name in site.config.twins:
            fingerprint = self.admission.file.terms.fingerprint
            opener = make_ledger_opener(site, plan, name, fingerprint, self._seal_at_start)
            identities = plan.catalogue.map_identities()
            factory = replace(factory, open_ledger=opener, identities=identities)
        build: Callable[[str], Any] = factory
        # The factory is sent to another process, so it gets a site without loaded keys or sinks.
        plain_site = replace(site, config=replace(site.config, sinks=()))
        if name in site.config.scanners and site.config.twins[name].learns_from_scanner:
            build = PacsTwinFactory(replace(factory, shards={}, identities={}), plain_site)
        elif name in site.config.twins:
            build = FolderTwinFactory(factory, plain_site, plan.catalogue)
        return HostedParticipant(
            self.hosts.by_name[name], build, accumulator, partial(self._save_between_rounds, name)
        )
