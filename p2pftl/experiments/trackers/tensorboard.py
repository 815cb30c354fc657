"""Log a run to TensorBoard (sink `tensorboard`)."""

import shlex
import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pftl.experiments.trackers.curves import CurvePoint
from p2pftl.experiments.trackers.tracker import TrackedRun, Tracker, WritePoints


@dataclass(frozen=True)
class TensorBoard(Tracker):
    """Log learning curves and settings to sinks/tensorboard/ in the run folder."""

    package = "tensorboard"

    @contextmanager
    def start_run(self, run: TrackedRun) -> Iterator[WritePoints]:
        from torch.utils import tensorboard

        def write_points(points: Sequence[CurvePoint]) -> None:
            for name, step, value in points:
                writer.add_scalar(name, value, step)
            writer.flush()

        library: Any = tensorboard  # it has no types
        shutil.rmtree(run.folder / self.package, ignore_errors=True)
        with closing(library.SummaryWriter(run.folder / self.package)) as writer:
            lines = [f"    {key}: {value}" for key, value in run.settings.items()]
            writer.add_text("settings", "\n".join(lines))
            yield write_points

    def format_viewer_command(self, folder: Path) -> str:
        return shlex.join(["tensorboard", "--logdir", str(folder / self.package)])
