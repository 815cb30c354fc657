"""Track a twin's differential privacy budget across restarts."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from p2pftl.core.events import PrivacySpent
from p2pftl.core.params import Vector
from p2pftl.learning.interfaces import CurrentData, LocalTrainingResult, OptimizerState
from p2pftl.learning.privacy.accounting import round_up
from p2pftl.learning.privacy.settings import GaussianMechanism, count_steps

if TYPE_CHECKING:
    from p2pftl.learning.tasks.learner import Learner


@dataclass
class PrivacyBudget:
    """Run a twin's DP-SGD training until its privacy budget is spent.

    Attributes:
        steps_per_crash: maximum number of steps that the twin can take after saving its state
        steps: number of DP-SGD steps charged so far, which never decreases
    """

    task: Learner
    mechanism: GaussianMechanism
    steps_per_crash: int
    steps: int = field(default=0, init=False)
    _unpaid: int | None = field(default=None, init=False)  # steps of the training under way

    def restore(self, steps: int, crashes: int) -> None:
        """Restore the step count, charging for the steps that crashes may have left unrecorded.

        Args:
            steps: number of steps charged when the state was saved
            crashes: number of crashes since then. Before each crash, the twin may have sent models
                that the saved state does not account for.
        """
        self.steps = max(self.steps, steps + crashes * self.steps_per_crash)

    def train_locally(
        self, vector: Vector, round: int, data: CurrentData, optimizer_state: OptimizerState | None
    ) -> LocalTrainingResult | None:
        """Train with DP-SGD, or return None if the remaining privacy budget is too small.

        Call `charge_last_training` next.

        Raises:
            TrainingDiverged: E340
            ScenarioError: E167
        """
        task = self.task
        steps = count_steps(task.samples, task.training_config, task.training_plan(round))
        self._unpaid = steps if self.mechanism.steps_fit_budget(self.steps + steps) else 0
        if not self._unpaid:
            return None
        return task.train_privately(
            vector, round, data, optimizer_state, self.mechanism, self.steps
        )

    def charge_last_training(self, t: float, round: int) -> PrivacySpent | None:
        """Charge the last training to the privacy budget, and return the event to report.

        Call this before using the result of the training.
        """
        if self._unpaid is None:
            return None
        steps = self._unpaid
        self._unpaid = None
        self.steps += steps
        return PrivacySpent(
            t=t,
            twin=self.task.name,
            round=round,
            steps=self.steps,
            epsilon=round_up(self.mechanism.compute_epsilon(self.steps)),
            exhausted=not steps,
        )
