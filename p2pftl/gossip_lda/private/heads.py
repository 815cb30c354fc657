"""Fit a site's head when the only peer is a sum of releases with privacy noise.

A release describes projected and clipped embeddings, so it cannot be added to the site's exact
statistics. The shared head h is the prior of the site's ridge regression instead:

    W = argmin |T - R W|^2 + f (W - a h)^T D (W - a h)

R and T are the site's centred embeddings and one-hot classes, and D is its ridge penalty. The head
h is scaled so that its scores vary as much as T. The *slope* a says how far it is trusted. The more
it explains, the less is left for the site to learn, so the factor f grows with a.

Four pairs (a, f) are averaged by their *evidence*: the marginal likelihood of the site's classes
(MacKay 1992, "Bayesian interpolation", https://doi.org/10.1162/neco.1992.4.3.415). The first pair
is training alone. The thresholds and the temperature come from held-out scores. These and the
evidence use the shared head without the site's own patients, which would otherwise flatter it.

The result depends on the site's patients and must not leave the site. This module imports no torch.
"""

import math
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from p2pftl.gossip_lda.heads import ALL_PEERS, LocalData, SiteHead, calibrate_locally
from p2pftl.gossip_lda.own_parts import centre_rows, place_thresholds
from p2pftl.gossip_lda.peer_weights import has_enough_data_to_weight_peers
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.lda.ridge import LinearHead, Penalty, RidgeSolution
from p2pftl.learning.lda.scatter import FactoredScatter, Solver
from p2pftl.learning.lda.site_rows import SiteRows, compute_held_out_scores
from p2pftl.learning.privacy.ledger import RowMask

SLOPES = np.array([0.0, 0.25, 0.5, 0.75])
PENALTY_FACTORS = np.array([1.0, 1.4, 2.0, 2.0])
RANK_TOLERANCE = 1e-9  # far below the share of any class, and far above rounding errors


@dataclass(frozen=True, eq=False)
class _ShrunkRidge:
    """The `RidgeProblem` of a head that is shrunk towards a prior instead of 0."""

    solution: RidgeSolution
    solver: Solver

    holds_out_intercept: ClassVar[bool] = False

    def solve(self) -> RidgeSolution:
        return self.solution

    def whiten_embeddings(self, embeddings: Floats) -> Floats:
        whitened = self.whiten_differences(embeddings - self.solution.mean)
        whitened[:, -1] = self.solution.counts.sum() ** -0.5
        return whitened

    def whiten_differences(self, differences: Floats) -> Floats:
        return np.column_stack((self.solver.whiten(differences), np.zeros(len(differences))))


class _SiteProblem:
    """A site's ridge regression, to which a noisy head can be the prior.

    A head's logits have equal class priors, whereas ridge scores grow with a class's share. A class
    that the site lacks has no score, and keeps the logit of the prior.
    """

    def __init__(self, local: LocalData, alone: RidgeSolution) -> None:
        self.alone = alone
        self.rows, self.targets = np.hsplit(centre_rows(local.record.factor), [len(alone.mean)])
        shares = alone.target_mean
        self.to_scores = np.diag(shares) - np.outer(shares, shares)
        self.to_logits = np.linalg.pinv(self.to_scores, RANK_TOLERANCE)

    def scale(self, head: LinearHead, slope: float) -> LinearHead:
        """Scale a head so that its scores vary `slope` times as much as the targets."""
        spread = np.linalg.norm(self.rows @ head[0].T @ self.to_scores)
        factor = slope * np.linalg.norm(self.targets) / spread if spread else 0.0
        return factor * head[0], factor * head[1]

    def weigh_hypotheses(self, peer: LinearHead) -> Floats:
        """Return the posterior probability of each pair of a slope and a penalty factor."""
        from scipy.special import softmax

        values, vectors = np.linalg.eigh(self.rows / self.alone.penalty @ self.rows.T)
        counts = self.alone.counts
        deviances = []
        for slope, factor in zip(SLOPES, PENALTY_FACTORS, strict=True):
            errors = vectors.T @ self._compute_residuals(self.scale(peer, slope))
            variances = 1 + values[:, None] / factor
            squares = np.sum(errors**2 / variances)
            deviances.append((counts.sum() - 1) * np.log(squares) + np.log(variances).sum())
        free_outputs = np.count_nonzero(counts) - 1
        return np.asarray(softmax(-free_outputs / 2 * np.array(deviances)))

    def fit_head(self, prior: LinearHead, solver: Solver) -> LinearHead:
        """Add to `prior` the ridge regression of what it leaves unexplained."""
        own = (solver.solve(self.rows.T @ self._compute_residuals(prior)) @ self.to_logits).T
        return prior[0] + own, prior[1] - own @ self.alone.mean

    def compute_optimism(
        self, head: LinearHead, solver: Solver, rows: SiteRows, is_fitted: RowMask
    ) -> Floats:
        """Return the logits of a result of `fit_head` minus its held-out logits, [N, classes]."""
        solution = replace(self.alone, coefficients=head[0].T @ self.to_scores)
        held_out = compute_held_out_scores(_ShrunkRidge(solution, solver), rows, is_fitted)
        return np.asarray((solution.compute_scores(rows.embeddings) - held_out) @ self.to_logits)

    def _compute_residuals(self, prior: LinearHead) -> Floats:
        return np.asarray(self.targets - self.rows @ prior[0].T @ self.to_scores)


def fit_private_site_head(
    local: LocalData, penalty: Penalty, shared: LinearHead, peer: LinearHead
) -> SiteHead:
    """Fit a site's classifier, with the differentially private shared head as its prior.

    The reported weight is the mean slope, as a fraction of the largest.

    Args:
        shared: head of the sum of all releases
        peer: head of that sum without the site's patients
    """
    rows, is_fitted = local.select_evaluation_rows()
    fitted = rows.select_rows(is_fitted)
    ridge = local.record.make_ridge(penalty)
    if not (has_enough_data_to_weight_peers(fitted) and (alone := ridge.solve())):
        return SiteHead(None, {ALL_PEERS: 1.0})
    problem = _SiteProblem(local, alone)
    posterior = problem.weigh_hypotheses(peer)
    slope = float(posterior @ SLOPES)
    solver = FactoredScatter(problem.rows).make_solver(posterior @ PENALTY_FACTORS * alone.penalty)
    weight, bias = problem.fit_head(problem.scale(shared, slope), solver)
    # The head with `peer` as its prior stands in for the real one on held-out patients. Noise
    # moves their biases differently, so both get the same logits at the site's mean.
    other, _ = problem.fit_head(problem.scale(peer, slope), solver)
    stand_in = other, bias + (weight - other) @ alone.mean
    logits = rows.apply_head(stand_in) - problem.compute_optimism(stand_in, solver, rows, is_fitted)
    shift = place_thresholds(logits, rows, is_fitted)
    spread = _measure_spread((weight, bias), fitted)
    head = weight / spread, (bias + shift) / spread
    temperature = calibrate_locally(head, local.validation, (rows, (logits + shift) / spread))
    weights = {ALL_PEERS: slope / float(SLOPES.max())}
    return SiteHead(head, weights, len(np.unique(rows.patients)), temperature)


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
