"""Write the HTML pages and CSV tables of monitored scanners, once or periodically.

The pages are static files that need no server. They reload themselves in the browser and show a
warning when they are out of date, so that a stale page without alarms is not mistaken for good
news.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from urllib.parse import quote

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, describe_os_error
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.hospital.monitor.csv_tables import CSV_TABLES, format_csv_table
from p2pftl.reporting.report.figures.devices import build_states_figure, list_scanner_page_figures
from p2pftl.reporting.report.figures.figure import Figure
from p2pftl.reporting.report.page import allow_script, render_page
from p2pftl.reporting.report.scanner.content import FleetOverview, render_scanner_page
from p2pftl.reporting.report.scanner.tables import build_overview_table
from p2pftl.reporting.results.formatting import format_count
from p2pftl.reporting.results.scanners.record import ScannerRecord
from p2pftl.scanner.state.log import DeviceLog

PAGES_FOLDER = "pages"
OVERVIEW_FILE = "index.html"
TONES = ("bad", "warn", "none", "good")  # the most urgent first
RELOAD_S = 30
# Bounds on the pause between two updates of the pages.
MIN_PAUSE_S = 5.0
MAX_PAUSE_S = 300.0
MAX_WRITING_SHARE = 0.05  # fraction of the monitoring time that may be spent writing pages

# Age at which a page warns that it is stale, for continuous monitoring and for a daily job.
WATCH_LIFETIME_S = 900.0
DAILY_LIFETIME_S = 26 * 3600.0
PAGE_SCRIPT = (
    'const old = document.getElementById("old"); old.hidden = Date.now() < +old.dataset.after;'
    f" setTimeout(() => location.reload(), {1000 * RELOAD_S});"
)


@dataclass(frozen=True)
class PageRefreshInfo:
    """Update time, expiry time and reload settings of the scanner monitoring pages.

    Attributes:
        updated: formatted time at which the pages were written
        old_after: POSIX time after which the pages are stale, or None if they never are
    """

    updated: str
    old_after: float | None
    reload_s = RELOAD_S
    script = PAGE_SCRIPT
    tables = tuple(CSV_TABLES)

    @property
    def content_security_policy(self) -> str:
        """The content security policy, which allows only the page's reload script."""
        return allow_script(PAGE_SCRIPT)


class _CachedFigure(Figure):
    """A figure that caches its HTML rendering."""

    @cached_property
    def _html(self) -> str:
        return super().to_html()

    def to_html(self) -> str:
        return self._html


def cache_figure(drawn: dict[object, Figure], key: object, figure: Figure) -> Figure:
    """Return a cached version of a figure, so that an unchanged figure is not redrawn."""
    new = _CachedFigure(figure.title, figure.chart)
    if drawn.get(key) != new:
        drawn[key] = new
    return drawn[key]


def format_local_time(t: float) -> str:
    """Format a POSIX time in the local time zone, such as "2025-03-01 14:05 CET"."""
    return time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(t))


def write_monitoring_pages(
    folder: Path,
    scanners: Sequence[ScannerRecord],
    now: float,
    lifetime: float = DAILY_LIFETIME_S,
    drawn: dict[object, Figure] | None = None,
) -> Path:
    """Write the overview, a page for each scanner and the CSV tables; return the overview's path.

    Args:
        now: present time, POSIX seconds
        lifetime: seconds after which the pages of real scanners warn that they are stale
        drawn: figure cache to reuse between calls, so that only changed figures are redrawn

    Raises:
        UsageError: E510 if a file cannot be written. The remaining files are still written.
    """
    files = _render_pages(scanners, now, lifetime, {} if drawn is None else drawn)
    files |= {name: format_csv_table(name, scanners) for name in CSV_TABLES}
    problems = []
    for name, text in files.items():
        try:
            make_private_folder(folder)
            write_atomically(folder / name, text)
        except OSError as failure:  # such as a table that a spreadsheet holds open on a share
            problems.append(f"{name} cannot be written ({describe_os_error(failure)})")
    if problems:
        fix = "check that the folder is writable and that the disk is not full"
        raise UsageError(codes.OUTPUT_NOT_WRITABLE, problems[0], where=folder.name, fix=fix)
    return folder / OVERVIEW_FILE


def _render_pages(
    scanners: Sequence[ScannerRecord], now: float, lifetime: float, drawn: dict[object, Figure]
) -> dict[str, str]:
    """Render the overview and the scanner pages, and return their HTML by file name."""
    keep = partial(cache_figure, drawn)
    scanners = sorted(scanners, key=lambda scanner: TONES.index(scanner.tone))
    real = [scanner for scanner in scanners if scanner.history.dated]
    simulated = [scanner for scanner in scanners if not scanner.history.dated]
    watch = PageRefreshInfo(
        format_local_time(now), None if simulated and not real else now + lifetime
    )
    pages = {}
    for scanner in scanners:
        name = scanner.name
        title = _format_title(scanner.name, [scanner])
        figures = {
            key: keep((name, key), new) for key, new in list_scanner_page_figures(scanner).items()
        }
        page = render_scanner_page(
            scanner, title, figures, watch=watch, policy=watch.content_security_policy
        )
        pages[_get_page_file(name)] = page
    groups = enumerate((real, simulated))  # the two groups have different time axes
    timelines = [keep(index, build_states_figure(group)) for index, group in groups if group]
    pages[OVERVIEW_FILE] = render_page(
        "scanner/index.html",
        _format_title("CT scanners", scanners),
        scanners=scanners,
        overview=FleetOverview(timelines, build_overview_table(scanners, get_page_link)),
        link=get_page_link,
        watch=watch,
        policy=watch.content_security_policy,
    )
    return pages


def _get_page_file(name: str) -> str:
    return f"scanner-{name}.html"


def get_page_link(name: str) -> str:
    """Return the URL of a scanner's page, relative to the pages folder."""
    return quote(_get_page_file(name))


def _format_title(name: str, scanners: Sequence[ScannerRecord]) -> str:
    """Return the page title, prefixed with the number of open alarms if there are any."""
    count = sum(len(scanner.alarms) for scanner in scanners)
    return f"({format_count(count, 'alarm')}) {name}" if count else name


class PageUpdater:
    """Keeps the scanner pages up to date during `p2pftl twin watch`.

    A failed update is reported once and never stops the monitoring.

    Attributes:
        problem: why the last write failed, or "" if it succeeded
    """

    def __init__(self, folder: Path, say: Callable[[str], None], *, once: bool = False) -> None:
        self._folder = folder
        self._say = say
        self._lifetime = DAILY_LIFETIME_S if once else WATCH_LIFETIME_S
        self._heads: list[str] = []
        self._unwritten: Mapping[str, DeviceLog] | None = None
        self._written = float("-inf")
        self._pause = MIN_PAUSE_S
        self._last_line = self.problem = ""
        self._drawn: dict[object, Figure] = {}

    def rewrite_if_due(self, logs: Mapping[str, DeviceLog], *, urgent: bool = False) -> None:
        """Rewrite the pages if an update is due, or immediately if `urgent`.

        Changes to the logs are written after a pause that grows with the time a write takes.
        Without changes, the pages are refreshed every `MAX_PAUSE_S` seconds.
        """
        heads = [log.head_hash for log in logs.values()]
        start = time.monotonic()
        pause = MAX_PAUSE_S if heads == self._heads else self._pause
        self._unwritten = None if heads == self._heads else logs
        if urgent or start - self._written >= pause:
            self._write(logs)
            self._heads = heads
            self._written = time.monotonic()
            pause = (self._written - start) / MAX_WRITING_SHARE
            self._pause = min(MAX_PAUSE_S, max(MIN_PAUSE_S, pause))

    def flush(self) -> None:
        """Write any changes that rate limiting has delayed."""
        if self._unwritten is not None:
            self._write(self._unwritten)

    def _write(self, logs: Mapping[str, DeviceLog]) -> None:
        self._unwritten = None
        now = time.time()
        lifetime = self._lifetime
        try:
            scanners = [ScannerRecord.from_log(name, logs[name], now) for name in sorted(logs)]
            write_monitoring_pages(self._folder, scanners, now, lifetime, self._drawn)
            self.problem = ""
        except UsageError as problem:
            self.problem = f"pages not updated: {problem}"
        except Exception as failure:  # alarms matter more than pages
            self.problem = (
                f"pages not updated: {type(failure).__name__}; run p2pftl twin page for details"
            )
        line = self.problem or f"page: {self._folder / OVERVIEW_FILE}"
        if line != self._last_line:
            self._last_line = line
            self._say(line)
