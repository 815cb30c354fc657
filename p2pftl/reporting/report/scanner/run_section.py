"""Build the scanner sections of a run report, and write a page for each scanner."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, UsageError, suggest_name
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.reporting.report.figures import devices
from p2pftl.reporting.report.figures.figure import Figure
from p2pftl.reporting.report.figures.scanner_charts import ControlChart
from p2pftl.reporting.report.scanner.content import FleetOverview, render_scanner_page
from p2pftl.reporting.report.scanner.learning import build_learning_summary
from p2pftl.reporting.report.scanner.tables import build_overview_table, tabulate
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.formatting import format_metric
from p2pftl.reporting.results.scanners.device_logs import TWINS_FOLDER
from p2pftl.reporting.results.scanners.fleet import ScannerState
from p2pftl.reporting.results.scanners.record import ScannerRecord
from p2pftl.reporting.results.table import Cell, Table

ALL_SCANNERS = "all"
MAX_SCANNERS = 100  # the most eventful ones are listed and have a page
MAX_CHARTS = 6  # default limit for all pages together, because each chart takes about 0.15 s
PAGES_PER_CHART = 20  # this many pages take as long as one chart, so they lower the limit by one
FIRST_CHARTS = ("water", "noise", "life", "cusum", "merge_weights", "training_images")
PageFigures = Mapping[tuple[str, str], Figure]


@dataclass(frozen=True)
class ScannerSections:
    """Data for the scanner sections of a run report (scanner/run_sections.html).

    Attributes:
        models: the images and updates that each scanner contributed
    """

    overview: FleetOverview
    models: Table
    quarantined: Sequence[str]
    images_left_out: int
    updates_withheld: int


def build_scanner_sections(record: RunRecord, *, has_charts: bool = True) -> ScannerSections | None:
    """Build the scanner sections of a run report, or return None if it has no scanners."""
    if not record.scanners:
        return None
    listed = sorted(record.scanners[:MAX_SCANNERS], key=lambda scanner: scanner.name)
    # A timeline of identical bars would add nothing to the table.
    states = {tuple(scanner.history.lifecycle_changes) for scanner in listed}
    is_eventful = len(states) > 1 or listed[0].history.quarantines
    timelines = [devices.build_states_figure(record.scanners)] if is_eventful and has_charts else []
    totals = record.state.fleet.scanners.values()
    return ScannerSections(
        FleetOverview(timelines, build_overview_table(listed, _get_link)),
        tabulate([_describe_model(record, scanner) for scanner in listed]),
        sorted(scanner.name for scanner in record.scanners if scanner.history.quarantines),
        sum(state.images_left_out for state in totals),
        sum(state.updates_withheld for state in totals),
    )


def write_scanner_pages(
    record: RunRecord, in_full: Collection[str] = (), *, has_charts: bool = True
) -> None:
    """Write the HTML pages of a run's scanners, as twins/NAME.html.

    By default, the pages have at most MAX_CHARTS charts in total.

    Args:
        in_full: names of scanners whose pages get all their charts, or "all"

    Raises:
        UsageError: E613 if `in_full` contains an unknown scanner name
        CheckpointError: E510 if a page cannot be written
    """
    names = [scanner.name for scanner in record.scanners]
    for name in in_full:
        if name not in (*names, ALL_SCANNERS):
            fix = "no twin in this run has a `device` section"
            if names:
                fix = suggest_name(name, sorted(names))
            raise UsageError(codes.INVALID_OPTIONS, f"the run has no scanner named {name}", fix=fix)
    # Requested scanners get all their charts. The others share the chart limit.
    asked = names if ALL_SCANNERS in in_full else in_full
    scanners = [s for n, s in enumerate(record.scanners) if n < MAX_SCANNERS or s.name in asked]
    figures = {
        each.name: devices.list_scanner_page_figures(each, record.history) for each in scanners
    }
    sharing = [each for each in scanners if has_charts and each.name not in asked]
    chosen = _choose_charts(sharing, figures)
    folder = record.folder / TWINS_FOLDER
    for scanner in scanners:
        name = scanner.name
        available = figures[scanner.name]
        drawn = {key: available[key] for key in available if name in asked or (name, key) in chosen}
        page = render_scanner_page(
            scanner,
            f"{name}, {record.title}: p2pftl report",
            drawn,
            run=record,
            learning=build_learning_summary(record, name),
            undrawn=len(available) - len(drawn),
        )
        try:
            make_private_folder(folder)
            write_atomically(folder / f"{name}.html", page)
        except OSError as error:
            raise CheckpointError(
                codes.OUTPUT_NOT_WRITABLE,
                "the page of a scanner cannot be written",
                where=str(folder),
                fix="check that the folder is writable and that the disk is not full",
            ) from error


def _choose_charts(
    scanners: Sequence[ScannerRecord], figures: Mapping[str, PageFigures]
) -> list[tuple[str, tuple[str, str]]]:
    """Choose which charts to draw within the chart limit, as (scanner, key) pairs.

    Charts with alarms come first, then charts of scanners with incidents or quarantines. Ties
    follow the order of `FIRST_CHARTS`.
    """
    ranks = {}
    for scanner in scanners:
        calm = not scanner.history.incidents, not scanner.history.quarantines
        for key, figure in figures[scanner.name].items():
            has_alarm = isinstance(figure.chart, ControlChart) and figure.chart.alarms
            place = (*FIRST_CHARTS, key[1]).index(key[1])
            ranks[scanner.name, key] = not has_alarm, *calm, place
    limit = MAX_CHARTS - min(len(scanners), MAX_SCANNERS) // PAGES_PER_CHART
    return sorted(ranks, key=lambda chart: ranks[chart])[:limit]


def _get_link(name: str) -> str:
    return f"{TWINS_FOLDER}/{name}.html"


def _describe_model(record: RunRecord, scanner: ScannerRecord) -> dict[str, object]:
    name = scanner.name
    state = record.state.fleet.find_scanner(name) or ScannerState()
    return {
        "twin": Cell(name, link=_get_link(name)),
        "configuration at the start": scanner.model or None,
        ">quality": format_metric(state.quality, 1),
        ">images": state.training_images,
        ">left out": state.images_left_out,
        ">withheld": state.updates_withheld,
    }
