"""Alarms and page updates of `p2pftl twin watch`."""

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pftl.cli.options import option
from p2pftl.core.utils.terminal_text import print_text

if TYPE_CHECKING:
    from p2pftl.reporting.results.scanners.record import ScannerRecord
    from p2pftl.scanner.state.log import DeviceLog

AlarmCommand = Annotated[
    str,
    option(
        metavar="CMD",
        help="Shell command to run for each alarm. It receives the alarm as JSON on stdin, and as"
        " text in $P2PFTL_ALARM_TEXT.",
    ),
]
AlarmFile = Annotated[
    Path | None, option(metavar="FILE", help="Append each alarm to this file as a line of JSON.")
]
AlarmWebhook = Annotated[
    str,
    option(metavar="URL", envvar="P2PFTL_WEBHOOK", help="Post each alarm to this address as JSON."),
]
AlarmTimeout = Annotated[
    float,
    typer.Option(min=0.05, max=3600, metavar="S", help="Seconds to wait for command or webhook."),
]


class ScannerMonitor:
    """A context manager that sends scanner alarms and keeps the scanners' web pages current.

    Set `once` if there will be only one update. See `create_alarm_channels` for the alarm options.

    Raises:
        UsageError: E613 if the file or the webhook cannot be used
    """

    def __init__(
        self,
        out: Path,
        command: str,
        file: Path | None,
        webhook: str,
        timeout: float,
        once: bool = False,
    ) -> None:
        from p2pftl.hospital.monitor.alarm_channels import create_alarm_channels
        from p2pftl.hospital.monitor.alarm_dispatch import AlarmDispatcher
        from p2pftl.hospital.monitor.watch_pages import PAGES_FOLDER, PageUpdater

        channels = create_alarm_channels(command, file, webhook, timeout)
        self._dispatcher = AlarmDispatcher(out, channels, print_text)
        self._pages = PageUpdater(out / PAGES_FOLDER, print_text, once=once)

    def __enter__(self) -> ScannerMonitor:
        self._dispatcher.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._pages.flush()
        self._dispatcher.__exit__()

    @property
    def has_quarantined_scanner(self) -> bool:
        """Whether a scanner was in quarantine at the last update."""
        return any(alarm.in_quarantine for alarm in self._dispatcher.alarms)

    def update_alarms_and_pages(self, logs: Mapping[str, DeviceLog]) -> None:
        """Send new alarms and refresh the pages from the twins' latest logs."""
        has_news = self._dispatcher.announce_new_alarms(logs)
        self._pages.rewrite_if_due(logs, urgent=has_news)


def write_pages(
    place: Path, names: Sequence[str], run: Path | None, out: Path | None, days: int
) -> Path:
    """Write the pages of `p2pftl twin page`, and return the path of the overview.

    Args:
        place: folder of a run or of twins, or one device log
        run: the run folder whose plan has the scanners' limits, or None outside a run
        out: folder to write to, None for `pages` in `place`
        days: number of past days to show in the charts
    """
    from p2pftl.hospital.monitor.watch_pages import PAGES_FOLDER, write_monitoring_pages

    now = time.time()
    scanners = load_scanner_records(place, names, run, now, days)
    return write_monitoring_pages(out or place / PAGES_FOLDER, scanners, now)


def load_scanner_records(
    place: Path, names: Sequence[str], run: Path | None, now: float, days: int
) -> list[ScannerRecord]:
    """Load the data for each scanner's web page from its device log.

    `now` is a POSIX timestamp. See `write_pages` for the other arguments.
    """
    from p2pftl.core.events import RunPlanned
    from p2pftl.reporting.results import event_log
    from p2pftl.reporting.results.plan_facts import PlanInfo
    from p2pftl.reporting.results.scanners.record import ScannerRecord, flag_overdue_phantom_scan
    from p2pftl.scanner.state.text_view import load_twin_log

    events = event_log.read_events(run / event_log.EVENTS_FILE) if run else ()
    plans = (event.facts for _, event in events if isinstance(event, RunPlanned))
    facts = PlanInfo.from_mapping(next(plans, {}))
    scanners = []
    for name in names:
        log = load_twin_log(place, name)
        flag_overdue_phantom_scan(log, now)
        scanners.append(ScannerRecord.from_log(name, log, now, days, facts.get_twin(name)))
    return scanners
