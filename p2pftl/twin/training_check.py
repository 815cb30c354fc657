"""Let a twin check its own training, before the result reaches other twins.

Under label skew, an honest model can point against those of its peers, and fail on their data. So
a receiver cannot recognise every faulty model. Its sender can, because sound training does not make
a model worse on the data that it was trained on. This also works behind a secure sum.

Scoring takes time, so only a training that has changed the weights beyond recognition is scored. If
the model has become worse:

- and its weights are inverted, the training is discarded.
- otherwise it is kept and reported, because a high learning rate can overshoot in the same way.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from p2pftl.core import codes
from p2pftl.core.metrics import Metric
from p2pftl.core.params import Vector, gather_ranges
from p2pftl.learning.interfaces import CurrentData, LocalTrainingResult, Task, TrainingDiverged
from p2pftl.twin.security.update_filter import measure_change

INVERTED_COSINE = -0.5
FAR = 0.9  # distance as a multiple of the weights' length; setting them to 0 moves them by 1
TOLERANCE = 0.1  # fraction by which a score may get worse
_LOSS = Metric("loss", higher_is_better=False, is_share=False)


def check_training(
    task: Task,
    before: Vector,
    result: LocalTrainingResult,
    round: int,
    data: CurrentData,
    leading: Metric,
) -> LocalTrainingResult:
    """Return the result of a training that began with `before`, marked if it did harm.

    Args:
        leading: the metric that decides if the task reports no loss

    Raises:
        TrainingDiverged: E340 if the training has inverted the model and made it worse
    """
    ranges = task.layout.ranges(task.workload(round, data).shared)
    old, new = (gather_ranges(vector, ranges) for vector in (before, result.vector))
    cosine, distance = measure_change(old, new, task.layout, ranges)
    is_inverted = cosine < INVERTED_COSINE
    # The first training often leaves the small initial weights far behind.
    if not (is_inverted or (round and distance > FAR)):
        return result
    first, second = (task.score(vector, "train", data, round) for vector in (before, result.vector))
    is_harmful = _is_worse(second, first, leading)
    if is_inverted and is_harmful:
        problem = "it inverted the weights, and made the model worse on the twin's own data"
        raise TrainingDiverged(codes.TRAINING_DIVERGED, problem, fix="check the twin's training")
    return replace(result, is_harmful=is_harmful)


def _is_worse(scores: Mapping[str, Any], earlier: Mapping[str, Any], leading: Metric) -> bool:
    metric = _LOSS if _LOSS.key in earlier else leading
    value = scores.get(metric.tested_key)
    reference = earlier.get(metric.tested_key)
    if reference is None or not math.isfinite(reference):
        return False
    if value is None or not math.isfinite(value):
        return True
    return metric.has_fallen(value, reference, TOLERANCE * abs(reference))
