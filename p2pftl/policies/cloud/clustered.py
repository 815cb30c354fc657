"""Clustered federated learning: one model per group of twins with similar updates.

If twins need different models, FedAvg stalls: their updates stay large but cancel out. The cloud
detects this and splits the twins into two clusters by the cosine similarity of their updates. Each
cluster continues with FedAvg and may be split again.

For example, three twins of equal size send the updates 1, 1 and -2. The mean update is 0 while the
largest norm is 2, so the third twin is split from the other two.

Clusters are never rejoined, and a split requires uploads from at least three of a cluster's twins.

Reference: Sattler, Mueller and Samek 2020, https://arxiv.org/abs/1910.01991
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Interval

from p2pftl.core.params import ParameterLayout, Vector, weighted_sum
from p2pftl.policies.cloud.similarity import (
    bisect_by_similarity,
    compute_cosine_similarities,
    compute_l2_norm,
    mask_trainable_elements,
    normalize_vector,
)
from p2pftl.policies.cloud.tree import ClusterTree
from p2pftl.twin.cloud_interfaces import Coordinator, CoordinatorMemory, CoordinatorReply, Upload

EPS1 = 0.2
EPS2 = 0.4
"""Default thresholds, relative to the largest update norm so far.

The paper suggests 0.1 times the largest norm of a mean update. Twins with few studies never get
that low.
"""


@dataclass(frozen=True)
class ClusteredFL(Coordinator):
    """Clustered FL: split a cluster when its twins' updates are large but cancel out.

    A split requires the largest update norm to exceed `eps2` and the norm of the mean update to be
    below `eps1`. An update is a twin's upload minus the model that it last received, excluding
    normalisation statistics.

    Attributes:
        eps1: a cluster may be split only if the norm of its mean update is below this value. null
            means 0.2 times the largest update norm so far, which adapts to the learning rate,
            epochs and model.
        eps2: a cluster may be split only if its largest update norm exceeds this value. null means
            0.4 times the largest update norm so far.
        after: number of cloud aggregations before the first split. The paper's value of 20 suits
            runs of hundreds of rounds, and would prevent any split in a short run. The first
            aggregation never splits.
        gamma: relative noise of the updates. A cluster is split only if gamma < sqrt((1 - s) / 2),
            where s is the largest similarity between the two halves (eq. 29 of the paper). null
            estimates the noise as the largest |update - mean| / |mean| within either half. 0
            disables the test.
    """

    eps1: Annotated[float, Gt(0)] | None = None
    eps2: Annotated[float, Gt(0)] | None = None
    after: Annotated[int, Ge(0)] = 5
    gamma: Annotated[float, Interval(ge=0, le=1)] | None = None
    forms_clusters: ClassVar[bool] = True

    @property
    def aggregations_before_clustering(self) -> int:
        return max(self.after, 1)

    def aggregate(
        self, uploads: Mapping[str, Upload], layout: ParameterLayout, memory: CoordinatorMemory
    ) -> CoordinatorReply:
        """Split clusters where needed, then apply each cluster's sample-weighted mean update."""
        tree = ClusterTree.from_state(memory)
        updates = tree.compute_updates(uploads, layout.size)
        trainable = mask_trainable_elements(layout)
        norms = [compute_l2_norm(np.nan_to_num(update[trainable])) for update in updates.values()]
        tree.largest_norm = max([tree.largest_norm, *norms])
        figures = {"longest": max(norms), "mean": 0.0}
        for cluster, names in sorted(tree.assign_twins(updates).items()):
            cluster_updates = _ClusterUpdates(
                names,
                [updates[name] for name in names],
                [uploads[name].samples for name in names],
                trainable,
            )
            figures["mean"] = max(figures["mean"], cluster_updates.mean_update_norm)
            may_split = tree.rounds >= self.after and len(names) > 2
            if may_split and self._should_split(cluster_updates, tree.largest_norm):
                self._split_cluster(tree, cluster, cluster_updates)
        # Assign the twins again, because the splits above may have created new clusters.
        models: dict[str, Vector] = {}
        for cluster, names in tree.assign_twins(updates).items():
            members = {name: uploads[name] for name in names}
            models |= tree.update_model(cluster, members, layout)
        tree.rounds += 1
        groups = tree.cluster_members()
        figures["clusters"] = float(len(groups))
        return CoordinatorReply(models, tree.to_state(), groups, figures)

    def get_twin_model(self, twin: str, memory: CoordinatorMemory) -> Vector | None:
        tree = ClusterTree.from_state(memory)
        return tree.models.get(tree.find_model(twin))

    def _should_split(self, updates: _ClusterUpdates, largest_norm: float) -> bool:
        eps1 = EPS1 * largest_norm if self.eps1 is None else self.eps1
        eps2 = EPS2 * largest_norm if self.eps2 is None else self.eps2
        longest = max(compute_l2_norm(vector) for vector in updates.vectors)
        return updates.mean_update_norm < eps1 and longest > eps2

    def _split_cluster(self, tree: ClusterTree, cluster: int, updates: _ClusterUpdates) -> None:
        """Split a cluster in two if its halves differ by more than noise."""
        similarities = compute_cosine_similarities(updates.vectors)
        first, second = bisect_by_similarity(similarities)
        largest = float(similarities[np.ix_(first, second)].max())
        gamma = self.gamma
        if gamma is None:
            gamma = max(updates.relative_noise(first), updates.relative_noise(second))
        if gamma < math.sqrt(max(0.0, 1 - largest) / 2):
            axis = updates.compute_split_direction(first, second)
            tree.split(cluster, updates.get_twin_names(first), updates.get_twin_names(second), axis)


class _ClusterUpdates:
    """Updates of the twins in a cluster.

    The updates are restricted to trainable parameters that all these twins sent and received.
    """

    def __init__(
        self,
        names: Sequence[str],
        updates: Sequence[Vector],
        samples: Sequence[int],
        trainable: npt.NDArray[np.bool_],
    ) -> None:
        self.names = names
        self.samples = samples
        self.common_elements = trainable & np.isfinite(sum(updates))
        self.vectors = [update[self.common_elements] for update in updates]

    @property
    def mean_update_norm(self) -> float:
        return compute_l2_norm(self.mean(range(len(self.names))))

    def mean(self, rows: Sequence[int]) -> Vector:
        """Return the sample-weighted mean of the updates at the indices `rows`."""
        total = sum(self.samples[row] for row in rows)
        return weighted_sum(
            [self.vectors[row] for row in rows], [self.samples[row] / total for row in rows]
        )

    def relative_noise(self, rows: Sequence[int]) -> float:
        """Return the largest distance of an update from the mean, divided by the mean's norm."""
        mean = self.mean(rows)
        distance = max(compute_l2_norm(self.vectors[row] - mean) for row in rows)
        return distance / max(compute_l2_norm(mean), 1e-30)

    def compute_split_direction(self, first: Sequence[int], second: Sequence[int]) -> Vector:
        """Return the difference between the normalised mean updates of two groups of twins.

        The result has the length of the model, with 0 for parameters that not all twins share.
        """
        axis = np.zeros(len(self.common_elements), np.float32)
        direction, other = (normalize_vector(self.mean(rows)) for rows in (first, second))
        axis[self.common_elements] = direction - other
        return axis

    def get_twin_names(self, rows: Sequence[int]) -> list[str]:
        return [self.names[row] for row in rows]
