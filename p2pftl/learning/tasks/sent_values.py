"""Append the values that an algorithm sends to the model's vector. Imports no torch.

As a part of the vector, they are encoded, signed, masked and merged like the model.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np

from p2pftl.core.params import ParameterLayout, TensorKind, Vector
from p2pftl.learning.algorithms.interfaces import LocalAlgorithm, Shape
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.distillation.extension import ParameterExtension
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    PostprocessedModel,
    PostprocessingTask,
    Teacher,
)
from p2pftl.learning.tasks.extended import ExtendedLearner
from p2pftl.learning.transfer import TrainingPlan

PREFIX = "outgoing."


def parse_sent_value_name(name: str) -> tuple[str, str]:
    """Split a tensor name of the form "outgoing.KEY.PARAMETER" into key and parameter.

    The parameter is "" for a value that is a single tensor.
    """
    key, _, parameter = name.removeprefix(PREFIX).partition(".")
    return key, parameter


def build_sent_values_layout(algorithm: LocalAlgorithm, model: ParameterLayout) -> ParameterLayout:
    """Build the vector layout of the extra tensors that an algorithm sends with the model."""
    parameters = {
        name: shape
        for name, shape, kind in zip(model.names, model.shapes, model.kinds, strict=True)
        if kind != "statistic"
    }
    shapes: dict[str, Shape] = {}
    for key, value in algorithm.sends.items():
        if value.shape is None:
            shapes |= {f"{PREFIX}{key}.{name}": shape for name, shape in parameters.items()}
        elif callable(value.shape):
            shapes[PREFIX + key] = tuple(value.shape(parameters))
        else:
            shapes[PREFIX + key] = value.shape
    equally_weighted: TensorKind = "sum"
    kinds = (equally_weighted,) * len(shapes)
    groups = (model.depth - 1,) * len(shapes)
    return ParameterLayout((*shapes,), (*shapes.values(),), kinds, groups, model.channels_last)


@dataclass(frozen=True)
class SentValuesExtension(ParameterExtension):
    """An extension of the parameter vector by extra values, such as control variates.

    The values are those that an algorithm declares in `LocalAlgorithm.sends`.
    """

    algorithm: LocalAlgorithm
    prefix = PREFIX

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        return build_sent_values_layout(self.algorithm, layout)

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        """Add an algorithm's extra values to the tensors that are sent to peers in a round.

        Tensors that belong to private parameters are left out.
        """
        allowed = {"", *plan.shared}
        sent = (name for name in layout.extra_names if parse_sent_value_name(name)[1] in allowed)
        return replace(plan, shared=(*plan.shared, *sent))

    def equivalent_samples(self, seen: int, held: int) -> int:
        return seen

    def extend_task(self, task: Any, layout: ParameterLayout, setup: Any) -> SentValuesLearner:
        if isinstance(task, PostprocessingTask):
            return _PostprocessingLearner(task, self, layout)  # type: ignore[arg-type]
        return SentValuesLearner(task, self, layout)


class SentValuesLearner(ExtendedLearner[SentValuesExtension]):
    """A learner whose parameter vector also carries an algorithm's extra values.

    It trains and scores the model of any task, and passes the sent values on.
    """

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        return self.base.score(self.split_vector(vector)[0], split, data, round)

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        return self.train_model_only(vector, round, data, optimizer_state)

    def with_last_round(self, round: int) -> Self:
        return replace(self, base=self.base.with_last_round(round))


class _PostprocessingLearner(SentValuesLearner):
    """A learner that carries an algorithm's extra values and post-processes merged models.

    It takes the place of `SentValuesLearner` for a `PostprocessingTask`.
    """

    def finish_round(
        self, vector: Vector, round: int, data: CurrentData, *, is_last: bool
    ) -> PostprocessedModel:
        assert isinstance(self.base, PostprocessingTask)
        model, sent = self.split_vector(vector)
        model, problem = self.base.finish_round(model, round, data, is_last=is_last)
        return PostprocessedModel(np.concatenate((model, sent)), problem)
