"""Protocol settings that all participants of a run share."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from p2pftl.core.events.learning import PANEL_TEST
from p2pftl.core.metrics import MetricSet
from p2pftl.core.params import ParameterLayout
from p2pftl.learning.algorithms.interfaces import LocalAlgorithm
from p2pftl.learning.distillation.interfaces import DistillationPolicy
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.client_sampling import ClientSampling
from p2pftl.twin.interfaces import (
    Aggregator,
    Bytes,
    Codec,
    ExchangeCodecs,
    Mixing,
    Pace,
    Partners,
    RawCodec,
)
from p2pftl.twin.security.secure_aggregation import SecureAggregation
from p2pftl.twin.selection import Selection
from p2pftl.twin.transport.messages import (
    CHOICE,
    CLOUD_SUM_KINDS,
    TREE_SUM_KINDS,
    MessageConstraints,
)

PANEL_SIZE = 16  # twins behind the test curves of a larger federation


@dataclass(frozen=True)
class CloudSettings:
    """Timing of the exchange with the cloud.

    Attributes:
        every: rounds between two uploads of a twin
        wait: how long a twin waits for the cloud's reply, in virtual seconds
        deadline: how long the cloud waits for further uploads after the first, in virtual seconds
        is_asynchronous: see `Coordinator`
    """

    every: int
    wait: float
    deadline: float
    is_asynchronous: bool = False


@dataclass(frozen=True)
class ProtocolSettings:
    """Protocol settings of a run, the same for all participants.

    Attributes:
        run: identifier of the run, part of every message
        everyone: names of all twins, sorted
        cloud: timing of the exchange with the cloud, None without a cloud
        knowledge: distils from received models, None without distillation
        update_filter: whether implausible models are refused before a merge
        has_strict_filter: whether the update filter also applies the tests of a robust method
        checked_twins: the twins that check their own training; see `p2pftl.twin.training_check`
        evaluate: number of rounds from one evaluation of the models to the next
        seconds_per_sample: training time per sample for a twin of speed 1, virtual s
        save_predictions: whether to record the predictions for each test image after the last round
        keep_best: whether each twin keeps its best model besides the current one
        duration: virtual time at which a simulated run ends even if rounds are left, or None
        secure_aggregation: settings of secure aggregation, or None if it is off
        exchange: the communication protocol, or None for plain gossip between neighbours
        algorithms: the scenario's `algorithm` followed by the drift correction, if they are set
        round_seconds: minimum time between the starts of two rounds, in seconds
        max_samples: maximum number of training samples of each twin. Unlisted twins have no limit.
        cycle: number of rounds per cycle in an open-ended federation, otherwise 0
        sampling: the server's choice of twins for each round, or None if all take part
        cloud_round_time: the longest predicted time between two replies of the cloud, in seconds.
            0 in a live run, where the node pauses a twin that has no partner.
        peer_round_time: the longest predicted time of a round of gossip without faults, in seconds.
            0 in a live run, where the node knows which partners are running.
        queueing_time: the longest predicted time that the messages of a round need for the
            simulated uplinks, seconds. A reply is not overdue before this time has passed.
        skips_rounds: whether a twin skips ahead when an update of a later round arrives. Without
            faults, such an update comes from a fast twin that waits for this one.
        absent_rounds: for each twin, the intervals [start, stop) of rounds that it sits out
        cloud_overrules_gossip: whether the cloud's model is never mixed with that of a neighbour
            without a link to the cloud, as this would bypass a robust rule or join two clusters
        awaited: the twins without which no secure sum of class statistics is made. Rounds then go
            on after the last one until there is a sum. None if no organiser decides whom to await,
            as in a simulation.
        shares_test_scores: whether the twin's test patients take part in `privacy.evaluate`
        threads: number of threads for training and scoring
        panel: the only twins that are tested before the last round, or None for all
        panel_sites: the sites whose test data draw the curves, as the split "panel_test". The
            whole test set is then scored only after the last round. Empty if it draws the curves.
        can_stop_early: whether the run may end before `rounds`, when a score no longer improves
        unsampled_sleep: whether twins sleep while `sampling` does not need them; see
            `p2pftl.twin.absence`. A part of each round's sample then replaces the panel.
        has_forged_headers: whether an attack changes the headers of messages
        observes_models: whether a twin reports its model with its scores; see `ModelObserved`
    """

    run: str
    seed: int
    rounds: int
    everyone: tuple[str, ...]
    aggregator: Aggregator
    codec: Codec
    mixing: Mixing
    pace: Pace
    partners: Partners
    cloud: CloudSettings | None = None
    knowledge: DistillationPolicy | None = None
    update_filter: bool = False
    evaluate: int = 1
    seconds_per_sample: float = 0.05
    save_predictions: bool = False
    metrics: MetricSet = field(default_factory=MetricSet)
    keep_best: bool = True
    fine_tune: int = 0
    duration: float | None = None
    encrypt: bool = False
    secure_aggregation: SecureAggregation | None = None
    exchange: ExchangeCodecs | None = None
    algorithms: tuple[LocalAlgorithm, ...] = ()
    round_seconds: float = 0.0
    max_samples: Mapping[str, int] = field(default_factory=dict)
    cycle: int = 0
    sampling: ClientSampling | None = None
    cloud_round_time: float = 0.0
    peer_round_time: float = 0.0
    queueing_time: float = 0.0
    skips_rounds: bool = True
    absent_rounds: Mapping[str, Sequence[tuple[float, float]]] = field(default_factory=dict)
    cloud_overrules_gossip: bool = False
    awaited: frozenset[str] | None = None
    shares_test_scores: bool = True
    has_strict_filter: bool = False
    checked_twins: frozenset[str] = frozenset()
    threads: int = 1
    panel: frozenset[str] | None = None
    panel_sites: tuple[str, ...] = ()
    can_stop_early: bool = False
    unsampled_sleep: bool = False
    has_forged_headers: bool = False
    observes_models: bool = False

    @property
    def seals_messages(self) -> bool:
        """Whether a simulation serialises and signs its messages, as a live node always does."""
        return self.encrypt or self.has_forged_headers

    def protect_payload(self, payload: Bytes) -> Bytes:
        """Return the bytes to send: a copy, if a user's policy could change them in transit."""
        return payload.copy() if self._has_own_policies else payload

    @cached_property
    def _has_own_policies(self) -> bool:
        policies = filter(None, (self.aggregator, self.codec, self.exchange))
        return not all(type(one).__module__.startswith("p2pftl.") for one in policies)

    def is_absent(self, twin: str, round: int) -> bool:
        """Return whether the scenario makes a twin sit out `round`."""
        return any(start <= round < stop for start, stop in self.absent_rounds.get(twin, ()))

    def takes_part(self, twin: str, round: int) -> bool:
        """Return whether a twin trains in `round` and contributes its model."""
        if self.is_absent(twin, round):
            return False
        if self.sampling is None or not self.has_exchange(round):
            return True
        return twin in self.sampling.draw_twins(round)

    def ends_cycle(self, round: int) -> bool:
        """Return whether `round` is the last round of the run or of a cycle."""
        return round + 1 >= self.rounds or (self.cycle > 0 and (round + 1) % self.cycle == 0)

    def list_scored_splits(self, twin: str, round: int) -> tuple[str, ...]:
        """Return the splits on which a twin scores its model after `round`."""
        is_last = self.ends_cycle(round)
        if not is_last and ((round + 1) % self.evaluate or not self.is_awake(twin, round)):
            return ()
        splits = ["validation"]
        if self.is_in_panel(twin, round):
            splits.append(PANEL_TEST if self.panel_sites else "test")
        if is_last and "test" not in splits:
            splits.append("test")
        return tuple(splits)

    def is_in_panel(self, twin: str, round: int) -> bool:
        """Return whether a twin is tested if there is an evaluation after `round`."""
        if self.sampling and self.unsampled_sleep:
            return twin in self.sampling.draw_subsample(round, PANEL_SIZE)
        return self.panel is None or twin in self.panel

    def is_awake(self, twin: str, round: int) -> bool:
        """Return whether a twin runs `round`, rather than sleeping through it."""
        return twin in self.find_awake_twins(round)

    def find_awake_twins(self, round: int) -> frozenset[str]:
        """Return the twins that run `round`. All of them take the last mean."""
        if self.sampling and self._has_sleepers(round):
            return self.sampling.find_needed_twins(round)
        return self.twins

    def _has_sleepers(self, round: int) -> bool:
        return self.unsampled_sleep and self.has_exchange(round + self.rounds_per_upload)

    @property
    def rounds_per_upload(self) -> int:
        """The rounds between two uploads to the cloud, or 1 without a cloud."""
        return self.cloud.every if self.cloud else 1

    def depends_on_end(self, round: int) -> bool:
        """Return whether a run with more rounds would go on differently from `round`."""
        wakes_all = self.unsampled_sleep and not self._has_sleepers(round + self.rounds_per_upload)
        return wakes_all or self.is_closing_round(round)

    def can_have_samples(self, twin: str, samples: int) -> bool:
        """Return whether the sample count claimed by `twin` is within its known maximum.

        A count of 1 is always allowed, because a twin without samples reports 1.
        """
        return samples <= max(1, self.max_samples.get(twin, samples))

    def has_exchange(self, round: int) -> bool:
        """Return whether twins send and merge models in `round`."""
        return round < self.rounds - self.fine_tune or self.awaited is not None

    def is_last_upload(self, round: int) -> bool:
        """Return whether no upload to the cloud follows one in `round`."""
        return not self.has_exchange(round + self.rounds_per_upload)

    def is_closing_round(self, round: int) -> bool:
        """Return whether `round` is the one round in which asynchronous twins wait for each other.

        This is their last exchange. `p2pftl.policies.pace` explains why.
        """
        return not self.pace.lockstep and round == self.rounds - self.fine_tune - 1

    def relative_training_cost(self, teachers: int) -> float:
        """Return the cost of training with `teachers` teachers, relative to plain training."""
        if self.knowledge and teachers:
            return self.knowledge.relative_cost(teachers)
        return max((algorithm.relative_cost for algorithm in self.algorithms), default=1.0)

    @cached_property
    def twins(self) -> frozenset[str]:
        return frozenset(self.everyone)

    @cached_property
    def required_round_confirmations(self) -> int:
        """The number of other twins that must confirm a sender's round number."""
        return max(1, min(self.pace.witnesses, len(self.everyone) - 2))

    @cached_property
    def peers(self) -> frozenset[str]:
        """Names of all participants that may send a message."""
        return self.twins | ({CLOUD} if self.cloud else frozenset())

    @cached_property
    def codecs(self) -> Mapping[str, Codec]:
        if self.secure_aggregation and self.cloud:
            return dict.fromkeys(("upload", *CLOUD_SUM_KINDS), RawCodec()) | {"answer": self.codec}
        if self.secure_aggregation:
            return dict.fromkeys(("update", *TREE_SUM_KINDS), RawCodec())
        if self.exchange:
            cloud_kinds = ("upload", "answer") if self.cloud else ()
            return {
                **dict.fromkeys(cloud_kinds, self.codec),
                **self.exchange.list_codecs(self.codec),
            }
        own = {CHOICE: RawCodec()} if isinstance(self.partners, Selection) else {}
        return {**dict.fromkeys(("update", "upload", "answer"), self.codec), **own}

    def message_constraints(self, me: str, layout: ParameterLayout) -> MessageConstraints:
        """Return the constraints that messages received by participant `me` must meet."""
        layout = self.get_message_layout(layout)
        values = self.count_sent_values(layout.size, layout)
        return MessageConstraints(self.run, me, self.peers, self.codecs, layout, values)

    def get_message_layout(self, layout: ParameterLayout) -> ParameterLayout:
        """Return the end of a twin's vector, to which the ranges in message headers refer."""
        return self.knowledge.get_message_layout(layout) if self.knowledge else layout

    def count_sent_values(self, shared: int, layout: ParameterLayout) -> int:
        """Count the values in the largest message of a twin that shares `shared` parameters."""
        return self.knowledge.count_sent_values(shared, layout) if self.knowledge else shared
