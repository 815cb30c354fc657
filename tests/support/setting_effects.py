"""Find out whether a setting changes a run, or is named in a note."""

import re
from dataclasses import fields
from pathlib import Path

from p2pftl.core import events
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.schema import Scenario
from p2pftl.simulation.held_events import build_incident_events
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.scheduler import Scheduler
from tests.support.toys import QuickStore


def list_keys(section: type) -> list[str]:
    return [item.name for item in fields(section) if item.metadata.get("key", True)]


def record_run(scenario: Scenario, folder: Path) -> list[events.Event]:
    """Return the participants' events, which include a hash of each final model."""
    plan = compile_plan(scenario).prepare_data()
    executor = LocalExecutor()
    factory = plan.make_participant_factory(None)
    first = executor.start_participants(factory, [plan.names], QuickStore(folder))
    return list(Scheduler(plan.simulated_network, executor, first, build_incident_events([])))


def is_noted(key: str, notes: list[str]) -> bool:
    """Return whether a note names a dotted key, or the section that contains it."""
    named = {name for note in notes for name in re.split(" ha(?:s|ve) ", note)[0].split(", ")}
    return key in named or key.split(".")[0] in named
