"""A custom exchange: RelaySum, which carries every model to all twins of a tree.

A twin sends each neighbour the mean of its own model and of all that came from the other sides.
So a model travels one hop in each round, and keeps its full weight on the way.

The code says nothing about outages. p2pftl calls it only for a twin that takes part, and gives a
returning twin the current model first.

Reference: Vogels et al. 2021, algorithm 1, https://arxiv.org/abs/2110.04175
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

import networkx as nx
import numpy as np

from p2pftl.policies import (
    Codec,
    Exchange,
    ExchangeCost,
    ExchangePolicy,
    Merged,
    Twin,
    Vector,
)

Means = dict[str, tuple[Vector, float]]
"""The mean [P] that each neighbour sent in the last round, and the number of models in it."""


class RelayExchange(Exchange[Means]):
    """One twin's side of RelaySum."""

    def __init__(self, twin: Twin) -> None:
        self.twin = twin
        self.means: Means = {}

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        twin = self.twin
        for receiver in receivers:
            mean, count = self.average(vector, without=receiver)
            relayed = self.list_weights(count, without=receiver)
            twin.send_update(now, (receiver,), twin.settings.codec.encode(mean), count, relayed)

    def aggregate(self, now: float) -> None:
        twin = self.twin
        updates = {update.header.sender: update for update in twin.take_updates()}
        self.means = {name: (one.payload.values, one.header.mass) for name, one in updates.items()}
        mean, total = self.average(twin.shared_model.vector)
        twin.set_shared_model(replace(twin.shared_model, vector=mean))
        # This event tells the report who has learnt from whom, and who is behind.
        merged = Merged(
            t=now,
            twin=twin.name,
            round=twin.get_round().number,
            weights=self.list_weights(total),
            staleness=0.0,
            sender_rounds={name: one.header.round for name, one in updates.items()},
        )
        twin.emit(merged)
        twin.finish_round(now, len(updates))

    def list_weights(self, total: float, without: str = "") -> dict[str, float]:
        """Return the weight of each received mean in a mean of `total` models."""
        return {name: count / total for name, (_, count) in self.means.items() if name != without}

    def average(self, own: Vector, without: str = "") -> tuple[Vector, float]:
        """Return the mean of `own` and the received models, and the number of models in it."""
        received = [mean for sender, mean in sorted(self.means.items()) if sender != without]
        vectors, counts = zip((own, 1.0), *received, strict=True)
        return np.average(vectors, axis=0, weights=counts).astype(np.float32), sum(counts)

    def save_state(self) -> Means:
        return self.means

    def load_state(self, saved: Means) -> None:
        self.means = saved


@dataclass(frozen=True)
class RelaySum(ExchangePolicy):
    """Relay the models along a tree. In a graph with cycles, a model would count several times."""

    filters_updates = False

    def list_codecs(self, codec: Codec) -> Mapping[str, Codec]:
        return {"update": codec}

    def build(self, twin: Twin, round_trip: Callable[[str], float]) -> RelayExchange:
        return RelayExchange(twin)

    def predict_cost(self, graph: nx.Graph[str], rounds: int, payload_bytes: int) -> ExchangeCost:
        messages = 2 * graph.number_of_edges() * rounds
        return ExchangeCost(messages, 0, hops=rounds, description="relayed means")
