"""Runs a drawn scenario in virtual time, and checks what must hold in any run."""

import math
import tempfile
import traceback
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice, zip_longest
from pathlib import Path

import numpy as np

from p2pftl.core.events import Event
from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.runner.early_stopping import EarlyStopping
from p2pftl.learning.privacy.ledger import LedgerContent
from p2pftl.simulation.checkpoint_store import Checkpoint, CheckpointStore
from p2pftl.simulation.held_events import MAX_HELD_EVENTS, build_incident_events
from p2pftl.simulation.scheduler import Scheduler
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.twin.io import Peer
from p2pftl.twin.twin import Twin
from tests.fault_simulator.invariants import check_events
from tests.fault_simulator.mass import sum_mass
from tests.fault_simulator.merges import MergeLog
from tests.fault_simulator.recovery import MEMORY_FOLDER, check_recovery
from tests.fault_simulator.scenario import FaultScenario, draw_scenario
from tests.fault_simulator.secure_sums import SumLog
from tests.fault_simulator.swarm import SimulatedProcesses
from tests.fault_simulator.trees import TreeLog
from tests.fault_simulator.violation import InvariantViolation
from tests.support.toys import Outcome, Toy

SHOWN_EVENTS = 20


@dataclass(frozen=True)
class MemoryStore(CheckpointStore):
    """Keeps the states from which participants are revived in memory."""

    states: dict[str, bytes] = field(default_factory=dict)
    ledgers: dict[str, LedgerContent] = field(default_factory=dict)

    def save_ledger(self, name: str, content: LedgerContent) -> None:
        self.ledgers[name] = content

    def load_ledger(self, name: str) -> LedgerContent:
        return self.ledgers[name]

    def save(self, name: str, state: bytes | memoryview) -> None:
        self.states[name] = bytes(state)

    def load(self, name: str) -> bytes:
        return self.states[name]


@dataclass(frozen=True)
class WatchedBuilder:
    """Builds the participants of a toy, and lets a log watch each twin."""

    toy: Toy
    logs: dict[str, MergeLog]
    trees: TreeLog
    sums: SumLog

    @property
    def simulated_network(self) -> SimulatedNetwork:
        return self.toy.simulated_network

    def get_speed(self, name: str) -> float:
        return self.toy.get_speed(name)

    def __call__(self, name: str) -> Peer:
        peer = self.toy(name)
        if isinstance(peer, Twin):
            self.logs.setdefault(name, MergeLog(peer)).watch(peer)
            self.trees.watch(peer)
            self.sums.watch(peer)
        return peer


class Simulation:
    """One run of a scenario.

    Args:
        scenario: the scenario
        order: seed of the order in which processes work, send, report and die; not 0: participants
            far ahead have to wait for the others, too
        restarts: how often the whole run is killed and continues from a checkpoint

    Attributes:
        events: events so far
    """

    def __init__(self, scenario: FaultScenario, order: int = 0, *, restarts: int = 0) -> None:
        self.scenario = scenario
        self.restarts = restarts
        self.events: list[Event] = []
        self._max_held_events = 10 if order else MAX_HELD_EVENTS
        self._generator = make_generator(scenario.seed, "order", order)
        self._deaths = scenario.deaths
        self._logs: dict[str, MergeLog] = {}
        self._trees, self._sums = TreeLog(), SumLog()
        self._swarm: SimulatedProcesses
        self._scheduler: Scheduler
        self._early_stopping: EarlyStopping | None = None

    def run(self) -> Outcome:
        """Run the scenario to its end.

        Raises:
            InvariantViolation: something happened that must not happen in any run
        """
        self._start(None)
        for _ in range(self.restarts):
            folder = MEMORY_FOLDER if MEMORY_FOLDER.is_dir() else None
            with tempfile.TemporaryDirectory(dir=folder) as checkpoint_folder:
                self._restart(Path(checkpoint_folder))
        self._advance()
        self._check_mass()
        vectors = {
            name: self._swarm.vector(name)
            for name in self.scenario.toy.settings.everyone
            if not self._scheduler.participants[name].lost
        }
        outcome = Outcome(self.events, vectors, self._scheduler.degraded)
        check_events(outcome, self.scenario)
        return outcome

    def _start(self, checkpoint: Checkpoint | None) -> None:
        """Start all processes, from the beginning or from a checkpoint."""
        toy = self.scenario.toy
        self._swarm = SimulatedProcesses(self._generator, self._deaths, self.scenario.unrevivable)
        first_steps = self._swarm.start_participants(
            WatchedBuilder(toy, self._logs, self._trees, self._sums),
            [(name,) for name in checkpoint.files] if checkpoint else self.scenario.processes,
            MemoryStore(Path(), self.scenario.saved_every),
            checkpoint,
        )
        self._scheduler = Scheduler(
            toy.simulated_network,
            self._swarm,
            first_steps,
            build_incident_events(toy.simulated_network.timeline()),
            max_held=self._max_held_events,
            pause_every=toy.settings.evaluate / 2 if self.scenario.stop else math.inf,
            saved=checkpoint.scheduler if checkpoint else None,
        )
        if self.scenario.stop:
            self._early_stopping = EarlyStopping(self.scenario.stop, toy.settings)
            for event in self.events:
                self._early_stopping(event)

    def _restart(self, folder: Path) -> None:
        """Save a checkpoint, kill all processes some time later, and continue from it."""
        reports = iter(range(int(self._generator.integers(100))))
        self._scheduler.pause_requested = lambda: next(reports, None) is None
        self._advance()
        self._scheduler.pause_requested = lambda: False
        if not self._scheduler.paused:  # the run has ended before
            return
        files = self._swarm.save_checkpoint(folder)
        checkpoint = Checkpoint(folder, files, self._scheduler.save_state())
        events, logs = list(self.events), {name: log.copy() for name, log in self._logs.items()}
        sums = self._sums.save()
        self._record(islice(self._scheduler, int(self._generator.integers(50))))
        self._sums.restore(sums)
        self.events, self._logs, self._deaths = events, logs, self._swarm.deaths
        self._start(checkpoint)

    def _advance(self) -> None:
        """Go on until the run ends or a pause was requested."""
        while True:
            self._record(self._scheduler)
            if not self._scheduler.paused:
                return
            if self._early_stopping and (
                end := self._early_stopping.stop_if_patience_exhausted(self._scheduler)
            ):
                self._record([end])
            if self._scheduler.pause_requested():
                return

    def _record(self, new_events: Iterable[Event]) -> None:
        for event in new_events:
            self.events.append(event)
            if self._early_stopping:
                self._early_stopping(event)
            if len(self.events) % 50 == 0:
                self._check_mass()

    def _check_mass(self) -> None:
        """Check that push-sum loses no mass."""
        if not self.scenario.conserves_mass:
            return
        mass, weighted = sum_mass(self._logs, self._swarm.list_envelopes())
        twins = len(self._logs)
        if abs(mass - twins) > 1e-9 * twins:
            raise InvariantViolation(f"the push-sum mass of {twins} twins is {mass}")
        if self.scenario.conserves_mean:
            starts = [log.twin.model.delta.initial for log in self._logs.values()]
            if not np.allclose(weighted, np.sum(starts, 0, np.float64), atol=1e-4 * twins):
                raise InvariantViolation("push-sum has changed the mean of all models")


@dataclass(frozen=True)
class Failure:
    """An invariant that did not hold, or an error.

    Attributes:
        seed: seed of the scenario
        problem: what happened
        events: the last events before it
    """

    seed: int
    problem: str
    events: tuple[str, ...] = ()


def check_seed(seed: int) -> Failure | None:
    """Run the scenario of `seed`; return None if all invariants hold.

    If everything in it is scripted, it runs again in another order, with restarts from checkpoints,
    and must give the same events and models.
    """
    scenario = draw_scenario(seed)
    restarts = 1 + seed % 2
    simulation = Simulation(scenario, restarts=restarts if scenario.deaths else 0)
    try:
        outcome = simulation.run()
        if not scenario.deaths:
            simulation = Simulation(scenario, 1, restarts=restarts)
            _compare_outcomes(outcome, simulation.run())
    except Exception as error:
        events = tuple(map(str, simulation.events[-SHOWN_EVENTS:]))
        return Failure(seed, _describe_error(error), events)
    try:
        check_recovery(scenario)
    except Exception as error:  # its runs are others, so the events above would mislead
        return Failure(seed, _describe_error(error))
    return None


def _compare_outcomes(first: Outcome, second: Outcome) -> None:
    for before, after in zip_longest(first.events, second.events):
        if before != after:
            raise InvariantViolation(f"another order gives {after} instead of {before}")
    if first.digest != second.digest:
        raise InvariantViolation("another order gives other models")


def _describe_error(error: Exception) -> str:
    """Return the message of an error; if it is no violation, also where it was raised."""
    if isinstance(error, InvariantViolation):
        return str(error)
    frame = traceback.extract_tb(error.__traceback__)[-1]
    place = f"{Path(frame.filename).name}:{frame.lineno}"
    return f"{type(error).__name__} at {place}: {error or frame.line}"
