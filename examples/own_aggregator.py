"""Custom aggregator: centred clipping limits the influence of one Byzantine neighbour."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated

import numpy as np
from annotated_types import Gt

from p2pftl.policies import Aggregator, SharedModel, WeightedUpdate


@dataclass(frozen=True)
class CentredClipping(Aggregator):
    """Mean of models that count only up to `radius` from the last merge (Karimireddy 2021)."""

    radius: Annotated[float, Gt(0)] = 5.0  # Euclidean norm, above that of an honest update

    def merge(self, own: SharedModel, updates: Sequence[WeightedUpdate]):
        centre = own.state.get("centre", own.vector).astype(np.float64)
        vector, influence = own.vector.astype(np.float64), {}
        for update in sorted(updates, key=lambda each: (each.sender, each.round, each.staleness)):
            step = update.model.vector - centre
            scale = self.radius / max(self.radius, np.linalg.norm(step))
            vector += update.weight * (centre + scale * step - own.vector)
            influence[update.sender] = float(update.weight * scale)
        merged = replace(own, vector=vector.astype(np.float32))
        return replace(merged, state={"centre": merged.vector}), influence
