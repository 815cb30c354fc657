"""Interface of the server strategies, and the data they take and return.

A policy gets its memory as an argument and returns it, so that it can be saved and restored.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from p2pftl.core.params import ParameterLayout, Ranges, Vector
from p2pftl.core.plugins.requirements import Component
from p2pftl.twin.interfaces import Aggregator

CoordinatorMemory = Mapping[str, Any]
"""A server strategy's state: numbers, strings, None, arrays, and lists and mappings of these."""


@dataclass(frozen=True)
class Upload:
    """A model that a twin sent to the cloud.

    Attributes:
        values: values of the elements in `ranges`
        ranges: element ranges of the model's flat vector
        start: the same elements of the model that the twin trained from; only for a strategy that
            `is_asynchronous`
        staleness: the number of aggregations since that model
    """

    values: Vector
    ranges: Ranges
    samples: int
    start: Vector | None = None
    staleness: int = 0


@dataclass(frozen=True)
class CoordinatorReply:
    """The result of aggregating one round's uploads in the cloud.

    Attributes:
        models: for each twin, new values for the ranges that it uploaded. An omitted twin gets no
            reply.
        memory: state to pass to the next call of `Coordinator.aggregate`
        groups: twins that share a model, sorted; empty if there is one model for all
    """

    models: Mapping[str, Vector]
    memory: CoordinatorMemory
    groups: tuple[tuple[str, ...], ...] = ()
    metrics: Mapping[str, float] | None = None


class Coordinator(Component, ABC):
    """Base class of server strategies, which aggregate the twins' uploads in the cloud.

    Entry-point group: `p2pftl.cloud`.

    Attributes:
        forms_clusters: whether the strategy keeps several models. If so, the update filter accepts
            uploads that disagree with the majority.
        is_asynchronous: whether the cloud answers each upload at once with `get_twin_model`, and
            aggregates after every `count_buffered_uploads`. The keys of `uploads` are then numbers
            in the order of arrival, because a twin can have several.
        is_mean: see `Aggregator`
        needs_only_mean: whether the result stays the same when every upload is replaced by the mean
            of all uploads, as under secure aggregation. The flag is not inherited, so each class
            must set it.

    Examples:
        >>> from dataclasses import dataclass
        >>> import numpy as np
        >>> from p2pftl.policies import Coordinator, CoordinatorReply, Upload
        >>> @dataclass(frozen=True)
        ... class UnweightedMean(Coordinator):
        ...     def aggregate(self, uploads, layout, memory):
        ...         values = [uploads[name].values for name in sorted(uploads)]
        ...         mean = np.mean(values, axis=0, dtype=np.float64).astype(np.float32)
        ...         return CoordinatorReply(dict.fromkeys(uploads, mean), memory)
        >>> small = Upload(np.float32([1, 2]), ranges=((0, 2),), samples=10)
        >>> large = Upload(np.float32([3, 4]), ranges=((0, 2),), samples=90)
        >>> UnweightedMean().aggregate({"a": small, "b": large}, None, {}).models["a"].tolist()
        [2.0, 3.0]
    """

    forms_clusters: ClassVar[bool] = False
    is_asynchronous: ClassVar[bool] = False
    is_mean: ClassVar[bool] = False
    needs_only_mean: ClassVar[bool] = False

    @property
    def robust_rule(self) -> Aggregator | None:
        """The Byzantine-robust aggregator that this strategy uses, if any."""
        return None

    @property
    def aggregations_before_clustering(self) -> int:
        """The number of aggregations for which a clustering strategy acts like FedAvg."""
        return 0

    def count_buffered_uploads(self, twins: int) -> int:
        """Return the uploads for one aggregation of a strategy that `is_asynchronous`."""
        return 1

    def create_memory(self, build_initial_model: Callable[[], Vector]) -> CoordinatorMemory:
        """Return the memory for the first call of `aggregate`. By default, it is empty.

        Args:
            build_initial_model: returns the parameters that all twins start from, [size]
        """
        return {}

    @abstractmethod
    def aggregate(
        self, uploads: Mapping[str, Upload], layout: ParameterLayout, memory: CoordinatorMemory
    ) -> CoordinatorReply:
        """Merge the uploads into a model for each twin, without modifying the arguments.

        Args:
            memory: the state returned by the previous call, or by `create_memory` at the first call
        """
        ...

    def get_twin_model(self, twin: str, memory: CoordinatorMemory) -> Vector | None:
        """Return the model for a twin whose upload is not aggregated, if there are several models.

        Returns:
            All parameters, [size], with NaN for unknown ones. None selects the common model.
        """
        return None

    def discount_attackers(self, refused: int) -> Coordinator:
        """Return the policy to use after the update filter has rejected `refused` uploads.

        A robust rule then expects fewer attackers, or it would leave out honest models as well.
        """
        return self
