"""Interfaces of Byzantine attacks, and the attacker's knowledge."""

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
    """The information available to an attacker when it forges a model.

    All vectors hold the shared parameters, float32 [P]. An attacker knows who the other attackers
    are. It cannot see other twins' data, or the models of twins that are not its neighbours.
    With `gossip_lda`, `own` holds the attacker's class statistics instead, and `start` is 0.

    Attributes:
        own: the attacker's model after this round's local training
        start: the attacker's model before that training
        honest: the latest model received from each honest neighbour, by name. May be empty.
        is_statistic: which elements are running means and variances of normalisation layers
        generator: source of random numbers, a new one for each attacker and round
    """

    own: Vector
    start: Vector
    honest: Mapping[str, Vector]
    is_statistic: npt.NDArray[np.bool_]
    generator: np.random.Generator

    def stack_known_models(self) -> npt.NDArray[np.float64]:
        """Stack the attacker's model and its honest neighbours' models, [1 + neighbours, P]."""
        return np.array([self.own, *self.honest.values()], np.float64)

    def keep_statistics(self, forged: npt.NDArray[np.floating]) -> Vector:
        """Return `forged` with the attacker's true normalisation statistics restored.

        A forged running variance could be negative, which would expose the attacker.
        """
        return np.where(self.is_statistic, self.own, forged)


class Attack(Component, ABC):
    """Base class of Byzantine attacks. Each method is honest unless overridden.

    Entry-point group: `p2pftl.attack`.

    Attributes:
        rushes: whether the attacker delays its messages until it has seen its honest neighbours'
            models of this round. It waits for at most half of `pace.deadline`.
        needs_classes: whether the attack requires class labels

    Examples:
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

    @property
    def poisons_data(self) -> bool:
        """Whether the attack changes the training data."""
        return type(self).poison_data is not Attack.poison_data

    def poison_data(self, cohort: Any, classes: int, generator: np.random.Generator) -> Any:
        """Return the data that the attacker trains on.

        Args:
            cohort: the attacker's true training data, which must not be modified in place
        """
        return cohort

    def forge_model(self, view: AttackerView) -> Vector:
        """Return the parameters [P] that the attacker sends to its partners and the cloud."""
        return view.own

    def forge_header(self, header: MessageHeader) -> MessageHeader | None:
        """Return the header to put on an outgoing message, or None to drop the message.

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
        """Return test images with the trigger, labelled with the attacker's target class."""
        ...


@dataclass(frozen=True)
class ScriptedAttack:
    """An attack, the twins that carry it out, and the period in which it is active.

    The attack applies to every round that starts within the period.

    Attributes:
        attack: the attack to carry out
        twins: names of the twins that attack
        at: virtual time at which the attack begins, in seconds
        until: virtual time at which the attack ends, in seconds. With null it never ends.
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
