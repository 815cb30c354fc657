"""Score a model file on labelled data, as it answers in `predict`."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any

from p2pftl.data.cohort import Sample, attach_bags
from p2pftl.experiments.inference.trained_model import TrainedModel

if TYPE_CHECKING:
    from torch import Tensor

_TINY = 1e-30  # keeps the odds of the thresholds 0 and 1 finite


def score_model(model: TrainedModel, cohort: Any, samples: Sequence[Sample]) -> float | None:
    """Return the leading metric of the model's task; a classifier decides by its threshold.

    Args:
        cohort: what a data source has read for `samples`, not empty

    Returns:
        None if the metric is undefined, or if an output of the network is not finite.
    """
    import torch

    task: Any = model.task
    # such as the scale of a regression, which a run measures and the card records
    names = {field.name for field in fields(task)} & model.card["outputs"].keys()
    task = replace(task, **{name: model.card["outputs"][name] for name in names})
    cohort = attach_bags(cohort, samples, model.pooling)
    threshold, is_finite = model.card.get("threshold"), True

    def answer(inputs: Tensor) -> Tensor:
        nonlocal is_finite
        outputs: Tensor = model.network(inputs)
        is_finite &= bool(outputs.isfinite().all())
        if threshold:  # the larger logit then names the class, and the ranking stays
            limit, outputs = threshold["value"], outputs.double().clone()
            outputs[:, threshold["positive"]] -= math.log((limit + _TINY) / (1 - limit + _TINY))
        return outputs

    with torch.no_grad():
        score = task.score(answer, cohort).get(task.metrics.leading.key)
    return float(score) if is_finite and score is not None and math.isfinite(score) else None
