"""Show the progress of a comparison: a live table on a terminal, else one line per run."""

import time
from collections.abc import Callable, Sequence

from rich.console import Console, RenderableType
from rich.live import Live

from p2pftl.experiments.comparison.process_pool import FinishedProcess
from p2pftl.experiments.comparison.run_matrix import RunSpec
from p2pftl.experiments.comparison.tuning import average_validation_scores
from p2pftl.experiments.runner.signals import block_signals
from p2pftl.reporting.report.terminal.console import TerminalConsole, make_rich_table
from p2pftl.reporting.results import table
from p2pftl.reporting.results.evaluation.headline import (
    read_headline_score,
)
from p2pftl.reporting.results.formatting import format_count, format_metric, format_wall_time

MAX_SEED_COLUMNS = 12
STATE_STYLES = {"done": "good", "kept": "", "degraded": "warn", "failed": "bad"}


class ComparisonProgress:
    """Progress display of a comparison.

    Args:
        specs: all runs, with the runs of source tasks first
        jobs: number of runs at a time, for the estimate of the time left
        split: data whose results are shown, "test" or "validation"
        console: console to print to; the terminal if not given
        now: clock in seconds
    """

    def __init__(
        self,
        specs: Sequence[RunSpec],
        jobs: int,
        split: str = "test",
        *,
        quiet: bool = False,
        console: Console | None = None,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self.specs = specs
        self.jobs = jobs
        self.quiet = quiet
        self.split = split
        self._now = now
        self.console = console or TerminalConsole()
        self._metric_titles: set[str] = set()
        self.run_states: dict[tuple[str, int, int], tuple[str, str]] = {}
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

    def mark_already_finished(self, spec: RunSpec) -> None:
        """Mark a run that an earlier call of the command has finished."""
        self._set_run_state(spec, "kept", self._format_result(spec))

    def __call__(self, running: Sequence[RunSpec], ended: FinishedProcess | None) -> None:
        """Update the display with the active runs and the result of a run that just ended."""
        now = self._now()
        self.running = {
            _get_run_key(spec): self.running.get(_get_run_key(spec), now) for spec in running
        }
        if ended is None:
            return
        state = ended.status
        self.durations.append(ended.seconds)
        self._set_run_state(ended.spec, state, self._format_result(ended.spec))
        name = ended.spec.title
        if self._live is None and not self.quiet:
            result = ended.reason
            if state != "failed":
                metric = f"{self.split} {self._name_metric(ended.spec)}"
                result = f"{metric} {self._format_result(ended.spec)}"
            self._print_line(
                f"[{len(self.run_states)}/{len(self.specs)}] {name}: {state}, {result},"
                f" {format_wall_time(ended.seconds)}"
            )
        elif self._live is not None and state == "failed":
            self._print_line(f"{name} failed: {ended.reason}")

    def __enter__(self) -> ComparisonProgress:
        kept = sum(state == "kept" for state, _ in self.run_states.values())
        if not self.quiet:
            finished = f", {kept} of them done before" if kept else ""
            runs = format_count(len(self.specs), "run")
            self._print_line(f"{runs}{finished}, {self.jobs} at a time")
        if self._live is not None:
            with block_signals():
                self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def _set_run_state(self, spec: RunSpec, state: str, text: str) -> None:
        self.run_states[_get_run_key(spec)] = state, text
        if state != "failed":
            self._metric_titles = self._metric_titles | {self._name_metric(spec)}

    def _print_line(self, text: str) -> None:
        self.console.print(text, soft_wrap=True)

    def _format_result(self, spec: RunSpec) -> str:
        run_summary = spec.summary
        if run_summary is None:
            return format_metric(None)
        if self.split == "validation":
            return format_metric(average_validation_scores(run_summary, run_summary["metric"]))
        return format_metric(read_headline_score(run_summary).value)

    def _name_metric(self, spec: RunSpec) -> str:
        if self.split == "test" and (run_summary := spec.summary):
            return read_headline_score(run_summary).metric.title
        return spec.scenario.all_metrics.leading.title

    def _render_table(self) -> RenderableType:
        columns = sorted({(spec.seed, spec.fold) for spec in self.specs})[:MAX_SEED_COLUMNS]
        titles = [f">fold {fold}" if fold else f">seed {seed}" for seed, fold in columns]
        left = len(self.specs) - len(self.run_states)
        time_left = ""
        if self.durations and left:
            mean = sum(self.durations) / len(self.durations)
            time_left = f", about {format_wall_time(mean * left / self.jobs)} left"
        caption = (
            f"{len(self.run_states)} of {format_count(len(self.specs), 'run')},"
            f" {format_wall_time(self._now() - self._start)}{time_left}; Ctrl-C stops, the same"
            " command continues"
        )
        metric = " or ".join(sorted(self._metric_titles)) or "score"
        headings = [f"{self.split} {metric}", *titles]
        rows = [
            [variant, *(self._render_cell((variant, *column)) for column in columns)]
            for variant in dict.fromkeys(spec.variant for spec in self.specs)
        ]
        return make_rich_table(table.Table(headings, rows, caption))

    def _render_cell(self, key: tuple[str, int, int]) -> table.Cell:
        if key in self.running:
            elapsed = format_wall_time(self._now() - self.running[key])
            return table.Cell(f"● {elapsed}", style="strong")
        state, text = self.run_states.get(key, ("", "·"))
        text = {"degraded": f"▲ {text}", "failed": "✖"}.get(state, text)
        return table.Cell(text, style=STATE_STYLES.get(state, "dim"))


def _get_run_key(spec: RunSpec) -> tuple[str, int, int]:
    return spec.variant, spec.seed, spec.fold
