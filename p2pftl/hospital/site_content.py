"""Build the alerts, tables and charts of a site's status page."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from p2pftl.core.utils.terminal_text import format_count
from p2pftl.hospital.membership.site import SiteTwin
from p2pftl.hospital.monitor.watch_pages import format_local_time
from p2pftl.hospital.node.view import NetworkView
from p2pftl.hospital.pacs.overview import PacsResultCounts, SiteOverview, TwinOverview
from p2pftl.hospital.pacs.watch.history import SHOWN_PATIENTS
from p2pftl.reporting.report.figures.figure import Figure
from p2pftl.reporting.report.figures.scanner_charts import ControlChart
from p2pftl.reporting.results.formatting import format_bytes, format_sentence
from p2pftl.reporting.results.scanners.device_history import LIFECYCLE_LABELS
from p2pftl.reporting.results.table import Cell, Table
from p2pftl.scanner.state.tube import SECONDS_PER_DAY
from p2pftl.twin.quarantine import ScannerStatus

LATE_ANSWER_S = 300.0
LISTED_MODELS = 6
HASH_DIGITS = 12
LogLine = tuple[float, str, str]
"""One log entry: POSIX time, text and severity."""

STUDY_TITLES = {
    "learnt": "learnt from",
    "validation": "held back for validation",
    "test": "held back for the test",
    "unused": "labelled, not yet used",
    "waiting": "waiting for a label",
    "kept_out": "kept out by a quarantine",
    "arriving": "arriving",
    "incomplete": "incomplete",
    "unselected": "not selected",
    "expired": "expired",
}
_LOST_ANSWERS = {
    "refused": "Let the PACS accept SR and SEG objects from this node's AE title. They are kept.",
    "failed": "They could not be made; the log says why.",
    "expired": "They were not delivered within pacs.retention_days. Send the studies again.",
}
_QA_LABELS = {"pass": "passed", "warn": "warning", "fail": "failed", "stale": "overdue"}
_QA_TONES = {"pass": "good", "warn": "warn", "fail": "bad", "stale": "warn"}


class OperatorAlert(NamedTuple):
    """An alert on the site's status page that needs the operator's attention.

    Attributes:
        tone: severity, "bad" or "warn"
        advice: explanation and recommended action
        command: shell command for the operator to run, or "" if there is none
    """

    tone: str
    title: str
    advice: str
    command: str = ""


def list_scanner_alerts(
    overview: SiteOverview, folder: str, only_answering: Collection[str]
) -> Iterator[OperatorAlert]:
    """Yield an alert for each scanner that needs attention.

    Args:
        folder: shell-quoted path of the scanner logs
        only_answering: twins that train on files and use received studies only for PACS results
    """
    for name, twin in overview.twins.items():
        scanner = twin.scanner
        title = f"The scanner of {name} is {format_lifecycle(scanner.lifecycle)}"
        reason = f"{format_sentence(scanner.reason)} " if scanner.reason else ""
        effect = "Its twin withholds its updates, and its new studies are kept out of training."
        if name in only_answering:  # it learns from files
            effect = "The answers for its studies are marked."
        if scanner.lifecycle in ("quarantined", "offline", "maintenance"):
            advice = f"{reason}{effect} Have it serviced, then report the service:"
            command = f"p2pftl twin service {folder} {name} KIND --by ROLE"
            yield OperatorAlert("bad", title, advice, command)
        elif scanner.lifecycle == "verifying":
            yield OperatorAlert(
                "warn", title, f"{effect} Scan phantoms: it returns when enough pass."
            )
        elif scanner.lifecycle == "retired":
            yield OperatorAlert("warn", title, f"{effect} Remove the twin from site.yaml.")
        elif scanner.qa == "stale":
            yield OperatorAlert(
                "warn", f"The phantom of {name} is overdue", "Scan the water phantom."
            )
        elif scanner.qa in ("warn", "fail") or scanner.lifecycle == "warn":
            advice = "The scanner's page says why. Scan the phantom again."
            yield OperatorAlert("warn", f"The last phantom of {name} is in doubt", advice)
        elif not scanner.qa and twin.studies.received:
            advice = "Send a daily water phantom; without it, nobody checks this scanner."
            yield OperatorAlert("warn", f"No phantom of {name} has been judged", advice)


def list_pacs_result_alerts(answers: PacsResultCounts, now: float) -> Iterator[OperatorAlert]:
    """Yield alerts for PACS results that are overdue or were lost in the last 24 hours.

    `now` is a POSIX time in seconds.
    """
    if answers.queued_since is not None and now - answers.queued_since > LATE_ANSWER_S:
        title = f"{format_count(answers.states['queued'], 'answer')} not delivered"
        since = f"The oldest has waited since {format_local_time(answers.queued_since)}."
        yield OperatorAlert("bad", title, f"{since} Check that the PACS runs at pacs.answers.to.")
    for state, advice in _LOST_ANSWERS.items():
        if count := answers.recent[state]:
            title = f"{format_count(count, 'answer')} of the last 24 hours {state}"
            yield OperatorAlert("warn", title, advice)


def list_unused_study_alerts(overview: SiteOverview) -> Iterator[OperatorAlert]:
    """Yield alerts for stored studies that this experiment does not learn from."""
    if overview.other_studies and not overview.studies.received:
        advice = "Send or pull its studies, or give it the cohort of an earlier experiment:"
        title = "This experiment has no studies yet"
        yield OperatorAlert("warn", title, advice, "p2pftl site reuse EARLIER")


def list_patient_identity_alerts(
    overview: SiteOverview, twins: Mapping[str, SiteTwin]
) -> Iterator[OperatorAlert]:
    """Yield alerts for studies that are unused because their patient is unknown or in doubt."""
    if overview.contradicted:
        title = f"Studies whose label names another patient or order: {overview.contradicted:,}"
        advice = "They count as unlabelled. Correct their lines in the table pacs.labels."
        yield OperatorAlert("warn", title, advice)
    for name, twin in overview.twins.items():
        if twin.unidentified and not twins[name].one_study_per_patient:
            advice = (
                "They stay out of private releases and class statistics. Send them with IDs or, if"
                f" all are of different people, set twins.{name}.one_study_per_patient: true."
            )
            title = f"Studies of {name} without a PatientID: {twin.unidentified:,}"
            yield OperatorAlert("warn", title, advice)


def list_model_alerts(overview: SiteOverview) -> Iterator[OperatorAlert]:
    """Yield an alert for each twin that has no model eligible to produce PACS results."""
    for name, twin in overview.twins.items():
        if twin.obstacle and not twin.serving:
            yield OperatorAlert(
                "warn", f"No model answers for {name}", f"The newest {twin.obstacle}."
            )


def list_network_alerts(view: NetworkView, own: str) -> Iterator[OperatorAlert]:
    """Yield alerts for problems that keep the site `own` from exchanging with other sites."""
    for title, advice, command in view.sum_wait.list_advice(own):
        yield OperatorAlert("warn", title, advice, command)
    for name, site in view.sites.items():
        states = {twin.state for twin in site.twins.values()}
        if name == own and "disk full" in states:
            yield OperatorAlert(
                "bad", "The disk is full", "Free some space; the node then goes on."
            )
        elif (
            name not in (own, *view.declined)
            and states != {"done"}
            and (site.problem or not site.present)
        ):
            title = f"Site {name} {'cannot be reached' if site.present else 'is absent'}"
            problem = f"{format_sentence(site.problem)} " if site.problem else ""
            yield OperatorAlert("warn", title, f"{problem}If this lasts, call its operator.")
    for name in view.pending:
        advice = "Compare its fingerprint by telephone, then admit it:"
        yield OperatorAlert(
            "warn", f"Site {name} has a new card", advice, f"p2pftl site confirm {name}"
        )


def format_lifecycle(lifecycle: str) -> str:
    """Return the display text for a scanner's lifecycle state."""
    return "not heard yet" if lifecycle == "unknown" else LIFECYCLE_LABELS.get(lifecycle, lifecycle)


def build_scanner_table(overview: SiteOverview, links: Mapping[str, str]) -> Table:
    """Return a table of scanner health. `links` maps twins to the URLs of their scanner pages."""
    rows = []
    for name, twin in overview.twins.items():
        qa = twin.scanner.qa
        phantom = Cell(_QA_LABELS.get(qa, "none yet"), style=_QA_TONES.get(qa, "dim"))
        state = _make_lifecycle_cell(twin.scanner.lifecycle)
        rows.append((Cell(name, link=links.get(name, "")), state, phantom, twin.scanner.reason))
    return Table(("twin", "scanner", "last phantom", "reason for the state"), rows)


def build_study_table(overview: SiteOverview) -> Table:
    """Return a table of each twin's study counts by status, with the totals in the last row."""
    columns = [twin.studies for twin in overview.twins.values()]
    rows: list[Sequence[object]] = [
        (title, *(getattr(counts, field) for counts in columns))
        for field, title in STUDY_TITLES.items()
    ]
    totals = ("received", *(f"{counts.received:,}" for counts in columns))
    rows.append([Cell(text, style="strong") for text in totals])
    caption = "A study counts once, in the first row that fits one of its series."
    return Table(("studies", *(f">{name}" for name in overview.twins)), rows, caption)


def build_model_figure(name: str, twin: TwinOverview) -> Figure | None:
    """Plot a twin's validation scores over time, or return None for fewer than two scores."""
    new = []
    kept = []
    refused = []
    for model in twin.models:
        # an earlier federation may have had another metric
        if model.score is None or model.metric != twin.models[-1].metric:
            continue
        day = model.created / SECONDS_PER_DAY
        # `after` is the score of the model in service after this promotion decision.
        after = model.present_score
        new.append((day, model.score))
        if model.is_promoted:
            after = model.score
        else:
            refused.append((day, model.score, ""))
        if after is not None:
            kept.append((day, after))
    if len(new) < 2:
        return None
    lines = {"new model": new} | ({"answering model": kept} if kept else {})
    chart = ControlChart(
        twin.models[-1].metric, lines, alarms=refused, alarm_label="not promoted",
        scatter="new model", dated=True,
    )  # fmt: skip
    return Figure(f"{name}: scores on the validation patients", chart)


def build_answer_figure(name: str, twin: TwinOverview) -> Figure | None:
    """Plot the score of a twin's answers over time, or return None for fewer than two scores."""
    points = twin.history.points
    if len(points) < 2:
        return None
    lines = {
        f"last {SHOWN_PATIENTS} patients": [(p.time / SECONDS_PER_DAY, p.score) for p in points],
        "chance": [(p.time / SECONDS_PER_DAY, p.trivial) for p in points],
    }
    chart = ControlChart(points[-1].metric, lines, from_zero=True, dated=True)
    return Figure(f"{name}: sent answers against later labels", chart)


def build_model_table(twin: TwinOverview) -> Table:
    """Return a table of a twin's recent models and its model in service, newest first."""
    rows = []
    for age, model in enumerate(reversed(twin.models)):
        result = Cell("promoted") if model.is_promoted else Cell("not promoted", style="dim")
        if model.hash == twin.serving:
            result = Cell("answers, pinned" if twin.is_pinned else "answers", style="good")
        elif any(stop.hash == model.hash for stop in twin.stops):
            result = Cell("stopped", style="bad")
        elif age >= LISTED_MODELS:
            continue
        name = Cell(model.hash[:HASH_DIGITS], style="code")
        scores = model.score, model.present_score, model.patients
        rows.append((name, result, *scores, _format_time(model.created, "%H:%M")))
    return Table(("model", "result", ">score", ">to match", ">patients", "made"), rows)


def build_peer_table(view: NetworkView, own: str) -> Table:
    """Return a table of all sites' twins, as seen by the node of the site `own`."""
    rows: list[Sequence[object]] = []
    for name, site in view.sites.items():
        heard = Cell("this site" if name == own else "present")
        if not site.present:
            last = None if site.age is None else view.taken_at.timestamp() - site.age
            detail = "never heard" if last is None else f"since {_format_time(last, '%H:%M')}"
            heard = Cell("absent", detail, "warn")
        rows += [
            (
                name, heard, twin, Cell(one.state, style="" if site.present else "dim"),
                _make_lifecycle_cell(one.scanner) if one.scanner else None, one.round,
                format_bytes(one.bytes_sent), sum(one.refused.values()),
            )
            for twin, one in site.twins.items()
        ] or [(name, heard, *[None] * 6)]  # fmt: skip
    headings = "site", "contact", "twin", "state", "scanner", ">rounds", ">sent", ">refused"
    return Table(headings, rows)


def build_pacs_result_table(answers: PacsResultCounts) -> Table:
    """Return a table that counts PACS results by delivery state and by warning flag."""
    rows = [(state, answers.states[state]) for state in ("sent", "queued", *_LOST_ANSWERS)]
    rows.append(("of all these, flagged for unusual input", answers.unusual))
    rows.append(("of all these, flagged for a quarantine", answers.in_quarantine))
    return Table(("", ">"), rows)


def build_log_table(log: Sequence[LogLine]) -> Table:
    """Return a table of log lines, newest first."""
    rows = [
        (Cell(_format_time(t, "%H:%M:%S"), style="dim"), Cell(text, style=tone))
        for t, text, tone in sorted(log, key=lambda line: line[0])
    ]
    return Table(("", ""), rows[::-1])


def _make_lifecycle_cell(lifecycle: str) -> Cell:
    style = {"baseline": "good", "active": "good", "warn": "warn", "verifying": "warn"}
    other = "bad" if ScannerStatus(lifecycle).is_out_of_service else "dim"
    return Cell(format_lifecycle(lifecycle), style=style.get(lifecycle, other))


def _format_time(t: float, clock: str) -> str:
    return time.strftime(f"%d %b {clock}", time.localtime(t))
