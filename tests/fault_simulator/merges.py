"""Watches what twins accept and merge, and checks every merge as it happens."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from p2pftl.twin.interfaces import Aggregator, SharedModel, WeightedUpdate
from p2pftl.twin.messaging import make_message_number
from p2pftl.twin.transport.mailbox import Mailbox, ReceivedUpdate
from p2pftl.twin.twin import Twin
from tests.fault_simulator.violation import InvariantViolation

MessageId = tuple[str, int]


@dataclass
class MergeLog:
    """What one twin has accepted and merged, over all its incarnations.

    Attributes:
        twin: the twin as it runs now
        taken: updates that left its mailbox for the merge that comes next
        accepted: messages that its mailbox accepted
        unusable: accepted updates that came too late to be merged
        merged: number of completed rounds at the merge, by message
        incarnations: latest incarnation of each sender that the twin has seen since it started
    """

    twin: Twin
    taken: Sequence[ReceivedUpdate] = ()
    accepted: set[MessageId] = field(default_factory=set)
    unusable: dict[MessageId, ReceivedUpdate] = field(default_factory=dict)
    merged: dict[MessageId, int] = field(default_factory=dict)
    incarnations: dict[str, int] = field(default_factory=dict)

    def watch(self, twin: Twin) -> None:
        """Watch a twin, or its next incarnation."""
        self.twin, self.incarnations = twin, {}
        twin.mailbox = WatchedMailbox(twin.mailbox.expectation)
        twin.mailbox.log = self
        watched = WatchedAggregator(twin.settings.aggregator, self)
        twin.settings = replace(twin.settings, aggregator=watched)

    def copy(self) -> MergeLog:
        """Return a log that does not change with this one."""
        accepted, unusable, merged = set(self.accepted), dict(self.unusable), dict(self.merged)
        return MergeLog(self.twin, (), accepted, unusable, merged)

    def add_accepted(self, update: ReceivedUpdate) -> None:
        """Record an accepted message, and check that its sender has not been revived since."""
        header, message = update.header, identify_message(update)
        if header.incarnation < self.incarnations.get(header.sender, 0):
            raise InvariantViolation(
                f"{self.twin.name} accepts message {message} of a dead process"
            )
        self.incarnations[header.sender] = header.incarnation
        self.accepted.add(message)
        self.unusable[message] = update

    def check_updates(self, updates: Sequence[WeightedUpdate]) -> None:
        """Check that each update is a message that was accepted and not merged before."""
        completed, waiting = self.twin.completed, list(self.taken)
        # a revived twin has lost the merges that its saved state did not contain
        self.merged = {message: at for message, at in self.merged.items() if at < completed}
        settings, current = self.twin.settings, self.twin.current_round
        for update in updates:
            assert current is not None
            lag = current.number - update.round
            if not settings.aggregator.requires_every_update and not settings.pace.discount(lag):
                raise InvariantViolation(f"{self.twin.name} merges an update {lag} rounds old")
            position = next(
                (i for i, one in enumerate(waiting) if self._is_same(update, one)), None
            )
            if position is None:
                raise InvariantViolation(
                    f"{self.twin.name} merges what {update.sender} has not sent, or only a part"
                )
            message = identify_message(waiting.pop(position))
            if message in self.merged:
                raise InvariantViolation(f"{self.twin.name} merges message {message} twice")
            self.merged[message] = completed

    def _is_same(self, update: WeightedUpdate, received: ReceivedUpdate) -> bool:
        """Return whether `update` holds the values of `received`, all of them."""
        header, payload = received.header, received.payload
        return (header.sender, header.round, header.mass) == (
            update.sender,
            update.round,
            update.model.mass,
        ) and np.array_equal(update.model.vector, payload.values)


class WatchedMailbox(Mailbox):
    """A mailbox that tells a log what it accepts and gives away."""

    log: MergeLog

    def validate_and_decode(self, *message: Any, **options: Any) -> ReceivedUpdate:
        update = super().validate_and_decode(*message, **options)
        self.log.add_accepted(update)
        return update

    def store_update(self, update: ReceivedUpdate, *, keep_older: bool) -> None:
        super().store_update(update, keep_older=keep_older)
        del self.log.unusable[identify_message(update)]

    def pop_updates(self, wanted: Callable[[ReceivedUpdate], bool]) -> list[ReceivedUpdate]:
        self.log.taken = taken = super().pop_updates(wanted)
        return taken


class WatchedAggregator(Aggregator):
    """An aggregator whose merges are checked."""

    def __init__(self, aggregator: Aggregator, log: MergeLog) -> None:
        self.aggregator, self.log = aggregator, log
        self.requires_every_update = aggregator.requires_every_update  # type: ignore[misc]
        self.is_mean = aggregator.is_mean  # type: ignore[misc]

    def get_training_factor(self, own: SharedModel) -> float:
        return self.aggregator.get_training_factor(own)

    def share(self, own: SharedModel, fanout: int, failed: int) -> tuple[SharedModel, SharedModel]:
        return self.aggregator.share(own, fanout, failed)

    def merge(
        self, own: SharedModel, updates: Sequence[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        merged, weights = self.aggregator.merge(own, updates)
        self.log.check_updates(updates)
        check_mean(self.log.twin.name, own, updates, merged, weights)
        return merged, weights


def check_mean(
    name: str,
    own: SharedModel,
    updates: Sequence[WeightedUpdate],
    merged: SharedModel,
    weights: Mapping[str, float],
) -> None:
    """Check that a merged model is the mean of whole models by weights that sum to 1."""
    own_weight = 1 - sum(weights.values())
    if min([own_weight, *weights.values()]) < -1e-9:
        raise InvariantViolation(f"{name} merges by weights that do not sum to 1: {weights}")
    expected = own_weight * own.vector.astype(np.float64)
    for sender, weight in weights.items():
        models = [update.model for update in updates if update.sender == sender]
        masses = [model.mass for model in models]
        expected += weight * np.average([model.vector for model in models], 0, masses)
    if not np.allclose(merged.vector, expected, rtol=1e-4, atol=1e-4):
        raise InvariantViolation(f"the merged model of {name} is not the mean of what it merged")


def identify_message(update: ReceivedUpdate) -> MessageId:
    """Return the identifier of the message that an update came with."""
    return update.header.sender, make_message_number(update.header.incarnation, update.header.seq)
