"""Checks every mean that a twin takes from a spanning tree, when it takes it."""

from collections import defaultdict
from dataclasses import dataclass, field
from itertools import product

import numpy as np

from p2pftl.core import events
from p2pftl.core.params import Vector
from p2pftl.policies.exchanges.tree_sweep import TreeExchange
from p2pftl.twin import io
from p2pftl.twin.twin import Twin
from tests.fault_simulator.violation import InvariantViolation


@dataclass
class TreeLog:
    """The models that twins have offered, in all their incarnations and after all restarts.

    Attributes:
        offers: twin -> its samples and shared elements after each training, by their bytes
        rounds: the rounds after whose training each of these was offered, by twin and bytes
    """

    offers: dict[str, dict[bytes, tuple[int, Vector]]] = field(
        default_factory=lambda: defaultdict(dict)
    )
    rounds: dict[tuple[str, bytes], set[int]] = field(default_factory=lambda: defaultdict(set))

    def watch(self, twin: Twin) -> None:
        """Watch a twin, or its next incarnation."""
        exchange, handle = twin.exchange, twin.handle
        if not isinstance(exchange, TreeExchange):
            return
        share = exchange.share

        def record_offer(now: float, receivers: tuple[str, ...], vector: Vector) -> None:
            current = twin.get_round()
            self.offers[twin.name][vector.tobytes()] = current.training_samples, vector
            self.rounds[twin.name, vector.tobytes()].add(current.number)
            share(now, receivers, vector)

        def check_merges(now: float, event: io.Input) -> list[io.Output]:
            outputs = handle(now, event)
            for output in outputs:
                if isinstance(output, events.Merged) and output.weights:
                    self._check_mean(twin, exchange, output)
            return outputs

        exchange.share, twin.handle = record_offer, check_merges  # type: ignore[method-assign]

    def _check_mean(self, twin: Twin, exchange: TreeExchange, merged: events.Merged) -> None:
        """Check that the twin has the weighted mean of one whole model of each member."""
        if min(merged.weights.values()) <= 0 or sum(merged.weights.values()) > 1 + 1e-9:
            raise InvariantViolation(f"{twin.name} reports the weights {merged.weights}")
        number, _, mean = exchange.result
        names = [
            name for i, name in enumerate(twin.settings.everyone) if mean.member_bitmask >> i & 1
        ]
        for models in product(*(self._list_candidates(name, number) for name in names)):
            samples, vectors = zip(*models, strict=True)
            if np.allclose(twin.vector, np.average(vectors, 0, samples), atol=1e-5):
                return
        raise InvariantViolation(f"the model of {twin.name} is not the mean of {', '.join(names)}")

    def _list_candidates(self, name: str, number: int) -> list[tuple[int, Vector]]:
        """Return what a twin has offered up to a round, the latest first: it may have skipped."""
        latest = {
            key: max((one for one in self.rounds[name, key] if one <= number), default=-1)
            for key in self.offers[name]
        }
        keys = sorted((key for key in latest if latest[key] >= 0), key=lambda key: -latest[key])
        return [self.offers[name][key] for key in keys[:4]]
