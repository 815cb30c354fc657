"""The parameters that one twin holds: its model, the part that it shares, and its best model."""

from dataclasses import replace
from functools import cached_property

from p2pftl.core.metrics import Metric
from p2pftl.core.params import ParameterLayout, Ranges, Vector, gather_ranges
from p2pftl.twin.checkpoint import (
    EMPTY_VECTOR,
    BestModel,
    ModelDelta,
    TwinState,
    identify_initial_model,
)
from p2pftl.twin.interfaces import SharedModel
from p2pftl.twin.merging import align_aggregator_state
from p2pftl.twin.transport.value_checks import clip_variances


class TwinModel:
    """Keep a twin's whole model and its shared parameters equal where they overlap.

    No array is ever changed, so jobs and messages can refer to one without a copy.

    Attributes:
        message_layout: the end of `layout`, to which the ranges in message headers refer
        best: the model that scored best on the twin's validation data, or None
    """

    def __init__(
        self, initial: Vector, layout: ParameterLayout, message_layout: ParameterLayout
    ) -> None:
        self.layout = layout
        self.message_layout = message_layout
        self.delta = ModelDelta(initial)
        self.shared = SharedModel(EMPTY_VECTOR)
        self.shared_ranges: Ranges = ()
        self.best: BestModel | None = None

    @property
    def best_vector(self) -> Vector | None:
        """The parameters of `best`, or None."""
        if (best := self.best) is None:
            return None
        return ModelDelta(self.delta.initial, best.ranges, best.values).vector

    @property
    def message_ranges(self) -> Ranges:
        """The shared ranges, counted from the start of `message_layout`."""
        offset = self.layout.size - self.message_layout.size
        return tuple((start - offset, stop - offset) for start, stop in self.shared_ranges)

    @cached_property
    def initial_id(self) -> str:
        """The identifier of the initial model, which a saved state must have too."""
        return identify_initial_model(self.delta.initial, self.layout)

    def set_shared(self, merged: SharedModel) -> None:
        """Replace the shared parameters by the result of a merge."""
        vector = clip_variances(merged.vector, self.layout, self.shared_ranges)
        self.shared = replace(merged, vector=vector)
        self.delta = self.delta.replace_ranges(self.shared_ranges, vector)

    def set_vector(self, vector: Vector) -> None:
        """Replace all parameters, both shared and private."""
        self.delta = self.delta.replace_vector(vector, self.layout)
        self.shared = replace(self.shared, vector=gather_ranges(vector, self.shared_ranges))

    def share_ranges(self, ranges: Ranges, samples: int | None = None) -> None:
        """Choose the shared parameters, and realign the aggregator's state if they are new.

        Args:
            samples: the number of samples by which peers weight the model, if it has changed
        """
        if samples is not None:
            self.shared = replace(self.shared, samples=samples)
        if ranges != self.shared_ranges:
            vector = self.delta.vector
            state = align_aggregator_state(self.shared.state, self.shared_ranges, ranges, vector)
            self.shared = replace(self.shared, vector=gather_ranges(vector, ranges), state=state)
            self.shared_ranges = ranges

    def keep_if_best(
        self, model: ModelDelta, round: int, metric: Metric, value: float, images: int
    ) -> None:
        """Keep a model that has scored `value` on so many validation images, if it is the best."""
        peak = self.best.peak if self.best else None
        if metric.replaces_best(value, peak, images):
            peak = float(value) if metric.is_better(value, peak) else peak
            self.best = BestModel(round, float(value), model.ranges, model.values, peak)

    def forget_best(self) -> None:
        """Drop the best model, because its score cannot be compared with later ones."""
        self.best = None

    def restore(self, state: TwinState, shared: SharedModel | None = None) -> None:
        """Take the models of a saved state.

        Args:
            shared: the shared model of a checkpoint. An empty vector stands for that of `state`.
        """
        self.delta = ModelDelta(self.delta.initial, state.ranges, state.values)
        self.best = state.best_model
        self.shared_ranges = state.shared_ranges
        self.shared = shared or SharedModel(
            EMPTY_VECTOR, mass=state.mass, state=state.aggregator_state
        )
        if not self.shared.vector.size:
            vector = gather_ranges(self.delta.vector, self.shared_ranges)
            self.shared = replace(self.shared, vector=vector)
