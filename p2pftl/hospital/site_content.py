"""Build the tables and charts of a site's status page."""

import time
from collections.abc import Mapping, Sequence

from p2pftl.hospital.node.view import NetworkView
from p2pftl.hospital.pacs.overview import PacsResultCounts, SiteOverview, TwinOverview
from p2pftl.hospital.pacs.watch.history import SHOWN_PATIENTS
from p2pftl.reporting.report.figures.figure import Figure
from p2pftl.reporting.report.figures.scanner_charts import ControlChart
from p2pftl.reporting.results.formatting import format_bytes
from p2pftl.reporting.results.scanners.device_history import LIFECYCLE_LABELS
from p2pftl.reporting.results.table import Cell, Table
from p2pftl.scanner.state.tube import SECONDS_PER_DAY
from p2pftl.twin.quarantine import ScannerStatus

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
LOST_ANSWERS = {
    "refused": "Let the PACS accept SR and SEG objects from this node's AE title. They are kept.",
    "failed": "They could not be made; the log says why.",
    "expired": "They were not delivered within pacs.retention_days. Send the studies again.",
}
_QA_LABELS = {"pass": "passed", "warn": "warning", "fail": "failed", "stale": "overdue"}
_QA_TONES = {"pass": "good", "warn": "warn", "fail": "bad", "stale": "warn"}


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
    rows = [(state, answers.states[state]) for state in ("sent", "queued", *LOST_ANSWERS)]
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
