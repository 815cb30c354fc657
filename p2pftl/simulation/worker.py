"""Run a group of participants in one process, for the local or the Ray executor."""

import math
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any, Protocol, cast

from p2pftl.core import codes
from p2pftl.core.errors import DataError, P2pftlError, explain_out_of_memory
from p2pftl.core.params import Vector
from p2pftl.core.plugins.policy_files import locate_error
from p2pftl.core.utils.optional import suggest_install
from p2pftl.core.utils.progress import label_activities
from p2pftl.core.utils.state_codec import pack_state
from p2pftl.learning.interfaces import CurrentData, Task
from p2pftl.learning.torch_setup import use_threads
from p2pftl.simulation.checkpoint_store import CheckpointStore, read_state_file, write_state_file
from p2pftl.simulation.event_queue import MessageInTransit, StepResult
from p2pftl.simulation.participant import ParticipantCheckpoint, SimulatedParticipant
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.twin.cloud import Cloud
from p2pftl.twin.io import Peer
from p2pftl.twin.jobs import TrainingJob, run_stacked
from p2pftl.twin.security.keys import KeyStore, PrivateKeys
from p2pftl.twin.twin import Twin

MAX_STACKED_JOBS = 32  # their features are in memory together


class ParticipantBuilder(Protocol):
    """Factory of the participants of a simulated run."""

    @property
    def simulated_network(self) -> SimulatedNetwork: ...

    def __call__(self, name: str) -> Peer:
        """Build a participant in the process that will run it, with its studies and model."""
        ...

    def get_speed(self, name: str) -> float:
        """Return the compute speed of a participant relative to a nominal scanner."""
        ...


def split_private_keys(
    build: ParticipantBuilder,
) -> tuple[ParticipantBuilder, Mapping[str, PrivateKeys]]:
    """Split a participant builder into a shareable copy and its private keys.

    A builder with keys is a dataclass whose field `keys` is a `KeyStore`.
    """
    store: KeyStore | None = getattr(build, "keys", None)
    if store is None:
        return build, {}
    return replace(cast(Any, build), keys=replace(store, private={})), store.private


@dataclass(frozen=True)
class ModelQuery[T]:
    """A function to evaluate on a twin's models, inside the twin's process.

    Attributes:
        compute: called with the twin's task, a parameter vector and the twin's current data
        with_best: whether to evaluate the best model too, after the final model
    """

    compute: Callable[[Task, Vector, CurrentData], T]
    with_best: bool = True


AdvanceOrder = tuple[str, float]
"""Name of a participant, and the virtual time up to which it may advance."""


@dataclass(frozen=True)
class MemberCheckpoint:
    """The checkpoint of one participant in a worker.

    Attributes:
        revival: the state to restart from after a crash, None if no crash is scripted
        unsaved: number of rounds completed since that state was saved
    """

    member: ParticipantCheckpoint
    revival: bytes | None
    unsaved: int


class Worker:
    """Runs participants in one process and saves their states.

    A step ends when local training begins, before the training is computed. Its virtual end time is
    already known, so other participants can advance in the meantime. The training is computed by
    the next step at the latest.

    The state from which a participant restarts is saved every `store.every` rounds and when it
    finishes.

    Args:
        short_training_time: threshold in seconds. In synchronous runs, if training all members is
            estimated to take less, training is computed in the step that begins it. This needs one
            call per round instead of two, but reports the previous round later.
        can_die_alone: whether the run outlives this process. Otherwise only participants with a
            scripted crash can restart, and no other states are saved.
    """

    def __init__(
        self,
        build_participant: ParticipantBuilder,
        store: CheckpointStore,
        short_training_time: float = 0.0,
        *,
        can_die_alone: bool = True,
    ) -> None:
        self.build_participant = build_participant
        self.store = store
        self.short_training_time = short_training_time
        self.can_die_alone = can_die_alone
        self.members: dict[str, SimulatedParticipant] = {}
        self._unsaved: dict[str, int] = {}
        # training runs that are not computed yet: virtual time of their end, by participant
        self._started_trainings: dict[str, float] = {}
        self._training_times: dict[str, float] = {}  # seconds of the last one, by participant

    def inherit_from(self, previous: Worker | None) -> None:
        """Let the participant builder reuse the work of the previous pass in this process."""
        if previous is not None and hasattr(self.build_participant, "inherit_from"):
            self.build_participant.inherit_from(previous.build_participant)

    def add_private_keys(self, private: Mapping[str, PrivateKeys]) -> None:
        """Give the participant builder the private keys of this worker's participants."""
        if private:
            cast(Any, self.build_participant).keys.private.update(private)

    def _build(self, name: str) -> SimulatedParticipant:
        build = self.build_participant
        peer = build(name)
        self.store.load_dp_step_count(peer)
        member = SimulatedParticipant(peer, build.simulated_network, build.get_speed(name))
        self.store.load_releases(name, member.ledger)
        return member

    def start_participants(self, names: Iterable[str]) -> list[StepResult]:
        """Create and start the named participants, and return their first step results."""
        steps = []
        for name in names:
            self.members[name] = self._build(name)
            steps.append(self.members[name].start_peer(0.0))
            self._save_restart_state(name)
            self.store.save_ledger(name, self.members[name].ledger.content)
        return steps

    def _save_restart_state(self, name: str, state: bytes | None = None) -> None:
        """Save `state`, by default the present one, if the participant may have to restart."""
        member = self.members[name]
        if self.can_die_alone or member.simulated_network.crashes(name):
            self.store.save(name, state or member.peer.snapshot())

    def save_checkpoint(self, file: Path) -> dict[str, str]:
        """Write all participants' states to `file`, and map each participant to the file name.

        A participant's restart state is included only if it has a scripted crash.

        Raises:
            CheckpointError: E509, if the file cannot be written
        """
        content = {
            name: MemberCheckpoint(
                member=member.save_checkpoint(),
                revival=self.store.load(name) if member.simulated_network.crashes(name) else None,
                unsaved=self._unsaved.get(name, 0),
            )
            for name, member in self.members.items()
        }
        write_state_file(file, pack_state(content))
        return dict.fromkeys(content, file.name)

    def load_checkpoint(self, names: Iterable[str], files: Mapping[str, Path]) -> list[StepResult]:
        """Restore the given participants from a checkpoint, and return their first steps.

        Args:
            files: for each participant the file that `save_checkpoint` wrote, maybe in another
                worker

        Raises:
            CheckpointError: E501, E502, E505, if a state cannot be read or does not fit
        """
        names = list(names)
        steps = {}
        for file in dict.fromkeys(files[name] for name in names):
            members = {name: self._build(name) for name in names if files[name] == file}
            self.members.update(members)
            types = [kind for member in members.values() for kind in member.state_types]
            content = read_state_file(file, [MemberCheckpoint, *types], keys=members)
            for name in members:
                steps[name] = self._load_member(name, content.pop(name))
        return [steps[name] for name in names]

    def _load_member(self, name: str, saved: MemberCheckpoint) -> StepResult:
        member = self.members[name]
        step = member.load_checkpoint(saved.member)
        self._save_restart_state(name, saved.revival)
        self.store.save_ledger(name, member.ledger.content)
        self._unsaved[name] = saved.unsaved
        self._note_started_training(name)
        return step

    def advance(self, name: str, until: float) -> StepResult:
        """Advance `name` to the virtual time `until`, or until it next starts training."""
        if self._started_trainings.get(name, math.inf) < until:
            self.train_locally(name)
        step = self._advance(name, until)
        if step.round_done and not step.done and step.next_event_at < until:
            step = _join_steps(step, self._advance(name, until))
        twin = self._note_started_training(name)
        # Run a short training immediately, which saves a round trip to the scheduler.
        if (
            twin is not None
            and twin.settings.pace.lockstep
            and self._started_trainings[name] < until
            and self._training_times.get(name, math.inf) * len(self.members)
            < self.short_training_time
        ):
            self.train_locally(name)
            step = _join_steps(step, self._advance(name, until))
        return step

    def _note_started_training(self, name: str) -> Twin | None:
        """If a twin has started training, record when it will finish and return the twin."""
        member = self.members[name]
        if (ends_at := member.training_ends_at) is None:
            return None
        self._started_trainings[name] = ends_at
        return member.twin

    @property
    def next_participant_to_finish_training(self) -> str:
        """The participant whose pending training ends first in virtual time, or ""."""
        return min(
            self._started_trainings,
            key=lambda name: (self._started_trainings[name], name),
            default="",
        )

    def _advance(self, name: str, until: float) -> StepResult:
        member = self.members[name]
        ledger_before = member.ledger.content
        releases_before = member.ledger.releases
        with label_activities(name):
            step = member.advance(until)
        self.store.save_dp_step_count(
            member.peer, step.events
        )  # before the step's messages are sent
        if member.ledger.releases is not releases_before:
            self.store.save_releases(name, member.ledger)
        if member.ledger.content is not ledger_before:
            self.store.save_ledger(name, member.ledger.content)
        unsaved = self._unsaved.get(name, 0) + step.round_done
        if unsaved >= self.store.every or (unsaved and step.done):
            self._save_restart_state(name)
            unsaved = 0
        self._unsaved[name] = unsaved
        return step

    def train_locally(self, name: str) -> None:
        """Run a participant's pending local training, and any others that can share its stack."""
        started_at = time.monotonic()
        with label_activities(name):
            jobs = self._describe_stack(name)
            if jobs:
                for job, outcome in zip(jobs, run_stacked(jobs), strict=True):
                    self.members[job.twin].hand_in_training(outcome)
            else:
                self.members[name].compute_training()
        names = [job.twin for job in jobs] or [name]
        for one in names:
            del self._started_trainings[one]
            self._training_times[one] = (time.monotonic() - started_at) / len(names)

    def _describe_stack(self, name: str) -> list[TrainingJob]:
        """Return the job of `name` and of other twins that wait, or none if it cannot stack."""
        others = (other for other in self._started_trainings if other != name)
        jobs = []
        for one in (name, *islice(others, MAX_STACKED_JOBS - 1)):
            twin = self.members[one].twin if one in self.members else None
            job = twin.work.describe_training() if twin else None
            if job and job.can_stack:
                jobs.append(job)
            elif one == name:
                break
        return jobs

    def enqueue_message(self, envelope: MessageInTransit) -> None:
        """Queue a message for its receiver, which must be in this worker."""
        self.members[envelope.receiver].enqueue_message(envelope)

    def enqueue_messages(self, envelopes: Iterable[MessageInTransit]) -> None:
        """Pass messages to their receivers, except to those that have left this worker."""
        for envelope in envelopes:
            if envelope.receiver in self.members:
                self.enqueue_message(envelope)

    def restart_participant(self, name: str, incarnation: int, at: float) -> StepResult:
        """Restart a participant from its last saved state, and return its first step.

        Args:
            incarnation: the participant's new start number, higher than the previous one
            at: virtual time at which it continues

        Raises:
            CheckpointError: E501, E502, if the state cannot be read or does not fit
        """
        state = self.store.load(name)
        member = self._build(name)
        member.ledger.content = self.store.load_ledger(name)
        member.peer.restore(state, incarnation)
        self.members[name] = member
        self._started_trainings.pop(name, None)
        return member.start_peer(at)

    def end_after(self, names: Iterable[str], rounds: int) -> None:
        """Set the total number of rounds for the given participants."""
        for name in names:
            peer = self.members[name].peer
            assert isinstance(peer, Twin | Cloud)
            peer.end_after(rounds)

    def vector(self, name: str) -> Vector:
        """Return the current parameters of a twin.

        Raises:
            KeyError: if `name` is the cloud, which has no parameters
        """
        return self._get_twin(name).work.scored_model.vector

    def best_vector(self, name: str) -> Vector | None:
        """Return the parameters of a twin's best model, None if it has none."""
        return self._get_twin(name).model.best_vector

    def query_models[T](self, name: str, query: ModelQuery[T]) -> list[T]:
        """Evaluate `query` on the twin's final and best models."""
        return query_twin_models(self._get_twin(name), query)

    def _get_twin(self, name: str) -> Twin:
        twin = self.members[name].twin
        if twin is None:
            raise KeyError(name)
        return twin


def query_twin_models[T](twin: Twin, query: ModelQuery[T]) -> list[T]:
    """Evaluate `query` on a twin's final model and, if requested and available, its best."""
    last = twin.work.scored_model.vector
    best = twin.model.best_vector if query.with_best else None
    data = twin.get_data()
    with use_threads(twin.settings.threads):
        result = query.compute(twin.task, last, data)
        if best is None:
            return [result]
        return [result, result if (best == last).all() else query.compute(twin.task, best, data)]


def convert_error(subject: str, error: BaseException) -> P2pftlError:
    """Convert an exception to a P2pftlError with a code location but no patient data."""
    if isinstance(error, P2pftlError):
        return error
    if known := explain_out_of_memory(error):
        return known
    if isinstance(error, FileNotFoundError):
        problem = f"{subject}: a data file was not found"
        return DataError(codes.DATA_NOT_FOUND, problem, where=locate_error(error))
    return P2pftlError(
        codes.TWIN_FAILED,
        f"{subject} stopped: {type(error).__name__} at {locate_error(error)}",
        fix=suggest_install(error) or "run with --executor local to debug",
    )


def _join_steps(first: StepResult, second: StepResult) -> StepResult:
    """Merge two consecutive step results of a participant."""
    return replace(
        second,
        events=first.events + second.events,
        envelopes=first.envelopes + second.envelopes,
        round_done=first.round_done or second.round_done,
    )
