"""Gossip LDA: spread every twin's class statistics, so that all compute the same head.

The class statistics of frozen embeddings add up over twins, and their sum determines a
closed-form head (see `p2pftl.gossip_lda.policy`). Fed3R adds such statistics
on a server. Here there is no server, and messages can be lost or repeated, yet every twin must be
counted exactly once. Twins therefore forward each other's statistics unchanged, and each twin
computes the sum itself.

Terms:

- A *record* is a signed, versioned array published by one twin, its *origin*. Each twin publishes a
  statistics record and a small calibration record.
- The *calibration record* holds log losses on the origin's held-out patients, from which all twins
  choose one softmax temperature. Its *basis* is a hash of the statistics records that were used.
- An *inventory* lists the *stamp* (version and hash) of each record that a twin holds.

Neighbours synchronise their records by anti-entropy:

    inventory  ->  the stamps of my records    in every round, and after receiving new records
    request    <-  the records that I lack
    record     ->  one message per record

The regular update message of a round is empty. It only keeps the twins in the same round.

Example, for three twins in a line A - B - C with statistics a, b and c:

1. Each twin sends its inventory. B requests a and c, while A and C request b.
2. B now holds all three records and sends a new inventory. A requests c, and C requests a.
3. After these six record messages, every twin computes the head from a + b + c.
4. The calibration records spread in the same way.
5. After the last round, each twin weighs the other records for its own head (`lda_heads.py`).

Invariants:

- A sum contains at most one record per origin. Records are added in the order of their origins, so
  the order of arrival does not affect the result.
- Without faults, each version of a record reaches each twin once.
- A twin that forwards a record cannot alter it. An origin that signs two different records with the
  same version is excluded (see `record_store.py`).

If labels belong to studies, the statistics record sums their means, and a third record sums key
slices (`lda_key_slices.py`). The calibration records hold the losses of both, and decide between
them (`p2pftl.gossip_lda.key_slices.choice`).

With differential privacy, the statistics record is the sum of the twin's noisy releases, and the
calibration record contains no losses. With secure aggregation there are no records at all: see
`secure_sum.py`.

References:

- Anti-entropy: Demers et al. 1987, https://doi.org/10.1145/41840.41841
- Fed3R: Fani et al. 2024, https://arxiv.org/abs/2406.01116
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Literal, cast

import numpy as np

from p2pftl.core import codes, events
from p2pftl.core.errors import MessageError
from p2pftl.core.params import Vector, weighted_sum
from p2pftl.core.plugins.requirements import Conflict, Requires
from p2pftl.gossip_lda.checks import StatisticsCheckResult, validate_and_detect_poisoning
from p2pftl.gossip_lda.heads import PeerStatistics
from p2pftl.gossip_lda.install_heads import (
    HeadRule,
    SharedHead,
    install_shared_head,
    install_site_head,
)
from p2pftl.gossip_lda.key_slices.choice import PoolingChoice, compare_pooling_rules
from p2pftl.gossip_lda.key_slices.estimator import StudyLdaLearner
from p2pftl.gossip_lda.key_slices.selector import SliceSelector, report_pooling_choices
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.gossip_lda.policy import LdaHead
from p2pftl.gossip_lda.private.estimator import PrivateLdaLearner
from p2pftl.gossip_lda.private_evaluation import StatisticsAndScoresInput
from p2pftl.gossip_lda.record_store import Key, RecordStore, Stamp, StatisticsRecord
from p2pftl.gossip_lda.secure_sum import (
    ClassStatisticsInput,
    apply_attacks,
    compute_batch,
    find_releasable_images,
    get_other_twins_statistics,
    record_release,
    report_validated_sums,
)
from p2pftl.learning.lda.class_statistics import (
    choose_temperature,
)
from p2pftl.learning.transfer import Head
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.policies.exchanges.tree_parts import rank_root_candidates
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
KEY_STATISTICS = 2
BASIS_VALUES = 8  # number of hash bytes, one per value, at the start of a calibration record
MANY_TWINS = 100
EQUIVOCATION = "it signed two records of one version"


@dataclass(frozen=True)
class Records(ExchangePolicy):
    """Send all class statistics to every twin, so each can fit the head of the pooled data.

    Attributes:
        suspects: how to treat a suspect site, meaning one whose removal makes the other sites
            predict each other's data much better. `name` only reports it. `drop` excludes it, and
            also caps the weight of every site at twice the median number of images. An honest site
            with an unusual scanner can be a suspect.
        head: which head each twin uses after training. With `best`, each twin weighs every peer's
            statistics by how well they predict its own patients. With `shared`, all statistics
            count fully.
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
            "the records exchange carries the class statistics of an LDA head",
            "use knowledge: lda",
        ),
        Requires(
            "transfer",
            lambda transfer: isinstance(transfer, Head),
            "class statistics of different twins can be added only if the features are frozen",
            "use transfer: head, or method: gossip_exact to train the network",
        ),
        Requires(
            "pace",
            lambda pace: pace.lockstep,
            "twins must wait for each other's class statistics, but this pace never waits",
            "use pace: synchronous, which still forwards statistics immediately",
        ),
        Requires(
            "partners",
            lambda partners: isinstance(partners, AllNeighbours | NoPartners),
            "class statistics reach each twin only once, so fewer partners would only delay them",
            "use partners: all",
        ),
        Requires(
            "fine_tune", 0, "the LDA head is computed in closed form and cannot be fine-tuned"
        ),
        Requires("cloud", None, "the records exchange runs between twins and does not use a cloud"),
        Requires(
            "aggregator",
            WeightedMean(),
            "the records exchange validates and adds class statistics without an aggregator",
            "leave it out; see exchange.suspects",
        ),
    )

    def list_codecs(self, codec: Codec) -> Mapping[str, Codec]:
        return dict.fromkeys(("update", *KINDS), RawCodec())

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        if self.suspects == "drop" and (scenario.privacy or scenario.secure_aggregation):
            problem = "suspect sites cannot be detected with privacy or secure aggregation"
            yield Conflict("exchange.suspects", problem)

    def build(self, twin: Twin, round_trip: Callable[[str], float]) -> Exchange[Any]:
        if twin.settings.secure_aggregation:
            evaluates = isinstance(twin.task, PrivateLdaLearner) and twin.task.privacy.evaluate
            build_summand = StatisticsAndScoresInput if evaluates else ClassStatisticsInput
            summand = build_summand(twin, self.head)
            return TreeSum(twin, summand, rank_root_candidates(twin.topology.graph()))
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
        notes = (advice,) if twins > MANY_TWINS else ()
        return ExchangeCost(records, small, hops, description, notes)


@dataclass(frozen=True)
class RecordExchangeState:
    """Checkpoint state of a `RecordExchange`, including the records in its store."""

    records: dict[Key, StatisticsRecord]
    asked: dict[Key, dict[str, tuple[Stamp, float]]]
    overdue: set[Key]
    served: dict[tuple[str, Key], tuple[int, Stamp, float]]
    answered: dict[str, tuple[int, int]]
    has_news: bool
    is_waiting: bool
    is_extended: bool
    selector: SliceSelector


class RecordExchange(Exchange[RecordExchangeState]):
    """Exchange that synchronises signed records of class statistics between neighbours.

    A twin that restarts after a crash requests all records again.

    Attributes:
        asked: pending requests. For each record and peer, the requested stamp and the time.
        overdue: records for which a request has timed out. They are requested from every peer that
            offers them.
        served: for each peer and record, the peer's incarnation, the stamp and the time of the last
            transmission
        answered: incarnation and round of each peer's last inventory to which this twin replied
            after finishing its own rounds
        has_news: whether the store has changed since the last inventory was sent
        is_waiting: whether the twin is waiting for records to finish its round
        is_extended: whether the deadline was extended to wait for calibration records
    """

    replies_at_once: ClassVar[bool] = True
    state_types = (RecordExchangeState, StatisticsRecord, SliceSelector)

    def __init__(self, twin: Twin, round_trip: Callable[[str], float], policy: Records) -> None:
        self.twin = twin
        self.learner = cast(LdaLearner, twin.task)
        self._round_trip = round_trip
        self._drops_suspects = policy.suspects == "drop"
        self._head = policy.head
        layout = self.learner.layout
        record_format = self.learner.record_format
        # The message format does not depend on the site's labels, but the candidates do.
        compares_pooling = self.learner.policy.compares_pooling
        self._parts = (STATISTICS, KEY_STATISTICS) if compares_pooling else (STATISTICS,)
        self._set_selector(SliceSelector())
        self._loss_shape = (len(self._parts), *record_format.loss_shape)
        self._size = len(self.learner.split_vector(np.empty(layout.size, np.float32))[1])
        sizes = [self._size for _ in self._parts]
        sizes.insert(CALIBRATION, BASIS_VALUES + math.prod(self._loss_shape))
        self.store = RecordStore(twin.keys, twin.settings.everyone, sizes, layout.digest)
        self.asked: dict[Key, dict[str, tuple[Stamp, float]]] = {}
        self.overdue: set[Key] = set()
        self.served: dict[tuple[str, Key], tuple[int, Stamp, float]] = {}
        self.answered: dict[str, tuple[int, int]] = {}
        self.has_news = self.is_waiting = self.is_extended = False
        # Passed from `check` to `receive`, so that each record is hashed only once.
        self._verified: StatisticsRecord
        self._pooled: dict[int, tuple[object, StatisticsCheckResult, Vector]] = {}

    def _set_selector(self, selector: SliceSelector) -> None:
        self._selector = selector
        if isinstance(self.learner, StudyLdaLearner):
            self._key_slice_learner = self.learner.make_key_slice_learner(selector.heads)

    @property
    def _candidates(self) -> dict[int, LdaLearner]:
        """The learner of each candidate pooling rule: study means and, if used, key slices."""
        learner = self.learner
        has_published = (self.twin.name, KEY_STATISTICS) in self.store.records  # keep it up to date
        if isinstance(learner, StudyLdaLearner) and (
            has_published or learner.can_use_key_slices(self.twin.get_data())
        ):
            return {STATISTICS: learner, KEY_STATISTICS: self._key_slice_learner}
        return {STATISTICS: learner}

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
            selector=self._selector,
        )

    def load_state(self, saved: RecordExchangeState) -> None:
        self.store.records = saved.records
        self.asked = saved.asked
        self.overdue = saved.overdue
        self.served = saved.served
        self.answered = saved.answered
        self.has_news = saved.has_news
        self.is_waiting = saved.is_waiting
        self.is_extended = saved.is_extended
        self._set_selector(saved.selector)

    # ------------------------------------------------------------------ anti-entropy

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        self._expire_requests(now)
        self._publish_statistics(now)
        self._announce(now)
        self.twin.send_update(now, receivers, NO_PAYLOAD, 0.0)

    def check(self, update: ReceivedUpdate) -> None:
        kind = update.header.kind
        payload = update.payload.raw
        if kind == "record":
            self._verified = self.store.parse_and_verify(payload)
        elif kind in KINDS:
            self.store.read_inventory(payload)
        elif len(payload):
            raise MessageError(
                codes.INVALID_PAYLOAD,
                "the update message must have an empty payload, because gossip LDA sends its "
                "statistics in separate messages",
            )

    def receive(self, now: float, update: ReceivedUpdate) -> bool:
        header = update.header
        payload = update.payload.raw
        if header.kind == "inventory":
            self._request_missing(now, header.sender, self.store.read_inventory(payload))
            turn = header.incarnation, header.round
            if self.twin.retired and self.answered.get(header.sender) != turn:
                # A finished twin starts no more rounds, so it sends its inventory as a reply.
                self.answered[header.sender] = turn
                self.twin.send_message(now, header.sender, "inventory", self.store.pack_inventory())
        elif header.kind == "request":
            for key in self.store.read_inventory(payload):
                self._serve(now, header.sender, header.incarnation, key)
        elif header.kind == "record":
            self.has_news |= self.store.add(self._verified)
            self._drop_fulfilled_requests()
            if self.has_news and not self.asked:
                self._announce(now)
            self.wake(now, has_arrived=True)
        return header.kind in KINDS

    def _announce(self, now: float) -> None:
        """Tell this twin's partners which statistics records it holds, and in which versions."""
        current = self.twin.current_round
        number = current.number if current else max(0, self.twin.completed - 1)
        inventory = self.store.pack_inventory()
        self.has_news = False
        for receiver in self.twin.find_partners(number)[0]:
            self.twin.send_message(now, receiver, "inventory", inventory)

    def _request_missing(self, now: float, peer: str, offered: Mapping[Key, Stamp]) -> None:
        """Ask a peer for the statistics records that it offers and this twin lacks."""
        self._expire_requests(now)
        wanted = [
            key
            for key, stamp in offered.items()
            if self.store.is_new_or_conflicting(key, stamp) and self._should_ask(peer, key, stamp)
        ]
        for key in wanted:
            self.asked.setdefault(key, {})[peer] = offered[key], now
        if wanted:
            self.twin.send_message(now, peer, "request", self.store.pack_inventory(wanted))

    def _should_ask(self, peer: str, key: Key, stamp: Stamp) -> bool:
        """Return whether to request a record, given the requests that are already pending."""
        return all(
            (name != peer and key in self.overdue) or (asked[0] <= stamp[0] and asked != stamp)
            for name, (asked, _) in self.asked.get(key, {}).items()
        )

    def _serve(self, now: float, peer: str, incarnation: int, key: Key) -> None:
        """Send a requested record, unless it was sent to the same peer recently.

        The rate is limited because a small request triggers a large reply.
        """
        record = self.store.records.get(key)
        *earlier, sent_at = self.served.get((peer, key), (0, None, now))
        if record and (
            earlier != [incarnation, record.stamp]
            or now - sent_at >= self._get_request_timeout(peer) / 2
        ):
            self.served[peer, key] = incarnation, record.stamp, now
            self.twin.send_message(now, peer, "record", record.packed)

    def _expire_requests(self, now: float) -> None:
        for key, asked in self.asked.items():
            for peer in [
                p for p, (_, at) in asked.items() if now >= at + self._get_request_timeout(p)
            ]:
                del asked[peer]
                self.overdue.add(key)
        self._drop_fulfilled_requests()

    def _drop_fulfilled_requests(self) -> None:
        self.asked = {
            key: open_requests
            for key, asked in self.asked.items()
            if (
                open_requests := {
                    p: r for p, r in asked.items() if self.store.is_new_or_conflicting(key, r[0])
                }
            )
        }

    def _get_request_timeout(self, peer: str) -> float:
        """Return the timeout of a request to `peer`, in seconds."""
        deadline = self.twin.settings.pace.closing_time(0.0, all_received=False)
        return max(deadline / 2, 2 * self._round_trip(peer))

    # ------------------------------------------------------------------ own records

    def _publish_statistics(self, now: float) -> None:
        twin = self.twin
        current = self.twin.get_round()
        self.store.drop_former_members()
        # The ledger may fix the first key slices, so wait for a shared head if possible.
        can_select = self._selector.heads or self._is_last_round() or not current.degree
        for part, learner in self._candidates.items():
            if current.withheld:  # an earlier version stays valid
                if (twin.name, part) not in self.store.records or twin.get_data().retracts:
                    self._publish(now, part, EMPTY_VECTOR)
            elif part == KEY_STATISTICS and not can_select:
                self._publish(now, part, EMPTY_VECTOR)
            else:
                own = learner.compute_frozen_statistics(
                    twin.vector, current.number, twin.get_data()
                )
                own = apply_attacks(twin, own)
                is_silent = current.receives_only or not own.any()
                self._publish(now, part, EMPTY_VECTOR if is_silent else own)

    def _publish_calibration(self, now: float) -> bool:
        """Publish the twin's losses for temperature scaling if outdated; return True if so."""
        twin = self.twin
        basis = self._hash_statistics()
        if self._is_calibrated(twin.name, basis):
            return False
        values = np.zeros(self._loss_shape, np.float32)
        for number, part in enumerate(self._candidates):
            if (losses := self._measure_losses(part)) is not None:
                values[number] = losses
        self._publish(now, CALIBRATION, np.concatenate((basis, values.ravel())))
        return True

    def _measure_losses(self, part: int) -> Vector | None:
        twin = self.twin
        verdict, total = self._pool_statistics(part)
        # While the twin withholds new studies, its record does not describe its current images.
        if not (weight := verdict.weights.get(twin.name)) or twin.get_round().withheld:
            return None
        number = twin.get_round().number
        data = twin.get_data()
        return self._candidates[part].measure_losses(twin.vector, number, data, total, weight)

    def _publish(self, now: float, part: int, values: Vector) -> None:
        # The version includes the time, so a site restored from a backup does not reuse a version.
        version = self.twin.incarnation << 40 | min(round(1000 * now), 2**39)
        self.has_news |= self.store.sign_and_store(part, values, version)

    def _hash_statistics(self) -> Vector:
        stamps = {
            r.key: r.stamp[1]
            for part in self._parts
            for r in self.store.select_by_type(part).values()
        }
        # The last round has a different hash, which signals that the twin's statistics are final.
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
        if current.late:  # the twin has skipped to a later round, which has no timer yet
            self.twin.emit(io.SetTimer(max(now, current.closes), io.Deadline(current.number)))
        self.is_waiting = True
        self.wake(now)

    def wake(self, now: float, *, has_arrived: bool = False) -> None:
        """Merge once every member's statistics have arrived, or when the deadline passes."""
        if not self.is_waiting or self.twin.retired:
            return
        twin = self.twin
        current = self.twin.get_round()
        self.store.drop_former_members()
        self._drop_fulfilled_requests()
        is_due = not current.degree or (now >= current.closes and not has_arrived)
        if not (is_due or self.is_extended) and (self.asked or self._list_missing()):
            return
        is_new = self._publish_calibration(now)
        if self.has_news:
            self._announce(now)
        # Wait for the other twins' calibration records only in the last round. In earlier rounds, a
        # twin that has moved on calibrates again anyway.
        if self._is_last_round():
            if is_due and is_new and not self.is_extended and current.degree:
                # The other twins also calibrate only now, so extend the deadline once.
                current.closes = twin.settings.pace.closing_time(now, all_received=False)
                self.is_extended = True
                is_due = False
                twin.emit(io.SetTimer(current.closes, io.Deadline(current.number)))
            basis = self._hash_statistics()
            origins = self.store.select_by_type(STATISTICS)
            if not is_due and not all(self._is_calibrated(name, basis) for name in origins):
                return
        self._merge(now)

    def _list_missing(self) -> list[str]:
        """Return the federation members whose statistics this twin has not received."""
        held = (
            self.store.select_by_type(STATISTICS).keys()
            | self.store.select_by_type(self.store.conflict).keys()
        )
        return [
            n
            for n in self.twin.settings.everyone
            if n not in held and self.twin.keys.has_public_keys(n)
        ]

    def _pool_statistics(self, part: int) -> tuple[StatisticsCheckResult, Vector]:
        """Validate the statistics records, and return the result and their weighted sum."""
        settings = self.twin.settings
        records = self.store.select_by_type(part)
        tests = self._drops_suspects or self._is_last_round() or not self._list_missing()
        key = tests, [(n, r.stamp, settings.max_samples.get(n)) for n, r in records.items()]
        if part not in self._pooled or self._pooled[part][0] != key:
            published = {name: r for name, r in records.items() if len(r.values)}
            verdict = self._judge(part, published, names_suspects=tests)
            weights = dict(verdict.weights)
            # A suspect keeps its own statistics: it may be honest and have an unusual scanner.
            if self.twin.name in verdict.suspects:
                weights[self.twin.name] = 1.0
            vectors = [published[name].values for name in sorted(weights)]
            total = (
                weighted_sum(vectors, [weights[name] for name in sorted(weights)])
                if weights
                else np.zeros(self._size, np.float32)
            )
            self._pooled[part] = key, verdict, total
        return self._pooled[part][1:]

    def _judge(
        self, part: int, records: Mapping[str, StatisticsRecord], *, names_suspects: bool
    ) -> StatisticsCheckResult:
        suspects: Literal["name", "drop"] | None = None
        if self._drops_suspects:
            suspects = "drop"
        elif names_suspects:
            suspects = "name"
        return validate_and_detect_poisoning(
            {name: r.values for name, r in records.items()},
            {name: r.stamp[1] for name, r in records.items()},
            self._candidates[part].make_validation_rules(
                self.twin.settings.max_samples, self.twin.get_data()
            ),
            suspects=suspects,
        )

    def _collect_losses(self, part: int) -> dict[str, Vector]:
        """Return one pooling rule's held-out losses, from the twins whose statistics are used."""
        accepted = self._pool_statistics(part)[0].weights
        return {
            name: record.values[BASIS_VALUES:].reshape(self._loss_shape)[self._parts.index(part)]
            for name, record in self.store.select_by_type(CALIBRATION).items()
            if name in accepted and len(record.values)
        }

    def _choose_pooling(self) -> list[PoolingChoice]:
        """Compare study means with key slices in each block, if both are candidates."""
        if KEY_STATISTICS not in self._candidates:
            return []
        mean, key_slices = map(self._collect_losses, self._candidates)
        names = [name for name in mean if name in key_slices]
        blocks = self.learner.record_format.blocks
        earlier = self.learner.policy.read_pooling_choices(self.twin.vector, blocks)
        choices = []
        for k in range(blocks):
            choice = compare_pooling_rules(
                [mean[n][k] for n in names], [key_slices[n][k] for n in names]
            )
            if names and not choice.losses:  # twins that withhold new studies measure no losses
                choice = PoolingChoice(earlier[k])
            choices.append(choice)
        return choices

    def _advance_selector(self) -> None:
        totals = (self._pool_statistics(part)[1] for part in self._candidates)
        if (selector := self._selector.advance(self.twin, *totals)) is not self._selector:
            self._set_selector(selector)

    def _adopt(self, parts: Sequence[int]) -> SharedHead:
        """Install the shared head, calibrated on the held-out losses of all twins.

        Args:
            parts: for each block, the kind of statistics record that was chosen
        """
        temperatures = [
            choose_temperature([site[k] for site in self._collect_losses(part).values()])
            for k, part in enumerate(parts)
        ]
        learner = self.learner
        total = self._pool_statistics(STATISTICS)[1]
        if KEY_STATISTICS in parts:
            learner = self._key_slice_learner.apply_choices(
                [part == KEY_STATISTICS for part in parts]
            )
            key_slices = self._pool_statistics(KEY_STATISTICS)[1]
            total = learner.record_format.combine_blocks_by_pooling_rule(
                total, key_slices, learner.fits_key_slices
            )
        return install_shared_head(self.twin, learner, total, temperatures)

    def _combine_peers(self, parts: Sequence[int]) -> dict[str, PeerStatistics]:
        """Return the peers' statistics, taking each block from the pooling rule in `parts`."""
        if len(set(parts)) == 1:
            return self._list_peers(parts[0])
        candidates = [*map(self._list_peers, self._parts)]
        uses_key_slices = [part == KEY_STATISTICS for part in parts]
        missing = PeerStatistics(np.zeros(self._size, np.float32))
        peers = {}
        for name in sorted({name for records in candidates for name in records}):
            pair = (records.get(name, missing) for records in candidates)
            means, key_slices = (np.float32(one.cap) * one.statistics for one in pair)
            combined = self.learner.record_format.combine_blocks_by_pooling_rule(
                means, key_slices, uses_key_slices
            )
            peers[name] = PeerStatistics(combined)
        return peers

    def _list_peers(self, part: int) -> dict[str, PeerStatistics]:
        """Return the accepted class statistics of the other twins."""
        records = self.store.select_by_type(part)
        return {
            name: PeerStatistics(records[name].values, records[name].stamp[1], cap)
            for name, cap in sorted(self._pool_statistics(part)[0].weights.items())
            if name != self.twin.name
        }

    def _merge(self, now: float) -> None:
        """Install the head of the pooled statistics, report the merge and finish the round."""
        twin = self.twin
        current = self.twin.get_round()
        choices = self._choose_pooling()
        parts = [KEY_STATISTICS if choice.uses_key_slices else STATISTICS for choice in choices]
        parts = parts or [STATISTICS] * self.learner.record_format.blocks
        part = STATISTICS if STATISTICS in parts else KEY_STATISTICS  # whose checks are reported
        verdict = self._pool_statistics(part)[0]
        shared = self._adopt(parts)
        conflicts = dict.fromkeys(self.store.select_by_type(self.store.conflict), EQUIVOCATION)
        records = self.store.select_by_type(part)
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
                head=shared.digest,
                temperature=shared.mean_temperature,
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
            install_site_head(twin, now, self._head, shared, partial(self._combine_peers, parts))
        if choices:
            report_pooling_choices(twin, now, choices)
            self._advance_selector()
        self.is_waiting = False
        twin.finish_round(now, len(shares))


class PrivateRecordExchange(RecordExchange):
    """Exchange of class statistics in which each twin adds the full privacy noise itself.

    The twin's record is stored in its ledger, so it survives a crash.
    """

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        self.twin.get_round().training_samples = 0  # the header must not hold the exact count
        super().share(now, receivers, vector)

    def _publish_statistics(self, now: float) -> None:
        twin = self.twin
        self.store.drop_former_members()
        own = np.frombuffer(twin.ledger.read_state(), "<f4")
        if (rows := find_releasable_images(twin)).any():
            release = compute_batch(twin, rows, noise_share=1.0)
            grown = (release + own if len(own) else release).astype("<f4")
            own = grown if record_release(twin, now, rows, grown.tobytes()) else own
        self._publish(now, STATISTICS, own)

    def _list_peers(self, part: int) -> dict[str, PeerStatistics]:
        verdict = self._pool_statistics(part)[0]
        return get_other_twins_statistics(
            self.twin, self.learner, is_member=self.twin.name in verdict.weights
        )

    def _measure_losses(self, part: int) -> None:
        return None

    def _judge(
        self, part: int, records: Mapping[str, StatisticsRecord], *, names_suspects: bool
    ) -> StatisticsCheckResult:
        problems = {name: self._explain_impossible_record(r.values) for name, r in records.items()}
        sound = [name for name, problem in problems.items() if not problem]
        return StatisticsCheckResult(
            weights=dict.fromkeys(sound, 1.0),
            shares={name: 1 / len(sound) for name in sound},
            refused={name: problem for name, problem in sorted(problems.items()) if problem},
            suspects=(),
        )

    def _explain_impossible_record(self, values: Vector) -> str:
        if not np.abs(values).max() <= MAX_VALUE:
            return "its values are not finite"
        # Each batch in a record adds the whole noise once. A twin releases one batch per round.
        noise = cast(PrivateLdaLearner, self.learner).privacy.plan_release()[0]
        batches = np.clip(round(float(values[-1]) / noise**2), 1, self.twin.settings.rounds)
        return self.learner.explain_invalid_sum(values, [batches])

    def _merge(self, now: float) -> None:
        verdict = self._pool_statistics(STATISTICS)[0]
        refused = [
            f"the total of {name} is impossible: {problem}"
            for name, problem in verdict.refused.items()
        ]
        report_validated_sums(self.twin, now, verdict.weights, refused)
        super()._merge(now)

    def _adopt(self, parts: Sequence[int]) -> SharedHead:
        verdict, total = self._pool_statistics(STATISTICS)
        return install_shared_head(self.twin, self.learner, total if verdict.weights else None)
