"""Show the progress of reading files, for commands that have no live view."""

from __future__ import annotations

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn

from p2pftl.reporting.report.terminal.console import TerminalConsole


class ProgressBar:
    """Transient progress bar on standard error, shown only if that is a terminal."""

    def __init__(self) -> None:
        console = TerminalConsole(stderr=True)
        columns = "{task.description}", BarColumn(), MofNCompleteColumn(), TimeRemainingColumn()
        self._bar = Progress(
            *columns, console=console, transient=True, disable=not console.is_terminal
        )
        self._task = self._bar.add_task("")

    def show_progress(self, task: str, done: int, total: int) -> None:
        """Show that `done` of `total` items are finished."""
        if not self._bar.live.is_started:
            self._bar.reset(self._task, description=task, total=total)
            self._bar.start()
        self._bar.update(self._task, completed=done)
        if done == total:
            self.close()

    def close(self) -> None:
        """Remove the bar, and show the cursor again."""
        if self._bar.live.is_started:
            self._bar.stop()
