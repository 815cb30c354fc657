"""SCAFFOLD: correct client drift with control variates.

When twins have different data, local steps pull each model towards a different optimum. This is
*client drift*. Twin i keeps a *control variate* c_i, its mean gradient in the last round, and
receives their mean c. It adds c - c_i to every gradient. For example, three twins with c_i = 1, 2
and 6 have c = 3 and add 2, 1 and -3. If their gradients stay the same, all now step along 3. The
corrections sum to zero as long as c is the mean over all twins.

SCAFFOLD uses only gradients, so it serves all tasks: classification, multilabel, regression,
segmentation and detection. A custom task must derive from `NetworkTask`.

c_i is inferred from how far the model moved, which assumes that steps are proportional to the
gradient. The policy therefore rejects `training.max_gradient_norm`. **A task's own
`max_gradient_norm` still clips each step**, after the correction has been added. Classification has
no limit, detection has 5, and the default for other tasks is 10. When a step is clipped, c_i only
approximates the mean gradient, and the method departs from the paper.

Reference: Karimireddy et al. 2020, algorithm 1, https://arxiv.org/abs/1910.06378
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from p2pftl.core.plugins.requirements import Requires
from p2pftl.learning.algorithms.context import AlgorithmContext
from p2pftl.learning.algorithms.interfaces import LocalAlgorithm, SentValue
from p2pftl.learning.config import TrainingConfig


@dataclass(frozen=True)
class Scaffold(LocalAlgorithm):
    """SCAFFOLD: correct client drift in each local step with control variates.

    Each step follows g_i - c_i + c, where c_i is the mean gradient of the twin's last training and
    c is the mean of all c_i. After K steps from x to y, c_i <- c_i - c + (x - y) / (K lr), which is
    option II in the paper. With momentum, K lr is replaced by the distance that a constant unit
    gradient would have moved the model.

    Twins send c_i with their model, which doubles the message size. With a cloud, c is the mean
    over the twins that uploaded. Without a cloud, it is the mean over the neighbourhood. As in the
    paper, all twins count equally, whereas FedAvg weights them by their sizes.
    """

    weights_twins_equally: ClassVar[bool] = True
    sends: ClassVar[Mapping[str, SentValue]] = {
        "control": SentValue("the mean gradient on the training images", includes_unsampled=True)
    }

    @property
    def requires(self) -> tuple[Requires, ...]:
        distance = "scaffold finds the mean gradient from how far SGD moved the model in a round"
        linear = "scaffold needs steps that are proportional to the gradient, as those of plain SGD"
        return (
            Requires("training.optimizer", "sgd", distance),
            Requires("training.reset_optimizer", True, distance),
            Requires("training.optimizer_args", {}, linear, "leave it out"),
            Requires("training.max_gradient_norm", None, linear, "leave it out"),
            Requires(
                "cloud.every",
                1,
                "scaffold needs the cloud's reply before the next round",
                "use every: 1",
            ),
        )

    def before_training(self, context: AlgorithmContext) -> None:
        if not context.state:
            context.state["control"] = context.make_zeros()
        own = context.state["control"]
        mean = context.received["control"]
        context.scratch["correction"] = {name: mean[name] - own[name] for name in own}

    def before_step(self, context: AlgorithmContext) -> None:
        for name, parameter in context.parameters.items():
            parameter.grad += context.scratch["correction"][name]

    def after_training(self, context: AlgorithmContext) -> None:
        # Infer the mean corrected gradient from the distance moved, then remove the correction.
        length = sum_effective_learning_rates(context.training, context.steps)
        own = context.state["control"]
        for name, parameter in context.parameters.items():
            gradient = (context.start_weights[name] - parameter) / length
            own[name] = gradient - context.scratch["correction"][name]
        context.outgoing["control"] = own


def sum_effective_learning_rates(training_config: TrainingConfig, steps: int) -> float:
    """Return the sum of the effective learning rates over `steps` steps of SGD with momentum."""
    beta: float = training_config.optimizer_arguments["momentum"]
    return training_config.lr * sum((1 - beta**step) / (1 - beta) for step in range(1, steps + 1))
