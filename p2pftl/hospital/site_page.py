"""Update the status page (`site.html`) and scanner pages of a site that receives studies."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from datetime import date
from itertools import chain
from pathlib import Path

from p2pftl.core.errors import CheckpointError
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.hospital import site_content as content
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.monitor import watch_pages
from p2pftl.hospital.monitor.watch_pages import (
    MAX_PAUSE_S,
    MAX_WRITING_SHARE,
    MIN_PAUSE_S,
    RELOAD_S,
)
from p2pftl.hospital.node.view import NetworkView
from p2pftl.hospital.pacs.overview import SiteOverview, read_overview
from p2pftl.hospital.privacy.budget import describe_budget_limit
from p2pftl.hospital.site_alerts import OperatorAlert, list_alerts
from p2pftl.hospital.site_content import LogLine
from p2pftl.reporting.report.figures.figure import Figure
from p2pftl.reporting.report.page import render_page
from p2pftl.reporting.results.profiles import tabulate_profiles
from p2pftl.reporting.results.table import Table
from p2pftl.scanner.state.log import DeviceLog

PAGE_FILE = "site.html"


class SitePage:
    """Rewrites a site's status page when its content changes. The class is not thread-safe.

    Args:
        federation: name of the federation
        clock: returns monotonic seconds

    Attributes:
        path: path of the HTML file

    Raises:
        CheckpointError: if the `StudyStore` cannot be opened
    """

    def __init__(
        self, site: Site, federation: str, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.path = site.folder / PAGE_FILE
        self._site = site
        self._federation = federation
        self._clock = clock
        self._store = site.open_store()
        self._scanner_pages = _ScannerPages(self._store.scanners, [*site.config.scanners])
        self._shown: object = None
        self._renew_at = self._pause_until = float("-inf")
        self._drawn: dict[object, Figure] = {}

    def close(self) -> None:
        self._store.close()

    def rewrite_if_due(
        self,
        view: NetworkView,
        log: Sequence[LogLine],
        scanners: Mapping[str, DeviceLog],
        ends: date,
        is_last: bool = False,
    ) -> None:
        """Rewrite the status page if an update is due.

        Write errors such as a full disk are ignored, and a later call tries again.

        Args:
            log: the newest lines of the node's log
            scanners: the scanner log of each twin
            ends: the last day of the federation at this site
            is_last: whether the node is stopping. The page is then written immediately and shows
                the node as stopped.
        """
        if self._clock() < self._pause_until and not is_last:
            return
        with suppress(OSError, CheckpointError):
            # Scanner pages come first, so that the site page never links to an outdated QA result.
            self._scanner_pages.update(scanners, is_last)
            start = self._clock()
            # Timestamps change constantly, so they do not count as a change of content.
            timeless = view.model_dump(exclude={"taken_at": True, "sites": {"__all__": {"age"}}})
            state = self._store.version, timeless, [*log], self._scanner_pages.summary, ends
            if state == self._shown and start < self._renew_at and not is_last:
                return
            try:
                write_atomically(self.path, self._render(view, log, ends, is_last), mode=0o600)
                self._shown = state
                self._renew_at = start + MAX_PAUSE_S
            finally:
                # Pause longer after a slow write, to limit the fraction of time spent on the page.
                # Writes are slowest when most happens, so a change waits for one reload at most.
                end = self._clock()
                pause = max(MIN_PAUSE_S, (end - start) / MAX_WRITING_SHARE)
                self._pause_until = min(start + pause, end + RELOAD_S)

    def _render(self, view: NetworkView, log: Sequence[LogLine], ends: date, is_last: bool) -> str:
        config = self._site.config
        now = time.time()
        overview = read_overview(self._store, config.scanners, now)
        concerns = sorted(
            self._list_concerns(overview, view, now, is_last), key=lambda one: one.tone != "bad"
        )
        logged, _ = self._scanner_pages.summary
        pages = self._scanner_pages.folder.relative_to(self._site.folder).as_posix()
        links = {name: f"{pages}/{watch_pages.get_page_link(name)}" for name in logged}
        watch = watch_pages.PageRefreshInfo(
            watch_pages.format_local_time(now), now + watch_pages.WATCH_LIFETIME_S
        )
        return render_page(
            "site/page.html",
            f"({format_count(len(concerns), 'problem')}) {config.name}"
            if concerns
            else config.name,
            watch=watch,
            policy=watch.content_security_policy,
            site=config,
            federation=self._federation,
            ends=ends,
            sums=view.describe_completed_sums(),
            budget=describe_budget_limit(self._site),
            concerns=concerns,
            waiting="" if is_last else view.waiting,
            unawaited=view.describe_sites_no_longer_awaited(),
            overview=overview,
            studies=overview.studies,
            scanners=content.build_scanner_table(overview, links),
            study_table=content.build_study_table(overview),
            outcomes=Table(("refused or set aside", ">objects"), [*overview.outcomes.items()]),
            models=[*self._list_models(overview)],
            answer_figures=dict(self._draw_answers(overview)),
            peers=content.build_peer_table(view, config.name),
            profiles=tabulate_profiles(view.profiles),
            answers=content.build_pacs_result_table(overview.answers),
            log=content.build_log_table(log),
        )

    def _list_concerns(
        self, overview: SiteOverview, view: NetworkView, now: float, is_last: bool
    ) -> Iterator[OperatorAlert]:
        if is_last:
            advice = "It receives no studies and sends no answers until it is started again."
            yield OperatorAlert("bad", "The node has stopped", advice)
        yield from chain(*list_alerts(self._site, view, now, overview).values())
        if problem := self._scanner_pages.summary[1]:
            yield OperatorAlert("warn", "The scanners' pages are not current", problem)

    def _draw_answers(self, overview: SiteOverview) -> Iterator[tuple[str, Figure]]:
        for name, twin in overview.twins.items():
            if figure := content.build_answer_figure(name, twin):
                yield name, watch_pages.cache_figure(self._drawn, (name, "answers"), figure)

    def _list_models(self, overview: SiteOverview) -> Iterator[tuple[str, Figure | None, Table]]:
        for name, twin in overview.twins.items():
            figure = content.build_model_figure(name, twin)
            kept = figure and watch_pages.cache_figure(self._drawn, name, figure)
            yield name, kept, content.build_model_table(twin)


class _ScannerPages:
    """Keeps the scanner page of each of the given twins up to date."""

    def __init__(self, logs: Path, twins: Sequence[str]) -> None:
        self.folder = logs / watch_pages.PAGES_FOLDER
        self._twins = sorted(twins)
        self._lifecycles: dict[str, str] = {}
        self._updater = watch_pages.PageUpdater(self.folder, lambda line: None)

    @property
    def summary(self) -> tuple[list[str], str]:
        """The twins that have a scanner page, and the page update error ("" if none)."""
        return [*self._lifecycles], self._updater.problem

    def update(self, scanners: Mapping[str, DeviceLog], is_last: bool) -> None:
        logs = {name: scanners[name] for name in self._twins if name in scanners}
        lifecycles = {name: log.state.lifecycle for name, log in logs.items()}
        if logs:
            self._updater.rewrite_if_due(logs, urgent=lifecycles != self._lifecycles)
        if is_last:
            self._updater.flush()
        self._lifecycles = lifecycles


def format_alerts(site: Site) -> list[str]:
    """Return a line for each of a site's alerts, except those about the network."""
    alerts = chain(*list_alerts(site, None, time.time()).values())
    return [f"alert {one.title}. {one.advice} {one.command}".rstrip() for one in alerts]


def format_overview(site: Site) -> list[str]:
    """Return lines that summarise a site's scanners, received studies and PACS results.

    The list is empty if the site has no DICOM receiver.

    Raises:
        CheckpointError: if the `StudyStore` cannot be read
    """
    if site.config.pacs is None:
        return []
    with closing(site.open_store()) as store:
        overview = read_overview(store, site.config.scanners, time.time())
    lines = []
    for name, twin in overview.twins.items():
        counts = twin.studies._asdict()
        parts = [f"{n:,} {content.STUDY_TITLES[field]}" for field, n in counts.items() if n]
        studies = ", ".join([f"{twin.studies.received:,} received", *parts])
        state = content.format_lifecycle(twin.scanner.lifecycle)
        model = f"; model {twin.serving} answers" if twin.serving else ""
        lines.append(f"{name}: scanner {state}{model}; studies: {studies}")
        if twin.history.patients:
            lines.append(f"{name}: sent answers: {twin.history.summary}")
    lines += (f"{count:,} {outcome}" for outcome, count in overview.outcomes.items())
    if overview.other_studies:
        lines.append(f"studies of other experiments, not used: {overview.other_studies:,}")
    lines.append(f"labels without a study: {overview.unmatched_labels:,}")
    lines.append(f"unreadable files: {overview.unreadable:,}")
    if site.config.pacs.answers:
        lines.append(f"series that await an answer: {overview.answers.awaited:,}")
    answers = ", ".join(f"{n:,} {state}" for state, n in overview.answers.states.items())
    lines.append(f"answers: {(answers or 'none yet') if site.config.pacs.answers else 'off'}")
    page = site.folder / PAGE_FILE
    return [*lines, f"page {page}"] if page.exists() else lines
