"""Scanner page content shared by run reports and `p2pftl twin watch`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pftl.reporting.report.figures.figure import Figure
from p2pftl.reporting.report.page import render_page
from p2pftl.reporting.report.scanner import tables
from p2pftl.reporting.results.scanners.device_history import LoggedPhantomScan
from p2pftl.reporting.results.scanners.record import ScannerRecord
from p2pftl.reporting.results.table import Table
from p2pftl.scanner.qa.verdicts import QaPolicy


@dataclass(frozen=True)
class FleetOverview:
    """An overview of several scanners: status timelines and a table of latest values."""

    timelines: Sequence[Figure]
    table: Table


@dataclass(frozen=True)
class ProtocolSection:
    """Section of a scanner page with the phantom scans and current limits of one protocol.

    `scans` holds the scans that are shown, and `total` counts all scans of the protocol.
    """

    name: str
    scans: Sequence[LoggedPhantomScan]
    total: int
    policy: QaPolicy
    table: Table


def render_scanner_page(
    scanner: ScannerRecord, title: str, figures: Mapping[tuple[str, str], Figure], **context: object
) -> str:
    """Render the page of a scanner.

    Args:
        figures: the figures to draw, selected from `list_scanner_page_figures`
        context: template values. Pass `watch` and `policy` for a monitored scanner, or `run`,
            `learning` and the number of `undrawn` figures for a run.
    """
    sections: dict[str, list[Figure]] = {}
    for (section, _), figure in figures.items():
        sections.setdefault(section, []).append(figure)
    protocols = []
    for name, all_scans in scanner.protocols.items():
        scans = scanner.list_recent_phantom_scans(name)
        policy = scans[-1].read_policy(scanner.policy)
        table = tables.build_phantom_table(scanner, scans)
        protocols.append(ProtocolSection(name, scans, len(all_scans), policy, table))
    return render_page(
        "scanner/page.html",
        title,
        scanner=scanner,
        figures=sections,
        protocols=protocols,
        protocol_table=tables.build_protocol_table(scanner),
        doses=tables.build_dose_table(scanner),
        events=tables.build_event_table(scanner),
        **{"watch": None, "run": None, "undrawn": 0} | context,
    )
