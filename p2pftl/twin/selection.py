"""Interface of the policies by which a twin chooses and weighs its peers from what it knows."""

from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, ClassVar, Literal

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.core.utils.rng import make_generator
from p2pftl.twin.interfaces import DeviceStatus, Partners

Split = Literal["train", "validation"]
Weights = Mapping[str, float]
"""The weight of each neighbour's model, by name. What is left of 1 stays with the twin's own."""


@dataclass(frozen=True)
class HeldModel:
    """Access to the models that a twin holds, by name: its own, and those that have arrived."""

    read: Callable[[str], Vector]
    score: Callable[[str, Split], Mapping[str, Any]]


@dataclass(frozen=True)
class Neighbour:
    """What a twin knows of one neighbour.

    Attributes:
        edge: the attributes of the edge from the neighbour, as the topology states them
        device: the status of its scanner, as last reported
        latency: the seconds that the last small message took, in the slower direction. It is
            infinite if the twin's own was lost.
        age: the seconds since its last message arrived, with or without a model, or infinity
            before the first
        samples: its number of training samples, or 0 before its first message
        note: its `PeerView.note` at the start of this round, or of the latest one before it
    """

    name: str
    edge: Mapping[str, Any]
    device: DeviceStatus
    latency: float
    age: float
    samples: int
    note: Mapping[str, float]
    _models: HeldModel = field(repr=False, compare=False)

    @property
    def model(self) -> Vector:
        """Its shared parameters, once they have arrived. This needs `uses_patients`."""
        return self._models.read(self.name)

    def score(self, split: Split = "train") -> Mapping[str, Any]:
        """Return the task's metrics of its `model` on the twin's own data, in virtual time."""
        return self._models.score(self.name, split)


@dataclass(frozen=True)
class PeerView:
    """What a twin knows when it chooses or weighs its peers.

    Attributes:
        me: the twin's name
        round: counted from 0
        neighbours: those of this round, sorted by name
        samples: the twin's number of training samples
        device: the status of the twin's own scanner
        state: what the policy keeps for this twin; change it in place. It survives a crash, and may
            hold numbers, strings, NumPy arrays, and lists, tuples, sets and dictionaries of these.
        note: numbers by name that the twin tells its neighbours at the start of each round, at
            most two for each twin of the run. It lasts like `state`.
    """

    me: str
    round: int
    neighbours: Sequence[Neighbour]
    samples: int
    device: DeviceStatus
    state: dict[str, Any]
    note: dict[str, float]
    _models: HeldModel = field(repr=False, compare=False)
    _random_key: tuple[int, str] = field(repr=False)

    def __getitem__(self, name: str) -> Neighbour:
        """Return the neighbour with this name."""
        return self._by_name[name]

    @cached_property
    def random(self) -> np.random.Generator:
        """Random numbers that depend only on the seed, the twin, the round and the method."""
        return make_generator(*self._random_key, self.me, self.round)

    @property
    def model(self) -> Vector:
        """The twin's own shared parameters. This needs `uses_patients`."""
        return self._models.read(self.me)

    def score(self, split: Split = "train") -> Mapping[str, Any]:
        """Return the metrics of the twin's own model. This takes virtual time."""
        return self._models.score(self.me, split)

    @cached_property
    def _by_name(self) -> dict[str, Neighbour]:
        return {peer.name: peer for peer in self.neighbours}


class Selection(Partners):
    """Base class of the policies that decide whose models a twin takes, and at which weights.

    The twin tells all its neighbours what `plan` has chosen, so only the chosen ones send a model.
    The weight of a model that does not arrive stays with the twin's own.

    Entry-point group: `p2pftl.partners`.

    Attributes:
        uses_patients: whether the policy may read and score models. Its choices then reveal
            something of the twin's patients, so privacy and live sites refuse it.

    Examples:
        >>> from dataclasses import dataclass
        >>> from p2pftl.policies import Selection
        >>> @dataclass(frozen=True)
        ... class Nearest(Selection):
        ...     def plan(self, view):
        ...         ranked = sorted(view.neighbours, key=lambda peer: peer.edge["km"])
        ...         return {peer.name: 1 / 3 for peer in ranked[:2]}
    """

    directed: ClassVar[bool] = True
    uses_patients: ClassVar[bool] = False

    @abstractmethod
    def plan(self, view: PeerView) -> Weights:
        """Choose the neighbours to ask for their models, before the round's training."""
        ...

    def weigh(self, view: PeerView, weights: Weights) -> Weights:
        """Revise the planned `weights` of the models that have arrived, before the merge."""
        return weights

    def count_peers(self, neighbours: int) -> int:
        """Return how many of so many neighbours a twin asks at most, for the predicted traffic."""
        return neighbours

    def choose(
        self, me: str, neighbours: Sequence[str], everyone: Sequence[str], round: int, seed: int
    ) -> tuple[str, ...]:
        """Return all neighbours, because any of them may ask for the twin's model."""
        return tuple(neighbours)


def find_selection_conflicts(scenario: Any) -> Iterator[Conflict]:
    """Yield the settings that do not fit a `Selection`."""
    policy = scenario.partners
    reason = "these twins choose and weigh their peers"
    if scenario.exchange:
        problem = f"{reason}, but this method has its own way to spread models"
        yield Conflict("partners", problem, "use method: gossip or hybrid")
    if not scenario.pace.lockstep:
        problem = f"{reason} for each round, but asynchronous twins merge the models of any round"
        yield Conflict("pace", problem, "use pace: synchronous")
    if not scenario.aggregator.uses_mixing_weights:
        problem = f"{reason}, but this aggregator uses no weights"
        yield Conflict("aggregator", problem, "use aggregator: weighted_mean")
    fix = "use a policy without `uses_patients`, such as fastest"
    if policy.uses_patients and scenario.privacy:
        problem = "the choice of peers depends on a twin's patients, and no noise hides it"
        yield Conflict("partners", problem, fix)
    if policy.uses_patients and scenario.public_predictions:
        yield Conflict("partners", "the policy reads models, but the twins send predictions", fix)
