"""Correct client drift without extra messages, for gossip, spanning trees and FedAvg.

On heterogeneous data, local training moves each twin away from the others in a similar direction
every round. A twin can estimate this *drift* d from how much the merge changes its model. With
learning rate a, trained model x, merged model m and gain `training.drift_correction`:

    d <- RETAINED d + gain (x - m) / a

The next local training adds -a d to the model, in equal parts after each step. So d corresponds to
the papers' control variate times the number of steps.

For example, three twins of equal size train a parameter to 1, 2 and 6, and merge it to 3. With gain
0.5 and a constant learning rate, their next trainings are shifted by 1, 0.5 and -1.5.

Among the twins in one mean, the weighted sum of the changes to d is zero, however many steps each
takes. The correction thus pulls the twins together without moving their mean.

References:

- ProxSkip: Mishchenko et al. 2022, https://arxiv.org/abs/2202.09357
- SCAFFOLD: Karimireddy et al. 2020, https://arxiv.org/abs/1910.06378
"""

from dataclasses import dataclass

from p2pftl.learning.algorithms.context import AlgorithmContext
from p2pftl.learning.algorithms.interfaces import LocalAlgorithm

RETAINED = 0.95
"""Fraction of d that is retained per round, including rounds that the twin missed.

After a crash, a departure or a one-sided merge, the twins' d no longer sum to zero. No twin can
measure this error, which would bias every later step, so it has to decay.
"""


@dataclass(frozen=True)
class DriftCorrection(LocalAlgorithm):
    """Estimate a twin's client drift from each merge, and compensate for it in the next training.

    The correction derives from models alone, so under DP-SGD it costs no privacy. The state holds:

    - drift: d for each shared parameter
    - round: the first round after the last change of d
    - trained: the round and the trained parameters that await their merge
    - previous: in asynchronous mode, the trained parameters from which d was last updated
    """

    gain: float

    def before_training(self, context: AlgorithmContext) -> None:
        factor = -context.training.lr * _compute_retention(context, context.round)
        context.scratch["shifts"] = [
            (context.parameters[name], (drift * factor).div_(context.steps))
            for name, drift in context.state.get("drift", {}).items()
            if name in context.parameters and name in context.shared_names
        ]

    def after_step(self, context: AlgorithmContext) -> None:
        # Add the correction directly. As part of the gradient, momentum, Adam and clipping would
        # scale it differently at each twin.
        for parameter, shift in context.scratch["shifts"]:
            parameter.add_(shift)

    def after_training(self, context: AlgorithmContext) -> None:
        names = [name for name in context.parameters if name in context.shared_names]
        trained = {name: context.parameters[name].clone() for name in names}
        context.state["trained"] = (context.round, trained)

    def after_merge(self, context: AlgorithmContext) -> None:
        state = context.state
        trained_round, trained = state.pop("trained", (None, {}))
        previous = state.pop("previous", {})
        # After skipped rounds the model is outdated, so its gap to the others is not client drift.
        if trained_round != context.round or context.skipped_rounds:
            return
        has_previous = state.get("round") == context.round and previous.keys() == trained.keys()
        retention = _compute_retention(context, context.round + 1)
        old_drift = state.get("drift", {})
        state["drift"] = {}
        for name, values in trained.items():
            gap = values - context.parameters[name]
            # A stale model lacks the last round's progress, which must not be mistaken for drift.
            if has_previous and context.stale_weight:
                gap -= context.stale_weight * (values - previous[name])
            gap *= self.gain / context.training.lr
            if name in old_drift:
                gap += old_drift[name].mul_(retention)
            state["drift"][name] = gap
        state["round"] = context.round + 1
        if context.stale_weight is not None:
            state["previous"] = trained


def _compute_retention(context: AlgorithmContext, round: int) -> float:
    """Compute the decay factor of the stored client drift estimate at the start of a round."""
    age: int = round - context.state.get("round", 0)
    return RETAINED ** max(0, age)
