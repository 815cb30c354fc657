"""Plain gossip: each twin sends its model, then filters and merges the received models."""

from __future__ import annotations

import math
from dataclasses import replace

from p2pftl.core import events
from p2pftl.core.params import Vector, gather_ranges, weighted_sum
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.absence import NO_REPLY
from p2pftl.twin.interfaces import Aggregator, WeightedUpdate
from p2pftl.twin.merging import (
    align_update_to_shared_parameters,
    build_merged_event,
    filter_anomalous_updates,
    find_merge_round,
)
from p2pftl.twin.messaging import make_message_number, weight_updates
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.twin import NO_PAYLOAD, Twin
from p2pftl.twin.twin_parts import Exchange


class PlainExchange(Exchange[None]):
    """Exchange that sends the twin's parameters unmasked to its partners and the cloud."""

    def __init__(self, twin: Twin) -> None:
        self.twin = twin
        self._has_shared = False  # True while a sent model awaits its receipts

    def save_state(self) -> None:
        return None

    def load_state(self, saved: None) -> None:
        pass

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        twin = self.twin
        codec = self.twin.settings.codec
        own = replace(twin.shared_model, vector=vector)
        if twin.get_round().sends_nothing:
            twin.send_update(now, receivers, NO_PAYLOAD, 0.0)
        else:
            shared, _ = twin.settings.aggregator.share(own, len(receivers), 0)
            payload = codec.encode(shared.vector)
            self._has_shared = True
            twin.send_update(now, receivers, payload, shared.mass)

    def finish_sharing(self, receivers: tuple[str, ...]) -> None:
        if not self._has_shared:
            return
        twin = self.twin
        self._has_shared = False
        delivered = len(twin.get_round().arrival_times)
        # Only now is it known which messages were lost; under push-sum the twin keeps their mass.
        _, twin.shared_model = twin.settings.aggregator.share(
            twin.shared_model, len(receivers), len(receivers) - delivered
        )

    def aggregate(self, now: float) -> None:
        twin = self.twin
        settings = self.twin.settings
        current = twin.get_round()
        updates = twin.take_updates()
        weighted, unused = weight_updates(updates, current, settings, now, self._align_update)
        offered = {update.sender for update in weighted}
        if settings.update_filter and weighted:
            weighted = self._filter_anomalous_updates(now, weighted)
        refused = offered - {update.sender for update in weighted}
        # Each model that the filter refused counts as one of the attackers that the rule expects.
        aggregator = settings.aggregator.discount_attackers(len(refused))
        if weighted:
            twin.recent_teachers = weighted if settings.knowledge else []
        merged = weighted
        reply = current.cloud_reply if current.takes_cloud_model else None
        if reply:
            # The cloud's model already holds the training of all other neighbours.
            cut_off = self._find_cut_off_neighbours(updates)
            merged = [update for update in weighted if update.sender in cut_off]
            twin.shared_model = replace(twin.shared_model, vector=self._align_update(reply))
        weights: dict[str, float] = {}
        is_slow = current.late and twin.attendance.late_training is not None
        if merged and not reply and (current.catches_up or is_slow):
            weights = self._catch_up(aggregator, merged)
        elif merged:
            twin.shared_model, weights = aggregator.merge(twin.shared_model, merged)
        if reply:
            weights = {CLOUD: max(0.0, 1.0 - sum(weights.values())), **weights}
        twin.last_merged.update(dict.fromkeys(sorted(offered), current.number))
        self._finish_upload(now, reply)
        ages = ((weights.get(update.sender, 0.0), update.staleness) for update in weighted)
        twin.algorithms.record_staleness(now, ages)
        twin.set_shared_model(twin.shared_model)
        twin.emit(
            build_merged_event(now, twin.name, current, weights, reply, weighted, unused | refused)
        )
        is_still_behind = current.catches_up and not (current.is_left_out or reply)
        twin.finish_round(now, 0 if is_still_behind else len(weighted))

    def _find_cut_off_neighbours(self, updates: list[ReceivedUpdate]) -> set[str]:
        """Return the senders that missed the cloud's previous model, which this twin received."""
        twin = self.twin
        if twin.settings.cloud_overrules_gossip or twin.attendance.current_cloud_reply == NO_REPLY:
            return set()
        return {update.header.sender for update in updates if update.header.reply_to == NO_REPLY}

    def _catch_up(self, aggregator: Aggregator, updates: list[WeightedUpdate]) -> dict[str, float]:
        """Replace the twin's outdated model by that of its peers, and return their weights."""
        twin = self.twin
        current = twin.get_round()
        twin.shared_model, weights = aggregator.catch_up(twin.shared_model, updates)
        if aggregator.is_mean or aggregator.requires_every_update:
            weights = self._adopt_peer_models(updates)
        current.catches_up = True
        current.is_left_out = any(weights.values()) or not aggregator.merges
        return weights

    def _adopt_peer_models(self, updates: list[WeightedUpdate]) -> dict[str, float]:
        """Replace the shared parameters by the mean of each peer's latest; return the weights."""
        twin = self.twin
        if twin.settings.pace.lockstep:  # push-sum also delivers the updates of earlier rounds
            newest = max(update.round for update in updates)
            updates = [update for update in updates if update.round == newest]
        latest = {update.sender: update.model.vector for update in updates}
        weights = dict.fromkeys(latest, 1 / len(latest))
        mean = weighted_sum(list(latest.values()), list(weights.values()))
        twin.shared_model = replace(twin.shared_model, vector=mean)
        return weights

    def _finish_upload(self, t: float, adopted: ReceivedUpdate | None) -> None:
        """Record the outcome of this round's upload, if any, and skip to the cloud's round."""
        twin = self.twin
        current = twin.get_round()
        attendance = twin.attendance
        reply = current.cloud_reply
        if (reply is None or reply.header.is_call) and current.cloud_deadline > -math.inf:
            twin.emit(events.CloudMissed(t=t, twin=twin.name, round=current.number))
        current.number = find_merge_round(current.number, reply, twin.settings)
        if adopted:
            header = adopted.header
            current.is_left_out = header.counted_round < header.round
            current.catches_up |= attendance.cloud_misses > 0
            attendance.cloud_reply = make_message_number(header.incarnation, header.seq)
        if current.upload_number >= 0:
            attendance.cloud_misses = 0 if adopted else attendance.cloud_misses + 1

    def _filter_anomalous_updates(
        self, t: float, updates: list[WeightedUpdate]
    ) -> list[WeightedUpdate]:
        """Return the updates that pass the update filter, and report each rejected update."""
        twin = self.twin
        reasons = filter_anomalous_updates(
            updates,
            twin.settings,
            twin.task.layout,
            twin.shared_ranges,
            twin.shared_model.vector,
            gather_ranges(twin.model.initial, twin.shared_ranges),
        )
        for update, reason in zip(updates, reasons, strict=True):
            if reason:
                twin.emit(
                    events.UpdateRefused(
                        t=t, twin=twin.name, sender=update.sender, round=update.round, reason=reason
                    )
                )
        return [update for update, reason in zip(updates, reasons, strict=True) if not reason]

    def _align_update(self, update: ReceivedUpdate) -> Vector:
        return align_update_to_shared_parameters(update, self.twin.shared_ranges, self.twin.vector)
