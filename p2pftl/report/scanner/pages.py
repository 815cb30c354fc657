"""Write the pages and CSV tables of a folder of twins, once or periodically during a watch.

They are plain files that need no server. A browser loads them again by itself, and says so when
nobody has written them for too long: an old page without alarms must not look like good news.
"""

from __future__ import annotations

import base64
import hashlib
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

from p2pftl import codes
from p2pftl.atomic_write import make_private_folder, write_atomically
from p2pftl.errors import UsageError
from p2pftl.report.html import make_tag
from p2pftl.report.page import CONTENT_SECURITY_POLICY
from p2pftl.report.pages.sections import render_html_page
from p2pftl.report.scanner import overview
from p2pftl.report.scanner.overview import OVERVIEW_FILE, format_page_title, get_page_file
from p2pftl.report.scanner.record import ScannerRecord, build_scanner_record
from p2pftl.report.scanner.tables import CSV_TABLES, format_csv_table
from p2pftl.scanner.state.log import DeviceLog

PAGES_FOLDER = "pages"
CHART_DAYS = 180
RELOAD_S = 30
MIN_PAUSE_S, MAX_PAUSE_S = 5.0, 300.0  # between two writes of a watch
MAX_WRITING_SHARE = 0.05  # of a watch's time, however long its logs are
# age at which a page calls itself old: that of a running watch, and one that a daily job may renew
WATCH_LIFETIME_S, DAILY_LIFETIME_S = 900.0, 26 * 3600.0
PAGE_SCRIPT = (
    'const old = document.getElementById("old"); old.hidden = Date.now() < +old.dataset.after;'
    f" setTimeout(() => location.reload(), {1000 * RELOAD_S});"
)


def write_scanner_pages(
    folder: Path,
    scanners: Sequence[ScannerRecord],
    now: float,
    days: int = CHART_DAYS,
    lifetime: float = DAILY_LIFETIME_S,
) -> Path:
    """Write the overview, a page for each scanner and the CSV tables; return the overview's path.

    Args:
        folder: folder to write to, created if missing
        now: present time, POSIX seconds
        days: days that the charts reach back
        lifetime: seconds after which the pages of real scanners say that they are old

    Raises:
        UsageError: E510 if a file cannot be written; all others are written first
    """
    updated = time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(now))
    is_simulation = bool(scanners) and not any(scanner.history.dated for scanner in scanners)
    wrap = partial(_wrap_page, old_after=None if is_simulation else now + lifetime)
    files = {
        get_page_file(scanner.name): wrap(
            format_page_title(scanner.name, [scanner]),
            overview.render_scanner_page(scanner, updated, days),
        )
        for scanner in scanners
    }
    files[OVERVIEW_FILE] = wrap(
        format_page_title("CT scanners", scanners),
        overview.render_overview(scanners, updated),
    )
    files |= {name: format_csv_table(name, scanners) for name in CSV_TABLES}
    problems = []
    for name, text in files.items():
        try:
            make_private_folder(folder)
            write_atomically(folder / name, text)
        except OSError as failure:  # such as a table that a spreadsheet holds open on a share
            problems.append(f"{name} cannot be written (errno {failure.errno})")
    if problems:
        fix = "is the folder yours and the disk not full?"
        raise UsageError(codes.OUTPUT_NOT_WRITABLE, problems[0], where=folder.name, fix=fix)
    return folder / OVERVIEW_FILE


def _wrap_page(title: str, body: str, old_after: float | None) -> str:
    if old_after is None:
        return render_html_page(title, body)
    warning = make_tag(
        "p",
        "<b>This page is old.</b> Is <code>p2pftl twin watch</code> still running?",
        id="old",
        class_="status warn",
        hidden="",
        data_after=round(1000 * old_after),
    )
    digest = base64.b64encode(hashlib.sha256(PAGE_SCRIPT.encode()).digest()).decode()
    return render_html_page(
        title,
        warning + make_tag("script", PAGE_SCRIPT) + body,
        make_tag("noscript", make_tag("meta", http_equiv="refresh", content=RELOAD_S)),
        f"{CONTENT_SECURITY_POLICY}; script-src 'sha256-{digest}'",
    )


class PageUpdater:
    """Update the pages of a watch. A failure is reported once and never ends the watch.

    Args:
        say: prints a line of text
        once: whether the watch ends after one update
    """

    def __init__(
        self, folder: Path, say: Callable[[str], None] = print, *, once: bool = False
    ) -> None:
        self._folder, self._say = folder, say
        self._lifetime = DAILY_LIFETIME_S if once else WATCH_LIFETIME_S
        self._heads: list[str] = []
        self._unwritten: Mapping[str, DeviceLog] | None = None
        self._written, self._pause = float("-inf"), MIN_PAUSE_S
        self._last_line = ""

    def update(self, logs: Mapping[str, DeviceLog], *, urgent: bool = False) -> None:
        """Write the pages if the logs have changed or the pages are ageing; at once if `urgent`."""
        heads, start = [log.head_hash for log in logs.values()], time.monotonic()
        pause = MAX_PAUSE_S if heads == self._heads else self._pause
        self._unwritten = None if heads == self._heads else logs
        if urgent or start - self._written >= pause:
            self._write(logs)
            self._heads, self._written = heads, time.monotonic()
            pause = (self._written - start) / MAX_WRITING_SHARE
            self._pause = min(MAX_PAUSE_S, max(MIN_PAUSE_S, pause))

    def flush(self) -> None:
        """Write the changes that still wait for the end of a pause."""
        if self._unwritten is not None:
            self._write(self._unwritten)

    def _write(self, logs: Mapping[str, DeviceLog]) -> None:
        self._unwritten = None
        now, lifetime = time.time(), self._lifetime
        try:
            scanners = [build_scanner_record(name, logs[name], now) for name in sorted(logs)]
            line = f"page: {write_scanner_pages(self._folder, scanners, now, lifetime=lifetime)}"
        except UsageError as problem:
            line = f"pages not updated: {problem}"
        except Exception as failure:  # alarms matter more than pages
            line = f"pages not updated: {type(failure).__name__}; p2pftl twin page says more"
        if line != self._last_line:
            self._last_line = line
            self._say(line)
