"""Weigh each peer by how well a head fitted to its record predicts a site's own patients.

Let c_k be the correlation of peer k's scores with the site's targets. Let c* be the largest
correlation, including that of the site's own leave-one-patient-out scores, and at least 0.3. Then

    weight_k = clip(1 - 2 m / (m + 4) * shortfall_k, 0, 1)        shortfall_k = 1 - c_k / c*

The evidence m is the smaller of the two sites' effective numbers of patients. With p_0 and p_1
patients in two classes, that number is 4 p_0 p_1 / (p_0 + p_1). Without evidence a peer counts
fully. A shortfall within the standard error of a correlation, 1 / sqrt(m), is put down to chance.
For example, with m = 36 a peer that predicts 5/6 as well as the best still has the weight 1, and a
peer that predicts half as well has 0.28.

A shortfall counts as at most 2. With more classes, it is averaged over the pairs of classes that
both sites have. In regression, an offset or too large a scale also lowers the correlation.

The weights depend on the site's patients and must not leave the site. This module imports no torch.
"""

import itertools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.site_rows import SiteRows

MIN_BEST_CORRELATION = 0.3  # if no head predicts well, the least bad one is no standard
MAX_SHORTFALL = 2.0  # that of a reversed head; one pair of patients must not outweigh all others
HALF_EVIDENCE_PATIENTS = 4
MIN_PATIENTS = 3  # the correlation of two points is always 1 or -1


class PeerScores(NamedTuple):
    """The predictions of a peer's linear head on this site's samples.

    `scores` has the shape [N, outputs]. `patients` is the peer's patient count per class.
    """

    scores: Floats
    patients: Floats


def has_enough_data_to_weight_peers(rows: SiteRows) -> bool:
    """Return whether a site has enough patients to judge how useful its peers are.

    The patients must also differ in their targets.
    """
    return len(np.unique(rows.patients)) >= MIN_PATIENTS and bool(np.ptp(rows.targets, 0).any())


def compute_peer_weights(rows: SiteRows, own_scores: Floats, peers: Sequence[PeerScores]) -> Floats:
    """Weight each peer from 0 to 1 by how well its head predicts this site's patients.

    Args:
        rows: the site's rows, which satisfy `has_enough_data_to_weight_peers`
        own_scores: held-out scores of the site's own head, [N, outputs]
    """
    sites = [PeerScores(own_scores, rows.count_patients()), *peers]
    scores = np.stack([rows.pool_outputs_per_case(site.scores) for site in sites])
    patients = np.stack([site.patients for site in sites]).clip(0)
    # Both arrays are [comparisons, sites]. The first site is this one.
    if rows.values is None:
        correlations, sizes = _compare_class_pairs(rows, scores, patients)
    else:
        correlations = _correlate_values(scores[..., 0], rows.values[rows.case_rows, 0])[None]
        sizes = patients.T
    evidence = np.minimum(sizes, sizes[:, :1])
    correlations = np.where(evidence > 0, correlations, 0.0)
    best = correlations.max(1, keepdims=True).clip(MIN_BEST_CORRELATION)
    shortfalls = np.minimum(1 - correlations / best, MAX_SHORTFALL)
    shortfall = _divide_or_zero((evidence * shortfalls).sum(0), evidence.sum(0))
    # A patient occurs in one pair for each other class that both sites have.
    pairs_per_patient = (((patients > 0) & (patients[0] > 0)).sum(1) - 1).clip(1)
    size = evidence.sum(0) / pairs_per_patient
    shortfall = _discount_sampling_error(shortfall, size)
    weights: Floats = 1 - 2 * size / (size + HALF_EVIDENCE_PATIENTS) * shortfall
    return weights[1:].clip(0, 1)


def _discount_sampling_error(shortfall: Floats, patients: Floats) -> Floats:
    """Discount the part of a peer's worse performance that sampling error could explain.

    A deficit in correlation of one standard error counts as no deficit.

    The best of several noisy correlations is too high. Without this correction, a small site would
    lower the weights of peers that are just like it.
    """
    error = 1 / np.sqrt(patients.clip(MIN_PATIENTS))
    return np.asarray(np.minimum(shortfall, (shortfall - error) / (1 - error)).clip(0))


def _compare_class_pairs(rows: SiteRows, scores: Floats, patients: Floats) -> tuple[Floats, Floats]:
    """Measure how well each site's head separates each pair of classes on local patients.

    Returns:
        The correlations and the effective numbers of patients, [pairs, sites] each.
    """
    labels = rows.labels[rows.case_rows]
    correlations = []
    sizes = []
    for first, second in itertools.combinations(np.unique(labels), 2):
        cases = (labels == first) | (labels == second)
        margins = scores[:, cases, second] - scores[:, cases, first]
        truth = (labels[cases] == second).astype(np.float64)
        covariance = margins @ (truth - truth.mean()) / len(truth)
        correlations.append(_divide_or_zero(covariance, margins.std(1) * truth.std()))
        pair = patients[:, [first, second]]
        sizes.append(_divide_or_zero(4 * pair.prod(1), pair.sum(1)))
    return np.array(correlations), np.array(sizes)


def _correlate_values(predictions: Floats, values: Floats) -> Floats:
    """Correlate each site's regression predictions with the true values, penalising bias.

    The spread of the predictions is measured around the true mean, so an offset lowers the result.
    So does a spread that exceeds that of the values.

    `predictions` has the shape [sites, cases], and `values` has the shape [cases].
    """
    centred = predictions - values.mean()
    spread = np.sqrt(np.square(centred).mean(1))
    covariance = centred @ (values - values.mean()) / len(values)
    return _divide_or_zero(covariance, spread * np.maximum(spread, values.std()))


def _divide_or_zero(numerator: Floats, denominator: Floats) -> Floats:
    zeros = np.zeros_like(numerator)
    return np.asarray(np.divide(numerator, denominator, out=zeros, where=denominator > 1e-12))
