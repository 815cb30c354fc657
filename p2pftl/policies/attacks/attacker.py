"""Carry out the attacks of a scenario, as hooks on a twin."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import Vector, gather_ranges
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.interfaces import CurrentData
from p2pftl.policies.attacks.interfaces import Attack, AttackerView, ScriptedAttack, list_attackers
from p2pftl.policies.cloud.similarity import mask_tensor_kinds
from p2pftl.twin.checkpoint import EMPTY_VECTOR
from p2pftl.twin.merging import align_update_to_shared_parameters
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import MessageHeader
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import AttackHooks

CHECKS_PER_DEADLINE = 64
"""Polls per deadline of a rushing attacker, which waits for its neighbours' models."""
LARGEST_VALUE = float(np.finfo(np.float32).max)


@dataclass(frozen=True)
class AttackerState:
    """Saved state of an `Attacker`; times are virtual seconds.

    Attributes:
        start: shared parameters before local training, [P]
        overheard: the last update of each honest neighbour
    """

    round_started_at: float
    training_ended_at: float
    start: Vector
    overheard: dict[str, ReceivedUpdate]


class Attacker(AttackHooks):
    """Hooks that turn a twin into an attacker by altering its training data and messages.

    Args:
        attacks: all attacks of the run. The twin applies the attacks that name it, in order.
    """

    state_types = (AttackerState,)

    def __init__(
        self, twin: Twin, attacks: Sequence[ScriptedAttack], train: Any, classes: int
    ) -> None:
        self.twin = twin
        self.attacks = attacks
        self.train = train
        self.classes = classes
        self.attackers = list_attackers(attacks)
        self.round_started_at = self.training_ended_at = -math.inf
        self.start = EMPTY_VECTOR
        self.overheard: dict[str, ReceivedUpdate] = {}
        # Cache key and poisoned cohort. The cohort object is reused because the feature cache looks
        # cohorts up by identity.
        self._poisoned: tuple[object, Any] = (None, None)

    def save_state(self) -> AttackerState:
        return AttackerState(
            self.round_started_at, self.training_ended_at, self.start, self.overheard
        )

    def load_state(self, saved: object) -> None:
        assert isinstance(saved, AttackerState)
        self.round_started_at = saved.round_started_at
        self.training_ended_at = saved.training_ended_at
        self.start = saved.start
        self.overheard = saved.overheard

    def is_attacking(self) -> bool:
        return bool(self._list_active_attacks())

    def start_round(self, now: float) -> None:
        self.round_started_at = now
        self.training_ended_at = math.inf

    def start_training(self, vector: Vector) -> None:
        self.start = vector

    def select_data(self, data: CurrentData) -> CurrentData:
        attacks = self._list_active_attacks()
        if not attacks:
            return data
        if self._poisoned[0] != (data.version, attacks):
            cohort = data.cohorts.get("train", self.train)
            generator = make_generator(self.twin.settings.seed, "poison", self.twin.name)
            for attack in attacks:
                cohort = attack.poison_data(cohort, self.classes, generator)
            self._poisoned = (data.version, attacks), cohort
        return replace(data, cohorts={**data.cohorts, "train": self._poisoned[1]})

    def get_delayed_send_time(self, now: float) -> float | None:
        self._record_honest_updates()
        self.training_ended_at = min(self.training_ended_at, now)
        patience = self.twin.settings.pace.closing_time(0.0, all_received=False)
        if now < self.training_ended_at + patience / 2 and self._awaits_honest_models():
            return now + patience / CHECKS_PER_DEADLINE
        return None

    def forge_outgoing_model(self, vector: Vector) -> Vector:
        ranges = self.twin.model.shared_ranges
        honest = {
            name: align_update_to_shared_parameters(update, ranges, self.twin.vector)
            for name, update in sorted(self.overheard.items())
        }
        statistics: Any = mask_tensor_kinds(self.twin.task.layout, "statistic")
        is_statistic = gather_ranges(statistics, ranges).astype(bool)
        return self._forge(vector, self.start, honest, is_statistic)

    def forge_statistics(self, values: npt.NDArray[Any]) -> Vector:
        return self._forge(values, np.zeros_like(values), {}, np.zeros(len(values), np.bool_))

    def _forge(
        self,
        own: Vector,
        start: Vector,
        honest: Mapping[str, Vector],
        is_statistic: npt.NDArray[np.bool_],
    ) -> Vector:
        """Apply the active attacks to `own` in sequence, and return the forged values.

        Raises:
            ScenarioError: E160 if an attack returns an array of the wrong shape
        """
        if not len(own):  # gossip LDA shares no parameters
            return own
        number = self.twin.get_round().number
        generator = make_generator(self.twin.settings.seed, "attack", self.twin.name, number)
        for attack in self._list_active_attacks():
            view = AttackerView(own.copy(), start, honest, is_statistic, generator)
            with np.errstate(over="ignore"):  # models that an attack has ruined grow without bound
                forged = np.asarray(attack.forge_model(view))
            if forged.shape != own.shape:
                problem = f"{type(attack).__name__}.forge_model returned shape {forged.shape}"
                raise ScenarioError(
                    codes.ATTACK_SHAPE_MISMATCH,
                    problem,
                    fix=f"return an array with the shape of view.own, {own.shape}",
                )
            own = forged.clip(-LARGEST_VALUE, LARGEST_VALUE).astype(np.float32)
        return own

    def edit_header(self, header: MessageHeader) -> MessageHeader | None:
        forged: MessageHeader | None = header
        for attack in self._list_active_attacks():
            forged = forged and attack.forge_header(forged)
        return forged

    def start_merge(self) -> None:
        self._record_honest_updates()

    def _list_active_attacks(self) -> list[Attack]:
        return [
            scripted.attack
            for scripted in self.attacks
            if self.twin.name in scripted.twins and scripted.is_active(self.round_started_at)
        ]

    def _awaits_honest_models(self) -> bool:
        if not any(attack.rushes for attack in self._list_active_attacks()):
            return False
        number = self.twin.get_round().number
        _, senders, _ = self.twin.peers.find_partners(number)
        received = {u.header.sender for u in self.twin.mailbox.waiting if u.header.round >= number}
        return bool(set(senders) - self.attackers - received)

    def _record_honest_updates(self) -> None:
        """Remember the latest model that each honest neighbour has sent."""
        for update in sorted(self.twin.mailbox.waiting, key=lambda update: update.sort_key):
            # Under secure aggregation and other exchanges, an update holds no values.
            if update.header.sender not in self.attackers and len(update.payload.values):
                self.overheard[update.header.sender] = update
