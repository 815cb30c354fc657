"""Interfaces of the gossip policies, and the data they take and return.

Policies hold no state between calls, so each can be tested with two vectors.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, ClassVar, Protocol

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import Vector
from p2pftl.core.plugins.requirements import Component

DEFAULT_DEADLINE = 60.0  # seconds; a simulation extends it for slow twins and links

Bytes = npt.NDArray[np.uint8]
AggregatorState = Mapping[str, float | npt.NDArray[Any]]
"""Named numbers and NumPy arrays that an aggregator keeps between merges.

The state is saved with the twin and restored exactly. When the set of shared parameters changes,
each one-dimensional array with the length of the shared vector is realigned. Newly shared elements
start from the local model's values. Other arrays are left unchanged.
"""


@dataclass(frozen=True)
class SharedModel:
    """The shared parameters of a twin's model, as an aggregator sees them.

    Attributes:
        vector: shared elements of the model, float32
        mass: push-sum weight w; 1 for all other aggregators
        state: the aggregator's state, kept between merges
        samples: the twin's number of training samples in this round. It is 0 in a received model:
            use `WeightedUpdate.samples` instead.
    """

    vector: Vector
    _: KW_ONLY
    mass: float = 1.0
    state: AggregatorState = field(default_factory=dict)
    samples: int = 0


@dataclass(frozen=True)
class WeightedUpdate:
    """A received and decoded update, ready to be merged.

    Attributes:
        round: round of the sender
        model: the sender's shared model, with one element for each of the receiver's
        weight: W_ij of the mixing policy, after the discount for staleness
        samples: training samples of the sender
        staleness: age in virtual seconds
    """

    sender: str
    round: int
    model: SharedModel
    weight: float
    samples: int
    staleness: float


_MANY_NEIGHBOURS = 1000


class Aggregator(Component, ABC):
    """Base class of aggregators, which merge the neighbours' updates into a twin's model.

    Entry-point group: `p2pftl.aggregator`.

    Attributes:
        requires_every_update: True if every update must be merged whatever its age, or mass is lost
            (push-sum)
        merges: False if the aggregator never changes the local parameters
        is_mean: True if `merge` returns a mean that treats the local model like the others, as
            drift correction requires. The flag is not inherited, so each class must set it.
        uses_mixing_weights: whether the weights of the `mixing` policy affect the merge

    Examples:
        >>> from dataclasses import KW_ONLY, dataclass, replace
        >>> import numpy as np
        >>> from p2pftl.policies import Aggregator, SharedModel, WeightedUpdate
        >>> @dataclass(frozen=True)
        ... class ClippedMean(Aggregator):
        ...     limit: float = 1.0
        ...     def merge(self, own, updates):
        ...         total = own.vector.astype(np.float64)
        ...         for update in sorted(updates, key=lambda each: (each.sender, each.round)):
        ...             step = update.model.vector - own.vector
        ...             total += update.weight * step.clip(-self.limit, self.limit)
        ...         weights = {update.sender: update.weight for update in updates}
        ...         return replace(own, vector=total.astype(np.float32)), weights
        >>> own, other = SharedModel(np.float32([0, 0])), SharedModel(np.float32([0.5, 100]))
        >>> update = WeightedUpdate("b", 0, other, weight=0.5, samples=10, staleness=0.0)
        >>> ClippedMean().merge(own, [update])[0].vector.tolist()
        [0.25, 0.5]
    """

    requires_every_update: ClassVar[bool] = False
    merges: ClassVar[bool] = True
    is_mean: ClassVar[bool] = False
    uses_mixing_weights: ClassVar[bool] = True

    def get_training_factor(self, own: SharedModel) -> float:
        """Return the factor on the change that local training makes to the shared parameters."""
        return 1.0

    def share(self, own: SharedModel, fanout: int, failed: int) -> tuple[SharedModel, SharedModel]:
        """Return the model that each receiver gets and the model that the twin keeps.

        Args:
            own: the twin's shared parameters
            fanout: number of messages sent
            failed: how many of these messages are known to be lost
        """
        return own, own

    @abstractmethod
    def merge(
        self, own: SharedModel, updates: Sequence[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        """Return the merged model and the weight that each sender got.

        The result must be the same, bit for bit, for every order of `updates`.
        """
        ...

    def catch_up(
        self, own: SharedModel, updates: Sequence[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        """Merge like `merge`, for a twin whose own model is outdated and should count little.

        A twin whose aggregator is a mean takes the mean of the updates instead of this result.
        """
        return self.merge(own, updates)

    def count_tolerated_attackers(self, neighbours: int) -> int:
        """Return how many attackers the rule is known to tolerate among `neighbours` peers."""
        return 0

    @property
    def is_robust(self) -> bool:
        """Whether the rule tolerates an attacker among many peers."""
        return self.count_tolerated_attackers(_MANY_NEIGHBOURS) > 0

    @property
    def expects_attackers(self) -> bool:
        """Whether the update filter is strict, at the risk of refusing an honest twin."""
        return self.is_robust

    def discount_attackers(self, refused: int) -> Aggregator:
        """Return the policy to use after the update filter has rejected `refused` updates.

        A robust rule then expects fewer attackers, or it would leave out honest models as well.
        """
        return self


@dataclass(frozen=True)
class DeviceStatus:
    """Status of a twin's scanner, as shared with other twins.

    Attributes:
        fingerprint: [ln sd, nps_f, mtf50, ln slice_mm, kvp / 20, unif], measured on its phantom and
            read from its protocol; () while unknown
        quality: from 0 (do not merge its updates) to 1
        kernel_group: group of the reconstruction kernel, up to 16 lower-case letters
    """

    fingerprint: tuple[float, ...] = ()
    quality: float = 1.0
    lifecycle: str = "unknown"
    kernel_group: str = "unknown"


FINGERPRINT_LENGTH = 6
"""Numbers in a fingerprint."""

LIFECYCLES = (
    "unknown",
    "commissioning",
    "baseline",
    "active",
    "warn",
    "quarantined",
    "maintenance",
    "verifying",
    "offline",
    "retired",
)


@dataclass(frozen=True)
class EdgeEnd:
    """The degree and scanner status of a twin at one end of an edge, for mixing weights.

    Attributes:
        degree: number of partners of that twin in the round
    """

    degree: int
    device_status: DeviceStatus = DeviceStatus()


@dataclass(frozen=True)
class DecodedPayload:
    """The decoded content of a message's payload.

    Attributes:
        values: decoded values, float32
        raw: the bytes of a payload that holds no readable values, as in secure aggregation
    """

    values: Vector
    raw: npt.NDArray[np.uint8] = field(default_factory=lambda: np.empty(0, np.uint8))


class Codec(Component, ABC):
    """Base class of codecs, which encode a parameter vector as bytes and decode it.

    Entry-point group: `p2pftl.codec`.

    Attributes:
        exact: True if the codec is lossless, as secure aggregation requires

    Examples:
        >>> from dataclasses import KW_ONLY, dataclass
        >>> import numpy as np
        >>> from p2pftl.errors import MessageError, codes
        >>> from p2pftl.policies import Codec, DecodedPayload
        >>> @dataclass(frozen=True)
        ... class Float16(Codec):
        ...     def encode(self, vector):
        ...         return vector.astype("<f2").view(np.uint8)
        ...     def decode(self, payload, size):
        ...         if len(payload) != 2 * size:
        ...             raise MessageError(codes.INVALID_PAYLOAD, "wrong payload length")
        ...         return DecodedPayload(np.frombuffer(payload, "<f2").astype(np.float32))
        >>> payload = Float16().encode(np.float32([0.5, 1000.1]))
        >>> len(payload), Float16().decode(payload.data, size=2).values.tolist()
        (4, [0.5, 1000.0])
    """

    exact: ClassVar[bool] = False

    @abstractmethod
    def encode(self, vector: Vector) -> npt.NDArray[np.uint8]:
        """Encode a parameter vector as the bytes of a message payload."""
        ...

    @abstractmethod
    def decode(self, payload: memoryview, size: int) -> DecodedPayload:
        """Decode a payload into a vector of `size` elements.

        Raises:
            MessageError: E414 if the payload does not fit the codec or the size
        """
        ...


@dataclass(frozen=True)
class RawCodec(Codec):
    """Pass-through codec for payloads that an exchange protocol parses itself."""

    def encode(self, vector: Vector) -> npt.NDArray[np.uint8]:
        return np.empty(0, np.uint8)

    def decode(self, payload: memoryview, size: int) -> DecodedPayload:
        return DecodedPayload(np.empty(0, np.float32), raw=np.frombuffer(payload, np.uint8))


class Pace(Component, ABC):
    """Base class of synchronisation policies, which close rounds and discount stale updates.

    Entry-point group: `p2pftl.pace`.

    Attributes:
        lockstep: True if all twins are in the same round and an edge counts only when the messages
            of both ends arrive in time
        catch_up: whether a twin gives the weight of missing partners to those that arrived, and
            merges the messages of partners that closed the round without it; only for lockstep
        witnesses: number of other twins that must confirm a partner's later round before a twin
            skips to it

    Examples:
        >>> from dataclasses import KW_ONLY, dataclass
        >>> from p2pftl.policies import Pace
        >>> @dataclass(frozen=True)
        ... class ExponentialDecay(Pace):
        ...     lockstep = False
        ...     def closing_time(self, sent_at, all_received):
        ...         return sent_at  # never wait
        ...     def discount(self, lag):
        ...         return 0.5 ** max(lag, 0)
        >>> [ExponentialDecay().discount(lag) for lag in range(3)]
        [1.0, 0.5, 0.25]
    """

    lockstep: ClassVar[bool]
    catch_up: bool = False
    witnesses: int = 1

    @property
    def max_silence(self) -> float:
        """Without lockstep, the seconds for which the last exchange waits for a silent partner."""
        return DEFAULT_DEADLINE

    def with_default_deadline(self, seconds: float) -> Pace:
        """Return the policy with the plan's deadline, if it has a deadline that was left open."""
        return self

    @abstractmethod
    def closing_time(self, sent_at: float, all_received: bool) -> float:
        """Return the virtual time at which a twin stops waiting and merges.

        Args:
            sent_at: virtual time at which the round sent its messages
            all_received: whether the messages of all partners have arrived
        """
        ...

    @abstractmethod
    def discount(self, lag: int) -> float:
        """Return the factor on the weight of an update that is `lag` rounds behind the receiver.

        An update with factor 0 is dropped.
        """
        ...


class Mixing(Component, ABC):
    """Base class of mixing rules, which give the weight W_ij of a neighbour's update.

    A weight may depend only on the degrees and scanner statuses of the two twins.

    Entry-point group: `p2pftl.mixing`.

    Attributes:
        needs_device: whether the weights differ from the default only with simulated scanners

    Examples:
        >>> from dataclasses import KW_ONLY, dataclass
        >>> from p2pftl.policies import EdgeEnd, Mixing
        >>> @dataclass(frozen=True)
        ... class LazyMetropolis(Mixing):
        ...     def weight(self, mine, peer):
        ...         return 0.5 / (1 + max(mine.degree, peer.degree))
        >>> LazyMetropolis().weight(EdgeEnd(degree=2), EdgeEnd(degree=4))
        0.1
    """

    needs_device: ClassVar[bool] = False

    @abstractmethod
    def weight(self, mine: EdgeEnd, peer: EdgeEnd) -> float:
        """Return the weight of the peer's model, from 0 (not merged) to 1 / (1 + mine.degree)."""
        ...


class Partners(Component, ABC):
    """Base class of peer selection policies, which choose the receivers of each round.

    Entry-point group: `p2pftl.partners`.

    Attributes:
        directed: True if only the twin that chose an edge sends over it; False if both ends send
            (symmetric mixing)
        chooses_all: True if the policy always chooses all neighbours
        chooses_none: True if the policy never chooses a neighbour
        is_fixed: whether a twin chooses the same neighbours in every round
        forms_pairs: whether a twin has at most one partner in a round

    Examples:
        >>> from dataclasses import KW_ONLY, dataclass
        >>> from p2pftl.policies import Partners
        >>> @dataclass(frozen=True)
        ... class RoundRobin(Partners):
        ...     directed = False
        ...     def choose(self, me, neighbours, everyone, round, seed):
        ...         return (neighbours[round % len(neighbours)],) if neighbours else ()
        >>> [RoundRobin().choose("a", ["b", "c"], ["a", "b", "c"], round, 0) for round in range(3)]
        [('b',), ('c',), ('b',)]
    """

    directed: ClassVar[bool]
    chooses_all: ClassVar[bool] = False
    chooses_none: ClassVar[bool] = False
    is_fixed: ClassVar[bool] = False
    forms_pairs: ClassVar[bool] = False

    @abstractmethod
    def choose(
        self, me: str, neighbours: Sequence[str], everyone: Sequence[str], round: int, seed: int
    ) -> tuple[str, ...]:
        """Return the sorted names of the neighbours that twin `me` sends to in this round.

        Args:
            neighbours: sorted names of the neighbours of `me`
            everyone: names of all twins, sorted, with `me` among them
        """
        ...


class ExchangeCodecs(Protocol):
    """The subset of the `ExchangePolicy` interface that provides message codecs."""

    def list_codecs(self, codec: Codec) -> Mapping[str, Codec]:
        """Return the codec of each kind of message."""
        ...
