"""Interfaces of Byzantine attacks, and the attacker's knowledge."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, MinLen

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.metrics import Metric
from p2pftl.core.params import Vector
from p2pftl.core.plugins.requirements import Component
from p2pftl.data.cohort import Cohort
from p2pftl.twin.transport.messages import MessageHeader

BACKDOOR_SUCCESS = Metric(
    "backdoor_accuracy",
    "backdoor success rate",
    higher_is_better=False,
    on_validation=False,
    description="share of the test images of other classes that the trigger turns into the target",
    test="backdoor",
)


@dataclass(frozen=True)
class AttackerView:
    """Knowledge of an attacker when it sends. Vectors hold the shared elements, float32 [P].

    It knows who the other attackers are. It does not know the data of others, or the models of
    twins that are not its neighbours.

    Attributes:
        own: its model after this round's local training
        start: its model before that training
        honest: the newest model that each honest neighbour has sent it, by name; may be empty
        is_statistic: which elements are running means and variances of normalisation layers
        generator: source of random numbers, a new one for each attacker and round
    """

    own: Vector
    start: Vector
    honest: Mapping[str, Vector]
    is_statistic: npt.NDArray[np.bool_]
    generator: np.random.Generator

    def stack_known_models(self) -> npt.NDArray[np.float64]:
        """Return its own model and those of its honest neighbours, [1 + neighbours, P]."""
        return np.array([self.own, *self.honest.values()], np.float64)

    def keep_statistics(self, forged: npt.NDArray[np.floating]) -> Vector:
        """Return `forged` with true running statistics; a negative variance would give it away."""
        return np.where(self.is_statistic, self.own, forged)


class Attack(Component, ABC):
    """Base class of Byzantine attacks. Each method is honest unless overridden.

    Entry-point group: `p2pftl.attack`.

    Attributes:
        rushes: whether the attacker holds its messages back until those of its honest neighbours
            are there, for at most half of `pace.deadline`, so that it knows their models of this
            round
        needs_classes: whether it works only on images with a class

    Example:
        >>> from dataclasses import dataclass
        >>> import numpy as np
        >>> from p2pftl.policies import Attack, AttackerView, make_generator
        >>> @dataclass(frozen=True)
        ... class FreeRider(Attack):
        ...     def forge_model(self, view):
        ...         return view.start  # withholds what it has learned
        >>> trained, start = np.float32([1.5]), np.float32([1.0])
        >>> view = AttackerView(trained, start, {}, np.array([False]), make_generator(0))
        >>> FreeRider().forge_model(view).tolist()
        [1.0]
    """

    rushes: ClassVar[bool] = False
    needs_classes: ClassVar[bool] = False

    def poison_data(self, cohort: Any, classes: int, generator: np.random.Generator) -> Any:
        """Return the data that the attacker trains on.

        Args:
            cohort: its true training data, which must not be changed
        """
        return cohort

    def forge_model(self, view: AttackerView) -> Vector:
        """Return what the attacker sends to its partners and to the cloud, [P]."""
        return view.own

    def forge_header(self, header: MessageHeader) -> MessageHeader | None:
        """Return the header that a message carries, None to send no message.

        The message still takes the link from the attacker to the true receiver.
        """
        return header


class TriggerAttack(Attack):
    """An attack that plants a backdoor, whose success is then measured.

    Attributes:
        target: index of the class that images with the trigger should get
    """

    target: int = 0

    @abstractmethod
    def make_trigger_test(self, cohort: Cohort) -> Cohort:
        """Return test images with the trigger, labelled as the attacker wants them answered."""
        ...


@dataclass(frozen=True)
class ScriptedAttack:
    """An attack with its attackers and period. A round counts by the time at which it starts.

    Attributes:
        attack: the attack that they make
        twins: names of the twins that attack
        at: virtual time at which they begin, seconds
        until: virtual time at which they stop, seconds; null: never
    """

    attack: Attack
    twins: Annotated[tuple[str, ...], MinLen(1)]
    at: Annotated[float, Ge(0)] = 0.0
    until: Annotated[float, Gt(0)] | None = None

    def __post_init__(self) -> None:
        if self.until is not None and self.until <= self.at:
            problem = f"the attack ends at {self.until:g} s, but begins at {self.at:g} s"
            raise ScenarioError(
                codes.INVALID_INCIDENT_TIME, problem, fix="make `until` later than `at`"
            )

    def is_active(self, t: float) -> bool:
        """Return whether the twins attack in a round that starts at virtual time `t`."""
        return self.at <= t and (self.until is None or t < self.until)


def list_attackers(attacks: Iterable[ScriptedAttack]) -> frozenset[str]:
    """Return the names of the twins that attack at any time."""
    return frozenset(twin for scripted in attacks for twin in scripted.twins)


def list_triggers(attacks: Iterable[ScriptedAttack]) -> list[TriggerAttack]:
    """Return the attacks that plant a backdoor."""
    policies = [scripted.attack for scripted in attacks]
    return [attack for attack in policies if isinstance(attack, TriggerAttack)]
