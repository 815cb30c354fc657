"""Tell what happened in a run: one line for each incident, with its time and its cost."""

from collections import Counter
from collections.abc import Iterator

from p2pftl.core import codes
from p2pftl.core.findings import Level, select_findings
from p2pftl.reporting.report.narrative import describe_incident
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.formatting import format_count, format_seconds, format_sentence
from p2pftl.reporting.results.history import IncidentSpan
from p2pftl.reporting.results.missed_rounds import describe_missed_rounds
from p2pftl.reporting.results.quarantines import Quarantine
from p2pftl.scanner.simulator.faults import IMAGE_FAULTS

MAX_TOLD_INCIDENTS = 4


def tell_story(run: RunRecord) -> list[str]:
    """Return short paragraphs on the scripted incidents and attacks, and on their effects."""
    spans = [span for span in run.incident_spans if span.is_scripted]
    counts = run.state.missed_rounds.count_by_twin(run.state.rounds, Level.SCRIPTED)
    missed = {twin: dict(causes) for twin, causes in counts.items()}
    repeats = Counter((twin, span.kind) for span in spans for twin in span.twins)
    story = []
    for span in spans[:MAX_TOLD_INCIDENTS]:
        words = [describe_incident(run.history, span, is_brief=True), *_list_effects(run, span)]
        # Misses are counted by the kind of their cause, so those of two outages stay together.
        for twin in span.twins:
            if repeats[twin, span.kind] == 1 and span.kind in missed.get(twin, ()):
                rounds = missed[twin].pop(span.kind)
                words.append(f"{twin} missed {format_count(rounds, 'round')}.")
        story.append(" ".join(words))
    story += [one["text"] for one in run.facts.round_incidents[: MAX_TOLD_INCIDENTS - len(story)]]
    if untold := len(spans) + len(run.facts.round_incidents) - len(story):
        story.append(f"The timeline below has {format_count(untold, 'more incident')}.")
    effects = [describe_missed_rounds({twin: own for twin, own in missed.items() if own})]
    effects += [
        finding.text.removesuffix(", as scripted")
        for finding in select_findings(run.findings, Level.SCRIPTED)
        if finding.code != codes.MISSED_ROUNDS
    ]
    return [*story, *map(format_sentence, filter(None, effects))]


def tell_unscripted_events(run: RunRecord) -> list[str]:
    """Return a paragraph for each quarantine that no scripted fault explains."""
    found = [one for one in run.quarantines if one.cause is None]
    lines = [_describe_quarantine(run, one) for one in found[:MAX_TOLD_INCIDENTS]]
    if untold := len(found) - len(lines):
        lines.append(f"The scanners' pages have {format_count(untold, 'more quarantine')}.")
    return lines


def _list_effects(run: RunRecord, span: IncidentSpan) -> Iterator[str]:
    """Yield the start of a scanner's fault on the other two clocks, and its quarantines."""
    device = run.history.devices.get(span.twins[0]) if span.kind in IMAGE_FAULTS else None
    if device is None:
        return
    yield (
        f"That is day {span.start / device.day_s:.4g} of the run, and"
        f" {device.format_time(span.start)} on the scanner's page."
    )
    own = [_describe_quarantine(run, one) for one in run.quarantines if one.cause is span]
    yield from own[:1] or ["It caused no quarantine."]
    if own[1:]:
        yield f"{format_count(len(own) - 1, 'more quarantine')} followed."


def _describe_quarantine(run: RunRecord, quarantine: Quarantine) -> str:
    day_s = run.history.devices[quarantine.twin].day_s

    def format_time(t: float) -> str:
        if t >= 0:
            return f"at {format_seconds(t)}"
        return f"{format_count(max(1, round(-t / day_s)), 'day')} before the learning began"

    steps = [f"was quarantined {format_time(quarantine.start)} ({quarantine.reason})"]
    if quarantine.service is not None and quarantine.service >= 0:
        steps.append(f"was serviced {format_time(quarantine.service)}")
    end = "did not return" if quarantine.end is None else f"returned {format_time(quarantine.end)}"
    cost = format_count(quarantine.withheld, "update") if quarantine.withheld else "no update"
    return (
        f"The scanner of {quarantine.twin} {', '.join(steps)}, and {end}. Its twin withheld {cost}."
    )
