"""Base class of the experiment trackers."""

import re
import time
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import yaml

from p2pftl.core.events import Event, RunFinished, SinkPolicy
from p2pftl.core.utils.optional import require_packages
from p2pftl.experiments.runner.run_folder import SCENARIO_FILE
from p2pftl.experiments.trackers.curves import CurveBuilder, CurvePoint

WRITE_SECONDS = 5.0  # how long points are buffered within a round
# Trackers receive only the numeric settings under these scenario keys, plus the strings in
# NAME_KEYS. Any other string, and anything else in `data`, may be a path or identify a patient.
TRACKED_KEYS = re.compile(
    r"(rounds|seed|topology|model|task|training|fine_tune|compute|transfer|knowledge"
    r"|aggregator|codec|algorithm"
    r"|partners|pace|mixing|cloud|links|stop|data\.(use|split|test|validation|size))(\.|$)"
)
NAME_KEYS = ("use", "backbone", "optimizer", "loss", "precision", "metric")

WritePoints = Callable[[Sequence[CurvePoint]], None]


@dataclass
class TrackedRun:
    """Metadata of a run that an experiment tracker receives.

    Attributes:
        settings: dotted key of the scenario -> value
        folder: the `sinks/` subfolder of the run
        status: status from the `RunFinished` event, once the run has ended
    """

    name: str
    scenario: str
    settings: Mapping[str, float | str]
    folder: Path
    status: str = "failed"


class Tracker(SinkPolicy):
    """Base class for sinks that log a run's learning curves to an experiment tracker."""

    package: ClassVar[str]

    @abstractmethod
    def start_run(self, run: TrackedRun) -> AbstractContextManager[WritePoints]:
        """Start logging a run to the tracker, replacing any earlier log of the same run."""

    @abstractmethod
    def format_viewer_command(self, folder: Path) -> str:
        """Return the shell command to view the logged run, given its `sinks` folder."""

    def check(self) -> None:
        """Check that the library is installed.

        Raises:
            UsageError: E620
        """
        require_packages(self.package, f"the sink {self.package}")

    @contextmanager
    def open(self, folder: Path) -> Iterator[Callable[[Event], None]]:
        """Open the tracker, and yield a callback that logs events (see `events.SinkPolicy`)."""
        run = read_tracked_run(folder)
        curves = CurveBuilder()
        points: list[CurvePoint] = []
        due = 0.0

        def log_event(event: Event) -> None:
            nonlocal due
            rounds = curves.complete_rounds
            points.extend(curves.add_event(event))
            if isinstance(event, RunFinished):
                run.status = event.status
            elif points and (curves.complete_rounds > rounds or time.monotonic() >= due):
                write_points(points)
                points.clear()
                due = time.monotonic() + WRITE_SECONDS

        with self.start_run(run) as write_points:
            yield log_event
            write_points(points)


def read_tracked_run(folder: Path) -> TrackedRun:
    """Read the run metadata that is safe to send to trackers, given the `sinks` folder."""
    run = folder.resolve().parent
    scenario = yaml.safe_load((run / SCENARIO_FILE).read_bytes())
    # the runs of a comparison are VARIANT/seed-N
    name = f"{run.parent.name}/{run.name}" if run.name.startswith("seed-") else run.name
    return TrackedRun(name, scenario["name"], dict(_select_settings(scenario)), run / folder.name)


def _select_settings(
    section: Mapping[str, object], prefix: str = ""
) -> Iterator[tuple[str, float | str]]:
    for key, value in section.items():
        name = f"{prefix}{key}"
        if isinstance(value, Mapping):
            yield from _select_settings(value, f"{name}.")
        elif TRACKED_KEYS.match(name) and re.fullmatch(r"[\w.-]+", name):
            if isinstance(value, int | float):
                yield name, value
            elif isinstance(value, str) and key in NAME_KEYS:
                # For custom code (FILE:CLASS@sha256:...), keep only the class name.
                yield name, value.partition("@sha256")[0].rpartition(":")[2]
