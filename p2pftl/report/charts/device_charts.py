"""The charts on the page of a twin: quality assurance, tube, training images and merge weights.

All are drawn over device days. Each function returns an SVG image, or "" if there are no data.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from p2pftl.report.charts.control_charts import ChartLine, ControlChart, Points, draw_control_chart
from p2pftl.report.charts.lifecycle_bands import get_day_range
from p2pftl.report.charts.svg import MAX_TWIN_CURVES
from p2pftl.results.formatting import format_count
from p2pftl.results.history import RunHistory
from p2pftl.results.run_state import CLOUD
from p2pftl.results.scanners.device_history import DeviceHistory, QaMeasurement, TubeReading
from p2pftl.scanner.qa.verdicts import QaPolicy

LINE_COLOURS = 6
MAX_NAMED_LINES = 10  # with more lines, none has its name at its end
Alarms = Sequence[tuple[float, float, str]]


def draw_water_chart(device: DeviceHistory, policy: QaPolicy) -> str:
    """Draw the mean water value with its limits; a red dot is a phantom with a problem."""
    limit = policy.limits.mean_hu
    alarms = [(device.day(qa.t), qa.mean, qa.reason) for qa in device.qa_measurements if qa.reason]
    marks = [(limit, f"+{limit:g}"), (-limit, f"−{limit:g}")]
    return _draw_phantom_chart(
        device, "Water, HU", [_make_phantom_line(device, lambda qa: qa.mean)], marks, alarms
    )


def draw_cusum_chart(device: DeviceHistory, policy: QaPolicy) -> str:
    """Draw the upper and the lower CUSUM of the water value with their threshold."""
    limit = policy.charts.threshold
    lines = [
        _make_phantom_line(device, lambda qa: qa.cusum_up, "mean", "up"),
        _make_phantom_line(device, lambda qa: qa.cusum_down, "other-line", "down"),
    ]
    alarms = [
        (device.day(qa.t), top, qa.reason)
        for qa in device.qa_measurements
        if (top := max(qa.cusum_up, qa.cusum_down)) > limit
    ]
    return _draw_phantom_chart(
        device,
        "CUSUM of water, standard deviations of a day",
        lines,
        [(limit, f"h = {limit:g}")],
        alarms,
        0.0,
    )


def draw_noise_chart(device: DeviceHistory, policy: QaPolicy) -> str:
    """Draw the noise relative to the baseline and its EWMA, each with its limits."""
    limit, ewma_limit = 100 * policy.limits.sd_share, 100 * policy.charts.ewma_limit
    daily_points, ewma_points, alarms = [], [], []
    for qa in device.qa_measurements:
        if not qa.baseline_sd:
            continue
        day = device.day(qa.t)
        daily_points.append((day, 100 * (qa.sd / qa.baseline_sd - 1)))
        ewma_points.append((day, 100 * qa.ewma))
        if "noise" in qa.reason:
            alarms.append((day, 100 * qa.ewma, qa.reason))
    lines = [ChartLine(daily_points, "faint-line", dots=True), ChartLine(ewma_points)]
    limits = [
        (limit, f"+{limit:g} %"),
        (-limit, f"−{limit:g} %"),
        (ewma_limit, "EWMA"),
        (-ewma_limit, ""),
    ]
    return _draw_phantom_chart(
        device, "Noise, % above the baseline; bold: EWMA of ln noise", lines, limits, alarms
    )


def draw_uniformity_chart(device: DeviceHistory, policy: QaPolicy) -> str:
    """Draw the uniformity with its limit."""
    limit = policy.limits.unif_hu
    alarms = [
        (device.day(qa.t), qa.uniformity, qa.reason)
        for qa in device.qa_measurements
        if qa.uniformity > limit
    ]
    lines = [_make_phantom_line(device, lambda qa: qa.uniformity)]
    return _draw_phantom_chart(
        device,
        "Uniformity: largest difference of edge and centre, HU",
        lines,
        [(limit, f"{limit:g}")],
        alarms,
        0.0,
    )


def draw_ring_chart(device: DeviceHistory, policy: QaPolicy) -> str:
    """Draw the ring index with the limit of the first protocol.

    A sharper kernel has a higher limit. So a value above the line has a red dot only if the phantom
    was judged to have a problem.
    """
    limit = policy.limits.ring_hu
    alarms = [
        (device.day(qa.t), qa.ring, qa.reason)
        for qa in device.qa_measurements
        if qa.ring > limit and qa.reason
    ]
    return _draw_phantom_chart(
        device,
        "Ring index, HU",
        [_make_phantom_line(device, lambda qa: qa.ring)],
        [(limit, f"{limit:.2g} warns")],
        alarms,
        0.0,
    )


def draw_tube_heat(device: DeviceHistory) -> str:
    """Draw the highest tube heat of each day."""
    points = [
        (day, 100 * share)
        for day, share in _collect_tube_values(device, lambda reading: reading.heat)
    ]
    chart = ControlChart(
        "Tube heat: highest of the day, % of the capacity",
        [ChartLine(points, dots=True)],
        get_day_range(device),
        [(90.0, "waits")],
    )
    return _draw_tube_chart(device, chart, 0.0)


def draw_remaining_life(device: DeviceHistory) -> str:
    """Draw the remaining tube life: median, and 10th to 90th percentile."""
    area = (
        _collect_tube_values(device, lambda reading: reading.p90),
        _collect_tube_values(device, lambda reading: reading.p10),
    )
    median = ChartLine(_collect_tube_values(device, lambda reading: reading.p50), name="p50")
    title = "Remaining tube life, days: median, and p10 to p90"
    chart = ControlChart(title, [median], get_day_range(device), area=area)
    return _draw_tube_chart(device, chart, 0.0)


def draw_tube_output(device: DeviceHistory) -> str:
    """Draw the tube output by the wear model, and as computed from the noise of the phantoms."""
    modelled = _collect_tube_values(device, lambda reading: reading.output)
    measured = _collect_tube_values(device, lambda reading: reading.measured_output)
    lines = [
        ChartLine([(day, 100 * share) for day, share in measured], "faint-line", "phantom", True),
        ChartLine([(day, 100 * share) for day, share in modelled], name="model"),
    ]
    title = f"Tube output, % of {'the baseline' if device.dated else 'a new one'}"
    return _draw_tube_chart(device, ControlChart(title, lines, get_day_range(device)))


def draw_training_set_size(history: RunHistory, name: str) -> str:
    """Draw the number of training images, with a red dot where a quarantine removed some."""
    device, shard = history.devices[name], history.shards.get(name)
    steps = [(device.learning_start, float(shard.train))] if shard and device.study_arrivals else []
    steps += [(device.day(event.t), float(event.held)) for event in device.study_arrivals]
    if len(steps) < 2:
        return ""
    steps.append((max(device.day(history.end_time), steps[-1][0]), steps[-1][1]))
    alarms = []
    for event in device.study_withdrawals:
        if event.images:
            day = device.day(event.t)
            text = f"{format_count(event.images, 'image')} left out: {event.reason}"
            alarms.append((day, _find_step_value(steps, day), text))
    first, last = _compute_learning_days(device, steps)
    return draw_control_chart(
        ControlChart(
            "Training images",
            [ChartLine(steps, steps=True)],
            (first, last),
            (),
            alarms,
            list_quarantined_days(device, first, last),
            axis_min=0.0,
        )
    )


def draw_merge_weights(history: RunHistory, name: str) -> str:
    """Draw the weight that each neighbour gave to this twin's updates, 0 if it merged without."""
    device = history.devices[name]
    weights: dict[str, dict[float, float]] = {}  # neighbour -> time of the merge -> weight
    for merge in history.merge_weights.get(name, ()):
        if merge.neighbour not in (name, CLOUD):
            weights.setdefault(merge.neighbour, {})[merge.t] = merge.weight
    if not weights or len(weights) > MAX_TWIN_CURVES:
        return ""
    for t, twin, _ in history.merges:
        if twin in weights:
            weights[twin].setdefault(t, 0.0)
    lines = []
    for i, neighbour in enumerate(sorted(weights)):
        points = [(device.day(t), weight) for t, weight in sorted(weights[neighbour].items())]
        label = neighbour if len(weights) <= MAX_NAMED_LINES else ""
        lines.append(ChartLine(points, f"colour-{i % LINE_COLOURS}", label, steps=True))
    first, last = _compute_learning_days(device, [point for line in lines for point in line.points])
    return draw_control_chart(
        ControlChart(
            "Weight its neighbours gave it when they merged",
            lines,
            (first, last),
            quarantined_days=list_quarantined_days(device, first, last),
            axis_min=0.0,
        )
    )


def list_quarantined_days(
    device: DeviceHistory, first: float, last: float
) -> list[tuple[float, float]]:
    """Return (start, end) of the quarantines between two device days, cut to that range."""
    days = [
        (device.day(window.since), last if window.until is None else device.day(window.until))
        for window in device.quarantines.values()
    ]
    return [
        (max(first, start), min(last, end)) for start, end in days if end > first and start < last
    ]


def _draw_phantom_chart(
    device: DeviceHistory,
    title: str,
    lines: Sequence[ChartLine],
    limits: Sequence[tuple[float, str]],
    alarms: Alarms,
    axis_min: float | None = None,
) -> str:
    if len(device.qa_measurements) < 2:
        return ""
    day_range = get_day_range(device)
    return draw_control_chart(
        ControlChart(
            title,
            lines,
            day_range,
            limits,
            alarms,
            list_quarantined_days(device, *day_range),
            device.learning_start,
            axis_min,
            dated=device.dated,
        )
    )


def _draw_tube_chart(
    device: DeviceHistory, chart: ControlChart, axis_min: float | None = None
) -> str:
    if not any(line.points for line in chart.lines):
        return ""
    return draw_control_chart(
        replace(chart, learning_start=device.learning_start, axis_min=axis_min, dated=device.dated)
    )


def _make_phantom_line(
    device: DeviceHistory,
    get_value: Callable[[QaMeasurement], float],
    css_class: str = "mean",
    name: str = "",
) -> ChartLine:
    points = [(device.day(qa.t), get_value(qa)) for qa in device.qa_measurements]
    return ChartLine(points, css_class, name, dots=not name)


def _collect_tube_values(
    device: DeviceHistory, get_value: Callable[[TubeReading], float | None]
) -> list[tuple[float, float]]:
    """Return (device day, value) of the readings that have this value."""
    return [
        (device.day(reading.t), value)
        for reading in device.tube_readings
        if (value := get_value(reading)) is not None
    ]


def _compute_learning_days(device: DeviceHistory, points: Points) -> tuple[float, float]:
    """Return the first and last device day of the learning, wide enough for all points."""
    first = min(device.learning_start, *(day for day, _ in points))
    return first, max(first + 1, get_day_range(device)[1], *(day for day, _ in points))


def _find_step_value(steps: Points, day: float) -> float:
    """Return the value that holds on a day, or the first one before that."""
    return next((value for at, value in reversed(steps) if at <= day), steps[0][1])
