"""Simulate a run that is interrupted and resumed."""

from pathlib import Path

import numpy as np

from p2pftl.core.events import Event
from p2pftl.simulation.checkpoint_store import Checkpoint, CheckpointHistory, CheckpointStore
from p2pftl.simulation.held_events import build_incident_events
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.scheduler import Scheduler
from tests.support.toys import Outcome, Toy, make_outcome


def simulate_with_restarts(
    run: Toy, folder: Path, steps: int, shuffle: int | None = None
) -> Outcome:
    """Run a toy, and start it anew from a checkpoint after every `steps` reports."""
    events: list[Event] = []
    history = CheckpointHistory(folder / "checkpoints")
    scripted = build_incident_events(run.simulated_network.timeline())
    while True:
        draw = None if shuffle is None else np.random.default_rng(shuffle + len(events))
        executor = LocalExecutor(shuffle=draw)
        checkpoint = history.load_newest()
        names = [name for name in run.names if checkpoint is None or name in checkpoint.files]
        first = executor.start_participants(
            run, [names], CheckpointStore(folder / "revival"), checkpoint
        )
        asked = iter(range(steps))
        scheduler = Scheduler(
            run.simulated_network,
            executor,
            first,
            scripted,
            pause_requested=lambda asked=asked: next(asked, None) is None,  # type: ignore[misc]
            saved=checkpoint.scheduler if checkpoint else None,
        )
        events += scheduler
        if not scheduler.paused:
            break
        target = history.create_folder()
        files = executor.save_checkpoint(target)
        history.commit(Checkpoint(target, files, scheduler.save_state()))
    return make_outcome(events, scheduler)
