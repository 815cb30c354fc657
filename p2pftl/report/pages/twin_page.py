"""Render a twin's page: the history of its scanner, and the effect on learning.

The pages are files in the folder `twins/` of a run.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pftl.events import AdaptationRound, UpdateWithheld
from p2pftl.report.charts import device_charts
from p2pftl.report.charts.control_charts import TimelineTrack, draw_lifecycle_timeline
from p2pftl.report.charts.day_axis import format_day
from p2pftl.report.charts.lifecycle_bands import (
    LIFECYCLE_LABELS,
    build_lifecycle_tracks,
    get_day_range,
    read_qa_policy,
)
from p2pftl.report.glossary import render_terms
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.report.pages.sections import render_key_figure, render_legend
from p2pftl.results.formatting import NO_VALUE, format_count, format_metric, format_scanner
from p2pftl.results.history import MergeWeight, RunHistory
from p2pftl.results.run_record import RunRecord
from p2pftl.results.run_state import CLOUD
from p2pftl.results.scanners.device_history import DeviceHistory, QuarantineWindow
from p2pftl.results.scanners.fleet import ScannerState
from p2pftl.scanner.qa.verdicts import QaPolicy
from p2pftl.tasks.interfaces import join_names

HEALTH_PARTS = ("calibration", "noise", "uniformity", "tube", "data_freshness")
RestrictedRound = UpdateWithheld | AdaptationRound
MAX_PICTURE_BYTES = 300_000  # all pictures of a page together


@dataclass(frozen=True)
class TwinReport:
    """The data of a twin's page.

    Attributes:
        report_data: data of the whole report
        name: name of the twin
    """

    report_data: RunRecord
    name: str

    @property
    def device(self) -> DeviceHistory:
        return self.report_data.history.devices[self.name]

    @property
    def scanner(self) -> ScannerState:
        return self.report_data.history.last_state.fleet.find_scanner(self.name) or ScannerState()

    @property
    def history(self) -> RunHistory:
        return self.report_data.history


def render_twin_page(subject: TwinReport, pictures: Sequence[tuple[str, Path]]) -> str:
    """Render the page of one twin.

    Args:
        pictures: (caption, file) of its sample slices
    """
    return "\n".join((
        _render_twin_header(subject),
        render_lifecycle(subject.device),
        _render_qa_charts(subject),
        render_tube_charts(subject.device),
        _render_learning_charts(subject),
        _render_twin_slices(subject, pictures),
    ))  # fmt: skip


def _render_twin_header(subject: TwinReport) -> str:
    report, name = subject.report_data, subject.name
    back = make_tag(
        "p",
        make_tag("a", "p2pftl report", href="../report.html"),
        escape_text(f" · {report.summary['name'] or 'run'}"),
        class_="over",
    )
    badge = make_tag("span", "synthetic data", class_="badge") if report.synthetic else ""
    scanner = format_scanner(report.raw_facts.get("twins", {}).get(name, {}).get("scanner"))
    scanner_text = f" ({scanner})" if scanner else ""
    lead = (
        f"{name} is the twin of a CT scanner{scanner_text}. {_describe_device_life(subject.device)}"
    )
    file = make_tag("code", escape_text(f"{name}.device.jsonl"))
    command = make_tag("code", escape_text(f"p2pftl twin history .. {name}"))
    log = make_tag(
        "p",
        "The log behind this page: ",
        file,
        "; ",
        command,
        " prints it line by line.",
        class_="note",
    )
    return (
        make_tag(
            "header",
            back,
            make_tag("h1", escape_text(name), " ", badge),
            make_tag("p", escape_text(lead), class_="lead"),
            log,
        )
        + _render_device_figures(subject)
        + render_terms(
            "device day", "quarantined", "quality", "phantom", "baseline", "withheld", "health"
        )
    )


def _describe_device_life(device: DeviceHistory) -> str:
    """Describe the days, quarantines, services and last state of a scanner."""
    text = f"It lived {format_count(round(device.days_lived), 'device day')}"
    if device.learning_start >= 1:
        text += f", {device.learning_start:.0f} of them before the learning began"
    count = len(device.quarantines)
    times = {0: "never quarantined", 1: "quarantined once"}.get(count, f"quarantined {count} times")
    services = len(device.services)
    service_text = f"had {format_count(services, 'service')}" if services else "needed no service"
    text += f". The scanner was {times} and {service_text}."
    if device.lifecycle_changes:
        last = device.lifecycle_changes[-1][1]
        text += f" At the end it is {LIFECYCLE_LABELS.get(last, last)}."
    return text


def _render_device_figures(subject: TwinReport) -> str:
    device, scanner = subject.device, subject.scanner
    tube = next(
        (reading for reading in reversed(device.tube_readings) if reading.p50 is not None), None
    )
    remaining_life = NO_VALUE if tube is None else f"{tube.p50:,.0f}"
    studies = (
        "a fixed set"
        if scanner.training_images is None
        else f"{scanner.images_arrived:,} arrived, {scanner.images_left_out:,} left out"
    )
    adaptations = (
        f"adapted locally in {format_count(len(device.adaptations), 'round')}"
        if device.adaptations
        else ""
    )
    figures = [
        (
            "quality among peers",
            format_metric(scanner.quality, 1),
            f"phantom: {scanner.status or 'none yet'}",
        ),
        (
            "tube life left, days",
            remaining_life,
            _format_life_range(tube.p10, tube.p90) if tube else "",
        ),
        ("training images", _format_training_images(subject), studies),
        ("updates withheld", f"{len(device.withheld_updates):,}", adaptations),
    ]
    return make_tag(
        "dl", *(render_key_figure(*figure) for figure in figures), class_="figures"
    ) + render_health_bars(scanner)


def _format_training_images(subject: TwinReport) -> str:
    count = subject.scanner.training_images
    shard = subject.history.shards.get(subject.name)
    if count is None and shard:
        count = shard.train
    return NO_VALUE if count is None else f"{count:,}"


def _format_life_range(p10: float | None, p90: float | None) -> str:
    if p10 is None or p90 is None:
        return ""
    return f"10 % fail within {p10:,.0f}, 90 % within {p90:,.0f}"


def render_health_bars(scanner_state: ScannerState) -> str:
    """Render a bar for each part of a scanner's health; 1 is as new, 0 at or beyond a limit."""
    if not scanner_state.health:
        return ""
    items = [make_tag("b", "health:")]
    for part in HEALTH_PARTS:
        value = scanner_state.health.get(part)
        share = 0.0 if value is None else min(1.0, max(0.0, value))
        kind = "low" if share <= 0.2 else "half" if share <= 0.5 else "sound"
        bar = make_tag("i", class_=kind, style=f"width:{100 * share:.0f}%")
        items.append(
            make_tag(
                "span",
                make_tag("b", escape_text(part.replace("_", " "))),
                make_tag("i", "" if value is None else bar, class_="meter"),
                escape_text(format_metric(value, 2)),
            )
        )
    return make_tag("p", *items, class_="health")


def render_timeline(
    tracks: Sequence[TimelineTrack],
    day_range: tuple[float, float],
    learning_start: float | None = None,
    *,
    dated: bool = False,
) -> str:
    """Render a lifecycle timeline twice, for a wide and for a narrow screen."""
    return "".join(
        make_tag(
            "figure",
            draw_lifecycle_timeline(tracks, day_range, learning_start, width, dated),
            class_=f"full {update_filter}",
        )
        for update_filter, width in (("on-wide", 1060), ("on-narrow", 400))
    )


def render_lifecycle(device: DeviceHistory) -> str:
    """Render the section on the states, services and incidents of a scanner."""
    timeline = render_timeline(
        build_lifecycle_tracks(device),
        get_day_range(device),
        device.learning_start,
        dated=device.dated,
    )
    shown = dict.fromkeys(state for _, state, _ in device.lifecycle_changes)
    states = [
        (f"life-{state}", LIFECYCLE_LABELS[state]) for state in LIFECYCLE_LABELS if state in shown
    ]
    doubt = "its images are in doubt" if device.dated else "its images are left out"
    hint = render_legend(*states, ("shut", doubt), ("service", "service"), ("incident", "incident"))
    rows = [
        (format_day(device.day(t), device.dated, unit=False), escape_text(kind), escape_text(text))
        for t, kind, text in list_device_events(device)
    ]
    text = (
        "From the top: the state of the scanner, the periods whose images the learning left out,"
        " services, scripted incidents."
    )
    if device.dated:
        rows.reverse()
        text = "Images are in doubt from the last phantom that passed until a quarantine ends."
    if len(rows) > 60:
        rows = [*rows[:40], ("", "", escape_text(f"{len(rows) - 60} more")), *rows[-20:]]
    headings = ("date" if device.dated else ">day", "what", "")
    event_table = make_html_table(headings, rows, "facts log")
    return make_tag(
        "section",
        make_tag("h2", "Life and maintenance"),
        make_tag("p", text, class_="hint"),
        hint,
        timeline,
        make_tag("h3", "What happened"),
        event_table,
        id="life",
    )


def list_device_events(device: DeviceHistory) -> list[tuple[float, str, str]]:
    """Return (virtual seconds, kind, text) of each event, oldest first.

    At the same moment, a cause comes before its effect.
    """
    entries = [(t, "incident", text) for t, text in device.scripted_incidents]
    entries += [(t, "service", text) for t, text in device.services]
    entries += [
        (t, "state", f"{LIFECYCLE_LABELS.get(state, state)}" + (f": {reason}" if reason else ""))
        for t, state, reason in device.lifecycle_changes
    ]
    entries += [
        (t, "flag", f"{'raised' if up else 'cleared'}: {text}")
        for t, up, text in device.model_flags
    ]
    for window in device.quarantines.values():
        since, end = format_day(device.day(window.since), device.dated), "is still open"
        if window.until is not None:
            end = f"to {format_day(device.day(window.until), device.dated)}"
        text = f"window from {since} {end}: {window.reason}"
        entries.append((window.detected_at, "quarantine", text))
    return sorted(entries, key=lambda entry: entry[0])


def draw_qa_charts(device: DeviceHistory, policy: QaPolicy) -> list[str]:
    """Draw the control charts of the water phantoms; none if there are too few."""
    chart_functions = (
        device_charts.draw_water_chart,
        device_charts.draw_cusum_chart,
        device_charts.draw_noise_chart,
        device_charts.draw_uniformity_chart,
        device_charts.draw_ring_chart,
    )
    return [svg for draw in chart_functions if (svg := draw(device, policy))]


def _render_qa_charts(subject: TwinReport) -> str:
    figures = draw_qa_charts(
        subject.device, read_qa_policy(subject.report_data.raw_facts, subject.name)
    )
    if not figures:
        return make_tag(
            "section",
            make_tag("h2", "Quality assurance"),
            make_tag("p", "Too few phantoms were scanned to draw a chart."),
        )
    text = (
        "A water phantom is scanned every morning. Dashed: limits. CUSUM and EWMA start when the"
        " baseline is known and start again after a service. Red dots: something is wrong; point at"
        " a dot to see the reason. Shaded: days whose images are left out."
    )
    return make_tag(
        "section",
        make_tag("h2", "Quality assurance"),
        make_tag("p", text, class_="hint"),
        render_figure_grid(figures),
        render_terms("HU", "CUSUM", "EWMA", "ring index"),
    )


def render_tube_charts(device: DeviceHistory) -> str:
    """Render the section on the tube, or "" if nothing is known of it."""
    chart_functions = (
        device_charts.draw_tube_heat,
        device_charts.draw_remaining_life,
        device_charts.draw_tube_output,
    )
    figures = [svg for draw in chart_functions if (svg := draw(device))]
    if not figures:
        return ""
    text = (
        "Heat and wear are computed from the exposures, the remaining life from a Weibull"
        " distribution whose constants are assumptions."
    )
    if device.dated:
        text += " Wear from before the first file is not known: an older tube has less life left."
    return make_tag(
        "section",
        make_tag("h2", "Tube"),
        make_tag("p", text, class_="hint"),
        render_figure_grid(figures),
        render_terms("waits", "p10, p50, p90"),
    )


def render_figure_grid(figures: Sequence[str]) -> str:
    """Render SVG images in two columns, or in one on a narrow screen."""
    return make_tag("div", *(make_tag("figure", svg) for svg in figures), class_="grid2")


def _render_learning_charts(subject: TwinReport) -> str:
    device, history = subject.device, subject.history
    charts = (
        device_charts.draw_training_set_size(history, subject.name),
        device_charts.draw_merge_weights(history, subject.name),
    )
    text = (
        "The number of its training images, and the weight that its neighbours gave to its updates:"
        " 0 where they merged without it. Red dots: images withdrawn. Shaded: days whose images are"
        " left out."
    )
    restrictions: Sequence[tuple[str, Sequence[RestrictedRound]]] = [
        ("It withheld its update", device.withheld_updates),
        ("It trained only normalisation and head, without its neighbours,", device.adaptations),
    ]
    sentences = [
        f"{sentence} in {_format_event_rounds(history, events)}."
        for sentence, events in restrictions
        if events
    ]
    return make_tag(
        "section",
        make_tag("h2", "What the learning made of it"),
        make_tag("p", text, class_="hint"),
        make_tag("p", escape_text(" ".join(sentences))) if sentences else "",
        render_figure_grid([svg for svg in charts if svg]),
        render_terms("normalisation and head") if device.adaptations else "",
        _render_unrecalled_updates(subject),
    )


def _format_event_rounds(history: RunHistory, events: Sequence[RestrictedRound]) -> str:
    """Return the rounds of the events and their reasons: "rounds 4 to 6 (noise too high)"."""
    reasons = list(dict.fromkeys(event.reason for event in events))
    more = f"; and {len(reasons) - 4} more reasons" if len(reasons) > 5 else ""
    return (
        f"{format_rounds([history.last_state.round_number(event.round) for event in events])}"
        f" ({'; '.join(reasons[: 4 if more else 5])}{more})"
    )


def _render_unrecalled_updates(subject: TwinReport) -> str:
    """Render the neighbours that merged updates from before a fault of the scanner was detected."""
    device = subject.device
    if not device.quarantines:
        return ""
    merge_weights = subject.history.merge_weights.get(subject.name, ())
    rows = []
    for window in device.quarantines.values():
        days = f"{device.day(window.since):.0f} to {device.day(window.detected_at):.0f}"
        for name, rounds in find_unrecalled_updates(window, merge_weights).items():
            cells = (days, name, format_rounds(rounds), window.reason)
            rows.append([escape_text(cell) for cell in cells])
    if not rows:
        return make_tag(
            "p",
            "No neighbour merged an update of it between the last passing phantom and the alarm.",
        )
    text = (
        "Neighbours merged these of its updates after its last passing phantom and before the"
        " alarm. They cannot be recalled."
    )
    return (
        make_tag("h3", "Cannot be recalled")
        + make_tag("p", text, class_="hint")
        + make_html_table(("days", "neighbour", "its rounds", "found later"), rows, "facts")
    )


def find_unrecalled_updates(
    window: QuarantineWindow, merge_weights: Sequence[MergeWeight]
) -> dict[str, list[int]]:
    """Find the merges that used an update of this twin during a quarantine window.

    The window starts at the last passing phantom, before the fault was detected. Updates that were
    already on their way when it was detected are included.

    Args:
        merge_weights: weights that others gave to this twin's updates

    Returns:
        Neighbour -> its rounds, in order.
    """
    until = float("inf") if window.until is None else window.until
    rounds: dict[str, set[int]] = {}
    for merge in merge_weights:
        if window.since <= merge.t < until and merge.weight > 0 and merge.neighbour != CLOUD:
            rounds.setdefault(merge.neighbour, set()).add(merge.round)
    return {name: sorted(rounds[name]) for name in sorted(rounds)}


def format_rounds(numbers: Sequence[int]) -> str:
    """Format round numbers: "round 4", "rounds 4 to 6 and 9"."""
    rounds = sorted(set(numbers))
    ranges: list[list[int]] = []  # [first, last]
    for number in rounds:
        if ranges and number == ranges[-1][1] + 1:
            ranges[-1][1] = number
        else:
            ranges.append([number, number])
    text = join_names(
        str(a) if a == b else f"{a} to {b}" if b > a + 1 else f"{a}, {b}" for a, b in ranges
    )
    return f"round {text}" if len(rounds) == 1 else f"rounds {text}"


def _render_twin_slices(subject: TwinReport, pictures: Sequence[tuple[str, Path]]) -> str:
    figures, bytes_left = [], MAX_PICTURE_BYTES
    for caption, file in pictures:
        data = file.read_bytes()
        if len(data) > bytes_left:
            continue
        bytes_left -= len(data)
        image = make_tag(
            "img",
            src=f"data:image/png;base64,{base64.b64encode(data).decode()}",
            alt=f"sample slice of {subject.name}, {caption}",
        )
        mark = (
            make_tag("span", "synthetic", class_="badge") if subject.report_data.synthetic else ""
        )
        figures.append(
            make_tag(
                "figure",
                make_tag("div", image, mark, class_="slice"),
                make_tag("figcaption", escape_text(caption)),
            )
        )
    if not figures:
        return ""
    return make_tag(
        "section", make_tag("h2", "What it sees"), make_tag("div", *figures, class_="slices large")
    )
