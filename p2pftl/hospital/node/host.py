"""Host one twin or the cloud in a Ray actor or a thread, and handle its file I/O.

Messages pass between the host and the node's network code as files, so the network code never holds
a model in memory.
"""

import asyncio
import hashlib
import operator
from collections import Counter, deque
from collections.abc import Callable, Mapping, Set
from concurrent.futures import Executor
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Concatenate, Protocol

import numpy as np

from p2pftl.core import events
from p2pftl.core.errors import P2pftlError
from p2pftl.core.intervals import Estimate
from p2pftl.core.params import Vector
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.data.cohort import Catalogue, Shard
from p2pftl.experiments.runner.evaluation import collect_twin_predictions, estimate_own_site_score
from p2pftl.experiments.runner.final_models import save_final_models, store_frozen_layers
from p2pftl.experiments.runner.public_model import save_public_model
from p2pftl.experiments.runner.run_folder import LOCAL_BASELINE_FOLDER, PRIVACY_FOLDER, STATE_FOLDER
from p2pftl.hospital.network.spool import OUTBOX_FOLDER, MessageId, delete_unsent_messages
from p2pftl.hospital.network.status import StatisticsSharingStatus, TwinStatus
from p2pftl.hospital.node.append_log import SENT_FOLDER, AppendLog
from p2pftl.hospital.node.local_baseline import LocalBaseline
from p2pftl.hospital.node.sum_waiting import StatisticsSharingProgress
from p2pftl.hospital.pacs.site_link import LiveScannerLink
from p2pftl.hospital.privacy.sealed_cohort import get_sealed_data_hashes
from p2pftl.hospital.privacy.twin_ledger import TwinLedger
from p2pftl.learning.privacy.accounting import round_up
from p2pftl.reporting.results.evaluation.detections import DetectorPredictions
from p2pftl.reporting.results.evaluation.prediction_set import TwinPredictions
from p2pftl.scenario.plan import Plan
from p2pftl.simulation.checkpoint_store import PRIVATE, CheckpointStore, translate_disk_errors
from p2pftl.simulation.worker import ModelQuery, convert_error, query_twin_models
from p2pftl.twin import io
from p2pftl.twin.cloud import Cloud
from p2pftl.twin.jobs import ScoringJob, TrainingOutcome
from p2pftl.twin.messaging import make_message_number
from p2pftl.twin.sealing import Sealer
from p2pftl.twin.secure_aggregation.masking import Roster
from p2pftl.twin.secure_aggregation.tree import TreeSum
from p2pftl.twin.security.keys import KeyRing
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.mailbox import Mailbox
from p2pftl.twin.transport.messages import CHOICE
from p2pftl.twin.transport.wire_format import Message
from p2pftl.twin.twin import Twin

MAX_WAITING_UPDATES = 8  # per sender
_LENGTH_BYTES = 4  # file layout: header length, encrypted header, encrypted payload


@dataclass(frozen=True)
class InboxMessage:
    """A message file in the inbox, which arrived at time `at`."""

    message: MessageId
    file: Path
    at: float


@dataclass
class HostOutputs:
    """The events, timers, messages and training request that result from one input to a twin.

    Attributes:
        sent: messages that are in the outbox now
        held: sender and number of the received messages that are not merged yet
        completed_sums: for each total that the twin holds, the twins whose patients are in it
        open_sum, masked_round: see `StatisticsSharingStatus`
        is_behind: whether, in lockstep, another twin has begun a round that this one has not
    """

    events: list[events.Event] = field(default_factory=list)
    timers: list[io.SetTimer] = field(default_factory=list)
    sent: list[MessageId] = field(default_factory=list)
    training: io.StartTraining | None = None
    held: frozenset[tuple[str, int]] = frozenset()
    completed: int = 0
    is_behind: bool = False
    completed_sums: dict[Roster, tuple[str, ...]] = field(default_factory=dict)
    open_sum: tuple[str, ...] = ()
    masked_round: int = 0


class Host:
    """Runs one twin or the cloud and saves its outputs to disk.

    After each input, the spent privacy budget is written first, then outgoing messages, then the
    checkpoint. A crash therefore cannot leave a sent message unaccounted for.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._outcome: TrainingOutcome = None
        self._writes: deque[Callable[[], None]] = deque()
        self._step = HostOutputs()

    def call(self, method: str, /, *args: Any, **kwargs: Any) -> Any:
        """Call a method by name. Errors are stripped of patient data and returned, not raised."""
        try:
            return getattr(self, method)(*args, **kwargs)
        except DataWithdrawn:
            return DataWithdrawn()
        except Exception as error:
            return convert_error(self.name, error)

    def run[T](self, files: object, function: Callable[[], T]) -> T:
        """Call `function` in the host's process and return its result.

        The policy `files` are the first argument so that they are imported before `function` is
        unpickled.
        """
        return function()

    def build_participant(self, factory: Callable[[str], Any], folder: Path) -> None:
        """Load the data and build the twin or the cloud, which keeps its files in `folder`."""
        self.peer: Twin | Cloud = factory(self.name)
        self._sealer = Sealer(self.peer.keys, self.peer.settings, self.peer.mailbox.expectation)
        self._outbox = folder / OUTBOX_FOLDER
        self._record = AppendLog(folder / SENT_FOLDER / f"messages-{self.name}.jsonl")
        self._store = CheckpointStore(folder / STATE_FOLDER, 1, folder / PRIVACY_FOLDER, True)
        self._store.load_dp_step_count(self.peer)
        self._has_trained = False
        self._baseline_file = folder / LOCAL_BASELINE_FOLDER / f"{self.name}.state"
        link = self.peer.device_link if isinstance(self.peer, Twin) else None
        self._link = link if isinstance(link, LiveScannerLink) else None
        ledger = self.peer.ledger if isinstance(self.peer, Twin) else None
        self._ledger = ledger if isinstance(ledger, TwinLedger) else None  # a rehearsal has none
        self._seal = self._ledger.seal if self._ledger else None
        self._batch_sum = _find_batch_sum(self.peer) if self._ledger else None
        self._budget = self.peer.privacy if isinstance(self.peer, Twin) else None
        if self._ledger and self._budget:
            self._budget.restore(self._ledger.read_dp_sgd_steps(), crashes=0)

    def poll_for_work(self) -> tuple[bool, str]:
        """Return whether the twin has a reason to train, and its scanner's lifecycle state."""
        peer = self.peer
        assert isinstance(peer, Twin)
        # Consider updates for the next cycle, and for later rounds that signatures prove to exist.
        proven = peer.inbox.find_round_limit(peer.completed, in_step=False)
        rounds = range(peer.completed, max(peer.completed + peer.settings.cycle, proven + 1))
        is_called = any(update.header.round in rounds for update in peer.mailbox.waiting)
        is_called |= self._follow_seal()
        if self._link:
            # While this twin was down, the others may have been too few to complete a secure sum.
            is_back = peer.incarnation > 1 and not self._has_trained
            is_called |= is_back and peer.settings.secure_aggregation is not None
            return self._link.check_for_new_studies() or is_called, self._link.scanner.lifecycle
        # A folder is read only at the start, and may have grown since the last one.
        return is_called or not self._has_trained, ""

    def report_sharing_progress(self) -> StatisticsSharingProgress | None:
        """Return the twin's progress in sharing batches of statistics, or None if it has none."""
        if self._link is None:  # received studies are read again before each round
            self._check_withdrawals()
        has_new_data = self._follow_seal()
        status = StatisticsSharingStatus(cohort=self._seal.state if self._seal else "ready")
        if self._batch_sum is None:
            return StatisticsSharingProgress(status) if self._seal else None
        has_new_data |= self._link is not None and self._link.check_for_new_studies()
        contributor = self._batch_sum.contributor
        state = contributor.state
        is_empty = status.cohort == "ready" and contributor.has_offer is False and not has_new_data
        sums = len(state.totals)
        awaits_scores = sums > 0 and not contributor.has_all_awaited_sums
        if awaits_scores:
            is_empty = False
            sums = 0
        status = StatisticsSharingStatus(
            cohort="empty" if is_empty else status.cohort,
            open_sum=state.open.roster.names if state.open else (),
            sums=sums,
            awaits_scores=awaits_scores,
            masked_round=state.answered + 1,
        )
        # This stops further rounds, so it is said only after one in which to fetch the totals.
        if contributor.has_offer is False and contributor.twin.ledger.has_lost_release():
            status = status.model_copy(update={"cohort": "lost"})
        return StatisticsSharingProgress(
            status, self._batch_sum.needs_another_round, self._batch_sum.is_called
        )

    def _follow_seal(self) -> bool:
        """Apply the latest cohort approval (seal), and return whether no round has used it yet."""
        if self._seal is None:
            return False
        self._seal.refresh()
        if self._link:
            self._link.restrict_to_sealed_cohort(
                get_sealed_data_hashes(self._seal.latest, self.name)
            )
            self._link.check_for_new_studies()
            if self._seal.is_suspended:  # no round will load the operator's corrections
                self._load_studies(self._link)
        assert self._ledger is not None
        self._ledger.review_seal()
        return self._seal.has_changed

    def begin_round(self, begins_cycle: bool) -> None:
        """Load the twin's newest studies, and charge its training patients' privacy budgets.

        If `begins_cycle` is true, these studies no longer count as a reason to start another cycle.
        """
        self._has_trained |= begins_cycle
        if self._link:
            self._load_studies(self._link)
            self._link.begin_round(begins_cycle)
        if self._seal and self._ledger:
            self._ledger.review_seal()
            self._seal.begin_round()
        if self._ledger:
            self._check_withdrawals()
            self._ledger.charge_training_patients()

    def _check_withdrawals(self) -> None:
        if self._ledger and self._ledger.has_excluded_samples():
            if not self._ledger.is_batched:
                delete_unsent_messages(self._outbox.parent, self.name)
            raise DataWithdrawn

    def _clear_for_release(self, outputs: list[io.Output]) -> bool:
        """Return whether the messages among `outputs` may leave. The ledger checks batches itself.

        Raises:
            DataWithdrawn: if the outputs may stem from a patient who has withdrawn
        """
        if self._ledger is None or self._ledger.is_batched:
            return True
        # A trained model that is not sent in this round is sent in a later one.
        if not any(isinstance(one, io.Send | events.TrainingFinished) for one in outputs):
            return True
        self._check_withdrawals()
        return self._ledger.allows_release()

    def check_known_releases(self, earlier: TwinStatus) -> None:
        """Raise E655 if the twin's status before a restore shows a batch that the ledger lacks."""
        ledger = self._ledger
        if not (ledger and ledger.is_batched) or ledger.has_lost_release():
            return
        is_missing = earlier.epsilon > 0 and ledger.read_statistics_epsilon() is None
        if self._batch_sum and (status := earlier.release):
            state = self._batch_sum.contributor.read_saved_state()
            # Only a forgotten mask does harm. The members still have the totals.
            is_missing |= status.masked_round > state.answered + 1
        if is_missing:
            raise ledger.hold_for_unknown_release()

    def _load_studies(self, link: LiveScannerLink) -> None:
        if link.load_studies():
            assert isinstance(self.peer, Twin)
            self.peer.change_data(link, link.studies.description)

    def get_samples(self) -> tuple[Catalogue, Shard] | None:
        """Return the samples that the twin has now; None in a rehearsal, where they are fixed."""
        if self._link is None:
            return self._ledger.samples if self._ledger else None
        if not self._link.current_data().version:  # it was started again between two cycles
            self._follow_seal()
            self._link.check_for_new_studies()
            self._load_studies(self._link)
        return self._link.studies.catalogue, self._link.studies.shard

    def set_members(
        self, ring: KeyRing, max_samples: Mapping[str, int], awaited: frozenset[str]
    ) -> None:
        """Update all public keys and sample limits, and the twins that a secure sum waits for."""
        self.peer.keys.ring = ring
        settings = replace(self.peer.settings, max_samples=max_samples)
        if self._batch_sum:
            settings = replace(settings, awaited=awaited)
        self.peer.change_members(settings)

    def restore(self, incarnation: int) -> None:
        """Restore the participant from its checkpoint, if there is one."""
        peer = self.peer
        if self._store.has_state(self.name):
            peer.restore(self._store.load(self.name), incarnation)
        elif incarnation > 1:
            peer.restore(bytes(peer.snapshot()), incarnation)
        self._earlier_steps = peer.privacy.steps if isinstance(peer, Twin) and peer.privacy else 0

    def charge_unrecorded_dp_sgd_steps(self, steps: int) -> None:
        """Charge the privacy budget for DP-SGD steps that are missing from a restored backup."""
        if isinstance(self.peer, Twin) and (privacy := self.peer.privacy):
            # That status may be one round old.
            missing = max(0, steps + privacy.steps_per_crash - self._earlier_steps)
            privacy.steps += missing
            self._earlier_steps += missing

    def train(self) -> None:
        """Run one round of local training. `handle` may run in another thread meanwhile."""
        assert isinstance(self.peer, Twin)
        job = self.peer.work.describe_training()
        self._outcome = job.run() if job else None

    def handle(
        self, now: float, first: io.Input | InboxMessage, reachable: Set[str], serving: Set[str]
    ) -> HostOutputs:
        """Pass one input to the participant, write its outputs to disk and return them.

        An outgoing message counts as delivered immediately if its receiver is in `reachable`.

        Args:
            serving: finished twins that still reply to the messages of an `exchange`

        Raises:
            CheckpointError: E509 if the disk is full; call `flush` until it succeeds
        """
        if isinstance(first, InboxMessage):
            try:
                sealed = _read_message(first.file)
            except FileNotFoundError:  # a newer message has displaced it
                return HostOutputs(held=self._step.held, completed=self.peer.completed)
            sender = first.message.sender
            first = io.Received(sender, self._sealer.open(sealed, sender), first.at)
        elif isinstance(first, io.TrainingEnded):
            first = io.TrainingEnded(self._outcome)
            self._outcome = None
        peer = self.peer
        step = HostOutputs()
        completed = self.peer.completed
        if isinstance(first, io.Start) and isinstance(peer, Twin) and peer.incarnation > 1:
            step.events += _describe_again(peer, now)
        if isinstance(first, io.Start):
            step.events += self._recall_batches(now)
        # Each sent message produces a receipt, which is fed back as a further input.
        inputs: deque[io.Input] = deque([first])
        while inputs:
            outputs = peer.handle(now, inputs.popleft())
            may_send = self._clear_for_release(outputs)
            for output in outputs:
                match output:
                    case io.Send() if not may_send:
                        inputs.append(io.Receipt(output.number, None))
                    case io.Send():
                        is_request = peer.settings.exchange and output.header.kind != "update"
                        there = reachable | serving if is_request else reachable
                        inputs.append(self._queue_message(output, step, there))
                    case io.SetTimer():
                        step.timers.append(output)
                    case io.StartTraining():
                        step.training = output
                    case ScoringJob():
                        inputs.append(scored := io.ScoringEnded(output, output.run()))
                        step.events += scored.events
                    case _:
                        step.events.append(output)
        if self._ledger:
            self._update_ledger(self._ledger, step, now)
        # The spent privacy budget is written before the messages, and the checkpoint after them.
        self._writes.appendleft(partial(self._store.save_dp_step_count, peer, step.events))
        if peer.completed > completed or isinstance(first, io.Start):
            self._writes.append(partial(self._store.save, self.name, peer.snapshot()))
        _limit_waiting(peer.mailbox)
        headers = [update.header for update in peer.mailbox.waiting]
        step.held = frozenset(
            (h.sender, make_message_number(h.incarnation, h.seq)) for h in headers
        )
        if isinstance(peer, Twin) and peer.settings.pace.lockstep and not peer.current_round:
            step.is_behind = peer.endpoint.proofs.highest_claimed_round >= peer.completed
        step.completed = peer.completed
        if self._batch_sum:
            state = self._batch_sum.contributor.state
            step.completed_sums = {total.roster: total.members or () for total in state.totals}
            step.open_sum = state.open.roster.names if state.open else ()
            step.masked_round = state.answered + 1
        self._step = step
        return self.flush()

    def _recall_batches(self, now: float) -> list[events.Event]:
        """Report again the epsilon spent on class statistics, as stored in the privacy ledger.

        The original event is lost if the process crashes just after charging a batch.
        """
        epsilon = self._ledger.read_statistics_epsilon() if self._ledger else None
        if epsilon is None:
            return []
        number = self.peer.completed
        return [
            events.PrivacySpent(
                t=now, twin=self.name, round=number, steps=1, epsilon=epsilon, exhausted=False
            )
        ]

    def _update_ledger(self, ledger: TwinLedger, step: HostOutputs, now: float) -> None:
        """Record DP-SGD's cost in the privacy ledger, and emit the ledger's notices as events."""
        kinds = {type(event) for event in step.events}
        budget = self._budget
        if budget and events.PrivacySpent in kinds:
            ledger.write_dp_sgd_steps(budget.steps)
        if budget and events.TwinDone in kinds:
            ledger.refund_unspent_epsilon(round_up(budget.mechanism.compute_epsilon(budget.steps)))
        settings = self.peer.settings
        ended = (event.round for event in step.events if isinstance(event, events.RoundDone))
        if any(map(settings.ends_cycle, ended)):
            ledger.report_waiting_patients(_explain_waiting(settings))
        while ledger.notes:
            step.events.append(events.Notice(t=now, twin=self.name, text=ledger.notes.popleft()))

    def flush(self) -> HostOutputs:
        """Finish the pending file writes, and return the outputs of the last handled input."""
        while self._writes:
            with translate_disk_errors(f"a message of {self.name}"):
                self._writes[0]()
            self._writes.popleft()
        return self._step

    def save_models(
        self,
        files: object,
        plan: Plan,
        folder: Path,
        card: Mapping[str, object],
        digest: str,
        min_patients: int,
        public_card: Mapping[str, object] | None = None,
    ) -> None:
        """Save the twin's latest, best and public models to `folder`. See `run` for `files`."""
        frozen = store_frozen_layers(plan, folder)
        cards = {self.name: card}
        save_final_models(plan, [self.name], self, folder, cards, frozen, digest, min_patients)
        if public_card:
            save_public_model(plan, self.name, self, folder, public_card, frozen)

    def predict_test_set(self, files: object, plan: Plan) -> TwinPredictions | DetectorPredictions:
        """Return the test predictions of the twin's latest model. See `run` for `files`."""
        return collect_twin_predictions(plan, self.name, self)

    def train_baseline_round(self) -> int:
        """Train the local-only baseline for one round and return the number of rounds left."""
        return self._open_baseline().train_round()

    def predict_test_set_with_baseline(
        self, files: object, plan: Plan
    ) -> TwinPredictions | DetectorPredictions:
        """Return the test predictions of the local-only baseline. See `run` for `files`."""
        return collect_twin_predictions(plan, self.name, self._open_baseline())

    def score_model_and_baseline(self, files: object, plan: Plan) -> list[Estimate | None]:
        """Return the main test metric of the twin's model and of its local-only baseline."""
        return [
            estimate_own_site_score(plan, self.name, one) for one in (self, self._open_baseline())
        ]

    def _open_baseline(self) -> LocalBaseline:
        assert isinstance(self.peer, Twin)
        return LocalBaseline(self.peer, self._baseline_file)

    def vector(self, name: str) -> Vector:
        assert isinstance(self.peer, Twin)
        return self.peer.work.scored_model.vector

    def best_vector(self, name: str) -> Vector | None:
        assert isinstance(self.peer, Twin)
        return self.peer.model.best_vector

    def query_models[T](self, name: str, query: ModelQuery[T]) -> list[T]:
        assert isinstance(self.peer, Twin)
        return query_twin_models(self.peer, query)

    def _queue_message(self, send: io.Send, step: HostOutputs, reachable: Set[str]) -> io.Receipt:
        """Queue an outgoing message, even if its receiver is offline and must catch up later."""
        header = send.header
        sealed = self._sealer.seal(send.message, header.receiver)
        head = sealed.head
        payload = sealed.payload.data
        message = MessageId(
            header.receiver, self.name, send.number, max(header.round, self.peer.completed)
        )
        pieces: list[bytes | memoryview] = [
            len(head).to_bytes(_LENGTH_BYTES, "big") + head,
            payload,
        ]
        digest = hashlib.sha256(pieces[0])
        digest.update(payload)
        self._record.append_json(
            sender=self.name, receiver=header.receiver, kind=header.kind, round=header.round + 1,
            bytes=sum(map(len, pieces)), sha256=digest.hexdigest(),
        )  # fmt: skip
        write = partial(write_atomically, self._outbox / str(message), pieces, mode=PRIVATE)
        # Write the audit log entry first, so that no message leaves without a record.
        self._writes += (self._record.flush, write)
        size = send.message.size
        arrives = header.sent_at if header.receiver in reachable else None
        sent = events.MessageSent(
            t=header.sent_at, twin=self.name, to=header.receiver, round=header.round,
            bytes=size, arrives=arrives, lost="receiver down" if arrives is None else "",
            is_choice=header.kind == CHOICE,
        )  # fmt: skip
        step.events.append(sent)
        step.sent.append(message)
        return io.Receipt(send.number, arrives)


class HostDied(Exception):
    """The process that runs a twin or the cloud has died."""


class DataWithdrawn(Exception):
    """A twin holds a withdrawn patient. It drops its round, and is built again as after a crash."""


class HostHandle(Protocol):
    """Asynchronous interface to a `Host` that runs in another thread or process."""

    async def call[**P, T](
        self, method: Callable[Concatenate[Host, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a method of the host, as in `await handle.call(Host.restore, incarnation)`.

        The method is looked up by name, so a subclass of `Host` can override it.

        Raises:
            P2pftlError: the method failed
            HostDied: the process has ended
        """
        ...

    def restart_host(self) -> None:
        """Replace the `Host` by a new one in which no twin or cloud is built yet."""
        ...


class ThreadHost:
    """Runs a `Host` in a worker thread of this process, without Ray.

    Args:
        pool: one thread for all hosts, because torch has one random generator per process
        training_pool: threads for training that does not use the global generator. The default is
            `pool`.
    """

    def __init__(self, name: str, pool: Executor, training_pool: Executor | None = None) -> None:
        self._host = Host(name)
        self._pool = pool
        self._training_pool = training_pool or pool

    async def call[**P, T](
        self, method: Callable[Concatenate[Host, P], T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        pool = self._training_pool if method.__name__ == Host.train.__name__ else self._pool
        future = pool.submit(self._host.call, method.__name__, *args, **kwargs)
        result: T | P2pftlError = await asyncio.wrap_future(future)
        return raise_if_error(result)

    def restart_host(self) -> None:
        self._host = Host(self._host.name)


def raise_if_error[T](result: T | P2pftlError | DataWithdrawn) -> T:
    """Return the result of `Host.call`, or raise it if it is an error."""
    if isinstance(result, P2pftlError | DataWithdrawn):
        raise result
    return result


def _find_batch_sum(peer: Twin | Cloud) -> TreeSum | None:
    """Return a twin's exchange if it is a secure sum of batches of patients."""
    exchange = peer.exchange if isinstance(peer, Twin) else None
    return exchange if isinstance(exchange, TreeSum) and exchange.summand.is_cumulative else None


def _limit_waiting(mailbox: Mailbox) -> None:
    """Keep each sender's newest updates only, so that no member can fill the memory."""
    kept: Counter[str] = Counter()
    for update in sorted(mailbox.waiting, key=lambda update: update.sort_key, reverse=True):
        kept[update.header.sender] += 1
        if kept[update.header.sender] > MAX_WAITING_UPDATES:
            mailbox.pop_updates(partial(operator.is_, update))


def _explain_waiting(settings: ProtocolSettings) -> str:
    """Explain why some patients' statistics are still unshared at the end of a training cycle."""
    who = "every awaited site has" if settings.secure_aggregation else "it has"
    return f"new, until {who} enough new training patients for a batch"


def _describe_again(twin: Twin, now: float) -> list[events.Event]:
    """Return an event that describes a twin's data after a restart, unless the twin is done."""
    if twin.completed >= twin.settings.rounds:
        return []
    ready = events.TwinReady(
        t=now, twin=twin.name, incarnation=twin.incarnation, **twin.description
    )
    return [ready]


def _read_message(file: Path) -> Message:
    """Split a message file into header and payload, leaving validation to the receiver."""
    content = np.fromfile(file, np.uint8)
    end = _LENGTH_BYTES + int.from_bytes(content[:_LENGTH_BYTES].tobytes(), "big")
    return Message(content[_LENGTH_BYTES:end].tobytes(), content[end:])
