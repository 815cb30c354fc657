"""Log a run to Weights & Biases (sink `wandb`)."""

import os
import shlex
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

from p2pftl.experiments.trackers.curves import CurvePoint
from p2pftl.experiments.trackers.tracker import TrackedRun, Tracker, WritePoints

# By default, wandb records the command line, console output, paths, code, packages and machine.
PRIVATE_SETTINGS: dict[str, Any] = {
    "console": "off",
    "disable_git": True,
    "disable_job_creation": True,
    "host": "p2pftl",
    "save_code": False,
    "silent": True,
    "x_disable_machine_info": True,
    "x_disable_meta": True,
    "x_disable_stats": True,
    "x_save_requirements": False,
}


@dataclass(frozen=True)
class WeightsAndBiases(Tracker):
    """Log learning curves and settings to sinks/wandb/ in the run folder, for `wandb sync`.

    Attributes:
        project: name of the Weights & Biases project. If empty, the scenario's name is used.
    """

    project: str = ""

    package = "wandb"

    @contextmanager
    def start_run(self, run: TrackedRun) -> Iterator[WritePoints]:
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
        import wandb

        def write_points(points: Sequence[CurvePoint]) -> None:
            # Log the round as a metric: wandb's step cannot decrease, but twins are in different
            # rounds.
            for step, group in groupby(points, lambda point: point.step):
                tracked.log({"round": step, **{name: value for name, _, value in group}})

        shutil.rmtree(run.folder / self.package, ignore_errors=True)
        tracked = wandb.init(
            mode="offline",
            dir=run.folder,
            project=self.project or run.scenario,
            name=run.name,
            config=dict(run.settings),
            reinit="create_new",
            settings=wandb.Settings(**PRIVATE_SETTINGS),
        )
        try:
            tracked.define_metric("*", step_metric="round")
            yield write_points
        finally:
            try:
                tracked.finish(exit_code=int(run.status not in ("done", "degraded")))
            finally:
                # A teardown at exit prints a traceback if scancel has ended the wandb service.
                # Keep the service only if the user, in a notebook, has another active run.
                if wandb.run is None:
                    wandb.teardown()

    def format_viewer_command(self, folder: Path) -> str:
        return shlex.join(["wandb", "sync", str(folder / self.package / "latest-run")])
