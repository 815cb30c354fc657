"""Clustered federated learning: one model per group of twins with similar updates.

See Sattler, Mueller, Samek 2020.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt, Interval

from p2pftl.core.params import ParameterLayout, Vector, weighted_sum
from p2pftl.policies.server.similarity import (
    Linkage,
    bisect_by_similarity,
    compute_cosine_similarities,
    compute_l2_norm,
    mask_trainable_elements,
    normalize_vector,
)
from p2pftl.policies.server.tree import ClusterTree
from p2pftl.twin.cloud_interfaces import Coordinator, CoordinatorMemory, CoordinatorReply, Upload

EPS1 = 0.2
EPS2 = 0.4
"""Default thresholds, relative to the longest update so far.

The paper's rule of thumb, 0.1 of the longest mean, is lower than twins with few studies can reach.
"""


@dataclass(frozen=True)
class ClusteredFL(Coordinator):
    """Clustered FL: split a cluster when its twins' updates are large but point apart.

    That is when the longest update is above eps2 and the mean update below eps1. An update is the
    difference between what a twin uploads and what it was sent before, without norm statistics.

    Attributes:
        eps1: length of the mean update below which a cluster may be split; null: 0.2 times the
            longest update so far, so that it scales with learning rate, epochs and model
        eps2: length that the longest update must exceed for a split; null: 0.4 times the longest
            update so far
        after: number of the cloud's answers before the first split; the paper's 20 are for runs of
            hundreds of rounds, and in a short one they mean that there is none
        linkage: how similar two groups of twins are: `complete`: as their least similar twins;
            `single`: as their most similar ones
        gamma: noise of the updates relative to the mean of their half; a cluster is split only if
            gamma < sqrt((1 - largest similarity between the halves) / 2) (eq. 29); null: measured
            as the largest |d_i - mean| / |mean| in both halves; 0: no such test
    """

    eps1: Annotated[float, Gt(0)] | None = None
    eps2: Annotated[float, Gt(0)] | None = None
    after: Annotated[int, Ge(0)] = 5
    linkage: Linkage = "complete"
    gamma: Annotated[float, Interval(ge=0, le=1)] | None = None
    forms_clusters: ClassVar[bool] = True

    def aggregate(
        self, uploads: Mapping[str, Upload], layout: ParameterLayout, memory: CoordinatorMemory
    ) -> CoordinatorReply:
        """Split clusters, and move each by the mean update of its twins, weighted by samples."""
        tree = ClusterTree.from_memory(memory)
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
            figures["mean"] = max(figures["mean"], cluster_updates.mean_length)
            may_split = tree.rounds >= self.after and len(names) > 2
            if may_split and self._should_split(cluster_updates, tree.largest_norm):
                self._split_cluster(tree, cluster, cluster_updates)
        models: dict[str, Vector] = {}
        for cluster, names in tree.assign_twins(updates).items():
            members = {name: uploads[name] for name in names}
            models |= tree.update_model(cluster, members, layout)
        tree.rounds += 1
        groups = tree.groups()
        figures["clusters"] = float(len(groups))
        return CoordinatorReply(models, tree.to_memory(), groups, figures)

    def _should_split(self, updates: _ClusterUpdates, largest_norm: float) -> bool:
        eps1 = EPS1 * largest_norm if self.eps1 is None else self.eps1
        eps2 = EPS2 * largest_norm if self.eps2 is None else self.eps2
        longest = max(compute_l2_norm(vector) for vector in updates.vectors)
        return updates.mean_length < eps1 and longest > eps2

    def _split_cluster(self, tree: ClusterTree, cluster: int, updates: _ClusterUpdates) -> None:
        """Split a cluster in two if its halves differ by more than noise."""
        similarities = compute_cosine_similarities(updates.vectors)
        first, second = bisect_by_similarity(similarities, self.linkage)
        largest = float(similarities[np.ix_(first, second)].max())
        gamma = self.gamma
        if gamma is None:
            gamma = max(updates.relative_noise(first), updates.relative_noise(second))
        if gamma < math.sqrt(max(0.0, 1 - largest) / 2):
            axis = updates.split_axis(first, second)
            tree.split(cluster, updates.names_of(first), updates.names_of(second), axis)


class _ClusterUpdates:
    """Updates of the twins in a cluster.

    Only trainable elements count that every twin of the cluster has sent and was sent.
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
    def mean_length(self) -> float:
        return compute_l2_norm(self.mean(range(len(self.names))))

    def mean(self, rows: Sequence[int]) -> Vector:
        """Return the mean update of some twins, weighted by samples."""
        total = sum(self.samples[row] for row in rows)
        return weighted_sum(
            [self.vectors[row] for row in rows], [self.samples[row] / total for row in rows]
        )

    def relative_noise(self, rows: Sequence[int]) -> float:
        """Return the largest distance of an update from the mean update, relative to its length."""
        mean = self.mean(rows)
        distance = max(compute_l2_norm(self.vectors[row] - mean) for row in rows)
        return distance / max(compute_l2_norm(mean), 1e-30)

    def split_axis(self, first: Sequence[int], second: Sequence[int]) -> Vector:
        """Return the difference between the directions of two halves' mean updates.

        It has as many elements as the model, with 0 for those that are not common.
        """
        axis = np.zeros(len(self.common_elements), np.float32)
        direction, other = (normalize_vector(self.mean(rows)) for rows in (first, second))
        axis[self.common_elements] = direction - other
        return axis

    def names_of(self, rows: Sequence[int]) -> list[str]:
        return [self.names[row] for row in rows]
