"""Show a continuously updated view of a run in the terminal."""

import textwrap
import threading
import time
from collections.abc import Callable

from rich.console import Console, Group, RenderableType
from rich.live import Live as Screen
from rich.text import Text

from p2pftl.core.events import Event, RunPlanned
from p2pftl.core.findings import Finding
from p2pftl.core.utils.progress import (
    ROUNDS_TITLE,
    format_progress,
    list_progress,
    select_activities_to_show,
)
from p2pftl.reporting.report.terminal.console import TerminalConsole, print_findings
from p2pftl.reporting.report.terminal.console_log import (
    PlainDisplay,
    QuietDisplay,
    RunDisplay,
    describe_live_mode,
    format_note,
)
from p2pftl.reporting.report.terminal.twin_table import (
    SCRIPTED_COLOUR,
    TROUBLE_ORDER,
    TwinTable,
    make_dimmed_text_line,
)
from p2pftl.reporting.results.checks import list_opening_findings
from p2pftl.reporting.results.formatting import (
    format_bytes,
    format_count,
    format_metric,
    format_seconds,
    format_wall_time,
)
from p2pftl.reporting.results.run_state import RunState

SPINNER_FRAMES = "⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏"
MAX_TICKER_NOTES = 5
REFRESH_PER_SECOND = 4
TONE_STYLES = {
    "bad": ("✖", "red"),
    "warn": ("▲", "yellow"),
    "good": ("✔", "green"),
    "info": ("·", "dim"),
    "scripted": ("▸", SCRIPTED_COLOUR),
}
TROUBLE_ORDER |= {"disk full": 1, "absent": 2, "not heard": 2, "alone": 2}


class LiveDisplay:
    """Event sink that shows a continuously updated view of the run in a terminal.

    An event only updates the state. A Rich background thread redraws the screen
    `REFRESH_PER_SECOND` times per second.
    """

    def __init__(
        self, console: Console | None = None, now: Callable[[], float] = time.monotonic
    ) -> None:
        self.run_state = RunState()
        self.shown_findings: list[Finding] = []
        self.console = console or TerminalConsole()
        self._now = now
        self._started_at = now()
        self._first_event_at: float | None = None
        self._first_progress = 0.0  # progress at that time, above 0 in a run that was resumed
        self._ended_at: float | None = None
        self._status = "planning"
        self._dashboard_url = ""
        self._lock = threading.Lock()
        self._screen = Screen(
            console=self.console,
            get_renderable=self._render_screen,
            refresh_per_second=REFRESH_PER_SECOND,
            transient=False,
            vertical_overflow="crop",
        )

    def __call__(self, event: Event) -> None:
        # The actors start after the plan event, so keep the status message until the next event.
        if isinstance(event, RunPlanned):
            self.replay(event)
            return
        with self._lock:
            if self._first_event_at is None:
                self._first_event_at = self._now()
                self._first_progress = self.run_state.progress
            self._status = ""
            self.run_state.apply_event(event)
            if self.run_state.status:
                self._ended_at = self._now()

    def replay(self, event: Event) -> None:
        with self._lock:
            self.run_state.apply_event(event)
        if isinstance(event, RunPlanned):  # printing redraws the screen, which takes the lock
            self.shown_findings = list_opening_findings(self.run_state)
            print_findings(self.console, map(str, self.shown_findings))

    def show_note(self, text: str) -> None:
        self.console.print(text, soft_wrap=True)

    def show_status(self, text: str) -> None:
        with self._lock:
            self._status = text

    def show_dashboard(self, url: str) -> None:
        with self._lock:
            self._dashboard_url = url

    def __enter__(self) -> LiveDisplay:
        self._screen.start(refresh=True)
        return self

    def __exit__(self, *_: object) -> None:
        with self._lock:
            if self.run_state.rows:
                self._status = ""
        self._screen.stop()

    def _render_screen(self) -> RenderableType:
        with self._lock:
            return self.draw(self.console.width, self.console.height)

    def draw(self, width: int, height: int) -> RenderableType:
        """Return the whole screen, at most `height` - 1 lines of `width` characters."""
        run_state = self.run_state
        head: list[RenderableType] = [self._render_title(width), self._render_status_line(width)]
        if not run_state.rows:
            return Group(*head, _render_activity(width))
        # The notes get the lines that the full table leaves free, but at least two. The table is
        # then cut to the remaining height.
        participant_count = len(run_state.rows) + (run_state.cloud is not None)
        lines_left = height - 6 - bool(self._dashboard_url) - participant_count
        ticker = self._render_ticker(width, max(2, lines_left))
        foot: list[RenderableType] = [Text(""), *ticker] if ticker else []
        if self._dashboard_url:
            foot.append(make_dimmed_text_line(f" dashboard {self._dashboard_url}"))
        max_rows = height - 1 - len(head) - len(foot) - 2 - (run_state.cloud is not None)
        table = TwinTable(run_state, width, max(1, max_rows))
        return Group(
            *head,
            _render_activity(width),
            table.build_table(),
            *table.summarize_hidden_rows(),
            *foot,
        )

    def _measure_wall_time(self) -> float:
        return (self._ended_at if self._ended_at is not None else self._now()) - self._started_at

    def _render_title(self, width: int) -> RenderableType:
        run_state = self.run_state
        plan = self.run_state.plan
        left = Text(" p2pftl", style="bold cyan")
        right = Text.assemble(("  wall ", "dim"), format_wall_time(self._measure_wall_time()))
        if run_state.rows and not run_state.is_live:
            right = Text.assemble(
                ("virtual ", "dim"), (format_seconds(run_state.now), "bold"), right
            )
        if not run_state.status and run_state.rows:
            right.append("  ETA ", style="dim")
            right.append(format_wall_time(self._estimate_time_left()))
        if plan is not None:
            left.append(f"  {plan.name}  ", style="bold default")
            kind = run_state.facts.topology.get("kind", "")
            words = [
                format_count(len(run_state.rows), "twin") + (f", {kind}" if kind else ""),
                f"seed {plan.seed}",
            ]
            if not run_state.facts.exchange:
                words.append("local-only baseline")
            if run_state.facts.secure_aggregation:
                words.append("secure sum")
            if run_state.facts.privacy:
                words.append(f"epsilon {run_state.epsilon:.3g}")
            if run_state.attackers:
                words.append(format_count(len(run_state.attackers), "scripted attacker"))
            if plan.synthetic:
                words.append("synthetic data")
            if run_state.is_live:
                words.append(describe_live_mode(run_state))
            # If the line is too long, drop the first items, which are the least important.
            while words[1:] and len(" · ".join(words)) > width - left.cell_len - right.cell_len - 2:
                del words[0]
            left.append(" · ".join(words), style="not bold dim")
        return _justify_line(left, right, width)

    def _render_status_line(self, width: int) -> RenderableType:
        run_state = self.run_state
        if self._status:
            return self._render_waiting_line()
        # The right side shows scores and traffic, with more detail on wider terminals.
        right = Text()
        scores = run_state.score_range(run_state.split)
        if scores is not None:
            mean, low, high = scores
            right.append(" honest" if run_state.attackers else "", style="dim")
            right.append(" own" if run_state.site else "", style="dim")
            title = f"{run_state.split} {run_state.headline_metric.title}"
            if width >= 80:
                title = run_state.format_score_title(run_state.split)
            right.append(f" {title} ", style="dim")
            right.append(format_metric(mean), style="bold")
            if scored_round := run_state.find_outdated_score_round():
                right.append(f" in round {scored_round}", style="dim")
            elif width >= 90 and format_metric(low, 2) != format_metric(high, 2):
                worst = run_state.headline_metric.worst((low, high))
                right.append(f" (worst {format_metric(worst, 2)})", style="dim")
        right.append(f"  {format_bytes(run_state.bytes)} sent", style="default")
        if width >= 90 and run_state.is_live:
            right.append(f", {run_state.describe_refused_messages()}", style="dim")
        elif width >= 90:
            right.append(
                f", {run_state.describe_undelivered_messages()},"
                f" {run_state.describe_refused_messages()}",
                style="dim",
            )
        if run_state.fleet.images_arrived and width >= 100:
            right.append(f"  {run_state.fleet.images_arrived:,} new images", style="default")
        # The left side shows the round, and a progress bar fills the space between.
        ending = f" {run_state.status}" if run_state.status else ""
        left = Text(f" round {run_state.mean_round}/{run_state.rounds}{ending} ")
        bar_width = max(8, width - left.cell_len - right.cell_len - 2)
        left.append_text(_draw_progress_bar(run_state.progress, bar_width))
        return _justify_line(left, right, width)

    def _render_waiting_line(self) -> Text:
        """Render the status message with a spinner."""
        message = SPINNER_FRAMES[int(self._now() * 8) % len(SPINNER_FRAMES)]
        return Text.assemble((f" {message} ", "cyan"), self._status)

    def _estimate_time_left(self) -> float | None:
        """Estimate the remaining wall time in seconds, or return None before any progress."""
        progress = self.run_state.progress
        done = progress - self._first_progress
        if self._first_event_at is None or done <= 0:
            return None
        return (self._now() - self._first_event_at) * (1 - progress) / done

    def _render_ticker(self, width: int, max_lines: int) -> list[RenderableType]:
        """Render the latest status messages in at most `max_lines` lines.

        Spare lines are used to wrap long messages, starting with the newest.
        """
        notes = list(self.run_state.notes)[-min(MAX_TICKER_NOTES, max_lines) :]
        lines: list[RenderableType] = []
        spare_lines = max_lines - len(notes)
        for note in reversed(notes):
            mark, style = TONE_STYLES[note.tone]
            start = Text.assemble((f" {format_seconds(note.t):>9} ", "dim"), (f"{mark} ", style))
            first, *rest = textwrap.wrap(
                format_note(note),
                max(8, width - start.cell_len),
                max_lines=1 + spare_lines,
                placeholder=" …",
                break_on_hyphens=False,
            ) or [""]
            spare_lines -= len(rest)
            parts = [start + first, *(Text(" " * start.cell_len + part) for part in rest)]
            lines[:0] = [Text.assemble(part, no_wrap=True, overflow="ellipsis") for part in parts]
        return lines


def choose_display(quiet: bool = False, console: Console | None = None) -> RunDisplay:
    """Choose the display: quiet if asked for, live if the terminal can show it, else plain.

    The live display needs a terminal with UTF-8 and at least 60 columns.
    """
    if quiet:
        return QuietDisplay()
    console = console or TerminalConsole()
    fits = (
        console.is_terminal
        and not console.is_dumb_terminal
        and console.encoding.startswith("utf")
        and console.width >= 60
    )
    return LiveDisplay(console) if fits else PlainDisplay()


def _render_activity(width: int) -> Text:
    """Render the progress of long work such as feature extraction, or else an empty line."""
    activities = list_progress()
    if stalled := [format_progress(one) for one in activities if one.stalled_seconds]:
        return Text(f" {'; '.join(stalled)}", "yellow", no_wrap=True, overflow="ellipsis")
    counted = [one for one in activities if one.total and one.title != ROUNDS_TITLE]
    if not (shown := select_activities_to_show(counted)):
        return Text("")
    progress = shown[-1]
    bar = _draw_progress_bar(progress.done / progress.total, width // 5)
    return Text.assemble(
        " ", bar, " ", format_progress(progress), no_wrap=True, overflow="ellipsis"
    )


def _draw_progress_bar(fraction: float, width: int) -> Text:
    full = int(fraction * width)
    return Text.assemble(("━" * full, "cyan"), ("━" * (width - full), "bright_black"))


def _justify_line(left: Text, right: Text, width: int) -> Text:
    """Place two texts at the ends of one line; `left` is cut if they do not fit."""
    left = left.copy()
    left.truncate(max(0, width - right.cell_len - 2), overflow="ellipsis")
    gap = max(1, width - left.cell_len - right.cell_len - 1)
    line = Text.assemble(left, " " * gap, right)
    line.no_wrap = True
    line.overflow = "ellipsis"
    return line
