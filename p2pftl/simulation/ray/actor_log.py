"""Log the progress of an actor's participants for the Ray dashboard."""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Iterable

from p2pftl.core import events

logger = logging.getLogger(__name__)


def open_actor_log() -> None:
    """Direct the actor's log to stderr, which the Ray dashboard shows first."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(logging.Formatter("%(asctime)s %(message)s", "%H:%M:%S"))
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    logger.propagate = False


def log_events(name: str, step_events: Iterable[events.Event]) -> None:
    """Log the progress of a participant. Rounds count from 1, as in the terminal."""
    for event in step_events:
        if text := _describe_event(event):
            logger.info("%s at %.1f s: %s", name, event.t, text)


def _describe_event(event: events.Event) -> str:
    match event:
        case events.TwinReady():
            return f"ready with {event.train} training images"
        case events.Revived():
            return f"restarted after round {event.round}"
        case events.TrainingFinished() if event.steps:
            loss = f", loss {event.loss:.4f}" if math.isfinite(event.loss) else ""
            return f"round {event.round + 1} trained on {event.samples} samples{loss}"
        case events.TrainingRejected() | events.UpdateWithheld():
            return f"round {event.round + 1} has no update: {event.reason}"
        case events.RoundDone():
            traffic = f"updates merged: {event.heard}, bytes sent: {event.bytes_sent:,}"
            return f"round {event.round + 1} done ({traffic})"
        case events.CloudMerged():
            return f"round {event.round + 1} done (updates merged: {len(event.twins)})"
        case events.TwinDone():
            return "finished"
    return ""
