"""Under privacy, a site weighs the shared head by the evidence of its own patients."""

from dataclasses import replace

import numpy as np
import pytest
from scipy.special import expit, softmax
from scipy.stats import multivariate_normal

from p2pftl.gossip_lda.heads import ALL_PEERS, LocalData, SiteHead
from p2pftl.gossip_lda.private.heads import fit_private_site_head
from p2pftl.gossip_lda.record import FactorRecord
from p2pftl.learning.lda.ridge import LinearHead, Penalty
from p2pftl.learning.lda.site_rows import SiteRows

WIDTH = 128
MEANS = 2 * np.eye(3, WIDTH)
TRUE_HEAD = MEANS[:2] - MEANS[:2].mean(0), np.zeros(2)
REVERSED_HEAD = -TRUE_HEAD[0], TRUE_HEAD[1]


def draw_rows(seed: int, *counts: int) -> SiteRows:
    """Draw one image for each patient, with `counts` patients in the classes."""
    labels = np.arange(len(counts)).repeat(counts)
    embeddings = MEANS[labels] + np.random.default_rng(seed).normal(size=(len(labels), WIDTH))
    return SiteRows(embeddings, labels, np.arange(len(labels)), None, len(counts))


def fit(rows: SiteRows, shared: LinearHead, peer: LinearHead | None = None) -> SiteHead:
    everyone = rows.mask_usable_rows()
    record = FactorRecord.from_rows((rows, everyone))
    local = LocalData(rows, rows.select_rows(~everyone), everyone, record)
    return fit_private_site_head(local, Penalty(), shared, peer or shared)


def fit_alone(rows: SiteRows) -> LinearHead:
    return FactorRecord.from_rows((rows, rows.mask_usable_rows())).make_ridge(Penalty()).fit_head()


def measure_recalls(head: LinearHead, classes: int = 2) -> list[float]:
    test = draw_rows(99, *[500] * classes)
    predicted = test.apply_head(head).argmax(1)
    return [np.mean(predicted[test.labels == k] == k) for k in range(classes)]


def test_weight_and_head_follow_the_marginal_likelihood_of_a_gaussian_process() -> None:
    rows = draw_rows(0, 5, 9)
    x = rows.embeddings - rows.embeddings.mean(0)
    y = rows.labels - rows.labels.mean()
    prior = TRUE_HEAD[0][1] * y.std() / (x @ TRUE_HEAD[0][1]).std()
    penalty = WIDTH * (x.var(0) + 1e-3 * x.var(0).mean())
    basis = np.linalg.svd(np.eye(14) - 1 / 14)[0][:, :13]  # the intercept is free
    slopes = np.array([0, 0.25, 0.5, 0.75])
    factors = np.array([1, 1.4, 2, 2])
    likelihoods = []
    for slope, factor in zip(slopes, factors, strict=True):
        errors = basis.T @ (y - slope * x @ prior)
        kernel = np.eye(13) + basis.T @ (x / penalty / factor) @ x.T @ basis
        noise = errors @ np.linalg.solve(kernel, errors) / 13
        likelihoods.append(multivariate_normal(cov=noise * kernel).logpdf(errors))
    slope = softmax(likelihoods) @ slopes
    penalty *= softmax(likelihoods) @ factors
    expected = np.linalg.solve(x.T @ x + np.diag(penalty), x.T @ y + penalty * slope * prior)
    site = fit(rows, TRUE_HEAD)
    found = site.head[0][1]
    assert site.weights[ALL_PEERS] == pytest.approx(slope / 0.75, abs=1e-4)
    np.testing.assert_allclose(
        found / np.linalg.norm(found), expected / np.linalg.norm(expected), atol=1e-4
    )


def test_small_site_gains_from_a_shared_head_that_suits_it() -> None:
    rows = draw_rows(0, 6, 6)
    site = fit(rows, TRUE_HEAD)
    assert site.weights[ALL_PEERS] > 0.7
    assert np.mean(measure_recalls(site.head)) > np.mean(measure_recalls(fit_alone(rows))) + 0.1


def test_site_trains_alone_if_the_shared_head_is_reversed() -> None:
    rows = draw_rows(0, 20, 20)
    site = fit(rows, REVERSED_HEAD)
    assert site.weights[ALL_PEERS] < 0.01
    assert np.corrcoef(site.head[0][1], fit_alone(rows)[0][1])[0, 1] > 0.999


def test_shared_head_that_has_only_memorised_the_site_gets_little_weight() -> None:
    rows = draw_rows(0, 20, 20)
    assert fit(rows, fit_alone(rows), REVERSED_HEAD).weights[ALL_PEERS] < 0.01


def test_head_is_invariant_to_scale_and_bias_of_the_shared_head() -> None:
    distorted = 1e3 * TRUE_HEAD[0], np.array([1e4, -1e4])
    first, second = (fit(draw_rows(0, 8, 12), head) for head in (TRUE_HEAD, distorted))
    np.testing.assert_allclose(np.append(*first.head), np.append(*second.head), atol=1e-6)
    assert first.temperature == second.temperature


def test_threshold_does_not_favour_the_frequent_class() -> None:
    recalls = [measure_recalls(fit(draw_rows(seed, 4, 30), TRUE_HEAD).head) for seed in range(12)]
    rare, frequent = np.mean(recalls, 0)
    assert abs(rare - frequent) < 0.1


def test_confidence_of_a_small_site_is_near_its_accuracy() -> None:
    test = draw_rows(99, 500, 500)
    useless = np.outer([-1, 1], np.eye(WIDTH)[-1]), np.zeros(2)
    gaps = []
    for seed in range(12):
        site = fit(draw_rows(seed, 4, 4), useless)
        margins = np.diff(test.apply_head(site.head))[:, 0] / site.temperature
        gaps.append(expit(np.abs(margins)).mean() - np.mean((margins > 0) == test.labels))
    assert abs(np.mean(gaps)) < 0.12  # it is 0.2 without held-out scores


def test_class_that_the_site_lacks_is_predicted_by_the_shared_head() -> None:
    site = fit(draw_rows(0, 8, 8, 0), (MEANS - MEANS.mean(0), np.zeros(3)))
    assert min(measure_recalls(site.head, 3)) > 0.7


def test_shared_head_without_weights_gives_the_direction_of_the_local_head() -> None:
    rows = draw_rows(0, 30, 30)
    site = fit(rows, (np.zeros((2, WIDTH)), np.zeros(2)))
    assert np.corrcoef(site.head[0][1], fit_alone(rows)[0][1])[0, 1] > 0.99


@pytest.mark.parametrize(
    "rows", [draw_rows(0, 9, 0), replace(draw_rows(0, 4, 4), patients=np.arange(8) // 4)]
)
def test_site_with_one_class_or_two_patients_keeps_the_shared_head(rows: SiteRows) -> None:
    site = fit(rows, TRUE_HEAD)
    assert (site.head, site.weights, site.patients) == (None, {ALL_PEERS: 1}, 0)
