"""Plain gossip: each twin sends its model, then filters and merges the received models."""

from __future__ import annotations

import math
from dataclasses import replace

from p2pftl.core import events
from p2pftl.core.params import Vector, gather_ranges
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.interfaces import WeightedUpdate
from p2pftl.twin.merging import (
    align_update_to_shared_parameters,
    build_merged_event,
    filter_anomalous_updates,
    find_merge_round,
)
from p2pftl.twin.messaging import weight_updates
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
        weights: dict[str, float] = {}
        if weighted:
            twin.shared_model, weights = aggregator.merge(twin.shared_model, weighted)
            twin.recent_teachers = weighted if settings.knowledge else []
        twin.last_merged.update(dict.fromkeys([*weights, *refused], current.number))
        # A reply from the cloud overrides the result of gossip.
        if reply := self._adopt_cloud_model(now):
            weights = {CLOUD: 1.0}
        ages = ((weights.get(update.sender, 0.0), update.staleness) for update in weighted)
        twin.algorithms.record_staleness(now, ages)
        twin.set_shared_model(twin.shared_model)
        twin.emit(
            build_merged_event(now, twin.name, current, weights, reply, weighted, unused | refused)
        )
        twin.finish_round(now, len(weighted))

    def _adopt_cloud_model(self, t: float) -> ReceivedUpdate | None:
        """Replace the shared parameters by the cloud's model, and return its reply, if any."""
        twin = self.twin
        current = self.twin.get_round()
        reply = current.cloud_reply
        current.number = find_merge_round(current.number, reply, twin.settings)
        if reply is None:
            if current.cloud_deadline > -math.inf:
                twin.emit(events.CloudMissed(t=t, twin=twin.name, round=current.number))
            return None
        twin.shared_model = replace(twin.shared_model, vector=self._align_update(reply))
        return reply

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
