"""One round of gossip LDA at one twin. The package's docstring explains the method and its terms.

- `share` publishes the twin's record, and tells the neighbours which records the twin holds. The
  regular update message of a round is empty. It only keeps the twins in the same round.
- `receive` passes the neighbours' messages to the `Replica`, which fetches and forwards records.
- `wake` waits for every member's record or the deadline. It checks and adds up the records, and
  publishes the twin's held-out losses under their head.
- `merge` installs the shared head. The site head replaces it if the twin gives a peer less than
  full weight, or has unshared images. `exchange.head: shared` prevents that.

A live federation that keeps learning runs in cycles, each of which has a last round.
"""

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import ClassVar, cast

from p2pftl.core import codes, events
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector
from p2pftl.gossip_lda.calibration import (
    CALIBRATION,
    KEY_STATISTICS,
    STATISTICS,
    CalibrationFormat,
    is_calibrated,
)
from p2pftl.gossip_lda.checks import StatisticsCheckResult, SuspectRule
from p2pftl.gossip_lda.estimator import Estimator, PooledRecords
from p2pftl.gossip_lda.factor_encoding import MalformedFactorError
from p2pftl.gossip_lda.install_heads import (
    HeadRule,
    SharedHead,
    install_shared_head,
    install_site_head,
    report_pooling_choices,
)
from p2pftl.gossip_lda.key_slices.choice import choose_pooling, combine_pooled_records
from p2pftl.gossip_lda.key_slices.selector import SliceSelector
from p2pftl.gossip_lda.key_slices.statistics import use_key_slices
from p2pftl.gossip_lda.last_result import LastResult
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.gossip_lda.record_store import Key, SignedRecord
from p2pftl.gossip_lda.replication import KINDS, REPLICATION_TYPES, Replica, ReplicationState
from p2pftl.learning.lda.class_statistics import choose_temperature
from p2pftl.twin import io
from p2pftl.twin.absence import Role
from p2pftl.twin.checkpoint import EMPTY_VECTOR
from p2pftl.twin.outbox import NO_PAYLOAD
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import Exchange

EQUIVOCATION = "it signed two records of one version"


@dataclass(frozen=True)
class RecordExchangeState:
    """Checkpoint state of a `RecordExchange`, including the records in its store."""

    records: dict[Key, SignedRecord]
    replication: ReplicationState
    is_waiting: bool
    is_extended: bool
    calibrated_origins: int
    absent: set[str]
    selector: SliceSelector


class RecordExchange(Exchange[RecordExchangeState]):
    """Exchange that gives every twin the class statistics of all twins.

    Attributes:
        is_waiting: whether the twin is waiting for records to finish its round
        is_extended: whether a deadline has passed, and was extended for calibration records
        calibrated_origins: the number of twins with statistics at this round's last extension
        absent: the twins whose record missed a deadline, and from which none has come since
    """

    handles_roles: ClassVar[bool] = True
    replies_at_once: ClassVar[bool] = True
    state_types = (RecordExchangeState, SliceSelector, *REPLICATION_TYPES)

    def __init__(
        self, twin: Twin, round_trip: Callable[[str], float], suspects: SuspectRule, head: HeadRule
    ) -> None:
        self.twin = twin
        self.learner = cast(LdaLearner, twin.task)
        self.suspect_rule = suspects
        self.head_rule = head
        record_format = self.learner.record_format
        # The message format does not depend on the site's labels, but the parts in use do.
        compares_pooling = self.learner.policy.compares_pooling
        parts = (STATISTICS, KEY_STATISTICS) if compares_pooling else (STATISTICS,)
        self.calibration = CalibrationFormat(parts, record_format.loss_shape)
        sizes = [self.list_record_sizes() for _ in parts]
        sizes.insert(CALIBRATION, (4 * self.calibration.size,))
        self.replica = Replica(twin, sizes, round_trip)
        self.store = self.replica.store
        self.selector = SliceSelector()
        self.is_waiting = self.is_extended = False
        self.calibrated_origins = 0
        self.absent: set[str] = set()
        self._key_slice_estimator = LastResult[Estimator]()
        self._pooled = {part: LastResult[PooledRecords]() for part in parts}

    def list_record_sizes(self) -> Container[int]:
        """Return the numbers of bytes that a record of class statistics may have."""
        return range(self.learner.record_format.count_factor_bytes() + 1)

    # ------------------------------------------------------------------ publish

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        self.replica.expire_requests(now)
        self.publish_statistics(now)
        self.replica.announce(now)
        self.twin.send_update(now, receivers, NO_PAYLOAD, 0.0)

    def publish_statistics(self, now: float) -> None:
        """Publish the twin's records. An empty record tells the others not to wait for one."""
        twin = self.twin
        current = twin.get_round()
        self.store.drop_former_members()
        # The ledger may fix the first key slices, so wait for a shared head if possible.
        can_select = self.selector.heads or self._is_last_round() or not current.degree
        for part, estimator in self._list_estimators().items():
            if current.role is Role.SITS_OUT:  # an earlier version stays valid
                if (twin.name, part) not in self.store.records or twin.get_data().retracts:
                    self.replica.publish(now, part, EMPTY_VECTOR)
            elif not current.role.sends_model or (part == KEY_STATISTICS and not can_select):
                self.replica.publish(now, part, EMPTY_VECTOR)
            else:
                own = estimator.statistics.record
                if twin.attack_hooks.is_attacking():
                    own = own.with_values(twin.attack_hooks.forge_statistics(own.values))
                self.replica.publish(now, part, self.learner.record_format.encode_factors(own))

    # ------------------------------------------------------------------ replicate

    def check(self, update: ReceivedUpdate) -> None:
        if update.header.kind in KINDS:
            self.replica.check(update)
        elif len(update.payload.raw):
            raise MessageError(
                codes.INVALID_PAYLOAD,
                "the update message must have an empty payload, because gossip LDA sends its "
                "statistics in separate messages",
            )

    def receive(self, now: float, update: ReceivedUpdate) -> bool:
        if update.header.kind not in KINDS:
            return False
        self.replica.receive(now, update)
        if update.header.kind == "record":
            self.absent -= self.replica.last_origins
            self.wake(now, has_arrived=True)
        return True

    # ------------------------------------------------------------------ wait and calibrate

    def aggregate(self, now: float) -> None:
        self.twin.take_updates()
        current = self.twin.get_round()
        if not current.degree:  # a twin without partners has not called `share`
            self.publish_statistics(now)
        if current.is_late:  # the twin has skipped to a later round, which has no timer yet
            self.twin.emit(io.SetTimer(max(now, current.closes), io.Deadline(current.number)))
        # A twin that messages reach is slow and not absent, so it gets a last chance.
        if current.number + 1 >= self.twin.settings.rounds:
            self.absent -= current.arrival_times.keys() & self.store.list_missing(STATISTICS)
        self.is_waiting = True
        self.is_extended = False
        self.calibrated_origins = 0
        self.wake(now)

    def wake(self, now: float, *, has_arrived: bool = False) -> None:
        """Merge once every member's statistics have arrived, or when the deadline passes."""
        if not self.is_waiting or self.twin.retired:
            return
        twin = self.twin
        current = twin.get_round()
        replica = self.replica
        replica.drop_former_members()
        is_due = not current.degree or (now >= current.closes and not has_arrived)
        can_wait = not (is_due or self.is_extended)
        if can_wait and replica.state.asked:
            return
        missing = set(self.store.list_missing(STATISTICS))
        if can_wait and (missing - self.absent or self._may_be_slow(missing)):
            return
        if current.degree:
            self.absent |= missing
        basis = self.calibration.compute_basis(self.store, is_final=self._is_last_round())
        is_new = not is_calibrated(self.store, twin.name, basis)
        if is_new:
            losses = self.measure_losses()
            replica.publish(now, CALIBRATION, self.calibration.encode(basis, losses))
        if replica.state.news:
            replica.announce(now)
        # Wait for the other twins' calibration records only in the last round. In earlier rounds, a
        # twin that has moved on calibrates again anyway.
        if self._is_last_round():
            origins = self.store.select_by_type(STATISTICS)
            has_more_origins = len(origins) > self.calibrated_origins
            if (
                is_new
                and current.degree
                and (has_more_origins or (is_due and not self.is_extended))
            ):
                self._extend_deadline(now)
                self.calibrated_origins = len(origins)
                self.is_extended |= is_due
                is_due = False
            awaited = (name for name in origins if name not in self.absent)
            if not is_due and not all(is_calibrated(self.store, name, basis) for name in awaited):
                return
            self.absent |= {name for name in origins if not is_calibrated(self.store, name, basis)}
        is_absent = twin.settings.is_absent(twin.name, current.number)
        shares = {} if is_absent else self.merge(now).shares
        self.is_waiting = False
        twin.finish_round(now, len(shares.keys() - {twin.name}))

    def _may_be_slow(self, missing: set[str]) -> bool:
        """Return whether to wait once more, in the last round, for the `missing` twins.

        Only a neighbour can tell a slow twin from an absent one, by a lost message. It then
        publishes its last calibration record at once, which ends the wait of all other twins.
        """
        twin = self.twin
        current = twin.get_round()
        if not missing or current.number + 1 < twin.settings.rounds:
            return False
        receivers, _, _ = twin.peers.find_partners(current.number)
        unreachable = missing.intersection(receivers) - current.arrival_times.keys()
        basis = self.calibration.compute_basis(self.store, is_final=True)
        neighbours = (
            one for name in missing for one in twin.topology.neighbours(name, current.number)
        )
        return not (unreachable or any(is_calibrated(self.store, one, basis) for one in neighbours))

    def _extend_deadline(self, now: float) -> None:
        """Give the other twins time to calibrate, because they also begin only now."""
        pace = self.twin.settings.pace
        current = self.twin.get_round()
        current.closes = pace.closing_time(now, all_received=False)
        # A twin that has just returned may first wait for its own deadline.
        if self.calibrated_origins:
            current.closes = pace.closing_time(current.closes, all_received=False)
        self.twin.emit(io.SetTimer(current.closes, io.Deadline(current.number)))

    def measure_losses(self) -> dict[int, Vector]:
        """Return the twin's held-out losses for each part in which its own record is used."""
        # While the twin withholds new studies, its record does not describe its current images.
        if self.twin.get_round().role is Role.SITS_OUT:
            return {}
        losses = {}
        for part, estimator in self._list_estimators().items():
            pooled = self._pool_records(part)
            if weights := pooled.verdict.weights.get(self.twin.name):
                losses[part] = estimator.measure_losses(pooled.total, weights)
        return losses

    # ------------------------------------------------------------------ merge

    def merge(self, now: float) -> StatisticsCheckResult:
        """Install the heads of the accepted records, and return the result of checking them."""
        estimators = self._list_estimators()
        if KEY_STATISTICS in estimators:
            return self._merge_with_key_slices(now, estimators)
        pooled = self._pool_records(STATISTICS)
        self._install_heads(now, estimators[STATISTICS], pooled)
        return pooled.verdict

    def _merge_with_key_slices(
        self, now: float, estimators: Mapping[int, Estimator]
    ) -> StatisticsCheckResult:
        """Fit each block to study means or to key slices, whichever has the lower held-out loss."""
        means, key_slices = map(self._pool_records, estimators)
        mean_losses, key_losses = map(self._collect_losses, estimators)
        earlier = self.learner.policy.read_pooling_choices(self.twin.vector, self.learner.layout)
        choices = choose_pooling(mean_losses, key_losses, earlier)
        blocks = [choice.uses_key_slices for choice in choices]
        estimator = estimators[KEY_STATISTICS]
        if not all(blocks):
            estimator = use_key_slices(estimators[STATISTICS], self.selector.heads, blocks)
        pooled = combine_pooled_records(means, key_slices, blocks)
        self._install_heads(now, estimator, pooled)
        report_pooling_choices(self.twin, now, choices)
        self.selector = self.selector.advance(estimator, means.total, key_slices.total)
        return pooled.verdict

    def _install_heads(self, now: float, estimator: Estimator, pooled: PooledRecords) -> None:
        blocks = estimator.statistics.uses_key_slices
        parts = [KEY_STATISTICS if uses_key_slices else STATISTICS for uses_key_slices in blocks]
        temperatures = self._choose_temperatures(parts)
        shared = install_shared_head(self.twin, estimator, pooled.total, temperatures)
        self.report_merge(now, shared, pooled.verdict)
        if pooled.verdict.weights:
            install_site_head(self.twin, now, self.head_rule, shared, lambda: pooled.peers)

    def _choose_temperatures(self, parts: Sequence[int]) -> list[float]:
        """Choose each block's temperature from all twins' losses under that block's part."""
        return [
            choose_temperature([losses[k] for losses in self._collect_losses(part).values()])
            for k, part in enumerate(parts)
        ]

    def report_merge(self, now: float, shared: SharedHead, verdict: StatisticsCheckResult) -> None:
        """Emit the events that say whose records the shared head uses."""
        twin = self.twin
        number = twin.get_round().number
        part = KEY_STATISTICS if all(shared.estimator.statistics.uses_key_slices) else STATISTICS
        records = self.store.select_by_type(part)
        conflicts = dict.fromkeys(self.store.select_by_type(self.store.conflict), EQUIVOCATION)
        shares = {name: share for name, share in verdict.shares.items() if name != twin.name}
        is_alone = twin.settings.partners.chooses_none
        twin.emit(events.Merged(t=now, twin=twin.name, round=number, weights=shares, staleness=0.0))
        twin.emit(
            events.RecordsMerged(
                t=now,
                twin=twin.name,
                round=number,
                head=shared.digest,
                temperature=shared.mean_temperature,
                used=len(verdict.weights),
                missing=() if is_alone else tuple(self.store.list_missing(STATISTICS)),
                silent=tuple(name for name, record in records.items() if not len(record.body)),
                excluded={**verdict.refused, **conflicts},
                suspects=verdict.suspects,
                dropped=self.suspect_rule == "drop" and bool(verdict.suspects),
                is_adapted=shared.estimator.epsilon is not None,
                capped=verdict.capped,
            )
        )

    # ------------------------------------------------------------------ used by several steps

    def _pool_records(self, part: int) -> PooledRecords:
        """Check and add up the records of one part, unless they are unchanged."""
        signed = self.store.select_by_type(part)
        limits = self.twin.settings.max_samples
        # The search for suspects is slow. If they are only named, it can wait for all records.
        is_settled = self._is_last_round() or not self.store.list_missing(STATISTICS)
        suspects = self.suspect_rule if is_settled or self.suspect_rule != "name" else None
        key = suspects, limits, [*signed], [record.stamp.digest for record in signed.values()]
        pool = partial(self._decode_and_pool, part, signed, suspects)
        return self._pooled[part].get_or_compute(key, pool)

    def _decode_and_pool(
        self, part: int, signed: Mapping[str, SignedRecord], suspects: SuspectRule | None
    ) -> PooledRecords:
        # A malformed factor stays in the store and spreads. Its signature shows every twin who sent
        # it, and nobody keeps waiting for that record.
        decode = self.learner.record_format.decode_factors
        records = {}
        malformed = {}
        for name, record in signed.items():
            if len(record.body):
                try:
                    records[name] = decode(record.body, record.stamp.digest)
                except MalformedFactorError as error:
                    malformed[name] = str(error)
        limits = self.twin.settings.max_samples
        owners = self.twin.keys.ring.sites
        pooled = self._list_estimators()[part].pool_records(records, limits, suspects, owners)
        verdict = replace(pooled.verdict, refused={**pooled.verdict.refused, **malformed})
        return replace(pooled, verdict=verdict)

    def _collect_losses(self, part: int) -> dict[str, Vector]:
        accepted = self._pool_records(part).verdict.weights
        return self.calibration.collect_losses(self.store, part, accepted)

    def _list_estimators(self) -> dict[int, Estimator]:
        """Return the estimator of each part in use: study means, and possibly key slices."""
        data = self.twin.get_data()
        means = self.learner.get_estimator(data)
        if KEY_STATISTICS not in self.calibration.parts:
            return {STATISTICS: means}
        has_published = (self.twin.name, KEY_STATISTICS) in self.store.records  # keep it up to date
        if not (has_published or self.learner.can_use_key_slices(data)):
            return {STATISTICS: means}
        build = partial(use_key_slices, means, self.selector.heads)
        key_slices = self._key_slice_estimator.get_or_compute((means, self.selector), build)
        return {STATISTICS: means, KEY_STATISTICS: key_slices}

    def conclude(self, now: float) -> None:
        # A twin that has just restarted lacks even its own record, and keeps its restored head.
        if (self.twin.name, STATISTICS) in self.store.records:
            self.merge(now)

    def _is_last_round(self) -> bool:
        return self.twin.settings.ends_cycle(self.twin.get_round().number)

    # ------------------------------------------------------------------ state

    @property
    def is_aggregating(self) -> bool:
        return self.is_waiting

    def save_state(self) -> RecordExchangeState:
        return RecordExchangeState(
            self.store.records,
            self.replica.state,
            self.is_waiting,
            self.is_extended,
            self.calibrated_origins,
            self.absent,
            self.selector,
        )

    def load_state(self, saved: RecordExchangeState) -> None:
        self.store.restore(saved.records)
        self.replica.state = saved.replication
        self.is_waiting = saved.is_waiting
        self.is_extended = saved.is_extended
        self.calibrated_origins = saved.calibrated_origins
        self.absent = saved.absent
        self.selector = saved.selector
