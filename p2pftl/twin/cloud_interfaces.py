"""Interface of the server strategies, and the data they take and return.

A policy gets its memory as an argument and returns it, so that it can be saved and restored.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from p2pftl.core.params import ParameterLayout, Ranges, Vector
from p2pftl.core.plugins.requirements import Component
from p2pftl.twin.interfaces import Aggregator

CoordinatorMemory = Mapping[str, Any]
"""Numbers, texts, None, arrays, and lists and mappings of these; empty before the first answer."""


@dataclass(frozen=True)
class Upload:
    """A model that a twin sent to the cloud.

    Attributes:
        values: values of the elements in `ranges`
        ranges: element ranges of the model's flat vector
    """

    values: Vector
    ranges: Ranges
    samples: int


@dataclass(frozen=True)
class CoordinatorReply:
    """Answer of the cloud to the uploads of one round.

    Attributes:
        models: twin -> new values for the ranges it sent; a twin that is left out gets no answer
        memory: what the policy gets back at the next call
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
        forms_clusters: True if it keeps several models; the update filter then lets the uploads of
            a minority through
        is_mean: see `Aggregator`
        needs_only_mean: True if it answers the same when each upload is replaced by their mean, as
            under secure aggregation; each class must say so itself, it is not inherited

    Example:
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
    is_mean: ClassVar[bool] = False
    needs_only_mean: ClassVar[bool] = False

    @property
    def robust_rule(self) -> Aggregator | None:
        """The Byzantine-robust rule that it aggregates with, if any."""
        return None

    @abstractmethod
    def aggregate(
        self, uploads: Mapping[str, Upload], layout: ParameterLayout, memory: CoordinatorMemory
    ) -> CoordinatorReply:
        """Merge the uploads and return an answer for each twin; changes none of its arguments.

        Args:
            memory: memory of the last reply; empty before the first
        """
        ...

    def discount_attackers(self, refused: int) -> Coordinator:
        """Return the policy to use after the update filter has rejected `refused` uploads.

        A robust rule then expects fewer attackers, or it would leave out honest models as well.
        """
        return self
