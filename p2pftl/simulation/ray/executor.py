"""Run the participants as Ray actors, one for each worker group.

Messages go directly from actor to actor, and actors never wait for each other. The driver sees only
message metadata and delivery confirmations. It keeps one long-polling call (`advance_and_report`)
open per actor, which carries advance requests in and batched reports out. The number of calls thus
grows with elapsed time, not with the number of twins.

Ray's automatic restarts are disabled, because they would silently reset an actor's state. The
scheduler instead restarts the participants in a new actor from their last saved states.
"""

import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import ray

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, P2pftlError, UsageError
from p2pftl.core.params import Vector
from p2pftl.core.utils.resources import Gpu
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.learning.config import DeviceChoice
from p2pftl.simulation.checkpoint_store import Checkpoint, CheckpointStore
from p2pftl.simulation.event_queue import StepResult
from p2pftl.simulation.interfaces import (
    ExecutorReport,
    MessageDelivered,
    ParticipantAdvanced,
    ParticipantsDied,
)
from p2pftl.simulation.ray.actor_pool import ACTOR_START_TIMEOUT, ActorRegistry
from p2pftl.simulation.ray.cluster import RayCluster
from p2pftl.simulation.ray.failures import (
    ActorLost,
    ActorOutOfMemory,
    ActorUnplaced,
    classify_ray_errors,
)
from p2pftl.simulation.ray.machine_checks import check_machines, name_machine_in_error
from p2pftl.simulation.ray.placement import split_by_data_location
from p2pftl.simulation.ray.reports import ActorFailure, MessageId, RoutingUpdate, StepReports
from p2pftl.simulation.ray.reservation import Reservation
from p2pftl.simulation.ray.user_objects import send_user_code_by_value
from p2pftl.simulation.ray.watchdog import ActorWatchdog
from p2pftl.simulation.worker import (
    AdvanceOrder,
    ModelQuery,
    ParticipantBuilder,
    Worker,
    split_private_keys,
)
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.security.keys import PrivateKeys

MAX_START_ATTEMPTS = 3  # for an actor that dies before its first round
MESSAGE_TIMEOUT = 600.0  # seconds without any report, after which messages in flight count as lost
type FirstStepsRef = ray.ObjectRef[list[StepResult] | ActorFailure]


class RayExecutor:
    """Executor that runs the participants as Ray actors.

    Args:
        run: identifier of the run, Ray's namespace for the names of the actors
        address: address of a Ray cluster; None starts one on this machine
        device: whether the actors use the GPUs of the cluster
        raise_if_stopped: see `RayCluster.connect` and `Reservation`

    Raises:
        UsageError: E604 if the cluster cannot be reached, E613 if an object cannot be serialised
    """

    def __init__(
        self,
        *,
        run: str,
        address: str | None = None,
        notice: Callable[[str], None] = lambda text: None,
        device: DeviceChoice = "auto",
        raise_if_stopped: Callable[[], None] = lambda: None,
    ) -> None:
        self.cluster = RayCluster(address, run, notice)
        self.notice = notice
        self.device = device
        reservation = Reservation(self.cluster, device, raise_if_stopped)
        self._actors = ActorRegistry(self.cluster, reservation)
        self._actor_numbers: dict[str, int] = {}
        self._run = 0  # number of calls of `start_participants`
        self._worker_arguments: tuple[object, ...] = ()  # references to builder and store
        self._private_keys: Mapping[str, PrivateKeys] = {}
        self._moved: list[str] = []  # participants that got another actor since the start
        self._orders: dict[int, list[AdvanceOrder]] = {}
        self._awaited: dict[ray.ObjectRef[StepReports], int] = {}  # -> actor number
        self._reports: list[ExecutorReport] = []
        self._in_flight: dict[MessageId, str] = {}  # message -> receiver
        # messages that arrived before their sender reported them
        self._delivered_early: set[MessageId] = set()
        # dead participant -> actor in which to restart it, None if none could be started
        self._replacements: dict[str, int | None] = {}
        self._unfinished: set[str] = set()  # twins with rounds to do
        with contextlib.ExitStack() as stack:
            stack.enter_context(send_user_code_by_value())
            self.cluster.connect(raise_if_stopped)
            self._serialisation = stack.pop_all()
        self._watchdog = ActorWatchdog(self._actors)

    def reserve(
        self, processes: int, backbone_bytes: int = 0, threads: int = 1
    ) -> tuple[int, Sequence[Gpu]]:
        """Reserve free cores and GPUs for up to `processes` actors, and return them.

        This waits, and says so, while the cluster has none. Starting the actors frees the rest.

        Args:
            backbone_bytes: size of the pretrained weights that each actor holds
            threads: number of threads, and so of cores, with which each actor computes

        Raises:
            UsageError: E611, if the device is "cuda" and the cluster has cores, but no GPU
        """
        self._actors.backbone_bytes = backbone_bytes
        reservation = self._actors.reservation
        reservation.threads = threads
        reservation.acquire(processes)
        return int(sum(one.cores for one in reservation.list_machines())), reservation.gpus

    def get_process_id(self, name: str) -> int:
        """Return the process id of a participant's actor on its machine."""
        return self._actors.get_actor_location(self._actor_numbers[name]).pid

    def get_machine_id(self, name: str) -> str:
        """Return Ray's id of the machine where a participant's actor runs."""
        return self._actors.get_actor_location(self._actor_numbers[name]).ray_machine

    def start_torch_import(self, worker_groups: Sequence[Sequence[str]]) -> None:
        """Start the actors early, so that they import PyTorch while the run is planned."""
        self._assign_actors(split_by_data_location(worker_groups, self.cluster.machines()))
        for number in sorted(set(self._actor_numbers.values())):  # the cloud scores its model too
            self._actors[number].actor.import_torch.remote()

    def run_with_torch[T](self, function: Callable[[], T]) -> T:
        """Call `function` in an actor that `start_torch_import` started, if there is one."""
        name = next((name for name in self._actor_numbers if name != CLOUD), None)
        if name is None:
            return function()
        if not self._run:
            self.notice("importing torch")
        while True:
            number = self._actor_numbers[name]
            answer = self._actors[number].actor.call_in_worker_thread.remote(function)
            try:
                result: T = self._get_result_of(number, answer)
            except ActorLost as error:
                self._restart_actor(number, "importing torch", error)
            else:
                return result

    def start_participants(
        self,
        build_participant: ParticipantBuilder,
        worker_groups: Sequence[Sequence[str]],
        store: CheckpointStore,
        checkpoint: Checkpoint | None = None,
    ) -> list[StepResult]:
        """Start one actor for each worker group (see `Executor.start_participants`).

        Responsive actors from an earlier call are reused.

        Raises:
            UsageError: E610 if an actor does not start
        """
        self._run += 1
        self._orders = {}
        self._reports = []
        self._moved = []
        self._in_flight = {}
        self._delivered_early = set()
        self._replacements = {}
        if checkpoint is not None:  # an actor works in the folder where Ray was started
            checkpoint = replace(checkpoint, folder=checkpoint.folder.absolute())
        worker_groups = split_by_data_location(worker_groups, self.cluster.machines())
        # All actors share the builder, but each gets only its own participants' private keys.
        build_participant, self._private_keys = split_private_keys(build_participant)
        if self._run == 1:  # later starts, such as those of baselines, reuse the actors
            self.notice(f"starting {format_count(len(worker_groups), 'actor')}")
        with classify_ray_errors():
            self._worker_arguments = ray.put(build_participant), ray.put(store)
        numbers = self._assign_actors(worker_groups)
        if self._run == 1 and len(self.cluster.machines()) > 1:
            check_machines(self._actors, store.folder, self._make_trial(build_participant, store))
        handles = {number: self._actors[number].actor for number in numbers}
        moves = ray.put(RoutingUpdate(0, handles, dict(self._actor_numbers)))

        def begin(group: Sequence[str]) -> FirstStepsRef:
            number = self._actor_numbers[group[0]]
            self._actors[number].known_version = 0
            ref: FirstStepsRef = self._actors[number].actor.start_participants.remote(
                self._run, number, *self._list_arguments(group), list(group), moves, checkpoint
            )
            return ref

        # Collect the first steps, restarting actors that die while loading their data.
        starting = {begin(group): group for group in worker_groups}
        steps: dict[str, list[StepResult]] = {}  # by the first name of the group
        while starting:
            [done] = self.cluster.wait(starting)
            group = starting.pop(done)
            number = self._actor_numbers[group[0]]
            try:
                steps[group[0]] = self._get_result_of(number, done)
            except ActorLost as error:
                self._restart_actor(number, "reading its studies", error)
                starting[begin(group)] = group
        if self._run == 1:  # later starts find the actors running, and take a moment
            self.notice("the actors are ready")
        first_steps = [step for group in worker_groups for step in steps[group[0]]]
        self._unfinished = {step.name for step in first_steps if not step.done} - {CLOUD}
        return first_steps

    def check_alive(self) -> None:
        self.cluster.check_alive()

    def stop(self) -> None:
        """Stop the actors and any private cluster, and remove the temporary files.

        If this was interrupted, a second call ends them by force.
        """
        records = self._actors.actors
        self._actors.actors = {}
        self._actor_numbers = {}
        self._watchdog.stop()
        self._serialisation.close()
        try:
            with contextlib.suppress(Exception):
                self.cluster.check_alive()  # `ray.kill` would wait for a dead GCS server
                for record in records.values():
                    ray.kill(record.actor)
        finally:
            self.cluster.stop()

    def _make_trial(
        self, build_participant: ParticipantBuilder, store: CheckpointStore
    ) -> Callable[[], None] | None:
        """Return a function that builds a twin which may run on any machine, if there is one."""
        if self.device == "cuda":  # the run holds no GPU on an idle machine
            return None
        for name, number in self._actor_numbers.items():
            if name != CLOUD and not self._actors[number].placement.is_bound:
                keys = {name: self._private_keys[name]} if self._private_keys else {}
                return partial(_build_and_discard, build_participant, store, keys, name)
        return None

    def _assign_actors(self, worker_groups: Sequence[Sequence[str]]) -> list[int]:
        """Assign an actor to each worker group, and return their numbers."""
        numbers = self._actors.assign_workers(worker_groups, self._actor_numbers)
        for number in numbers:
            self._actors[number].deaths = 0  # of an earlier start
        # Reused actors still have an `advance_and_report` call open from the earlier start.
        self._awaited = {ref: number for ref, number in self._awaited.items() if number in numbers}
        self._actor_numbers = {
            name: number
            for group, number in zip(worker_groups, numbers, strict=True)
            for name in group
        }
        return numbers

    def _restart_actor(self, number: int, activity: str, error: ActorLost) -> None:
        """Restart an actor that died before its first round.

        Args:
            activity: description of the actor's work, for the error message
            error: the error of the failed call

        Raises:
            UsageError: E610 if the actor dies repeatedly, E622 if that is for lack of memory
        """
        names = self._list_names(number)
        record = self._actors[number]
        again = record.deaths + 1 < MAX_START_ATTEMPTS
        replacement = self._actors.restart_actor(names, record) if again else None
        if replacement is None:
            times = f", {record.deaths + 1} times" if record.deaths else ""
            raise _explain_deaths(names, activity + times, error) from None
        self.notice(f"the process of {names[0]} died while {activity}: starting it again")
        self._forget_actor(number, [])
        self._actors.kill_actor(number)
        self._actor_numbers |= dict.fromkeys(names, replacement)
        self._moved += names

    def _get_result[T](self, ref: ray.ObjectRef[T | ActorFailure]) -> T:
        """Return the result of an actor call, raising the error if it is an `ActorFailure`.

        The call may take any time. The watchdog ends an actor that is frozen.
        """
        result = self.cluster.get(ref)
        if isinstance(result, ActorFailure):
            raise result.error
        return result

    def _get_result_of[T](self, number: int, ref: ray.ObjectRef[T | ActorFailure]) -> T:
        """Return a result like `_get_result`, but name the actor's machine if it lacks a file."""
        try:
            return self._get_result(ref)
        except P2pftlError as error:
            raise name_machine_in_error(error, self._actors, number) from None

    def _list_arguments(self, names: Sequence[str]) -> tuple[object, ...]:
        """Return the builder, checkpoint store and private keys to pass to an actor."""
        keys = self._private_keys
        return *self._worker_arguments, {name: keys[name] for name in names if name in keys}

    def _list_names(self, number: int) -> list[str]:
        """Return the participants in an actor, sorted."""
        return sorted(name for name, actor in self._actor_numbers.items() if actor == number)

    def _forget_actor(self, number: int, names: Collection[str]) -> None:
        """Discard a dead actor's pending calls and requests, and report its lost messages.

        In-flight messages to the participants `names` are lost. Messages from them are lost unless
        they have already arrived.
        """
        self._awaited = {ref: other for ref, other in self._awaited.items() if other != number}
        self._orders.pop(number, None)
        self._report_lost([key for key, receiver in self._in_flight.items() if receiver in names])
        self._find_lost_messages({key for key in self._in_flight if key[0] in names})
        self._delivered_early = {key for key in self._delivered_early if key[0] not in names}

    def _find_lost_messages(self, message_ids: Collection[MessageId]) -> None:
        """Ask the receivers' actors which messages arrived, and report the rest as lost."""
        groups: dict[int, list[MessageId]] = {}
        for envelope_id in sorted(message_ids):
            number = self._actor_numbers.get(self._in_flight[envelope_id], -1)
            groups.setdefault(number, []).append(envelope_id)
        for number, group in groups.items():
            try:
                ref = self._actors[number].actor.find_received_messages.remote(group)
                received = set(self.cluster.get(ref))
            except KeyError, ActorLost:  # the receiver is dead too, as the next poll will show
                received = set()
            self._report_lost([key for key in group if key not in received])

    def _report_lost(self, message_ids: Iterable[MessageId]) -> None:
        for envelope_id in message_ids:
            receiver = self._in_flight.pop(envelope_id)
            self._reports.append(MessageDelivered(receiver, envelope_id, lost=True))

    # ------------------------------------------------------------------ running

    def advance(self, name: str, until: float) -> None:
        self._orders.setdefault(self._actor_numbers[name], []).append((name, until))

    def flush(self) -> None:
        self._send_orders()

    def wait_for_reports(self) -> Sequence[ExecutorReport]:
        self._send_orders()
        idle_since = time.monotonic()
        while not self._reports:
            done = self.cluster.wait(self._awaited, timeout=1.0)
            if done and len(self._awaited) > 1:
                done = self.cluster.wait(self._awaited, len(self._awaited), timeout=0)
            for ref in done:
                self._handle_news(ref)
            if not done and time.monotonic() - idle_since > MESSAGE_TIMEOUT:
                self._find_lost_messages(set(self._in_flight))  # unless training just takes long
                idle_since = time.monotonic()
            if not self._reports:  # otherwise the next orders will follow from these reports
                self._send_orders()
        reports = self._reports
        self._reports = []
        return reports

    def _send_orders(self) -> None:
        """Send the queued simulation requests to the actors, and ask each for its next report."""
        awaited = set(self._awaited.values())
        for number in set(self._actor_numbers.values()):
            orders = self._orders.pop(number, None)
            actor = self._actors[number].actor
            if number not in awaited:
                ref = actor.advance_and_report.remote(
                    orders or (), self._collect_routing_update(number)
                )
                self._awaited[ref] = number
            elif orders:
                actor.enqueue_step_requests.remote(orders, self._collect_routing_update(number))

    def _collect_routing_update(self, number: int) -> RoutingUpdate | None:
        """Return the routing changes that an actor has not received yet, or None."""
        record = self._actors[number]
        version = len(self._moved)
        if record.known_version == version:
            return None
        numbers = dict(self._actor_numbers)
        if record.known_version >= 0:
            moved = self._moved[record.known_version :]
            numbers = {name: numbers[name] for name in moved if name in numbers}
        record.known_version = version
        handles = {number: self._actors[number].actor for number in numbers.values()}
        return RoutingUpdate(version, handles, numbers)

    def _handle_news(self, ref: ray.ObjectRef[StepReports]) -> None:
        """Convert an actor's reply into step, delivery and crash reports for the scheduler."""
        number = self._awaited.pop(ref)
        try:
            with classify_ray_errors():
                news: StepReports = ray.get(ref)
        except ActorLost as loss:
            self._handle_dead_actor(number, loss)
            return
        self._actors[number].has_reported = True
        if news.failed is not None:
            raise news.failed.error
        if news.run != self._run:
            return
        for result in news.steps:
            self._reports.append(ParticipantAdvanced(result.step))
            if result.step.done:
                self._unfinished.discard(result.step.name)
            for envelope, actor in zip(result.step.envelopes, result.actors, strict=True):
                receiver = envelope.receiver
                envelope_id = envelope.envelope_id
                if envelope_id in self._delivered_early:
                    self._delivered_early.remove(envelope_id)
                    self._reports.append(MessageDelivered(receiver, envelope_id))
                elif self._actor_numbers.get(receiver) != actor:  # it was sent to a dead process
                    self._reports.append(MessageDelivered(receiver, envelope_id, lost=True))
                else:
                    self._in_flight[envelope_id] = receiver
        # A receiver may report a message before its sender reports the step. Hold the delivery
        # back, because the scheduler must see the step first.
        for receiver, envelope_id in news.received:
            if self._in_flight.pop(envelope_id, None) is None:
                self._delivered_early.add(envelope_id)
            else:
                self._reports.append(MessageDelivered(receiver, envelope_id))

    def save_checkpoint(self, folder: Path) -> dict[str, str]:
        folder = folder.absolute()  # an actor works in the folder where Ray was started
        numbers = sorted(set(self._actor_numbers.values()))
        refs = [
            self._actors[number].actor.save_checkpoint.remote(folder / f"worker-{count}.state")
            for count, number in enumerate(numbers, 1)
        ]
        files: dict[str, str] = {}
        with _translate_death():
            for ref in refs:
                files |= self._get_result(ref)
        return files

    def set_total_rounds(self, names: Sequence[str], rounds: int) -> None:
        groups: dict[int, list[str]] = {}
        for name in names:
            groups.setdefault(self._actor_numbers[name], []).append(name)
        refs = [
            self._actors[number].actor.set_total_rounds.remote(group, rounds)
            for number, group in groups.items()
        ]
        for ref in refs:
            with contextlib.suppress(ActorLost):  # the scheduler repeats this after a restart
                self._get_result(ref)

    def vector(self, name: str) -> Vector:
        """Return the current parameters of a twin.

        If its process has died since all twins were done, they come from its last saved state.
        """
        vector: Vector = self._ask_actor_of(name, "vector")
        return vector

    def best_vector(self, name: str) -> Vector | None:
        """Return the parameters of a twin's best model, if it has one; see `vector`."""
        vector: Vector | None = self._ask_actor_of(name, "best_vector")
        return vector

    def query_models[T](self, name: str, query: ModelQuery[T]) -> list[T]:
        """Call `query` in the actor of a twin, see `Executor.query_models`."""
        results: list[T] = self._ask_actor_of(name, "query_models", query)
        return results

    def _ask_actor_of(self, name: str, method: str, *arguments: object) -> Any:
        """Call `method(name, *arguments)` on the actor that hosts the twin `name`."""

        def call_actor() -> Any:
            actor = self._actors[self._actor_numbers[name]].actor
            return self._get_result(getattr(actor, method).remote(name, *arguments))

        if self._unfinished & self._actor_numbers.keys():
            with _translate_death():
                return call_actor()
        # All twins have finished, so the scheduler will not restart a dead actor. Do it here.
        try:
            return call_actor()
        except ActorLost as loss:
            self._handle_dead_actor(self._actor_numbers[name], loss)
            for member in list(self._replacements):
                self.restart_participant(member, 0, 0.0)
        try:
            return call_actor()
        except ActorLost as loss:
            raise _explain_deaths([name], "its final models were read or tested", loss) from None

    # ------------------------------------------------------------------ crashes and restarts

    def kill(self, name: str) -> None:
        """Kill a participant's process, and start a replacement actor for its restart."""
        number = self._actor_numbers.pop(name)
        record = self._actors[number]
        with contextlib.suppress(ActorLost):  # it is dead already
            self.cluster.get(record.actor.save_reported_states.remote())
        self._forget_actor(number, [name])
        if not self._actors.kill_actor(number):
            raise P2pftlError(
                codes.PROCESS_HANGS,
                f"the process of {name} did not exit after it was killed",
                fix="look for a stopped process on this machine",
            )
        self._replacements[name] = self._actors.start_actor([name], record.placement, record.deaths)

    def restart_participant(self, name: str, incarnation: int, at: float) -> StepResult:
        for is_last in (False, True):
            number = self._replacements[name]
            if number is None:
                problem = f"cannot restart {name}: every machine with its data is offline"
                raise P2pftlError(codes.TWIN_UNREACHABLE, problem)
            try:
                step = self._revive_in_actor(number, name, incarnation, at)
            except ActorLost as error:
                # Ray lists a lost machine as alive for some seconds, so the replacement may have
                # been placed there. Only that is worth a second attempt.
                is_misplaced = isinstance(error, ActorUnplaced)
                is_misplaced = is_misplaced or self._actors.is_machine_lost(number)
                self._replace_actor(number)
                if is_last or not is_misplaced:
                    raise P2pftlError(
                        codes.TWIN_UNREACHABLE,
                        f"the new process of {name} did not respond ({error})",
                    ) from error
            else:
                self._actor_numbers[name] = number
                self._moved.append(name)
                return step
        raise AssertionError("unreachable")

    def _revive_in_actor(self, number: int, name: str, incarnation: int, at: float) -> StepResult:
        self._actors.get_actor_location(number, ACTOR_START_TIMEOUT)
        ref = self._actors[number].actor.restart_participant.remote(
            self._run, number, *self._list_arguments([name]), name, incarnation, at
        )
        try:
            step: StepResult = self._get_result(ref)
        except CheckpointError as error:
            if error.code != codes.RUN_NOT_FOUND or len(self.cluster.machines()) == 1:
                raise
            problem = (
                f"the saved state of {name} was not found on its new machine; --out must be a"
                " folder that all machines share"
            )
            raise CheckpointError(codes.RUN_NOT_FOUND, problem) from error
        del self._replacements[name]
        return step

    def _replace_actor(self, number: int) -> None:
        """Replace a dead actor in which participants were waiting to be restarted."""
        waiting = sorted(name for name, actor in self._replacements.items() if actor == number)
        if waiting:
            self._replacements |= dict.fromkeys(
                waiting, self._actors.restart_actor(waiting, self._actors[number])
            )
        if number not in self._actor_numbers.values():
            self._actors.kill_actor(number)

    def _handle_dead_actor(self, number: int, loss: ActorLost) -> None:
        """Report a dead actor's participants, and start a replacement actor for them.

        Each time a replacement also dies, its participants are split between two actors.
        """
        names = self._list_names(number)
        record = self._actors[number]
        for name in names:
            del self._actor_numbers[name]
        self._forget_actor(number, names)
        self._replace_actor(number)
        groups = [names[0::2], names[1::2]] if record.deaths else [names]
        for group in groups:
            if group:
                replacement = self._actors.restart_actor(group, record)
                self._replacements |= dict.fromkeys(group, replacement)
        self._reports.append(
            ParticipantsDied(tuple(names), self._actors.describe_actor_death(record, loss))
        )


def _explain_deaths(names: Sequence[str], activity: str, loss: ActorLost) -> UsageError:
    """Return the error for an actor that is not started again: E622 for lack of memory, or E610."""
    lacks_memory = isinstance(loss, ActorOutOfMemory)
    fate = "ran out of memory" if lacks_memory else "died"
    return UsageError(
        codes.OUT_OF_MEMORY if lacks_memory else codes.PROCESS_DIED,
        f"the process of {', '.join(names[:4])} {fate} while {activity}",
        fix="free some memory, or raise twins_per_actor",
    )


def _build_and_discard(
    build_participant: ParticipantBuilder,
    store: CheckpointStore,
    keys: Mapping[str, PrivateKeys],
    name: str,
) -> None:
    Worker(build_participant, store).add_private_keys(keys)
    build_participant(name)


@contextlib.contextmanager
def _translate_death() -> Iterator[None]:
    """Raise CheckpointError E610 if an actor dies while a paused run is being saved.

    The run continues: the scheduler gets the crash report next, and restarts the participants.
    """
    try:
        yield
    except ActorLost as error:
        raise CheckpointError(
            codes.PROCESS_DIED, "a worker process died while the run was being saved"
        ) from error
