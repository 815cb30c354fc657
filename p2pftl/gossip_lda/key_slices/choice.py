"""Choose between the mean over a study's slices and its key slices, by cross-validation.

Every site scores its training studies under both shared heads, leaving out one patient at a time,
and publishes the summed log losses. The rule with the lower class-balanced loss at its best
temperature wins. All sites add up the same numbers, so they make the same choice.

A held-out patient has still influenced which slices of the other patients were selected. The loss
of key slices is therefore slightly optimistic. This module imports no torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.learning.lda.class_statistics import are_valid_losses, average_balanced_losses

MIN_LOSS_GAIN = 0.01  # if both rules are about equally good, the mean stays
# Key slices that make no errors cannot gain that much. They are still preferred, because they also
# detect a finding in fewer slices than any training study had.
FLAWLESS_LOSS = 0.01


class PoolingChoice(NamedTuple):
    """The choice between averaging a study's slices and using only its most suspicious ones.

    The latter are the key slices. `losses` holds the losses of both rules if they were compared.
    """

    uses_key_slices: bool = False
    losses: tuple[float, ...] = ()


def compare_pooling_rules(mean: Sequence[Vector], key_slices: Sequence[Vector]) -> PoolingChoice:
    """Choose by held-out loss between averaging all slices and using only suspicious ones.

    The latter are the key slices. Only sites that scored equally many studies with both rules
    count.

    Args:
        mean: each site's result of `sum_log_losses` for the head of the study means
        key_slices: the same sites' results for the head of the key slices
    """
    pairs = [
        pair
        for pair in zip(mean, key_slices, strict=True)
        if all(map(are_valid_losses, pair)) and np.array_equal(pair[0][:, 0], pair[1][:, 0])
    ]
    curves = [average_balanced_losses(sites) for sites in zip(*pairs, strict=True)]
    losses = tuple(float(curve.min()) for curve in curves if curve is not None)
    if not losses:
        return PoolingChoice()
    mean_loss, key_loss = losses
    return PoolingChoice(key_loss < max(mean_loss - MIN_LOSS_GAIN, FLAWLESS_LOSS), losses)
