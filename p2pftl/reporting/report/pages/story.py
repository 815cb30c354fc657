"""Tell what a scenario scripted, and what came of it."""

from collections.abc import Iterator

from p2pftl.core.findings import Level, select_findings
from p2pftl.reporting.report.narrative import describe_incident
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.formatting import format_count, format_sentence

MAX_TOLD_INCIDENTS = 4


def tell_story(run: RunRecord) -> list[str]:
    """Return short paragraphs on the scripted incidents and attacks, and on their effects."""
    spans = [span for span in run.incident_spans if span.is_scripted]
    story = [
        describe_incident(run.history, span, is_brief=True) for span in spans[:MAX_TOLD_INCIDENTS]
    ]
    story += [one["text"] for one in run.facts.round_incidents[: MAX_TOLD_INCIDENTS - len(story)]]
    if untold := len(spans) + len(run.facts.round_incidents) - len(story):
        story.append(f"The timeline below has {format_count(untold, 'more incident')}.")
    effects = [*_list_quarantines(run)][:MAX_TOLD_INCIDENTS]
    effects += [
        finding.text.removesuffix(", as scripted")
        for finding in select_findings(run.findings, Level.SCRIPTED)
    ]
    return [*story, *map(format_sentence, effects)]


def _list_quarantines(run: RunRecord) -> Iterator[str]:
    for name, device in run.history.devices.items():
        scanner = run.state.fleet.find_scanner(name)
        if scanner and device.quarantines and run.state.rows[name].has_scripted_fault:
            withheld = format_count(scanner.updates_withheld, "update")
            yield f"the scanner of {name} was quarantined, and its twin withheld {withheld}"
