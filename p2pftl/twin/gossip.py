"""Plain gossip: each twin sends its model, then filters and merges the received models."""

from dataclasses import replace

from p2pftl.core.params import Vector
from p2pftl.twin.model_merge import ModelMerge
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import Exchange


class PlainExchange(Exchange[None]):
    """Exchange that sends the twin's parameters unmasked to its partners and the cloud."""

    def __init__(self, twin: Twin) -> None:
        self.twin = twin

    def save_state(self) -> None:
        return None

    def load_state(self, saved: None) -> None:
        pass

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        twin = self.twin
        own = replace(twin.shared_model, vector=vector)
        shared, _ = twin.settings.aggregator.share(own, len(receivers), 0)
        twin.send_update(now, receivers, twin.settings.codec.encode(shared.vector), shared.mass)

    def finish_sharing(self, receivers: tuple[str, ...]) -> None:
        twin = self.twin
        delivered = len(twin.get_round().arrival_times)
        # Only now is it known which messages were lost; under push-sum the twin keeps their mass.
        _, kept = twin.settings.aggregator.share(
            twin.shared_model, len(receivers), len(receivers) - delivered
        )
        if kept is not twin.shared_model:
            twin.set_shared_model(kept)

    def aggregate(self, now: float) -> None:
        merge = ModelMerge(self.twin, now, self.twin.inbox.take_messages())
        merge.filter_updates()
        merge.reweigh()
        merge.drop_superseded_updates()
        merge.aggregate(merge.updates)
        merge.finish(len(merge.updates))

    def read_model(self, update: ReceivedUpdate, own: Vector) -> Vector | None:
        return update.payload.values
