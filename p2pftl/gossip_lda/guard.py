"""Judge the head that a site is about to use against the head of its own images.

Peer weights judge each record alone, but a record that is harmless alone can reverse a sum. For
example, a record with a single class cannot be judged, yet it can move that class's pooled mean
beyond the other class. So the site also scores the head of the weighted sum on its own patients,
leaving out one patient at a time:

1. The head *fails* if it is worse than the local head, by more than a tolerance and more than
   sampling error. The difference is paired by patient.
2. If it fails, the site leaves out the one peer, or else the two, without which it is best.
3. If that head fails too, the site leaves out all peers.

A small site cannot show even a large loss to be significant. But giving up one of several peers
costs little, so that needs less evidence:

4. If one peer has far more influence on the class means than any other, the head is also compared
   with the head without that peer. If the latter is probably much better, the site uses it.

The head must pass on the validation patients too. A forger knows the span of the training
embeddings from the site's record, and could craft a head that is right only within that span.

A classifier is judged on each pair of the site's classes, by its AUROC and its balanced accuracy.
The latter detects a moved threshold. A regression is judged by its squared error.

The result depends on the site's patients and must not leave the site. This module imports no torch.
"""

import itertools
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from p2pftl.core.intervals import Estimate, average_estimates, estimate_auroc, estimate_mean
from p2pftl.gossip_lda.peer_weights import has_enough_data_to_weight_peers
from p2pftl.gossip_lda.record import FactorRecord, Record
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.ridge import RidgeProblem
from p2pftl.learning.lda.site_rows import SiteRows, compute_held_out_scores
from p2pftl.learning.privacy.ledger import RowMask

# A threshold for all sites is rarely the best for one. And the local head of a site that lacks
# classes solves an easier problem. Neither is a reason to give up the peers.
WIDE_TOLERANCE = 0.15
DOMINANCE = 2.0  # the ratio of the largest influence to the second largest
CANDIDATES = {1: 8, 2: 4}
"""The number of most influential peers that are left out singly, and in pairs."""


class Evidence(NamedTuple):
    """The evidence that a head is worse than another.

    Attributes:
        tolerance: the least loss of AUROC, or of the explained variance of a regression
        confidence: the one-sided level at which the loss must differ from 0
    """

    tolerance: float
    confidence: float


SIGNIFICANT = Evidence(0.01, 0.95)
PROBABLE = Evidence(0.05, 0.85)


class Score(NamedTuple):
    """A held-out score of a head, where higher is better, and a loss that is always tolerated."""

    estimate: Estimate
    tolerance: float


def find_harmful_peers(
    samples: Sequence[tuple[SiteRows, RowMask]],
    peers: Mapping[str, tuple[Record, float]],
    make_ridge: Callable[[Collection[str]], RidgeProblem],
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
    lacks_classes = any(record.counts[is_lacking].any() for record, _ in peers.values())
    tolerance = WIDE_TOLERANCE if lacks_classes else 0.0

    def score_without(names: Collection[str]) -> list[Score]:
        ridge = make_ridge(names)
        return [one for sample in samples for one in _score_held_out(ridge, *sample, tolerance)]

    local = score_without(peers)
    scores = score_without(())
    if _is_worse(scores, local, SIGNIFICANT):
        return _search_for_passing_head(peers, local, score_without)
    if dominant := _find_dominant_peer(peers):
        without = score_without([dominant])
        if _is_worse(scores, without, PROBABLE) and _sum_scores(scores) < _sum_scores(without):
            return (dominant,)
    return ()


def _search_for_passing_head(
    peers: Mapping[str, tuple[Record, float]],
    local: Sequence[Score],
    score_without: Callable[[Collection[str]], list[Score]],
) -> tuple[str, ...]:
    """Return the one or two peers without which the head passes and is best, or else all peers."""
    for size, count in CANDIDATES.items():
        passing = {}
        if size < len(peers):
            for group in itertools.combinations([*_measure_influence(peers)][:count], size):
                scores = score_without(group)
                if not _is_worse(scores, local, SIGNIFICANT):
                    passing[group] = _sum_scores(scores)
        if passing:
            return max(passing, key=passing.__getitem__)
    return tuple(peers)


def _score_held_out(
    ridge: RidgeProblem, rows: SiteRows, is_fitted: RowMask, tolerance: float
) -> list[Score]:
    """Score a ridge on held-out patients. Without a solution, there are no scores."""
    solution = ridge.solve()
    if solution is None:
        return []
    outputs = solution.convert_to_outputs(compute_held_out_scores(ridge, rows, is_fitted))
    patients = np.unique(rows.patients[rows.case_rows], return_inverse=True)[1]
    if rows.values is not None:
        values = rows.values[rows.case_rows, 0]
        errors = np.square(rows.pool_outputs_per_case(outputs)[:, 0] - values) / values.var()
        error = estimate_mean(errors, patients, np.ones(len(errors), np.bool_))
        return [Score(error * -1, tolerance)] if error else []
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
    auroc = average_estimates(aurocs)
    accuracy = average_estimates(accuracies)
    return [Score(auroc, tolerance), Score(accuracy, WIDE_TOLERANCE)] if auroc and accuracy else []


def _is_worse(scores: Sequence[Score], reference: Sequence[Score], evidence: Evidence) -> bool:
    """Return whether a head is worse than the `reference` by any of its scores."""
    from scipy.special import stdtrit

    if not (scores and reference):
        return bool(reference)
    for score, other in zip(scores, reference, strict=True):
        gap = other.estimate - score.estimate
        error = math.sqrt(gap.standard_error**2 + gap.added_variance)
        margin = stdtrit(other.estimate.patients - 1, evidence.confidence) * error
        if not gap.value <= max(score.tolerance, evidence.tolerance, margin):  # NaN is worse too
            return True
    return False


def _sum_scores(scores: Sequence[Score]) -> float:
    return sum(score.estimate.value for score in scores)


def _find_dominant_peer(peers: Mapping[str, tuple[Record, float]]) -> str | None:
    if len(peers) < 2:
        return None
    (name, largest), (_, second), *_ = _measure_influence(peers).items()
    return name if largest > DOMINANCE * second else None


def _measure_influence(peers: Mapping[str, tuple[Record, float]]) -> dict[str, float]:
    """Measure how far each peer pulls the pooled class means from the median, largest first."""
    factors = [record.factor for record, _ in peers.values() if isinstance(record, FactorRecord)]
    means = np.stack([factor.means for factor in factors], dtype=np.float64)
    counts = np.stack([weight * record.counts for record, weight in peers.values()])
    pulls: Floats = np.zeros(len(peers))
    for label in np.flatnonzero(counts.any(0)):
        median = np.median(means[counts[:, label] > 0, label], 0)
        shares = counts[:, label] / counts[:, label].sum()
        pulls += shares * np.linalg.norm(means[:, label] - median, axis=1)
    names = list(peers)
    return {names[k]: float(pulls[k]) for k in np.argsort(-pulls, kind="stable")}
