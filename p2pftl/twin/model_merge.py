"""Merge the models that a twin has received, or take them in place of its own model."""

from collections.abc import Iterator
from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING

from p2pftl.core import events
from p2pftl.core.params import Vector, gather_ranges, weighted_sum
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.absence import NO_REPLY, Role
from p2pftl.twin.interfaces import DecodedPayload, WeightedUpdate
from p2pftl.twin.merging import (
    align_update_to_shared_parameters,
    build_merged_event,
    filter_anomalous_updates,
    find_merge_round,
)
from p2pftl.twin.messaging import make_message_number, weight_updates
from p2pftl.twin.transport.mailbox import ReceivedUpdate

if TYPE_CHECKING:
    from p2pftl.twin.twin import Twin


def take_current_model(twin: Twin, now: float) -> None:
    """End a round with the cloud's model, or else with that of the peers.

    A twin that sits out has neither, and so keeps its own model.
    """
    merge = ModelMerge(twin, now, [*_read_models(twin, now)])
    merge.filter_updates()
    merge.reweigh()
    current = twin.get_round()
    if current.takes_cloud_model and (reply := current.cloud_reply):
        merge.take_cloud_model(reply)
        is_left_out = reply.header.counted_round < reply.header.round
        merge.finish(len(merge.updates), is_left_out=is_left_out)
    elif merge.updates and merge.take_peer_model():
        merge.finish(len(merge.updates), is_left_out=True)
    else:
        merge.finish(0)


def _read_models(twin: Twin, now: float) -> Iterator[ReceivedUpdate]:
    """Yield the round's messages with the model that the exchange finds in each."""
    current = twin.get_round()
    for message in twin.inbox.take_messages():
        own = gather_ranges(twin.vector, message.header.ranges)
        if message.header.withheld or current.role is Role.SITS_OUT:
            yield message
        elif (model := twin.exchange.read_model(message, own)) is not None:
            yield replace(message, payload=DecodedPayload(model))
        else:
            reason = (
                "it cannot catch up from an update that holds no model. Define"
                f" {type(twin.exchange).__name__}.read_model"
            )
            twin.emit(
                events.MergeRejected(t=now, twin=twin.name, round=current.number, reason=reason)
            )


class ModelMerge:
    """The steps by which one round's messages change a twin's shared parameters.

    The twin keeps its model until `finish`.

    Attributes:
        updates: the models that the twin may use, with their mixing weights
    """

    def __init__(self, twin: Twin, now: float, messages: list[ReceivedUpdate]) -> None:
        self._twin = twin
        self._now = now
        self._messages = messages
        self._aggregator = twin.settings.aggregator
        self._model = twin.shared_model
        self._weights: dict[str, float] = {}
        current = twin.get_round()
        self.updates, self._unused = weight_updates(
            messages, current, twin.settings, now, self._align_update, twin.peers.get_weight
        )
        twin.outbox.record_merged(self.updates)

    def filter_updates(self) -> None:
        """Drop and report the updates that the update filter rejects."""
        twin = self._twin
        offered = self.updates
        if not (twin.settings.update_filter and offered):
            return
        reasons = filter_anomalous_updates(
            offered,
            twin.settings,
            twin.task.layout,
            twin.model.shared_ranges,
            self._model.vector,
            gather_ranges(twin.model.delta.initial, twin.model.shared_ranges),
        )
        self.updates = []
        for update, reason in zip(offered, reasons, strict=True):
            if reason:
                twin.emit(
                    events.UpdateRefused(
                        t=self._now,
                        twin=twin.name,
                        sender=update.sender,
                        round=update.round,
                        reason=reason,
                    )
                )
            else:
                self.updates.append(update)
        refused = {one.sender for one in offered} - {one.sender for one in self.updates}
        self._unused |= refused
        # Each model that the filter refused counts as one of the attackers that the rule expects.
        self._aggregator = self._aggregator.discount_attackers(len(refused))

    def reweigh(self) -> None:
        """Let the twin's policy revise the weights, now that it can see the models."""
        senders = {update.sender for update in self.updates}
        self.updates = self._twin.peers.reweigh(self._now, self.updates)
        self._unused |= senders - {update.sender for update in self.updates}

    def drop_superseded_updates(self) -> None:
        """Keep only each sender's newest model, and add the mass of the others to the twin's.

        Push-sum needs the mass of a delayed update, but its model would undo later training.
        """
        pace = self._twin.settings.pace
        if not (pace.lockstep and pace.catch_up):
            return
        newest = {one.sender: one.round for one in sorted(self.updates, key=attrgetter("round"))}
        mass = sum(one.model.mass for one in self.updates if one.round < newest[one.sender])
        self.updates = [one for one in self.updates if one.round == newest[one.sender]]
        self._model = replace(self._model, mass=self._model.mass + mass)

    def aggregate(self, updates: list[WeightedUpdate]) -> None:
        """Merge `updates` into the twin's model with the scenario's aggregator."""
        if updates:
            self._model, self._weights = self._aggregator.merge(self._model, updates)

    def take_cloud_model(self, reply: ReceivedUpdate) -> None:
        """Replace the twin's model by the cloud's, mixed with the neighbours that it lacks."""
        twin = self._twin
        self._model = replace(self._model, vector=self._align_update(reply))
        is_in_touch = twin.absence.attendance.current_cloud_reply != NO_REPLY
        if is_in_touch and not twin.settings.cloud_overrules_gossip:
            # The cloud's model already holds the training of all other neighbours.
            headers = (message.header for message in self._messages)
            cut_off = {header.sender for header in headers if header.reply_to == NO_REPLY}
            updates = [update for update in self.updates if update.sender in cut_off]
            number = twin.get_round().number
            if find_merge_round(number, reply, twin.settings) == number:  # else they are outdated
                self.aggregate(updates)
        self._weights = {CLOUD: max(0.0, 1.0 - sum(self._weights.values())), **self._weights}
        number = make_message_number(reply.header.incarnation, reply.header.seq)
        twin.absence.record_cloud_model(number)

    def take_peer_model(self) -> bool:
        """Replace the twin's outdated model by its peers'. Return False if the rule refuses."""
        twin = self._twin
        aggregator = self._aggregator
        self._model, self._weights = aggregator.catch_up(self._model, self.updates)
        if aggregator.is_mean or aggregator.requires_every_update:
            # Push-sum also delivers the updates of earlier rounds.
            newest = max(update.round for update in self.updates)
            latest = {
                update.sender: update
                for update in self.updates
                if update.round == newest or not twin.settings.pace.lockstep
            }
            self._weights = twin.peers.divide_own_weight(latest)
            self.updates = list(latest.values())
            models = [update.model.vector for update in self.updates]
            mean = weighted_sum(models, list(self._weights.values()))
            self._model = replace(self._model, vector=mean)
        if aggregator.requires_every_update and twin.settings.pace.lockstep:
            closes = max(one.header.closes for one in self._messages if not one.header.withheld)
            twin.get_round().may_be_outdated = closes < self._now
        return any(self._weights.values()) or not aggregator.merges

    def finish(self, received: int, *, is_left_out: bool = False) -> None:
        """Install and report the result, and end the round; see `Twin.finish_round`."""
        twin = self._twin
        now = self._now
        current = twin.get_round()
        current.number = find_merge_round(current.number, current.cloud_reply, twin.settings)
        twin.work.keep_teachers(self.updates)
        ages = ((self._weights.get(one.sender, 0.0), one.staleness) for one in self.updates)
        twin.algorithms.record_staleness(now, ages)
        twin.set_shared_model(self._model)
        merged = build_merged_event(
            now, twin.name, current, self._weights, self.updates, self._unused
        )
        if twin.settings.knowledge and received and not any(self._weights.values()):
            # No weight tells how much distillation takes from the teachers.
            merged = replace(merged, rounds_held=current.number + 1)
        twin.emit(merged)
        twin.peers.finish_round(now, received, is_left_out=is_left_out)

    def _align_update(self, update: ReceivedUpdate) -> Vector:
        model = self._twin.model
        if update.header.ranges == (ranges := model.message_ranges):
            return update.payload.values  # without assembling the twin's whole vector
        own = model.delta.vector[-model.message_layout.size :]
        return align_update_to_shared_parameters(update, ranges, own)
