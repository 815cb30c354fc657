"""ProxyFL's task: a private model learns together with a proxy, and only the proxy is shared.

See Kalra et al. 2023.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from p2pftl import codes
from p2pftl.learning.distillation.losses import PeerModel, train_with_distillation
from p2pftl.learning.interfaces import (
    CurrentData,
    LocalTrainingResult,
    OptimizerState,
    Teacher,
    TrainingDiverged,
)
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.params import Vector, count_elements
from p2pftl.strategies.knowledge.policies import Proxy
from p2pftl.tasks.classification.extended import ExtendedParametersTask


@dataclass(frozen=True)
class ProxyTask(ExtendedParametersTask[Proxy]):
    """Classification with a private model and a proxy; the vector is [private model | proxy].

    The private model is the one that is scored.

    Attributes:
        proxy_model: network for the proxy; the twins of a process share it
        initial_proxy: parameters of the proxy that every twin starts with
    """

    proxy_model: FlatModule
    initial_proxy: Vector

    def initial_parameters(self) -> Vector:
        return np.concatenate((self.task.initial_parameters(), self.initial_proxy))

    def train_locally(
        self,
        vector: Vector,
        round: int,
        data: CurrentData,
        optimizer_state: OptimizerState | None,
        teachers: Sequence[Teacher] = (),
    ) -> LocalTrainingResult:
        """Train the private model and the proxy, each on the other's predictions.

        `teachers` are ignored: the received proxies were merged into the twin's proxy already.
        While a twin adapts to a changed scanner, only the private model is trained.

        Raises:
            TrainingDiverged: E340, if one of the two models diverged
        """
        if data.adapt:
            return self.train_model_only(vector, round, data, optimizer_state)
        task = self.task
        model_vector, proxy_vector = self.split_vector(vector)
        student = task.make_student(model_vector, round, data, self.proxy_model)
        proxy = Teacher(task.name, proxy_vector, 1.0, len(student.cohort))
        loss = self.policy.build_loss(student, [proxy])
        assert isinstance(loss, PeerModel)
        plan = task.training_plan(round, data)
        result = train_with_distillation(
            student,
            loss,
            plan,
            task.transfer,
            optimizer_state,
        )
        proxy_vector = loss.peer_vector
        if not np.isfinite(proxy_vector).all():
            raise TrainingDiverged(
                codes.TRAINING_DIVERGED,
                f"{task.name}, round {round}: the proxy diverged",
                fix="lower the learning rate",
            )
        phases = self.policy.extend_plan(plan, self.layout, round).phases
        trained = {name for phase in phases for name in phase.trained}
        return LocalTrainingResult(
            np.concatenate((result.vector, proxy_vector)),
            result.loss,
            result.samples,
            result.steps,
            count_elements(self.layout.ranges(trained)) / self.layout.size,
            result.optimizer_state,
        )
