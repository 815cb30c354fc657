"""The state of a twin, and how it is saved and restored; `twin.py` has its behaviour."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import cached_property
from typing import Any, cast

import numpy as np

from p2pftl import codes, events
from p2pftl.errors import CheckpointError
from p2pftl.learning.interfaces import CurrentData, OptimizerState, Task
from p2pftl.params import Ranges, Vector, gather_ranges
from p2pftl.protocol.checkpoint import (
    EMPTY_VECTOR,
    BestModel,
    ModelDelta,
    TwinState,
    identify_initial_model,
)
from p2pftl.protocol.drift_correction import Drift
from p2pftl.protocol.endpoint import Endpoint
from p2pftl.protocol.interfaces import SharedModel, WeightedUpdate
from p2pftl.protocol.merging import align_aggregator_state
from p2pftl.protocol.message_checks import find_round_limit
from p2pftl.protocol.messaging import (
    RoundState,
    StartedTraining,
    find_round_partners,
)
from p2pftl.protocol.privacy_budget import PrivacyBudget
from p2pftl.protocol.security.keys import ParticipantKeys
from p2pftl.protocol.settings import ProtocolSettings
from p2pftl.protocol.transport.mailbox import Mailbox
from p2pftl.protocol.transport.value_checks import clip_variances
from p2pftl.protocol.twin_parts import Behaviour, Exchange, ScannerLink
from p2pftl.world.topology import Topology

LOST_IN_CRASH = (
    "seq",
    "last_merged",
    "current_round",
    "recent_teachers",
    "retired",
)
"""Attributes that a checkpoint contains, but not the state from which a twin is revived."""


class TwinMemory:
    """What a twin holds: its model, its round and what it knows of its peers."""

    exchange: Exchange  # these two are built from the complete twin
    behaviour: Behaviour

    def __init__(
        self,
        name: str,
        task: Task,
        settings: ProtocolSettings,
        topology: Topology,
        keys: ParticipantKeys,
        device_link: ScannerLink | None,
        privacy: PrivacyBudget | None,
    ) -> None:
        self.name, self.task, self.device_link, self.privacy = name, task, device_link, privacy
        self.settings, self.topology, self.keys = settings, topology, keys
        self.model = ModelDelta(task.initial_parameters())
        self.best_model: BestModel | None = None
        self.shared_model = SharedModel(EMPTY_VECTOR)
        self.shared_ranges: Ranges = ()
        self.recent_teachers: list[WeightedUpdate] = []  # the next training distils from them
        self.memory: OptimizerState | None = None
        self.drift = Drift((), EMPTY_VECTOR) if settings.corrected else None
        self.incarnation, self.completed, self.seq = 1, 0, 0
        self.last_merged: dict[str, int] = {}
        self.current_round: RoundState | None = None
        self.started_training: StartedTraining | None = None
        self.retired = False
        self.mailbox = Mailbox(settings.message_expectation(name, task.layout))
        self.endpoint = Endpoint(keys, settings, topology)

    @property
    def vector(self) -> Vector:
        """All current parameters, read-only."""
        return self.model.vector

    @property
    def best_vector(self) -> Vector | None:
        """All parameters of the model that was the best on the twin's validation studies.

        None if no model was scored on them.
        """
        best = self.best_model
        if best is None:
            return None
        return ModelDelta(self.model.initial, best.ranges, best.values).vector

    def end_after(self, rounds: int) -> None:
        """Change the number of rounds; the twin must have completed fewer."""
        self.settings = replace(self.settings, rounds=rounds)
        if hasattr(self.task, "last_round"):  # some tasks do more in it
            self.task = replace(cast(Any, self.task), last_round=rounds - 1)

    def snapshot(self) -> memoryview:
        """Return the saved state: parameters, optimiser state, round and knowledge about peers."""
        return self._build_state().to_bytes()

    def _build_state(self) -> TwinState:
        model, shared = self.model, self.shared_model
        return TwinState(
            incarnation=self.incarnation,
            completed=self.completed,
            initial_model_id=self._initial_model_id,
            size=len(model.initial),
            ranges=model.ranges,
            values=model.values,
            shared_ranges=self.shared_ranges,
            age=shared.age,
            mass=shared.mass,
            aggregator_state=shared.state,
            memory=self.memory,
            incarnations=self.mailbox.incarnations,
            device_link=self.device_link.save_state() if self.device_link else None,
            best_model=self.best_model,
            private_steps=self.privacy.steps if self.privacy else 0,
            drift=self.drift,
        )

    def restore(self, saved: bytes | memoryview, incarnation: int) -> None:
        """Continue from a saved state.

        Args:
            saved: what `snapshot` returned
            incarnation: number of this start of the twin, 1 for the first

        Raises:
            CheckpointError: E502 if the state is damaged or of another model, E505 if it has
                another schema
        """
        self._restore_state(TwinState.from_bytes(saved), incarnation)
        self.exchange.note_crash()

    def save_checkpoint(self) -> dict[str, Any]:
        """Return the complete state, for `load_checkpoint`.

        Local training that has started is computed again: its result is a function of this state.
        """
        shared, started = self.shared_model, self.started_training
        own = gather_ranges(self.vector, self.shared_ranges)
        # Compared as bits, since 0.0 equals -0.0 and NaN nothing; equal values are saved once.
        derived = np.array_equal(shared.vector.view(np.uint32), own.view(np.uint32))
        return {
            "state": self._build_state(),
            "shared_model": replace(shared, vector=EMPTY_VECTOR) if derived else shared,
            "started_training": started and replace(started, data=CurrentData()),
            "mailbox": self.mailbox.save_state(),
            "round_proofs": self.endpoint.signer.proofs.save_state(),
            "exchange": self.exchange.save_state(),
            "behaviour": self.behaviour.save_state(),
            **{name: getattr(self, name) for name in LOST_IN_CRASH},
        }

    def load_checkpoint(self, saved: Mapping[str, Any]) -> None:
        """Continue exactly where `save_checkpoint` was called.

        Raises:
            CheckpointError: E502 if the state belongs to another initial model or device
        """
        state, shared = saved["state"], saved["shared_model"]
        self._restore_state(state, state.incarnation)
        if shared.vector.size or not self.shared_model.vector.size:
            self.shared_model = shared
        else:
            self.shared_model = replace(shared, vector=self.shared_model.vector)
        for name in LOST_IN_CRASH:
            setattr(self, name, saved[name])
        self.exchange.load_state(saved["exchange"])
        self.behaviour.load_state(saved["behaviour"])
        self.mailbox.restore_state(saved["mailbox"])
        self.endpoint.signer.proofs.restore_state(saved["round_proofs"])
        started = saved["started_training"]
        self.started_training = started and replace(started, data=self.get_data())

    def _restore_state(self, state: TwinState, incarnation: int) -> None:
        if state.initial_model_id != self._initial_model_id:
            raise CheckpointError(
                codes.DAMAGED_STATE,
                f"the saved state of {self.name} belongs to another initial model",
                fix="run the scenario again",
            )
        if self.privacy:
            self.privacy.restore(state.private_steps, incarnation - state.incarnation)
        self.incarnation = incarnation
        self.completed = state.completed
        self.memory, self.drift = state.memory, state.drift
        self.model = ModelDelta(self.model.initial, state.ranges, state.values)
        self.best_model = state.best_model
        self.shared_ranges = state.shared_ranges
        self.shared_model = SharedModel(
            gather_ranges(self.vector, self.shared_ranges),
            state.age,
            state.mass,
            state.aggregator_state,
        )
        self.mailbox.incarnations.update(state.incarnations)
        if self.device_link and state.device_link:
            self.device_link.restore_state(state.device_link)

    def _update_best_model(self, event: events.Scored, images: int) -> None:
        metric, model = self.settings.metrics.leading, self.model
        value: Any = event.metrics.get(metric.key)
        peak = self.best_model.peak if self.best_model else None
        if self.settings.keep_best and metric.replaces_best(value, peak, images):
            peak = float(value) if metric.is_better(value, peak) else peak
            self.best_model = BestModel(event.round, float(value), model.ranges, model.values, peak)

    def change_shared_ranges(self, ranges: Ranges) -> None:
        """Share the elements `ranges` of the model from now on."""
        if ranges == self.shared_ranges:
            return
        self.shared_model = replace(
            self.shared_model,
            vector=gather_ranges(self.vector, ranges),
            state=align_aggregator_state(
                self.settings.aggregator,
                self.shared_model.state,
                self.shared_ranges,
                ranges,
                self.vector,
            ),
        )
        self.shared_ranges = ranges
        self.drift = self.drift and self.drift.realign(ranges, self.task.layout.size)

    @cached_property
    def _initial_model_id(self) -> str:
        return identify_initial_model(self.model.initial, self.task.layout)

    def get_round(self) -> RoundState:
        """Return the round under way; there must be one."""
        assert self.current_round is not None
        return self.current_round

    def get_data(self) -> CurrentData:
        """Return the studies that the twin has now."""
        data = self.device_link.current_data() if self.device_link else CurrentData()
        return self.behaviour.select_data(data)

    def set_shared_model(self, merged: SharedModel) -> None:
        """Replace the shared elements of the model by the result of a merge."""
        vector = clip_variances(merged.vector, self.task.layout, self.shared_ranges)
        self.shared_model = replace(merged, vector=vector)
        self.model = self.model.replace_ranges(self.shared_ranges, vector)

    def find_partners(self, round: int) -> tuple[tuple[str, ...], tuple[str, ...], bool]:
        """Return receivers, senders and whether edges are directed, see `find_round_partners`.

        A vacant seat is no sender. As a receiver it counts like a twin that is away.
        """
        receivers, senders, directed = find_round_partners(
            self.topology, self.settings, self.name, round
        )
        return receivers, tuple(filter(self.keys.knows, senders)), directed

    def find_round_limit(self, number: int, *, in_step: bool) -> int:
        """Return the latest round that the twin may join from round `number`."""
        proofs, twins = self.endpoint.signer.proofs, len(self.settings.everyone)
        limit = find_round_limit(proofs, twins, number, in_step=in_step)
        return min(limit, self.settings.rounds - 1)  # so that no number of attackers ends its run
