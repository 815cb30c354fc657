"""Log the progress of a run as plain ASCII lines: one per round and one per incident."""

import sys
import time
from collections import Counter
from collections.abc import Callable
from typing import Protocol, TextIO

from p2pftl.core import events
from p2pftl.core.events import Event
from p2pftl.core.findings import Finding
from p2pftl.core.utils.terminal_text import print_text
from p2pftl.reporting.results.checks import list_opening_findings
from p2pftl.reporting.results.formatting import (
    format_bytes,
    format_count,
    format_metric,
    format_seconds,
    format_wall_time,
)
from p2pftl.reporting.results.privacy import get_privacy_mechanism_name
from p2pftl.reporting.results.run_state import RunState, StatusMessage
from p2pftl.reporting.results.suspicion import abbreviate_names

ABNORMAL_LIFECYCLES = {  # counted in the line of each round
    "warn": "in doubt",
    "quarantined": "quarantined",
    "maintenance": "in maintenance",
    "verifying": "being verified",
    "offline": "offline",
}
TONE_MARKS = {"bad": "!!", "warn": "! ", "good": "+ ", "info": "  ", "scripted": "> "}


class RunDisplay(Protocol):
    """Interface for event sinks that show the progress of a run to the user.

    `LiveDisplay`, `PlainDisplay` and `QuietDisplay` implement it.

    Attributes:
        shown_findings: the findings that it has printed, which the results do not repeat
    """

    shown_findings: list[Finding]

    def __call__(self, event: Event) -> None: ...

    def replay(self, event: Event) -> None:
        """Process an earlier event of a resumed run without announcing it again."""
        ...

    def show_note(self, text: str) -> None:
        """Print a permanent line. This also works before the context manager is entered."""
        ...

    def show_status(self, text: str) -> None:
        """Show a status message before the first event of a run or between two runs."""
        ...

    def show_dashboard(self, url: str) -> None:
        """Show the address of the Ray dashboard, and how to log in."""
        ...

    def __enter__(self) -> RunDisplay: ...

    def __exit__(self, *_: object) -> None: ...


class PlainDisplay:
    """Run display that prints plain lines to `stream`, by default standard output."""

    def __init__(
        self, stream: TextIO | None = None, now: Callable[[], float] = time.monotonic
    ) -> None:
        self.run_state = RunState()
        self.shown_findings: list[Finding] = []
        self._stream = stream or sys.stdout
        self._now = now
        self._start = now()
        self._last_round = 0
        self._notes_seen = 0
        self._pending_note: StatusMessage | None = None
        self._status = ""

    def __call__(self, event: Event) -> None:
        run_state = self.run_state
        run_state.apply_event(event)
        if isinstance(event, events.RunPlanned):
            self._print_line(describe_run_start(run_state))
            self.shown_findings = list_opening_findings(run_state)
            for finding in self.shown_findings:
                self._print_line(str(finding))
        # A note with a `kind` can repeat. Hold it back so that it is printed once, with its count.
        if run_state.note_count != self._notes_seen:
            self._print_pending_note()
            self._notes_seen = run_state.note_count
            self._pending_note = run_state.notes[-1]
            if not self._pending_note.kind:
                self._print_pending_note()
        elif self._pending_note is not None and run_state.notes:
            self._pending_note = run_state.notes[-1]
        if isinstance(event, events.RoundDone | events.TwinDone | events.TwinLost):
            self._print_round()
        elif isinstance(event, events.RunFinished):
            self._print_pending_note()
            self._print_line(describe_run_end(run_state))

    def replay(self, event: Event) -> None:
        if isinstance(event, events.RunPlanned):
            self(event)
            return
        self.run_state.apply_event(event)
        self._last_round = self.run_state.mean_round
        self._notes_seen = self.run_state.note_count

    def show_note(self, text: str) -> None:
        self._print_line(text)

    def show_status(self, text: str) -> None:
        if text != self._status:
            self._status = text
            self._print_line(text)

    def show_dashboard(self, url: str) -> None:
        self._print_line(f"dashboard {url}")

    def __enter__(self) -> PlainDisplay:
        return self

    def __exit__(self, *_: object) -> None:
        self._print_pending_note()

    def _print_round(self) -> None:
        current_round = self.run_state.mean_round
        if current_round > self._last_round:
            self._last_round = current_round
            self._print_pending_note()
            self._print_line(
                f"[{format_seconds(self.run_state.now):>9}] {describe_run_progress(self.run_state)}"
                f" (wall {format_wall_time(self._now() - self._start)})"
            )

    def _print_pending_note(self) -> None:
        """Print the status message that was delayed in order to count its repeats."""
        note = self._pending_note
        self._pending_note = None
        if note is not None:
            self._print_line(
                f"[{format_seconds(note.t):>9}] {TONE_MARKS[note.tone]}{format_note(note)}"
            )

    def _print_line(self, text: str) -> None:
        print_text(text.replace("\n", " "), self._stream)


class QuietDisplay:
    """Run display that prints only lost twins and unscripted crashes, by default to stderr."""

    def __init__(self, stream: TextIO | None = None) -> None:
        self.run_state = RunState()
        self.shown_findings: list[Finding] = []
        self._stream = stream or sys.stderr

    def __call__(self, event: Event) -> None:
        self.replay(event)
        if isinstance(event, events.TwinLost) or (
            isinstance(event, events.Crashed) and not event.scripted
        ):
            print_text(self.run_state.notes[-1].text, self._stream)

    def replay(self, event: Event) -> None:
        if isinstance(event, events.RunPlanned | events.TwinLost | events.Crashed):
            self.run_state.apply_event(event)

    def show_note(self, text: str) -> None:
        """Do nothing."""

    def show_status(self, text: str) -> None:
        """Do nothing."""

    def show_dashboard(self, url: str) -> None:
        """Do nothing."""

    def __enter__(self) -> QuietDisplay:
        return self

    def __exit__(self, *_: object) -> None:
        """Do nothing."""


def describe_run_start(run_state: RunState) -> str:
    """Describe the planned run in one line."""
    plan = run_state.plan
    if plan is None:
        return "a run whose plan is not known"
    facts = run_state.facts
    twins = format_count(len(run_state.rows), "twin")
    if kind := facts.topology.get("kind", ""):
        twins += f" on {kind}"
    rounds = format_count(plan.rounds, "round")
    if run_state.runs_indefinitely:
        rounds += " for each batch of new studies"

    words = [f"{plan.name}: {twins}", rounds]
    if plan.method and facts.exchange:
        words.append(plan.method)
    if run_state.cloud is not None:
        words.append("with a cloud")
    if facts.secure_aggregation:
        words.append("with secure aggregation")
    if facts.privacy:
        words.append(f"with {get_privacy_mechanism_name(facts.privacy)}")
    if not facts.exchange:
        words.append("local-only baseline")
    words.append(f"seed {plan.seed}")
    if run_state.is_live:
        words.append(describe_live_mode(run_state))
    if plan.synthetic:
        words.append("synthetic data")
    return ", ".join(words)


def describe_live_mode(run_state: RunState) -> str:
    """Return "live at site NAME", or "live rehearsal" for a live run without a site."""
    return f"live at site {run_state.site}" if run_state.site else "live rehearsal"


def describe_current_score(run_state: RunState) -> str:
    """Describe the twins' latest scores, or return "" if there are none.

    For example "test accuracy on all sites 0.610 (worst twin 0.480)".
    """
    scores = run_state.score_range(run_state.split)
    if scores is None:
        return ""
    if scored_round := run_state.find_outdated_score_round():
        return f"not evaluated since round {scored_round}"
    mean, *extremes = scores
    title = run_state.format_score_title(run_state.split)
    if run_state.site:
        title += " at this site"
    elif run_state.attackers:
        title = f"honest twins' {title}"
    text = f"{title} {format_metric(mean)}"
    worst = format_metric(run_state.headline_metric.worst(extremes))
    return text if worst == format_metric(mean) else f"{text} (worst twin {worst})"


def describe_run_progress(run_state: RunState, *, with_score: bool = True) -> str:
    """Describe the progress of a run in one line: round, score, loss and traffic."""
    words = []
    if with_score and (score := describe_current_score(run_state)):
        words.append(score)
    if run_state.influence.site_counts and run_state.influence.is_exact:
        words.append(run_state.influence.describe_counts())
    loss = run_state.mean_loss()
    if loss is not None:
        words.append(f"loss {format_metric(loss)}")
    if run_state.privacy_spent:
        words.append(f"epsilon {run_state.epsilon:.3g}")
    words.append(f"{format_bytes(run_state.bytes)} sent")
    if run_state.messages_lost:
        words.append(f"{run_state.messages_lost} lost")
    if run_state.messages_queued:
        words.append(run_state.describe_undelivered_messages())
    if run_state.messages_refused:
        words.append(run_state.describe_refused_messages())
    if run_state.suspicion.suspects:
        words.append(f"{abbreviate_names(run_state.suspicion.suspects)} suspected")
    if absent := {name for name, row in run_state.rows.items() if row.state in ("absent", "down")}:
        words.append(f"{abbreviate_names(absent)} absent")
    if run_state.fleet.images_arrived:
        words.append(f"{run_state.fleet.images_arrived:,} new images")
    words += _count_abnormal_scanners(run_state)
    return f"round {run_state.mean_round}/{run_state.rounds}: " + ", ".join(words)


def _count_abnormal_scanners(run_state: RunState) -> list[str]:
    """Return phrases such as "2 quarantined" for scanners that are not in normal operation."""
    counts = Counter(scanner.lifecycle for scanner in run_state.fleet.scanners.values())
    return [
        f"{counts[lifecycle]} {phrase}"
        for lifecycle, phrase in ABNORMAL_LIFECYCLES.items()
        if counts[lifecycle]
    ]


def describe_run_end(run_state: RunState) -> str:
    """Describe the end of the run in one line."""
    at = format_seconds(run_state.now)
    if not run_state.is_live:
        at += " virtual"
    return f"{run_state.status} at {at}: {describe_run_progress(run_state, with_score=False)}"


def format_note(note: StatusMessage) -> str:
    """Return the text of a note, with its count if it was repeated."""
    return note.text if note.count == 1 else f"{note.text} ({note.count} times)"
