"""Plain gossip: a twin sends its values, and filters, gates and merges those it receives."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from p2pftl import events
from p2pftl.params import Ranges, Vector, gather_ranges, scatter_ranges
from p2pftl.protocol.filtering import filter_anomalous_updates
from p2pftl.protocol.interfaces import Bytes, WeightedUpdate
from p2pftl.protocol.merging import (
    align_update,
    build_exchanged_event,
    build_merged_event,
    compute_trial_cost,
    find_merge_round,
    start_merge_trial,
)
from p2pftl.protocol.messaging import choose_cloud_model, weight_updates
from p2pftl.protocol.security.update_filter import discount_refused
from p2pftl.protocol.transport.mailbox import ReceivedUpdate
from p2pftl.protocol.transport.public_copies import PublicCopies
from p2pftl.protocol.twin import NO_PAYLOAD, Twin
from p2pftl.protocol.twin_parts import Exchange
from p2pftl.strategies.gates import MergeTrial, filter_updates
from p2pftl.world.topology import CLOUD


class PlainExchange(Exchange):
    """Exchange in which each partner, and the cloud, sees the twin's values."""

    def __init__(self, twin: Twin) -> None:
        self.twin = twin
        self.copies = PublicCopies()  # lost with the process; neighbours notice
        self._unconfirmed_payload: Bytes | None = None

    def save_state(self) -> Any:
        return vars(self.copies)

    def load_state(self, saved: Any) -> None:
        self.copies = PublicCopies.from_state(saved)

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        twin, codec = self.twin, self.twin.settings.codec
        own = replace(twin.shared_model, vector=vector)
        if twin.get_round().sends_nothing:
            twin.send_update(now, receivers, NO_PAYLOAD, 0.0, 0.0)
        elif self._uses_copies():  # each receiver gets what changed most since its last message
            initial = gather_ranges(twin.model.initial, twin.shared_ranges)
            for payload, names in self.copies.encode(codec, vector, receivers, initial):
                twin.send_update(now, names, payload, own.age, own.mass)
        else:
            shared, _ = twin.settings.aggregator.share(own, len(receivers), 0)
            payload = self._unconfirmed_payload = codec.encode(shared.vector, twin.last_sent)
            twin.send_update(now, receivers, payload, shared.age, shared.mass)

    def finish_sharing(self, receivers: tuple[str, ...]) -> None:
        twin, payload = self.twin, self._unconfirmed_payload
        if payload is None:
            return
        self._unconfirmed_payload, delivered = None, len(twin.get_round().arrival_times)
        if twin.last_sent is not None and delivered:
            decoded = twin.settings.codec.decode(payload.data, len(twin.last_sent))
            twin.last_sent = decoded.fill_gaps_from(twin.last_sent)
        _, twin.shared_model = twin.settings.aggregator.share(
            twin.shared_model, len(receivers), len(receivers) - delivered
        )

    def change_ranges(self, before: Ranges, after: Ranges) -> None:
        """Realign the copies; for newly shared elements, peers know the initial values."""
        twin, initial = self.twin, self.twin.model.initial
        if not twin.settings.codec.partial:
            return

        def realign(values: Vector) -> Vector:
            return gather_ranges(scatter_ranges(initial, before, values), after)

        for name in self.copies.realign(realign):
            twin.last_merged.pop(name, None)
        sent = twin.last_sent
        twin.last_sent = gather_ranges(initial, after) if sent is None else realign(sent)

    def aggregate(self, now: float) -> None:
        twin, settings = self.twin, self.twin.settings
        current, updates = twin.get_round(), twin.take_updates()
        weighted, unused = weight_updates(updates, current, settings, now, self._align_update)
        offered = {update.sender for update in weighted}
        if settings.update_filter and weighted:
            weighted = self._filter_anomalous_updates(now, weighted, updates)
        filtered = len(offered - {update.sender for update in weighted})
        aggregator = discount_refused(settings.aggregator, filtered)
        trial = self._start_merge_trial() if weighted or current.cloud_answers else None
        accepted = filter_updates(trial, aggregator, twin.shared_model, weighted)
        refused = offered - {update.sender for update in accepted}
        weights: dict[str, float] = {}
        if accepted:
            twin.shared_model, weights = aggregator.merge(twin.shared_model, accepted)
            twin.recent_teachers = accepted if settings.knowledge else []
        twin.last_merged.update(dict.fromkeys([*weights, *refused], current.number))
        if answer := self._adopt_cloud_model(now, trial):
            weights = {CLOUD: 1.0}
        if twin.drift:
            ages = [(weights.get(update.sender, 0.0), update.staleness) for update in accepted]
            twin.drift = twin.drift.count_lagging(now, ages)
        if trial:
            images = twin.description.get("validation", 0)
            twin.validation_cost = compute_trial_cost(trial, twin.get_data(), images)
            merged = twin.shared_model.vector
            twin.emit(build_exchanged_event(now, twin.name, current.number, trial, weights, merged))
        twin.set_shared_model(twin.shared_model)
        twin.emit(
            build_merged_event(now, twin.name, current, weights, answer, accepted, unused | refused)
        )
        twin.finish_round(now, len(weighted))

    def _adopt_cloud_model(self, t: float, trial: MergeTrial | None) -> ReceivedUpdate | None:
        """Replace the shared elements by the cloud's best answer, and return it if there is one."""
        twin, current = self.twin, self.twin.get_round()
        twin.chosen_cloud_model = choose_cloud_model(
            current.cloud_answers, self._compute_loss, twin.chosen_cloud_model
        )
        answer = current.cloud_answers.get(twin.chosen_cloud_model)
        current.number = find_merge_round(current.number, answer, twin.settings)
        if answer is None:
            if not current.cloud_answers and current.cloud_deadline > -math.inf:
                twin.emit(events.CloudMissed(t=t, twin=twin.name, round=current.number))
            return None
        vector = self._align_update(answer)
        if trial and not trial.try_update(CLOUD, answer.header.round, vector):
            return None
        twin.shared_model = replace(twin.shared_model, vector=vector)
        return answer

    def _filter_anomalous_updates(
        self, t: float, updates: list[WeightedUpdate], messages: list[ReceivedUpdate]
    ) -> list[WeightedUpdate]:
        """Return the plausible updates, and add an event for each other one."""
        twin = self.twin
        reasons = filter_anomalous_updates(
            updates,
            messages,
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

    def _start_merge_trial(self) -> MergeTrial | None:
        twin = self.twin
        gate = twin.settings.gate
        if gate is None:
            return None
        return start_merge_trial(
            gate,
            twin.settings.metrics[gate.metric],
            twin.task,
            twin.vector,
            twin.shared_ranges,
            twin.shared_model.vector,
            twin.get_data(),
            twin.get_round().number,
        )

    def _compute_loss(self, answer: ReceivedUpdate) -> float:
        twin = self.twin
        if twin.privacy:  # any cloud may offer several models, and would learn from the choice
            return 0.0
        vector = scatter_ranges(twin.vector, twin.shared_ranges, self._align_update(answer))
        number = twin.get_round().number
        loss = twin.task.score(vector, "train", twin.get_data(), number)["loss"]
        # None or NaN if the model's answers overflow: it is then chosen last
        return math.inf if loss is None or math.isnan(loss) else float(loss)

    def _uses_copies(self) -> bool:
        """Whether both ends of an edge keep copies of what they told each other."""
        twin = self.twin
        settings, current = twin.settings, twin.get_round()
        return settings.codec.partial and settings.pace.lockstep and not current.directed

    def _align_update(self, update: ReceivedUpdate) -> Vector:
        twin = self.twin
        sender, own = update.header.sender, twin.shared_model.vector
        if (
            update.header.kind == "update"
            and update.header.ranges == twin.shared_ranges
            and self._uses_copies()
        ):
            return self.copies.merge(
                twin.settings.codec,
                sender,
                update.payload,
                own,
                gather_ranges(twin.model.initial, twin.shared_ranges),
                in_step=update.header.last_merged == twin.last_merged.get(sender, -1),
            )
        return align_update(update, twin.shared_ranges, twin.shared_model.vector, twin.vector)
