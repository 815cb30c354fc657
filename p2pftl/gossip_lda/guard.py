"""Judge the head that a site is about to use against the head of its own images.

Peer weights judge each record alone, but a record that is harmless alone can reverse a sum. For
example, a record with a single class cannot be judged, yet it can move that class's pooled mean
beyond the other class. So the site also scores the head of the weighted sum on its own patients,
leaving out one patient at a time:

1. The head *fails* if it is worse than the local head, by more than a tolerance and more than
   sampling error. The difference is paired by patient.
2. If it fails, the site leaves out the one peer, or else the two, without which it is best.
3. If that head fails too, the site leaves out all peers.

The head must pass on the validation patients too. A forger knows the span of the training
embeddings from the site's record, and could craft a head that is right only within that span.

A classifier is judged on each pair of the site's classes, by its AUROC and its balanced accuracy.
The latter detects a moved threshold. A regression is judged by its squared error.

The result depends on the site's patients and must not leave the site. This module imports no torch.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from p2pftl.core.intervals import Estimate, average_estimates, estimate_auroc, estimate_mean
from p2pftl.gossip_lda.peer_weights import has_enough_data_to_weight_peers
from p2pftl.gossip_lda.record import FactorRecord, Record
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.ridge import Ridge
from p2pftl.learning.lda.site_rows import SiteRows, compute_held_out_scores
from p2pftl.learning.privacy.ledger import RowMask

CONFIDENCE = 0.95  # one-sided
TOLERANCE = 0.01  # of the AUROC, or of the explained variance of a regression
# A threshold for all sites is rarely the best for one. And the local head of a site that lacks
# classes solves an easier problem. Neither is a reason to give up the peers.
WIDE_TOLERANCE = 0.15
CANDIDATES = {1: 8, 2: 4}
"""The number of most influential peers that are left out singly, and in pairs."""


class Judgement(NamedTuple):
    """Whether a head fails, and by how much its scores are below those of the local head."""

    fails: bool
    shortfall: float


def find_harmful_peers(
    samples: Sequence[tuple[SiteRows, RowMask]],
    peers: Mapping[str, tuple[Record, float]],
    make_ridge: Callable[[Collection[str]], Ridge],
) -> tuple[str, ...]:
    """Return the peers that a site must leave out so that its head does not fail.

    Args:
        samples: the sets of rows to judge on, each with a mask of those in the site's record. If
            the first is too small to weigh peers, nobody is left out.
        peers: the record and the positive weight of each peer
        make_ridge: returns the ridge of the site's record and all peers except the given ones
    """
    own = make_ridge(peers)
    if not (peers and has_enough_data_to_weight_peers(samples[0][0]) and (solution := own.solve())):
        return ()
    is_lacking = solution.counts == 0
    samples = [
        (rows.select_rows(~is_lacking[rows.labels]), is_fitted[~is_lacking[rows.labels]])
        for rows, is_fitted in samples
    ]
    samples = [sample for sample in samples if has_enough_data_to_weight_peers(sample[0])]
    local = [_score_held_out(own, *sample) for sample in samples]
    lacks_classes = any(record.counts[is_lacking].any() for record, _ in peers.values())
    tolerances = WIDE_TOLERANCE if lacks_classes else TOLERANCE, WIDE_TOLERANCE

    def judge(left_out: Collection[str]) -> Judgement:
        ridge = make_ridge(left_out)
        if not ridge.solve():
            return Judgement(True, math.inf)
        judgements = [
            _compare(*scores)
            for own_scores, sample in zip(local, samples, strict=True)
            for scores in zip(own_scores, _score_held_out(ridge, *sample), tolerances, strict=False)
        ]
        fails = any(one.fails for one in judgements)
        return Judgement(fails, sum(one.shortfall for one in judgements))

    if not judge(()).fails:
        return ()
    for size, count in CANDIDATES.items():
        if size < len(peers):
            groups = itertools.combinations(_rank_by_influence(peers)[:count], size)
            judgement, group = min((judge(group), group) for group in groups)
            if not judgement.fails:
                return group
    return tuple(peers)


def _score_held_out(ridge: Ridge, rows: SiteRows, is_fitted: RowMask) -> list[Estimate]:
    """Score a solvable ridge on held-out patients, so that higher is better."""
    solution = ridge.solve()
    assert solution is not None
    outputs = solution.convert_to_outputs(compute_held_out_scores(ridge, rows, is_fitted))
    patients = np.unique(rows.patients[rows.case_rows], return_inverse=True)[1]
    if rows.values is not None:
        values = rows.values[rows.case_rows, 0]
        errors = np.square(rows.pool_outputs_per_case(outputs)[:, 0] - values) / values.var()
        error = estimate_mean(errors, patients, np.ones(len(errors), np.bool_))
        return [error * -1] if error else []
    logits = rows.pool_offset_corrected_logits(outputs)
    labels = rows.labels[rows.case_rows]
    aurocs = []
    accuracies = []
    # The local head cannot predict a class whose only patient is held out.
    for first, second in itertools.combinations(np.flatnonzero(rows.count_patients() > 1), 2):
        cases = (labels == first) | (labels == second)
        margins = logits[None, cases, second] - logits[None, cases, first]
        is_second = labels[cases] == second
        aurocs.append(estimate_auroc(margins, is_second, patients[cases]))
        # The AUROC of decisions is their balanced accuracy.
        accuracies.append(estimate_auroc(np.sign(margins), is_second, patients[cases]))
    return [*filter(None, map(average_estimates, (aurocs, accuracies)))]


def _compare(local: Estimate, score: Estimate, tolerance: float) -> Judgement:
    from scipy.special import stdtrit

    gap = local - score
    error = math.sqrt(gap.standard_error**2 + gap.added_variance)
    passes = gap.value <= max(tolerance, stdtrit(local.patients - 1, CONFIDENCE) * error)
    return Judgement(not passes, gap.value)


def _rank_by_influence(peers: Mapping[str, tuple[Record, float]]) -> list[str]:
    """Sort the peers by how far they pull the pooled class means from the median of all peers."""
    factors = [record.factor for record, _ in peers.values() if isinstance(record, FactorRecord)]
    means = np.stack([factor.means for factor in factors], dtype=np.float64)
    counts = np.stack([weight * record.counts for record, weight in peers.values()])
    pulls: Floats = np.zeros(len(peers))
    for label in np.flatnonzero(counts.any(0)):
        median = np.median(means[counts[:, label] > 0, label], 0)
        shares = counts[:, label] / counts[:, label].sum()
        pulls += shares * np.linalg.norm(means[:, label] - median, axis=1)
    names = list(peers)
    return [names[k] for k in np.argsort(-pulls, kind="stable")]
