"""Choose between the mean over a study's slices and its key slices, by cross-validation.

Every site scores its training studies under both shared heads, leaving out one patient at a time,
and publishes the summed log losses. The rule with the lower class-balanced loss at its best
temperature wins. All sites add up the same numbers, so they make the same choice.

A held-out patient has still influenced which slices of the other patients were selected. The loss
of key slices is therefore slightly optimistic. This module imports no torch.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.gossip_lda.estimator import Estimator, PooledRecords
from p2pftl.gossip_lda.key_slices.statistics import use_key_slices
from p2pftl.gossip_lda.record import DenseRecord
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


def choose_pooling(
    mean: Mapping[str, Vector], key_slices: Mapping[str, Vector], earlier: Sequence[bool]
) -> list[PoolingChoice]:
    """Make the federation's choice for each block, from each site's losses under both rules.

    Args:
        earlier: whether each block has used key slices so far
    """
    names = [name for name in mean if name in key_slices]
    choices = []
    for k, used_key_slices in enumerate(earlier):
        choice = compare_pooling_rules(
            [mean[name][k] for name in names], [key_slices[name][k] for name in names]
        )
        if names and not choice.losses:  # twins that withhold new studies measure no losses
            choice = PoolingChoice(used_key_slices)
        choices.append(choice)
    return choices


def choose_local_pooling(means: Estimator) -> Estimator:
    """Return the estimator whose pooling works best on the site's own patients."""
    key_slices = use_key_slices(means, {})
    pairs = zip(means.measure_local_losses(), key_slices.measure_local_losses(), strict=True)
    blocks = [compare_pooling_rules([mean], [key]).uses_key_slices for mean, key in pairs]
    return key_slices if all(blocks) else use_key_slices(means, {}, blocks)


def combine_pooled_records(
    means: PooledRecords, key_slices: PooledRecords, uses_key_slices: Sequence[bool]
) -> PooledRecords:
    """Take each block of the total and of the peers' records from the rule that was chosen."""
    chosen = [key_slices if is_used else means for is_used in uses_key_slices]
    if len(set(uses_key_slices)) == 1:
        return chosen[0]
    total = DenseRecord.join([pooled.total.blocks[k] for k, pooled in enumerate(chosen)])
    weights = {
        name: [pooled.verdict.weights.get(name, own)[k] for k, pooled in enumerate(chosen)]
        for name, own in means.verdict.weights.items()
    }
    peers = [pooled.peers[k] for k, pooled in enumerate(chosen)]
    return PooledRecords(replace(means.verdict, weights=weights), total, peers)
