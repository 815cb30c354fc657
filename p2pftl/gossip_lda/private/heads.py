"""Fit a site's head when the only peer is a sum of releases with privacy noise.

The peer gets its weight from `compute_peer_weights`, like an exact record. But a release describes
projected and clipped embeddings, so it cannot be added to the site's exact statistics. The weight
applies to the scores of the shared head instead. This module imports no torch.
"""

from __future__ import annotations

import math

import numpy as np

from p2pftl.gossip_lda.heads import ALL_PEERS, LocalData, SiteHead, calibrate_locally, can_calibrate
from p2pftl.gossip_lda.peer_weights import (
    PeerScores,
    compute_peer_weights,
    has_enough_data_to_weight_peers,
)
from p2pftl.learning.lda.ridge import LinearHead, Penalty
from p2pftl.learning.lda.site_rows import SiteRows, compute_held_out_scores


def fit_private_site_head(
    local: LocalData, penalty: Penalty, shared: LinearHead, peer: LinearHead
) -> SiteHead:
    """Personalise a site's classifier by adding the differentially private shared head.

    Both heads are scaled to unit variance, and the shared one is weighted.

    Args:
        shared: head of the sum of all releases
        peer: head of that sum without the site's patients
    """
    rows, is_fitted = local.select_evaluation_rows()
    ridge = local.record.make_ridge(penalty)
    if not (has_enough_data_to_weight_peers(rows) and (solution := ridge.solve())):
        return SiteHead(None, {ALL_PEERS: 1.0})
    own_scores = compute_held_out_scores(ridge, rows, is_fitted)
    # Noisy counts can be 0 or negative, so the evidence depends on the site's patients alone.
    peer_scores = PeerScores(rows.apply_head(peer), rows.count_patients())
    weight = float(compute_peer_weights(rows, own_scores, [peer_scores])[0])
    fitted = rows.select_rows(is_fitted)
    # A class that the site lacks gets the logit 0, so that the shared head can predict it.
    own = solution.head[0], np.where(solution.counts > 0, solution.head[1], 0.0)
    own_spread = _measure_spread(own, fitted)

    def combine_with_local_head(other: LinearHead) -> LinearHead:
        factor = weight / _measure_spread(other, fitted)
        total = own[0] / own_spread + factor * other[0], own[1] / own_spread + factor * other[1]
        return _centre_between_classes(total, fitted)

    head = combine_with_local_head(shared)
    held_out = []
    if can_calibrate(rows):
        optimism = (solution.compute_scores(rows.embeddings) - own_scores) @ solution.output_map
        held_out = [(rows, rows.apply_head(combine_with_local_head(peer)) - optimism / own_spread)]
    temperature = calibrate_locally(head, local.validation, *held_out)
    return SiteHead(head, {ALL_PEERS: weight}, len(np.unique(rows.patients)), temperature)


def standardise_head(head: LinearHead, rows: SiteRows) -> LinearHead:
    """Rescale a noisy linear head so that its logits have unit variance on a site's samples.

    The bias is corrected too.
    """
    spread = _measure_spread(head, rows)
    return _centre_between_classes((head[0] / spread, head[1] / spread), rows)


def _measure_spread(head: LinearHead, rows: SiteRows) -> float:
    """Measure the standard deviation of a linear head's logits on a site's samples.

    The result is 1 if the logits do not vary.
    """
    variance = rows.apply_head(head).var(0).mean() if len(rows.labels) else 0.0
    return math.sqrt(variance) or 1.0


def _centre_between_classes(head: LinearHead, rows: SiteRows) -> LinearHead:
    """Reset a linear head's bias so that its decision boundary lies between the class means.

    The means are the site's own. If the site lacks a class, the head stays unchanged.

    Strong noise can shift the shared head's bias so far that it always predicts one class.
    """
    if not rows.count_patients().all():
        return head
    logits = rows.embeddings @ head[0].T
    means = np.stack([logits[rows.labels == label].mean(0) for label in range(rows.classes)])
    return head[0], -0.5 * (means.diagonal() + means.mean(0))
