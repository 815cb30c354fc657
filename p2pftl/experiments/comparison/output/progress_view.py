"""Show the progress of a comparison: a live table on a terminal, else one line per run."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from rich.console import Console, RenderableType
from rich.live import Live

from p2pftl.core.metrics import MetricSet
from p2pftl.experiments.comparison.process_pool import FinishedProcess
from p2pftl.experiments.comparison.run_matrix import RunSpec
from p2pftl.experiments.comparison.tuning import average_validation_scores
from p2pftl.experiments.runner.signals import block_signals
from p2pftl.reporting.report.terminal.console import TerminalConsole, make_rich_table
from p2pftl.reporting.results import table
from p2pftl.reporting.results.formatting import format_count, format_metric, format_wall_time

MAX_SEED_COLUMNS = 12
STATE_STYLES = {"done": "good", "kept": "", "degraded": "warn", "failed": "bad"}


class ComparisonProgress:
    """Progress display of a comparison.

    Args:
        cells: all runs; those of source tasks come first
        jobs: number of runs at a time, for the estimate of the time left
        split: data whose results are shown, "test" or "validation"
        console: console to print to; the terminal if not given
        now: clock in seconds
    """

    def __init__(
        self,
        cells: Sequence[RunSpec],
        jobs: int,
        split: str = "test",
        *,
        quiet: bool = False,
        console: Console | None = None,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self.cells = cells
        self.jobs = jobs
        self.quiet = quiet
        self.split = split
        self._now = now
        self.console = console or TerminalConsole()
        # the last cell, since source tasks may have another metric
        self.headline_metric = cells[-1].scenario.measured.leading if cells else MetricSet().leading
        self.cell_states: dict[tuple[str, int, int], tuple[str, str]] = {}
        self.running: dict[tuple[str, int, int], float] = {}
        self.durations: list[float] = []
        self._start = now()
        self._live: Live | None = None
        is_utf8 = (self.console.encoding or "").lower().startswith("utf")
        if self.console.is_terminal and is_utf8 and not quiet:
            self._live = Live(
                console=self.console,
                get_renderable=self._render_table,
                refresh_per_second=4,
                transient=True,
            )

    def mark_finished_before(self, cell: RunSpec) -> None:
        """Mark a run that an earlier call of the command has finished."""
        self._set_cell_state(cell, "kept", self._format_result(cell))

    def __call__(self, running: Sequence[RunSpec], ended: FinishedProcess | None) -> None:
        """Update the running cells, and the result of a process that has ended."""
        now = self._now()
        self.running = {
            _get_cell_key(cell): self.running.get(_get_cell_key(cell), now) for cell in running
        }
        if ended is None:
            return
        state = ended.status
        self.durations.append(ended.seconds)
        self._set_cell_state(ended.cell, state, self._format_result(ended.cell))
        name = ended.cell.title
        if self._live is None and not self.quiet:
            result = ended.reason
            if state != "failed":
                metric = f"{self.split} {ended.cell.scenario.measured.leading.title}"
                result = f"{metric} {self._format_result(ended.cell)}"
            self._print_line(
                f"[{len(self.cell_states)}/{len(self.cells)}] {name}: {state}, {result},"
                f" {format_wall_time(ended.seconds)}"
            )
        elif self._live is not None and state == "failed":
            self._print_line(f"{name} failed: {ended.reason}")

    def __enter__(self) -> ComparisonProgress:
        kept = sum(state == "kept" for state, _ in self.cell_states.values())
        if not self.quiet:
            finished = f", {kept} of them done before" if kept else ""
            runs = format_count(len(self.cells), "run")
            self._print_line(f"{runs}{finished}, {self.jobs} at a time")
        if self._live is not None:
            with block_signals():
                self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def _set_cell_state(self, cell: RunSpec, state: str, text: str) -> None:
        self.cell_states[_get_cell_key(cell)] = state, text

    def _print_line(self, text: str) -> None:
        self.console.print(text, soft_wrap=True)

    def _format_result(self, cell: RunSpec) -> str:
        run_summary = cell.summary
        if run_summary is None:
            return format_metric(None)
        if self.split == "validation":
            return format_metric(average_validation_scores(run_summary, run_summary["metric"]))
        return format_metric(run_summary["mean"].get(run_summary["metric"]))

    def _render_table(self) -> RenderableType:
        columns = sorted({(cell.seed, cell.fold) for cell in self.cells})[:MAX_SEED_COLUMNS]
        titles = [f">fold {fold}" if fold else f">seed {seed}" for seed, fold in columns]
        left = len(self.cells) - len(self.cell_states)
        time_left = ""
        if self.durations and left:
            mean = sum(self.durations) / len(self.durations)
            time_left = f", about {format_wall_time(mean * left / self.jobs)} left"
        caption = (
            f"{len(self.cell_states)} of {format_count(len(self.cells), 'run')},"
            f" {format_wall_time(self._now() - self._start)}{time_left}; Ctrl-C stops, the same"
            " command continues"
        )
        headings = [f"{self.split} {self.headline_metric.title}", *titles]
        rows = [
            [variant, *(self._render_cell((variant, *column)) for column in columns)]
            for variant in dict.fromkeys(cell.variant for cell in self.cells)
        ]
        return make_rich_table(table.Table(headings, rows, caption))

    def _render_cell(self, key: tuple[str, int, int]) -> table.Cell:
        if key in self.running:
            elapsed = format_wall_time(self._now() - self.running[key])
            return table.Cell(f"● {elapsed}", style="strong")
        state, text = self.cell_states.get(key, ("", "·"))
        text = {"degraded": f"▲ {text}", "failed": "✖"}.get(state, text)
        return table.Cell(text, style=STATE_STYLES.get(state, "dim"))


def _get_cell_key(cell: RunSpec) -> tuple[str, int, int]:
    return cell.variant, cell.seed, cell.fold
