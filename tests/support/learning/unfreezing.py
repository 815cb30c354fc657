"""Transfer policies of a user's own, which freeze what no built-in one does."""

from dataclasses import dataclass
from typing import ClassVar

from p2pftl.core.params import ParameterLayout
from p2pftl.learning.transfer import Phase, TrainingPlan, Transfer


@dataclass(frozen=True)
class GradualUnfreezing(Transfer):
    """Train the head first, then one more layer group every `every` rounds."""

    every: int = 3
    fixed: ClassVar[bool] = False

    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        head = layout.depth - 1
        first = head - min(head, round // self.every)
        trained = layout.names_in_groups(first)
        return TrainingPlan(Phase(trained), trained)


@dataclass(frozen=True)
class BodyOnly(Transfer):
    """Train and share the body under a frozen head, for the policy's own number of epochs."""

    epochs: int = 1

    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        body = layout.names_in_groups(0, layout.depth - 2)
        return TrainingPlan(Phase(body, self.epochs), body)


@dataclass(frozen=True)
class FrozenStatistics(Transfer):
    """Train and share all but the running statistics of BatchNorm."""

    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        kinds = zip(layout.names, layout.kinds, strict=True)
        trained = tuple(name for name, kind in kinds if kind != "statistic")
        return TrainingPlan(Phase(trained), trained)
