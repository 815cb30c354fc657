"""Log the progress of an actor's participants for the Ray dashboard."""

import logging
import math
import sys
from collections.abc import Iterable

from p2pftl.core import events
from p2pftl.simulation.event_queue import StepResult
from p2pftl.simulation.held_events import build_incident_events
from p2pftl.topology.simulated_network import SimulatedNetwork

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


class SimulationLog:
    """The log of simulated participants. It adds their incidents, which they cannot report."""

    def __init__(self) -> None:
        self._incidents: dict[str, list[events.Event]] = {}

    def start(self, names: Iterable[str], network: SimulatedNetwork, since: float = 0.0) -> None:
        """Prepare to log the participants' incidents from the virtual time `since` on."""
        timeline = [incident for incident in network.timeline() if len(incident["twins"]) == 1]
        incidents = [one for one in build_incident_events(timeline) if one.t >= since]
        for name in names:
            self._incidents[name] = [one for one in incidents if one.twin == name]

    def log_step(self, step: StepResult, until: float) -> None:
        """Log a step that was allowed to advance to `until`, with the incidents that it reached."""
        last = max((event.t for event in step.events), default=0.0)
        pending = self._incidents[step.name]
        # An incident is logged when it begins, although an offline twin then has no events.
        idle_until = 0.0 if step.done else min(until, step.next_event_at)
        due = [one for one in pending if one.t <= last or one.t < idle_until]
        self._incidents[step.name] = [one for one in pending if one not in due]
        log_events(step.name, sorted([*due, *step.events], key=lambda event: event.t))


def _describe_event(event: events.Event) -> str:
    match event:
        case events.TwinReady():
            return f"ready with {event.train} training images"
        case events.Revived():
            return f"restarted after round {event.round}"
        case events.TrainingFinished() if event.steps:
            loss = f", loss {event.loss:.4f}" if event.loss and math.isfinite(event.loss) else ""
            return f"round {event.round + 1} trained on {event.samples} samples{loss}"
        case events.TrainingRejected() | events.UpdateWithheld():
            return f"round {event.round + 1} has no update: {event.reason}"
        case events.RoleChanged():
            return f"from round {event.round + 1} it {event.role} ({event.cause})".replace("_", " ")
        case events.IncidentBegan():
            return event.text
        case events.IncidentEnded():
            return f"the {event.kind} is over".replace("_", " ")
        case events.RoundDone():
            traffic = f"updates merged: {event.heard}, bytes sent: {event.bytes_sent:,}"
            return f"round {event.round + 1} done ({traffic})"
        case events.CloudMerged():
            return f"round {event.round + 1} done (updates merged: {len(event.twins)})"
        case events.TwinDone():
            return "finished"
    return ""
