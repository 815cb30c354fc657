"""Build the figures for the scanner pages and for `p2pftl figures`."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

from p2pftl.reporting.report.figures.figure import Charts, Figure, collect_figures, make_file_name
from p2pftl.reporting.report.figures.rows import TimelineChart, TimelineSpan
from p2pftl.reporting.report.figures.scanner_charts import ControlChart, Points
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.formatting import format_count
from p2pftl.reporting.results.history import RunHistory
from p2pftl.reporting.results.run_state import CLOUD
from p2pftl.reporting.results.scanners.device_history import LIFECYCLE_LABELS, LoggedPhantomScan
from p2pftl.reporting.results.scanners.record import ScannerRecord
from p2pftl.scanner.qa.verdicts import QaPolicy
from p2pftl.scanner.state.exam_doses import ExamDose, summarize_protocol_doses

MAX_TIMELINE_ROWS = 16
MAX_DOSE_CHARTS = 6
MAX_DAILY_DOSES = 42  # days; over a longer period, doses are plotted by week
MIN_TUBE_DAYS = 7
MAX_NEIGHBOURS = 64
ControlCharts = Iterator[tuple[str, str, ControlChart]]
Scans = Sequence[tuple[float, LoggedPhantomScan]]  # (day, phantom scan)


def list_scanner_charts(run: RunRecord) -> Charts:
    """Yield all charts about the scanners of a run."""
    yield from _list_all_charts("scanners", run.scanners, run.history)


def list_monitoring_figures(scanners: Sequence[ScannerRecord]) -> dict[str, Figure]:
    """Return the figures of the scanners monitored by `p2pftl twin watch`, by name."""
    real = [scanner for scanner in scanners if scanner.history.dated]
    simulated = [scanner for scanner in scanners if not scanner.history.dated]
    return collect_figures((
        (_list_all_charts("scanners", real), ""),
        (_list_all_charts("simulated_scanners", simulated), "simulated scanner"),
    ))  # fmt: skip


def build_states_figure(scanners: Sequence[ScannerRecord]) -> Figure:
    """Build a timeline of the states and services of up to `MAX_TIMELINE_ROWS` scanners.

    The scanners must be all real or all simulated, because they share a time axis.
    """
    shown = sorted(scanners[:MAX_TIMELINE_ROWS], key=lambda scanner: scanner.name)
    periods = [period for each in shown for period in _list_states(each, each.name, each.name)]
    which = f"{len(shown)} of {len(scanners):,}" if len(shown) < len(scanners) else "the"
    return Figure(f"States of {which} scanners", _build_timeline(shown[0], periods))


def list_scanner_page_figures(
    scanner: ScannerRecord, run: RunHistory | None = None
) -> dict[tuple[str, str], Figure]:
    """Return the figures of a scanner's page, keyed by (section, name).

    The sections are the scanner's protocols, "dose", "life", "tube" and, if `run` is given,
    "learning". Control charts without a line of at least two points are omitted.
    """
    sections = {name: _list_phantom_charts(scanner, name) for name in scanner.protocols}
    sections |= {"dose": _list_dose_charts(scanner), "tube": _list_tube_charts(scanner)}
    if run:
        sections["learning"] = _list_learning_charts(scanner, run)
    figures = {("life", "life"): Figure("States and events", _build_life_chart(scanner))}
    for section, charts in sections.items():
        for name, title, chart in charts:
            if any(len(points) > 1 for points in chart.lines.values()):
                figures[section, name] = Figure(title, _add_context(scanner, chart))
    return figures


def _list_all_charts(
    name: str, scanners: Sequence[ScannerRecord], run: RunHistory | None = None
) -> Charts:
    if scanners:
        states = build_states_figure(scanners)
        yield name, states.title, states.chart
    for scanner in scanners:
        for (section, key), figure in list_scanner_page_figures(scanner, run).items():
            suffix = ""
            title = f"{scanner.name}: {figure.title}"
            if section in scanner.history.phantoms and not run:
                suffix = f"_{section.replace(',', '')}"
                title = f"{title} ({section})"
            yield f"{scanner.name}/{make_file_name(key + suffix)}", title, figure.chart


def _add_context(scanner: ScannerRecord, chart: ControlChart) -> ControlChart:
    """Return the chart with the scanner's time axis settings and quarantine periods added."""
    days = [day for points in chart.lines.values() for day, _ in points]
    first = min(days)
    last = max(days)
    return replace(
        chart,
        doubtful_days=[
            (period.start, period.end)
            for period in _list_quarantines(scanner)
            if period.end > first and period.start < last
        ],
        learning_start=None if chart.steps else _get_learning_start(scanner),
        dated=scanner.history.dated,
    )


def _get_learning_start(scanner: ScannerRecord) -> float | None:
    return None if scanner.history.dated else scanner.history.training_start_day


def _build_timeline(scanner: ScannerRecord, periods: Sequence[TimelineSpan]) -> TimelineChart:
    start = _get_learning_start(scanner)
    dated = scanner.history.dated
    return TimelineChart(periods, "device day", (), start, dated)


def _build_life_chart(scanner: ScannerRecord) -> TimelineChart:
    history = scanner.history
    moments = (
        ("incident", "one-time incident", history.incidents),
        ("withheld", "update withheld", [(e.t, e.reason) for e in history.withheld_updates]),
    )
    periods = [*_list_states(scanner, "state", "service"), *_list_quarantines(scanner)]
    for row, kind, entries in moments:
        periods += [
            TimelineSpan(row, kind, history.seconds_to_days(t), history.seconds_to_days(t), text)
            for t, text in entries
        ]
    return _build_timeline(scanner, periods)


def _list_states(scanner: ScannerRecord, row: str, service_row: str) -> Iterator[TimelineSpan]:
    history = scanner.history
    starts = [history.seconds_to_days(t) for t, *_ in history.lifecycle_changes]
    ends = [*starts[1:], max(starts[-1], scanner.day_range[1])]
    for (_, state, reason), start, end in zip(history.lifecycle_changes, starts, ends, strict=True):
        if end > start:
            yield TimelineSpan(row, LIFECYCLE_LABELS.get(state, "offline"), start, end, reason)
    for t, text in history.services:
        yield TimelineSpan(
            service_row, "service", history.seconds_to_days(t), history.seconds_to_days(t), text
        )


def _list_quarantines(scanner: ScannerRecord) -> Iterator[TimelineSpan]:
    day = scanner.history.seconds_to_days
    for window in scanner.history.quarantines.values():
        end = scanner.day_range[1] if window.until is None else day(window.until)
        yield TimelineSpan("images", "images in doubt", day(window.since), end, window.reason)


def _list_phantom_charts(scanner: ScannerRecord, protocol: str) -> ControlCharts:
    scans = [
        (scanner.history.seconds_to_days(scan.t), scan)
        for scan in scanner.list_recent_phantom_scans(protocol)
    ]
    last = scans[-1][1]
    if not last.insert_ct_numbers:
        yield from _list_water_charts(scans, last.read_policy(scanner.policy))
    for material in last.insert_ct_numbers:
        points = []
        alarms = []
        for day, scan in scans:
            if (hu := scan.insert_ct_numbers.get(material)) is not None:
                points.append((day, hu))
                low, high = scan.data["ranges"].get(material, (hu, hu))
                if not low <= hu <= high:
                    alarms.append((day, hu, f"allowed {low:g} to {high:g}"))
        limits = [(limit, f"{limit:g}") for limit in last.data["ranges"].get(material, ())]
        chart = ControlChart(f"{material}, HU", {"value": points}, limits, alarms)
        yield material, f"CT number of {material}", chart


def _list_water_charts(scans: Scans, policy: QaPolicy) -> ControlCharts:
    """Yield the control charts of a scanner's water phantom scans, with alarms marked."""

    def collect(key: str) -> Points:
        return [(day, value) for day, scan in scans if (value := scan.values.get(key)) is not None]

    def mark(key: str, above: float = -math.inf) -> list[tuple[float, float, str]]:
        troubled = [
            (day, scan.values.get(key), scan.failure_reason)
            for day, scan in scans
            if scan.failure_reason
        ]
        return [alarm for alarm in troubled if alarm[1] is not None and alarm[1] > above]  # type: ignore[misc]

    def build(label: str, key: str, limit: float) -> ControlChart:
        lines = {"value": collect(key)}
        limits = [(limit, f"{limit:.3g}")]
        return ControlChart(label, lines, limits, mark(key, limit), from_zero=True)

    limits = policy.limits
    h = policy.charts.threshold
    lines = {"value": collect("last.mean")}
    water = ControlChart(
        "water, HU", lines, _build_symmetric_limits(limits.mean_hu), mark("last.mean")
    )
    yield "water", "CT number of water", water
    lines = {"up": collect("cusum.up"), "down": collect("cusum.dn")}
    alarms = mark("cusum.up", h) + mark("cusum.dn", h)
    cusum = ControlChart("CUSUM, daily SDs", lines, [(h, f"h = {h:g}")], alarms, from_zero=True)
    yield "cusum", "Drift of water (CUSUM)", cusum
    yield "noise", "Noise against the baseline", _build_noise_chart(scans, policy)
    yield "uniformity", "Uniformity", build("edge to centre, HU", "last.unif", limits.unif_hu)
    yield "ring", "Ring index", build("ring index, HU", "last.ring", limits.ring_hu)
    lines = {"value": collect("last.mtf50")}
    yield "mtf50", "Sharpness", ControlChart("MTF50, 1/mm", lines, from_zero=True)


def _build_noise_chart(scans: Scans, policy: QaPolicy) -> ControlChart:
    """Chart the percentage change in image noise from its baseline, daily and smoothed."""
    limit = 100 * policy.limits.sd_share
    ewma_limit = 100 * policy.charts.ewma_limit
    daily = []
    smooth = []
    alarms = []
    for day, scan in scans:
        if scan.values.get("baseline.sd") and scan.values.get("last.sd") is not None:
            change = 100 * (scan.values["last.sd"] / scan.values["baseline.sd"] - 1)
            daily.append((day, change))
            if scan.values["ewma"] is not None:  # imported scans have none
                smooth.append((day, 100 * scan.values["ewma"]))
            if "noise" in scan.failure_reason:
                # Mark the daily value if it exceeds its limit, and the EWMA otherwise.
                is_daily = abs(change) > limit or scan.values["ewma"] is None
                alarms.append((*(daily if is_daily else smooth)[-1], scan.failure_reason))
    limits = [*_build_symmetric_limits(limit), (ewma_limit, "EWMA"), (-ewma_limit, "")]
    lines = {"daily": daily, "EWMA": smooth}
    return ControlChart("change of noise, %", lines, limits, alarms, scatter="daily")


def _build_symmetric_limits(limit: float) -> list[tuple[float, str]]:
    return [(limit, f"+{limit:g}"), (-limit, f"−{limit:g}")]


def _list_dose_charts(scanner: ScannerRecord) -> ControlCharts:
    """Yield daily or weekly dose-length product (DLP) charts of the most frequent protocols."""
    exams = scanner.shown_exams
    day = scanner.history.seconds_to_days
    for number, row in enumerate(summarize_protocol_doses(exams)[:MAX_DOSE_CHARTS], 1):
        is_daily = day(exams[-1].t) - day(exams[0].t) <= MAX_DAILY_DOSES
        period = "day" if is_daily else "week"
        length = 1 if is_daily else 7
        key = row.protocol, row.ctdi_phantom, row.estimated
        groups: dict[float, list[ExamDose]] = {}
        for exam in exams:
            if (exam.protocol, exam.ctdi_phantom, exam.estimated) == key:
                # 1970 began on a Thursday; weeks begin on Monday
                groups.setdefault((day(exam.t) + 3) // length, []).append(exam)
        # Each day or week becomes one point, placed at the time of its middle exam.
        doses = [
            (day(group[len(group) // 2].t), dlp)
            for group in groups.values()
            if (dlp := summarize_protocol_doses(group)[0].dlp)
        ]
        lines = {"median": [(at, dlp.median) for at, dlp in doses]}
        band = {
            "first quartile": [(at, dlp.q1) for at, dlp in doses],
            "third quartile": [(at, dlp.q3) for at, dlp in doses],
        }
        title = f"{row.protocol}: DLP by {period}"
        if row.estimated:
            title += ", lower bound"
        yield f"dose_{number}", title, ControlChart("DLP, mGy cm", lines, band=band, from_zero=True)


def _list_tube_charts(scanner: ScannerRecord) -> ControlCharts:
    history = scanner.history

    def collect(key: str, factor: float = 1.0) -> Points:
        values = ((t, values.get(f"tube.{key}")) for t, values in history.daily_values)
        return [
            (history.seconds_to_days(t), factor * value) for t, value in values if value is not None
        ]

    if len(history.daily_values) < MIN_TUBE_DAYS:
        return
    lines = {"value": collect("heat_peak", 100)}
    heat = ControlChart("heat, % of capacity", lines, [(90.0, "waits")], from_zero=True)
    yield "tube_heat", "Highest tube heat of each day", heat
    band = {name: collect(f"rul_days.{name}") for name in ("p10", "p90")}
    lines = {"p50": collect("rul_days.p50")}
    life = ControlChart("tube life left, days", lines, band=band, from_zero=True)
    yield "tube_life", "Remaining tube life", life
    lines = {"phantom": collect("output_hat", 100), "model": collect("output", 100)}
    label = f"output, % of {'baseline' if history.dated else 'a new tube'}"
    yield "tube_output", "Tube output", ControlChart(label, lines, scatter="phantom")


def _list_learning_charts(scanner: ScannerRecord, run: RunHistory) -> ControlCharts:
    """Yield charts of a twin's training set size and its weight in its neighbours' merges."""
    history = scanner.history
    day = scanner.history.seconds_to_days
    sizes = [(day(event.t), float(event.held)) for event in history.study_arrivals]
    if sizes and (shard := run.shards.get(scanner.name)):
        # Extend the step line to the start and the end of training, and mark withdrawn images.
        end = max(day(run.end_time), sizes[-1][0]), sizes[-1][1]
        sizes = [(history.training_start_day, float(shard.train)), *sizes, end]
        alarms = [
            (day(event.t), size, f"{format_count(event.images, 'image')}: {event.reason}")
            for event in history.study_withdrawals
            for size in [size for at, size in sizes if at <= day(event.t)][-1:]
            if event.images
        ]
        chart = ControlChart("training images", {"value": sizes}, (), alarms, "images left out")
        yield "training_images", "Training images", replace(chart, from_zero=True, steps=True)
    weights: dict[str, dict[float, float]] = {}  # neighbour -> time of the merge -> weight
    for merge in run.merge_weights.get(scanner.name, ()):
        if merge.neighbour not in (scanner.name, CLOUD):
            weights.setdefault(merge.neighbour, {})[merge.t] = merge.weight
    for t, twin, _ in run.merges:
        if twin in weights:
            weights[twin].setdefault(t, 0.0)  # the neighbour merged without this twin's update
    if len(weights) <= MAX_NEIGHBOURS:
        lines = {
            name: [(day(t), weight) for t, weight in sorted(weights[name].items())]
            for name in sorted(weights)
        }
        chart = ControlChart("weight in merges", lines, from_zero=True, steps=True)
        yield "merge_weights", "Weight that its neighbours gave it", chart
