"""Gossip LDA: every twin publishes its class statistics, and computes the pooled head from all.

Neighbours compare inventories and ask for the records that they lack (anti-entropy, Demers et al.
1987), so each record reaches each twin once. Fed3R (Fani et al. 2024) adds the same statistics on
a server.

    inventory  ->  the versions that I hold; sent in every round, and when I have gained some
               <-  request: those that I lack
    record     ->  one message for each

A second, small record of each twin holds the log loss on its held-out patients, from which all
twins choose one temperature. The round's own message is empty, and only keeps twins in step.

With differential privacy a record is the sum of the twin's releases, and the second holds no loss.
With secure aggregation there are no records: see `lda_batches.py`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar, Literal, cast

import numpy as np

from p2pftl.core import codes, events
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector, count_elements, weighted_sum
from p2pftl.core.plugins.requirements import Conflict, Requires
from p2pftl.learning.lda.class_statistics import (
    INVERSE_TEMPERATURES,
    apply_temperature,
    choose_temperature,
)
from p2pftl.learning.lda.statistics_checks import StatisticsCheckResult, judge_statistics
from p2pftl.learning.transfer import Head
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.policies.exchanges.lda_batches import (
    StatisticsSummand,
    adopt_total,
    compute_batch,
    find_batch,
    find_released_part,
    record_release,
)
from p2pftl.policies.exchanges.lda_choice import HeadRule, adopt_best_head
from p2pftl.policies.exchanges.record_store import Key, RecordStore, Stamp, StatisticsRecord
from p2pftl.policies.exchanges.tree_parts import rank_twins
from p2pftl.policies.knowledge.lda import Contribution, LdaHead, LdaLearner, PrivateLdaLearner
from p2pftl.policies.partners import AllNeighbours, NoPartners
from p2pftl.twin import io
from p2pftl.twin.checkpoint import EMPTY_VECTOR
from p2pftl.twin.exchange_policy import ExchangeCost, ExchangePolicy
from p2pftl.twin.interfaces import Codec, RawCodec
from p2pftl.twin.secure_aggregation.tree import TreeSum
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.value_checks import MAX_VALUE
from p2pftl.twin.twin import NO_PAYLOAD, Twin
from p2pftl.twin.twin_parts import Exchange

if TYPE_CHECKING:
    import networkx as nx

KINDS = ("inventory", "request", "record")
STATISTICS = 0
CALIBRATION = 1
BASIS_VALUES = 8  # a calibration begins with so many bytes of the hash of the records that it used
MANY_TWINS = 100
EQUIVOCATION = "it signed two records of one version"


@dataclass(frozen=True)
class Records(ExchangePolicy):
    """Give every twin the class statistics of all twins, and so the head of the pooled data.

    Attributes:
        suspects: what happens to sites without which the others predict each other much better:
            `name` them; or `drop` them, and cap every site at twice the median number of images.
            An honest site with an unlike scanner can be a suspect.
        head: the head that a twin ends with: the `best` for its own patients of the shared one, its
            own and their blend, by cross-validation; or always the `shared` one
    """

    suspects: Literal["name", "drop"] = "name"
    head: HeadRule = "best"

    filters_updates: ClassVar[bool] = False
    has_secure_sum: ClassVar[bool] = True
    releases_once: ClassVar[bool] = True
    under_attack: ClassVar[str] = (
        "impossible records are excluded; suspects are left out only with exchange.suspects: drop"
    )
    disclosure: ClassVar[str] = (
        "these statistics, and number and log loss of the held-out images of each class, to all"
        " members, not only in a sum"
    )
    requires: ClassVar[tuple[Requires, ...]] = (
        Requires(
            "knowledge",
            lambda knowledge: isinstance(knowledge, LdaHead),
            "records hold the class statistics of the LDA head",
            "use knowledge: lda",
        ),
        Requires(
            "transfer",
            lambda transfer: isinstance(transfer, Head),
            "records of different twins add up only if their features are frozen",
            "use transfer: head, or method: gossip_exact to train the network",
        ),
        Requires(
            "pace",
            lambda pace: pace.lockstep,
            "a twin must wait for the records before it ends, but this pace never waits",
            "use pace: synchronous; records are passed on at once in any case",
        ),
        Requires(
            "partners",
            lambda partners: isinstance(partners, AllNeighbours | NoPartners),
            "each record travels once in any case, and fewer partners only delay it",
            "use partners: all",
        ),
        Requires("fine_tune", 0, "the head of the records is computed, not trained"),
        Requires("cloud", None, "records travel between twins, without a server"),
        Requires(
            "aggregator",
            WeightedMean(),
            "records are added, and have checks of their own",
            "leave it out; see exchange.suspects",
        ),
    )

    def list_codecs(self, codec: Codec) -> Mapping[str, Codec]:
        return dict.fromkeys(("update", *KINDS), RawCodec())

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        if self.suspects == "drop" and (scenario.privacy or scenario.secure_aggregation):
            problem = "single records cannot be checked behind noise or a secure sum"
            yield Conflict("exchange.suspects", problem)

    def build(self, twin: Twin, round_trip: Callable[[str], float]) -> Exchange[Any]:
        if twin.settings.secure_aggregation:
            summand = StatisticsSummand(twin, self.head)
            return TreeSum(twin, summand, rank_twins(twin.topology.graph()))
        if isinstance(twin.task, PrivateLdaLearner):
            return PrivateRecordExchange(twin, round_trip, self)
        return RecordExchange(twin, round_trip, self)

    def predict_cost(self, graph: nx.Graph[str], rounds: int, payload_bytes: int) -> ExchangeCost:
        import networkx as nx

        twins = len(graph)
        edges = 2 * graph.to_undirected().number_of_edges()
        parts = [graph.subgraph(part) for part in nx.connected_components(graph.to_undirected())]
        records = sum(len(part) * (len(part) - 1) for part in parts)
        hops = max(nx.approximation.diameter(part.to_undirected(), seed=0) for part in parts)
        description = (
            f"each twin gets every other twin's record once, and keeps up to"
            f" {twins * payload_bytes / 1e6:,.1f} MB; a record can reveal a small site's embeddings"
        )
        advice = (
            f"with more than {MANY_TWINS} twins, add the statistics along a tree (one record on"
            " each edge, but no checks of single sites and no calibration): use method:"
            " gossip_exact with transfer: head and knowledge: lda"
        )
        waves = 1 + min(rounds, 2)  # the statistics, the first calibration and the last
        small = (waves - 1) * records + 2 * edges * (rounds + waves * hops)
        return ExchangeCost(records, small, hops, description, (advice,) * (twins > MANY_TWINS))


@dataclass(frozen=True)
class RecordExchangeState:
    """Saved attributes of a `RecordExchange`, with the `records` of its store."""

    records: dict[Key, StatisticsRecord]
    asked: dict[Key, dict[str, tuple[Stamp, float]]]
    overdue: set[Key]
    served: dict[tuple[str, Key], tuple[int, Stamp, float]]
    answered: dict[str, tuple[int, int]]
    has_news: bool
    is_waiting: bool
    is_extended: bool


class RecordExchange(Exchange[RecordExchangeState]):
    """Anti-entropy between neighbours. A twin that crashes asks for all records again."""

    replies_at_once: ClassVar[bool] = True
    state_types = (RecordExchangeState, StatisticsRecord)

    def __init__(self, twin: Twin, round_trip: Callable[[str], float], policy: Records) -> None:
        self.twin, self.learner = twin, cast(LdaLearner, twin.task)
        self._round_trip, self._drops_suspects = round_trip, policy.suspects == "drop"
        self._head = policy.head
        layout = self.learner.layout
        self._classes = self.learner.base.classes
        size = count_elements(layout.ranges(layout.extra_names))
        sizes = size, BASIS_VALUES + self._classes * (1 + len(INVERSE_TEMPERATURES))
        self.store = RecordStore(twin.keys, twin.settings.everyone, sizes, layout.digest)
        self.asked: dict[Key, dict[str, tuple[Stamp, float]]] = {}  # by peer: for what, and when
        self.overdue: set[Key] = set()  # asked of every peer that has them
        self.served: dict[tuple[str, Key], tuple[int, Stamp, float]] = {}
        self.answered: dict[str, tuple[int, int]] = {}  # incarnation and round, by peer
        self.has_news = self.is_waiting = self.is_extended = False
        self._verified: (
            StatisticsRecord  # from `check` to `receive`, so that a record is hashed once
        )
        self._pooled: tuple[object, StatisticsCheckResult, Vector] | None = None

    @property
    def is_aggregating(self) -> bool:
        return self.is_waiting

    def save_state(self) -> RecordExchangeState:
        return RecordExchangeState(
            records=self.store.records,
            asked=self.asked,
            overdue=self.overdue,
            served=self.served,
            answered=self.answered,
            has_news=self.has_news,
            is_waiting=self.is_waiting,
            is_extended=self.is_extended,
        )

    def load_state(self, saved: RecordExchangeState) -> None:
        self.store.records, self.asked, self.overdue = saved.records, saved.asked, saved.overdue
        self.served, self.answered, self.has_news = saved.served, saved.answered, saved.has_news
        self.is_waiting, self.is_extended = saved.is_waiting, saved.is_extended

    # ------------------------------------------------------------------ anti-entropy

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        self._forget_requests(now)
        self._publish_statistics(now)
        self._announce(now)
        self.twin.send_update(now, receivers, NO_PAYLOAD, 0.0)

    def check(self, update: ReceivedUpdate) -> None:
        kind = update.header.kind
        payload = update.payload.raw
        if kind == "record":
            self._verified = self.store.read(payload)
        elif kind in KINDS:
            self.store.read_inventory(payload)
        elif len(payload):
            raise MessageError(codes.INVALID_PAYLOAD, "values in a message that has none")

    def receive(self, now: float, update: ReceivedUpdate) -> bool:
        header = update.header
        payload = update.payload.raw
        if header.kind == "inventory":
            self._compare(now, header.sender, self.store.read_inventory(payload))
            turn = header.incarnation, header.round
            if self.twin.retired and self.answered.get(header.sender) != turn:
                self.answered[header.sender] = turn  # it has no rounds left to say what it holds
                self.twin.send_message(now, header.sender, "inventory", self.store.pack_inventory())
        elif header.kind == "request":
            for key in self.store.read_inventory(payload):
                self._serve(now, header.sender, header.incarnation, key)
        elif header.kind == "record":
            self.has_news |= self.store.add(self._verified)
            self._drop_answered()
            if self.has_news and not self.asked:
                self._announce(now)
            self.wake(now, has_arrived=True)
        return header.kind in KINDS

    def _announce(self, now: float) -> None:
        current = self.twin.current_round
        number = current.number if current else max(0, self.twin.completed - 1)
        inventory = self.store.pack_inventory()
        self.has_news = False
        for receiver in self.twin.find_partners(number)[0]:
            self.twin.send_message(now, receiver, "inventory", inventory)

    def _compare(self, now: float, peer: str, offered: Mapping[Key, Stamp]) -> None:
        """Ask a peer for what it has and this twin lacks."""
        self._forget_requests(now)
        wanted = [
            key
            for key, stamp in offered.items()
            if self.store.lacks(key, stamp) and self._should_ask(peer, key, stamp)
        ]
        for key in wanted:
            self.asked.setdefault(key, {})[peer] = offered[key], now
        if wanted:
            self.twin.send_message(now, peer, "request", self.store.pack_inventory(wanted))

    def _should_ask(self, peer: str, key: Key, stamp: Stamp) -> bool:
        """Return whether no open request would bring this record or a newer one."""
        return all(
            (name != peer and key in self.overdue) or (asked[0] <= stamp[0] and asked != stamp)
            for name, (asked, _) in self.asked.get(key, {}).items()
        )

    def _serve(self, now: float, peer: str, incarnation: int, key: Key) -> None:
        """Send a record, unless the peer has just had it: requests are small, records large."""
        record = self.store.records.get(key)
        *earlier, sent_at = self.served.get((peer, key), (0, None, now))
        if record and (
            earlier != [incarnation, record.stamp] or now - sent_at >= self._get_patience(peer) / 2
        ):
            self.served[peer, key] = incarnation, record.stamp, now
            self.twin.send_message(now, peer, "record", record.packed)

    def _forget_requests(self, now: float) -> None:
        for key, asked in self.asked.items():
            for peer in [p for p, (_, at) in asked.items() if now >= at + self._get_patience(p)]:
                del asked[peer]
                self.overdue.add(key)
        self._drop_answered()

    def _drop_answered(self) -> None:
        self.asked = {
            key: open_requests
            for key, asked in self.asked.items()
            if (open_requests := {p: r for p, r in asked.items() if self.store.lacks(key, r[0])})
        }

    def _get_patience(self, peer: str) -> float:
        """Return the time after which a request to `peer` is taken to be lost, s."""
        deadline = self.twin.settings.pace.closing_time(0.0, all_received=False)
        return max(deadline / 2, 2 * self._round_trip(peer))

    # ------------------------------------------------------------------ own records

    def _publish_statistics(self, now: float) -> None:
        twin = self.twin
        current = self.twin.get_round()
        self.store.drop_former_members()
        if current.withheld:  # an earlier version stays valid
            if (twin.name, STATISTICS) not in self.store.records or twin.get_data().retracts:
                self._publish(now, STATISTICS, EMPTY_VECTOR)
            return
        own = self.learner.compute_frozen_statistics(twin.vector, current.number, twin.get_data())
        own = twin.attack_hooks.present_model(own)
        is_silent = current.receives_only or not own.any()
        self._publish(now, STATISTICS, EMPTY_VECTOR if is_silent else own)

    def _publish_calibration(self, now: float) -> bool:
        """Calibrate on the records held, unless that is done; return whether it was not."""
        twin = self.twin
        basis = self._hash_statistics()
        if self._is_calibrated(twin.name, basis):
            return False
        values = self._measure_losses()
        if values is None:
            values = np.zeros(self._classes * (1 + len(INVERSE_TEMPERATURES)), np.float32)
        self._publish(now, CALIBRATION, np.concatenate((basis, values)))
        return True

    def _measure_losses(self) -> Vector | None:
        twin = self.twin
        (verdict, total) = self._pool_statistics()
        # While it withholds new studies, its record is not that of its present images.
        if not (weight := verdict.weights.get(twin.name)) or twin.get_round().withheld:
            return None
        number = twin.get_round().number
        data = twin.get_data()
        return self.learner.measure_losses(twin.vector, number, data, total, weight).ravel()

    def _publish(self, now: float, part: int, values: Vector) -> None:
        # With the time in it, a site that is restored from a backup signs no version twice.
        version = self.twin.incarnation << 40 | min(round(1000 * now), 2**39)
        self.has_news |= self.store.publish(part, values, version)

    def _hash_statistics(self) -> Vector:
        stamps = {origin: r.stamp[1] for origin, r in self.store.select(STATISTICS).items()}
        # A calibration of the last round also tells that its twin publishes no further version.
        digest = hashlib.sha256(repr((stamps, self._is_last_round())).encode()).digest()
        return np.frombuffer(digest[:BASIS_VALUES], np.uint8).astype(np.float32)

    def _is_last_round(self) -> bool:
        return self.twin.settings.ends_cycle(self.twin.get_round().number)

    def _is_calibrated(self, origin: str, basis: Vector) -> bool:
        record = self.store.records.get((origin, CALIBRATION))
        return record is not None and np.array_equal(record.values[:BASIS_VALUES], basis)

    # ------------------------------------------------------------------ the head

    def aggregate(self, now: float) -> None:
        self.twin.take_updates()
        current = self.twin.get_round()
        if not current.degree:
            self._publish_statistics(now)
        if current.late:  # it has joined a later round, for which no timer is set
            self.twin.emit(io.SetTimer(max(now, current.closes), io.Deadline(current.number)))
        self.is_waiting = True
        self.wake(now)

    def wake(self, now: float, *, has_arrived: bool = False) -> None:
        """Merge once the records of all members are here, or at the deadline."""
        if not self.is_waiting or self.twin.retired:
            return
        twin = self.twin
        current = self.twin.get_round()
        self.store.drop_former_members()
        self._drop_answered()
        is_due = not current.degree or (now >= current.closes and not has_arrived)
        if not (is_due or self.is_extended) and (self.asked or self._list_missing()):
            return
        is_new = self._publish_calibration(now)
        if self.has_news:
            self._announce(now)
        # Only at the end: a twin that has gone on calibrates again in its next round.
        if self._is_last_round():
            if is_due and is_new and not self.is_extended and current.degree:
                # The others calibrate only now too, so it takes a second deadline.
                current.closes = twin.settings.pace.closing_time(now, all_received=False)
                self.is_extended = True
                is_due = False
                twin.emit(io.SetTimer(current.closes, io.Deadline(current.number)))
            basis = self._hash_statistics()
            origins = self.store.select(STATISTICS)
            if not is_due and not all(self._is_calibrated(name, basis) for name in origins):
                return
        self._merge(now)

    def _list_missing(self) -> list[str]:
        """Return the members of which this twin has no record."""
        held = self.store.select(STATISTICS).keys() | self.store.select(self.store.conflict).keys()
        return [n for n in self.twin.settings.everyone if n not in held and self.twin.keys.knows(n)]

    def _pool_statistics(self) -> tuple[StatisticsCheckResult, Vector]:
        """Return the verdict on the records, and their sum in the order of their origins."""
        settings = self.twin.settings
        records = self.store.select(STATISTICS)
        tests = self._drops_suspects or self._is_last_round() or not self._list_missing()
        key = tests, [(n, r.stamp, settings.max_samples.get(n)) for n, r in records.items()]
        if self._pooled is None or self._pooled[0] != key:
            published = {name: r for name, r in records.items() if len(r.values)}
            verdict = self._judge(published, names_suspects=tests)
            weights = dict(verdict.weights)
            if self.twin.name in verdict.suspects:  # it may be honest, with an unlike scanner
                weights[self.twin.name] = 1.0
            vectors = [published[name].values for name in sorted(weights)]
            total = (
                weighted_sum(vectors, [weights[name] for name in sorted(weights)])
                if weights
                else np.zeros_like(self.twin.shared_model.vector)
            )
            self._pooled = key, verdict, total
        return self._pooled[1:]

    def _judge(
        self, records: Mapping[str, StatisticsRecord], *, names_suspects: bool
    ) -> StatisticsCheckResult:
        return judge_statistics(
            {name: r.values for name, r in records.items()},
            {name: r.stamp[1] for name, r in records.items()},
            self.learner.make_checks(self.twin.settings.max_samples),
            suspects="drop" if self._drops_suspects else "name" if names_suspects else None,
        )

    def _adopt(self, verdict: StatisticsCheckResult, total: Vector) -> tuple[str, float]:
        """Give the twin its head; return the hash of the shared one, and the temperature."""
        losses = [
            record.values[BASIS_VALUES:].reshape(self._classes, -1)
            for name, record in self.store.select(CALIBRATION).items()
            if name in verdict.weights and len(record.values)
        ]
        temperature = choose_temperature(losses)
        merged = apply_temperature(total, self._classes, temperature)
        self.twin.set_shared_model(replace(self.twin.shared_model, vector=merged))
        return hashlib.sha256(merged.tobytes()).hexdigest()[:16], temperature

    def _find_contribution(self) -> Contribution | None:
        twin = self.twin
        learner = self.learner
        (verdict, total) = self._pool_statistics()
        if twin.get_round().withheld:  # its record is not that of its present images
            return None
        cohort = learner.base.cohort("train", twin.get_data())
        weight = 1.0 if twin.name in verdict.suspects else verdict.weights.get(twin.name)
        if not weight:
            return Contribution(total, np.zeros(len(cohort), np.bool_))
        model = learner.split_vector(twin.vector)[0]
        number = twin.get_round().number
        rows = learner.select_rows(learner.mark_key_slices(model, cohort, number))
        return Contribution(total, rows, weight)

    def _merge(self, now: float) -> None:
        twin = self.twin
        current = self.twin.get_round()
        verdict, total = self._pool_statistics()
        head, temperature = self._adopt(verdict, total)
        conflicts = dict.fromkeys(self.store.select(self.store.conflict), EQUIVOCATION)
        records = self.store.select(STATISTICS)
        shares = {name: share for name, share in verdict.shares.items() if name != twin.name}
        is_alone = isinstance(twin.settings.partners, NoPartners)
        twin.emit(
            events.Merged(
                t=now, twin=twin.name, round=current.number, weights=shares, staleness=0.0
            )
        )
        twin.emit(
            events.RecordsMerged(
                t=now,
                twin=twin.name,
                round=current.number,
                head=head,
                temperature=temperature,
                used=len(verdict.weights),
                missing=() if is_alone else tuple(self._list_missing()),
                silent=tuple(name for name, record in records.items() if not len(record.values)),
                excluded={**verdict.refused, **conflicts},
                suspects=verdict.suspects,
                dropped=self._drops_suspects and bool(verdict.suspects),
                is_adapted=self.learner.epsilon is not None,
            )
        )
        if verdict.weights:
            adopt_best_head(twin, now, self._head, self._find_contribution)
        self.is_waiting = False
        twin.finish_round(now, len(shares))


class PrivateRecordExchange(RecordExchange):
    """Records with the whole noise in each. The ledger keeps the own one, for after a crash."""

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        self.twin.get_round().training_samples = 0  # the header must not hold the exact count
        super().share(now, receivers, vector)

    def _publish_statistics(self, now: float) -> None:
        twin = self.twin
        self.store.drop_former_members()
        own = np.frombuffer(twin.ledger.read_state(), "<f4")
        if (rows := find_batch(twin)).any():
            release = compute_batch(twin, rows, noise_share=1.0)
            grown = (release + own if len(own) else release).astype("<f4")
            own = grown if record_release(twin, now, rows, grown.tobytes()) else own
        self._publish(now, STATISTICS, own)

    def _find_contribution(self) -> Contribution | None:
        verdict, total = self._pool_statistics()
        return find_released_part(self.twin, total, is_member=self.twin.name in verdict.weights)

    def _measure_losses(self) -> None:
        return None

    def _judge(
        self, records: Mapping[str, StatisticsRecord], *, names_suspects: bool
    ) -> StatisticsCheckResult:
        sound = [name for name, r in records.items() if np.abs(r.values).max() <= MAX_VALUE]
        return StatisticsCheckResult(
            weights=dict.fromkeys(sound, 1.0),
            shares={name: 1 / len(sound) for name in sound},
            refused=dict.fromkeys(sorted(records.keys() - {*sound}), "its values are not finite"),
            suspects=(),
        )

    def _adopt(self, verdict: StatisticsCheckResult, total: Vector) -> tuple[str, float]:
        return adopt_total(self.twin, total if verdict.weights else None)
