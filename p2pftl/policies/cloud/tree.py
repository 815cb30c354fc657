"""State of clustered federated learning: the cluster tree and its models."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from p2pftl.core.params import ParameterLayout, Vector, gather_ranges, scatter_ranges
from p2pftl.policies.cloud.fedavg import average_uploads
from p2pftl.policies.cloud.similarity import compute_dot_product
from p2pftl.twin.cloud_interfaces import CoordinatorMemory, Upload


@dataclass(frozen=True)
class Cluster:
    """A cluster, or a former cluster that was split.

    Attributes:
        model: key of the cluster's latest model, or -1 before the first aggregation
        children: indices of the two child clusters, or () if the cluster has not been split
        split_axis: direction of the first half's mean update minus that of the second; a twin whose
            update points along it belongs to the first half
    """

    model: int = -1
    children: tuple[int, ...] = ()
    split_axis: Vector | None = None


@dataclass
class ClusterTree:
    """All clusters and their models.

    Attributes:
        clusters: clusters by number; 0 is the first one, with all twins
        assignments: last known cluster of each twin
        models: models by number; NaN for elements that no twin ever sent
        starts: the number of the model from which each upload of this aggregation was trained
    """

    clusters: list[Cluster] = field(default_factory=lambda: [Cluster()])
    assignments: dict[str, int] = field(default_factory=dict)
    models: dict[int, Vector] = field(default_factory=dict)
    rounds: int = 0
    largest_norm: float = 0.0
    starts: dict[str, int] = field(default_factory=dict)

    @classmethod
    def from_state(cls, memory: CoordinatorMemory) -> ClusterTree:
        """Restore the cluster tree from the server's saved state, or start a new tree."""
        if not memory:
            return cls()
        clusters = [
            Cluster(model, tuple(halves), axis) for model, halves, axis in memory["clusters"]
        ]
        models = dict(zip(memory["numbers"], memory["models"], strict=True))
        return cls(
            clusters,
            dict(memory["homes"]),
            models,
            memory["answers"],
            memory["longest"],
        )

    def to_state(self) -> CoordinatorMemory:
        """Convert the tree to plain data for saving, omitting models that are no longer used."""
        used = {cluster.model for cluster in self.clusters}
        numbers = sorted(number for number in used if number >= 0)
        return {
            "clusters": [
                [cluster.model, list(cluster.children), cluster.split_axis]
                for cluster in self.clusters
            ],
            "numbers": numbers,
            "models": [self.models[number] for number in numbers],
            "homes": self.assignments,
            "answers": self.rounds,
            "longest": self.largest_norm,
        }

    def find_model(self, twin: str) -> int:
        """Return the number of the model that a twin trains from, or -1 if there is none.

        A twin that was absent when its cluster was split gets the last model before the split.
        """
        return self.clusters[self.assignments.get(twin, 0)].model

    def compute_updates(self, uploads: Mapping[str, Upload], size: int) -> dict[str, Vector]:
        """Return each twin's update: its upload minus the model that it trained from.

        Elements that were not sent in both directions are NaN.
        """
        unknown = np.full(size, np.nan, np.float32)
        self.starts = {name: self.find_model(name) for name in uploads}
        updates = {}
        for name, upload in uploads.items():
            sent = self.models.get(self.starts[name], unknown)
            updates[name] = scatter_ranges(unknown, upload.ranges, upload.values) - sent
        return updates

    def assign_twins(self, updates: Mapping[str, Vector]) -> dict[int, list[str]]:
        """Assign each twin in `updates` to a leaf cluster, and return the twins by cluster.

        A twin that was absent when its cluster was split joins the half that its update fits
        better.
        """
        members: dict[int, list[str]] = {}
        for name in sorted(updates):
            number = self.assignments.get(name, 0)
            while self.clusters[number].children:
                cluster = self.clusters[number]
                assert cluster.split_axis is not None
                first, second = cluster.children
                along = compute_dot_product(np.nan_to_num(updates[name]), cluster.split_axis)
                number = first if along >= 0 else second
            self.assignments[name] = number
            members.setdefault(number, []).append(name)
        return members

    def split(self, number: int, first: Iterable[str], second: Iterable[str], axis: Vector) -> None:
        """Split a cluster into two new ones, which start with its model.

        Args:
            axis: see `Cluster.split_axis`
        """
        for half, names in enumerate((first, second)):
            self.assignments.update(dict.fromkeys(names, len(self.clusters) + half))
        child = Cluster(self.clusters[number].model)
        self.clusters[number] = replace(
            self.clusters[number],
            children=(len(self.clusters), len(self.clusters) + 1),
            split_axis=axis,
        )
        self.clusters += [child, child]

    def update_model(
        self, number: int, uploads: Mapping[str, Upload], layout: ParameterLayout
    ) -> dict[str, Vector]:
        """Move the model of cluster `number` by the mean update of its twins, weighted by samples.

        If all of them started with the cluster's model, it becomes the mean of their uploads, bit
        for bit.

        Returns:
            The new values for each twin, for the ranges that it uploaded.
        """
        old = self.clusters[number].model
        model = self.models.get(old, np.full(layout.size, np.nan, np.float32))
        rebased = {
            name: self._rebase_upload(model, old, name, upload) for name, upload in uploads.items()
        }
        moved = average_uploads(rebased, layout, fallback=model)
        new = max(self.models, default=-1) + 1
        self.models[new] = moved
        self.clusters[number] = replace(self.clusters[number], model=new)
        return {name: gather_ranges(moved, upload.ranges) for name, upload in uploads.items()}

    def cluster_members(self) -> tuple[tuple[str, ...], ...]:
        """Return the twins of each cluster.

        A twin that was absent when its cluster was split is in none yet.
        """
        current = [number for number, item in enumerate(self.clusters) if not item.children]
        members = (
            tuple(sorted(name for name, home in self.assignments.items() if home == number))
            for number in current
        )
        return tuple(sorted(group for group in members if group))

    def _rebase_upload(self, model: Vector, number: int, name: str, upload: Upload) -> Upload:
        """Shift a twin's uploaded parameters as if its training had started from `model`."""
        started_with = self.starts[name]
        if started_with == number:
            return upload
        difference = model - self.models[started_with]
        shift = np.nan_to_num(gather_ranges(difference, upload.ranges))
        return replace(upload, values=upload.values + shift)
