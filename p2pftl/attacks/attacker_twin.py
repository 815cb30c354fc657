"""Byzantine twin that carries out the attacks of a scenario."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pftl import codes
from p2pftl.attacks.interfaces import Attack, AttackerView, ScriptedAttack, list_attackers
from p2pftl.errors import ScenarioError
from p2pftl.learning.interfaces import CurrentData
from p2pftl.params import Vector, gather_ranges
from p2pftl.protocol.checkpoint import EMPTY_VECTOR
from p2pftl.protocol.event_queue import QueueEventKind, StepResult
from p2pftl.protocol.merging import align_update
from p2pftl.protocol.messaging import find_round_partners
from p2pftl.protocol.transport.mailbox import ReceivedUpdate
from p2pftl.protocol.transport.messages import MessageHeader
from p2pftl.protocol.twin import Twin
from p2pftl.rng import make_generator
from p2pftl.strategies.server.similarity import mask_kinds

ATTACKER_FIELDS = ("round_started_at", "start", "overheard", "training_ended_at")
CHECKS_PER_DEADLINE = 64
"""How often a rushing attacker looks whether the messages of its neighbours are there."""
LARGEST_VALUE = float(np.finfo(np.float32).max)


class AttackerTwin(Twin):
    """Byzantine twin: trains and merges as usual, while attacks alter its data and messages.

    Args:
        args: as for `Twin`
        attacks: all attacks of the run; those that name this twin are made in their order
        train: its true training data
        options: as for `Twin`
    """

    def __init__(
        self,
        *args: Any,
        attacks: Sequence[ScriptedAttack],
        train: Any,
        classes: int,
        **options: Any,
    ) -> None:
        self.attacks, self.train, self.classes = attacks, train, classes
        self.attackers = list_attackers(attacks)
        self.round_started_at = self.training_ended_at = -math.inf
        self.start = EMPTY_VECTOR
        self.overheard: dict[str, ReceivedUpdate] = {}
        # One object for as long as it stays the same, because features are cached by identity.
        self._poisoned: tuple[object, Any] = (None, None)
        super().__init__(*args, **options)

    def save_checkpoint(self) -> dict[str, Any]:
        return super().save_checkpoint() | {name: getattr(self, name) for name in ATTACKER_FIELDS}

    def load_checkpoint(self, saved: Mapping[str, Any]) -> StepResult:
        for name in ATTACKER_FIELDS:
            setattr(self, name, saved[name])
        return super().load_checkpoint(saved)

    def _list_active_attacks(self) -> list[Attack]:
        return [
            scripted.attack
            for scripted in self.attacks
            if self.name in scripted.twins and scripted.is_active(self.round_started_at)
        ]

    def _start_round(self, t: float) -> None:
        self.round_started_at, self.training_ended_at = t, math.inf
        super()._start_round(t)
        self.start = self.shared_model.vector

    def _current_data(self) -> CurrentData:
        data, attacks = super()._current_data(), self._list_active_attacks()
        if not attacks:
            return data
        if self._poisoned[0] != (data.version, attacks):
            cohort = data.cohorts.get("train", self.train)
            generator = make_generator(self.settings.seed, "poison", self.name)
            for attack in attacks:
                cohort = attack.poison_data(cohort, self.classes, generator)
            self._poisoned = (data.version, attacks), cohort
        return replace(data, cohorts={**data.cohorts, "train": self._poisoned[1]})

    def _send_round(self, t: float) -> None:
        self._overhear()
        self.training_ended_at = min(self.training_ended_at, t)
        patience = self.settings.pace.closing_time(0.0, all_received=False)
        if t < self.training_ended_at + patience / 2 and self._awaits_honest_models():
            self.event_queue.push(t + patience / CHECKS_PER_DEADLINE, QueueEventKind.TRAINED)
        else:
            super()._send_round(t)

    def _awaits_honest_models(self) -> bool:
        if not any(attack.rushes for attack in self._list_active_attacks()):
            return False
        number = self._get_current_round().number
        _, senders, _ = find_round_partners(self.world.topology, self.settings, self.name, number)
        received = {u.header.sender for u in self.mailbox.waiting if u.header.round >= number}
        return bool(set(senders) - self.attackers - received)

    def _merge(self, t: float) -> None:
        self._overhear()
        super()._merge(t)

    def _overhear(self) -> None:
        for update in sorted(self.mailbox.waiting, key=lambda update: update.sort_key):
            if update.header.sender not in self.attackers and not update.header.withheld:
                self.overheard[update.header.sender] = update

    def _send_to_partners(self, t: float, receivers: tuple[str, ...]) -> dict[str, float]:
        with self._show_forged_model():
            return super()._send_to_partners(t, receivers)

    def _upload_to_cloud(self, t: float) -> None:
        with self._show_forged_model():
            super()._upload_to_cloud(t)

    @contextmanager
    def _show_forged_model(self) -> Iterator[None]:
        """Let the forged model stand for the true one, so that it is encoded like any other."""
        true = self.shared_model.vector
        self.shared_model = replace(self.shared_model, vector=self._forge_model(true))
        yield
        self.shared_model = replace(self.shared_model, vector=true)

    def _forge_model(self, own: Vector) -> Vector:
        """Return what the attacks make of `own`, each from the result of the one before.

        Raises:
            ScenarioError: E160 if an attack returns something else than a vector of that length
        """
        ranges, number = self.shared_ranges, self._get_current_round().number
        honest = {
            name: align_update(update, ranges, own, self.vector)
            for name, update in sorted(self.overheard.items())
        }
        statistics: Any = mask_kinds(self.task.layout, "statistic")
        is_statistic = gather_ranges(statistics, ranges).astype(bool)
        generator = make_generator(self.settings.seed, "attack", self.name, number)
        for attack in self._list_active_attacks():
            view = AttackerView(own.copy(), self.start, honest, is_statistic, generator)
            with np.errstate(over="ignore"):  # models that an attack has ruined grow without bound
                forged = np.asarray(attack.forge_model(view))
            if forged.shape != own.shape:
                problem = f"{type(attack).__name__}.forge_model returned shape {forged.shape}"
                raise ScenarioError(
                    codes.ATTACK_SHAPE_MISMATCH,
                    problem,
                    fix=f"return shape {own.shape}, as view.own",
                )
            own = forged.clip(-LARGEST_VALUE, LARGEST_VALUE).astype(np.float32)
        return own

    def _send_message(
        self,
        header: MessageHeader,
        payload: npt.NDArray[np.uint8],
        patience: float = math.inf,
        forged: MessageHeader | None = None,
    ) -> float | None:
        forged = header
        for attack in self._list_active_attacks():
            forged = forged and attack.forge_header(forged)
        if forged is None:
            return header.sent_at  # as if it had arrived, so that the attacker stays in step
        return super()._send_message(header, payload, patience, forged)
