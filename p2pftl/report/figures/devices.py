"""The figures of scanners: those in a run, and those of a folder of twins (`p2pftl twin page`)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from p2pftl.report.charts import device_charts
from p2pftl.report.charts.control_charts import ControlChartSvg, TimelineTrack
from p2pftl.report.charts.lifecycle_bands import (
    LIFECYCLE_LABELS,
    build_lifecycle_bars,
    build_lifecycle_tracks,
    read_qa_policy,
)
from p2pftl.report.figures.figure import Charts, Figure, collect_figures, make_file_name
from p2pftl.report.figures.rows import Period, TimelineChart
from p2pftl.report.figures.scanner_charts import ScannerChart
from p2pftl.report.pages import scanners
from p2pftl.report.pages.twin_page import draw_qa_charts
from p2pftl.report.scanner import dose_section, phantom_section
from p2pftl.report.scanner.overview import MIN_TUBE_READINGS, build_overview_track
from p2pftl.report.scanner.pages import CHART_DAYS
from p2pftl.report.scanner.record import ScannerRecord
from p2pftl.results.run_record import RunRecord
from p2pftl.results.scanners.device_history import DeviceHistory

# CSS class of a dot on a timeline -> what it means
DOT_KINDS = {
    "service": "service",
    "incident": "one-time incident",
    "silent": "update withheld",
    "adaptation": "local adaptation",
}


def list_scanner_charts(report: RunRecord) -> Charts:
    """Yield the charts of a run's scanners: their states together, then those of each page."""
    history, twins = report.history, scanners.select_scanners(report)
    tracks = [TimelineTrack(twin, build_lifecycle_bars(history.devices[twin])) for twin in twins]
    first_day = max((history.devices[twin].learning_start for twin in twins), default=None)
    yield from _list_timeline("scanners", "States of the scanners", tracks, first_day)
    for twin in twins:
        device = history.devices[twin]
        yield from _list_life(twin, device)
        qa_charts = draw_qa_charts(device, read_qa_policy(report.raw_facts, twin))
        images = {
            **_name_by_first_word(qa_charts),
            **_draw_tube_charts(device),
            "training_images": device_charts.draw_training_set_size(history, twin),
            "merge_weights": device_charts.draw_merge_weights(history, twin),
        }
        yield from _list_control_charts(twin, images)


def list_watch_figures(records: Sequence[ScannerRecord]) -> dict[str, Figure]:
    """Return the figures of the pages of a folder of twins by name."""
    groups = []
    for name, dated in (("scanners", True), ("simulated_scanners", False)):
        note = "" if dated else "simulated scanner"
        group = [record for record in records if record.history.dated == dated]
        tracks = [build_overview_track(record) for record in group]
        groups.append((_list_timeline(name, "States of the scanners", tracks, dated=dated), note))
        groups += [(_list_page_charts(record), note) for record in group]
    return collect_figures(groups)


def _list_page_charts(record: ScannerRecord) -> Charts:
    twin, device = record.name, record.history
    yield from _list_life(twin, device)
    for label in record.scans:
        images = _name_by_first_word(
            phantom_section.draw_protocol_charts(record, label, CHART_DAYS)
        )
        protocol = make_file_name(label.replace(",", ""))
        images = {f"{name}_{protocol}": image for name, image in images.items()}
        yield from _list_control_charts(twin, images, label)
    doses = enumerate(dose_section.draw_dose_trends(record.exams, CHART_DAYS), 1)
    yield from _list_control_charts(twin, {f"dose_{number}": image for number, image in doses})
    if len(device.tube_readings) >= MIN_TUBE_READINGS:
        yield from _list_control_charts(twin, _draw_tube_charts(device))


def _draw_tube_charts(device: DeviceHistory) -> dict[str, str]:
    return {
        "tube_heat": device_charts.draw_tube_heat(device),
        "tube_life": device_charts.draw_remaining_life(device),
        "tube_output": device_charts.draw_tube_output(device),
    }


def _name_by_first_word(images: Sequence[str]) -> dict[str, str]:
    """Name the charts of phantoms: "water" for "Water, HU", "ring" for "Ring index, HU"."""
    names: dict[str, str] = {}
    for image in images:
        if isinstance(image, ControlChartSvg):
            name = image.content.title.split()[0].strip(",:").lower()
            names[make_file_name(image.content.title) if name in names else name] = image
    return names


def _list_control_charts(twin: str, images: Mapping[str, str], protocol: str = "") -> Charts:
    for name, image in images.items():
        if isinstance(image, ControlChartSvg):  # else there are no data
            alarm = "images withdrawn" if name == "training_images" else "alarm"
            chart = ScannerChart(image.content, alarm, protocol)
            title = f"{twin}: {image.content.title}" + (protocol and f" ({protocol})")
            yield f"{twin}/{name}", title, chart


def _list_life(twin: str, device: DeviceHistory) -> Charts:
    title, tracks = f"{twin}: Life and maintenance", build_lifecycle_tracks(device)
    return _list_timeline(f"{twin}/life", title, tracks, device.learning_start, dated=device.dated)


def _list_timeline(
    name: str,
    title: str,
    tracks: Sequence[TimelineTrack],
    learning_start: float | None = None,
    *,
    dated: bool = False,
) -> Charts:
    if periods := [period for track in tracks for period in _list_periods(track, dated)]:
        yield name, title, TimelineChart(periods, "device day", (), learning_start, dated)


def _list_periods(track: TimelineTrack, dated: bool) -> Iterator[Period]:
    doubt = "images in doubt" if dated else "images left out"
    for start, end, css_class, text in track.bars:
        kind = doubt if css_class == "shut" else LIFECYCLE_LABELS[css_class.removeprefix("life-")]
        yield Period(track.name, kind, start, end, text)
    for day, css_class, text in track.ticks:
        yield Period(track.name, DOT_KINDS[css_class], day, day, text)
