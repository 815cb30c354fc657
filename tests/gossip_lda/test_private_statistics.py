"""Test the release of private class statistics against theory, and attack it."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scipy.special import ndtr
from scipy.stats import kstest, norm
from sklearn.metrics import roc_auc_score

from p2pftl.gossip_lda.private import statistics as private
from p2pftl.learning.lda.projection import Projection, fit_projection
from p2pftl.learning.privacy.gaussian import (
    GRID,
    add_noise,
    calibrate_noise,
    compute_release_epsilon,
)

WIDTH = 12
IDENTITY = Projection(np.zeros(WIDTH), np.eye(WIDTH))


@pytest.mark.parametrize(("epsilon", "sigma"), [(1, 3.731), (3, 1.391), (8, 0.601)])
def test_noise_calibration_matches_analytic_gaussian_mechanism(
    epsilon: float, sigma: float
) -> None:
    noise = calibrate_noise(epsilon, 1e-5)
    assert noise is not None
    assert noise == pytest.approx(sigma, rel=0.002)
    # Balle and Wang 2018, theorem 8
    delta = ndtr(0.5 / noise - epsilon * noise) - np.exp(epsilon) * ndtr(
        -0.5 / noise - epsilon * noise
    )
    assert delta <= 1e-5
    assert epsilon - 1e-3 < compute_release_epsilon(noise, 1e-5) <= epsilon


def test_unseeded_dp_noise_is_discretised_gaussian_and_uncorrelated() -> None:
    first, second = (add_noise(np.full(4000, np.pi), 2.0) for _ in range(2))
    assert kstest(first, norm(np.pi, 2.0).cdf).pvalue > 1e-6
    assert not (first % GRID).any()
    assert abs(np.corrcoef(first, second)[0, 1]) < 0.1


@given(
    st.integers(1, 40),
    st.integers(2, 4),
    st.sampled_from([0.0, 1e-170, 1.0, 1e200, np.inf, np.nan]),
    st.booleans(),
)
def test_clipped_class_statistics_have_per_patient_sensitivity_of_one(
    images: int, classes: int, scale: float, are_alike: bool
) -> None:
    generator = np.random.default_rng(images)
    embeddings = generator.normal(size=(images + 5, WIDTH))
    embeddings[5:] = scale * (embeddings[5] if are_alike else embeddings[5:])
    labels = generator.integers(classes, size=images + 5)
    patients = np.minimum(np.arange(images + 5), 5)
    units = private.project_to_sphere(embeddings, IDENTITY)
    whole = private.sum_clipped_statistics(units, labels, patients, classes)
    without = private.sum_clipped_statistics(units[:5], labels[:5], patients[:5], classes)
    distance = np.linalg.norm(whole - without)
    assert distance <= 1 + 1e-9
    assert scale != 1 or distance > 0.7  # the budget is used


def test_membership_attack_on_dp_statistics_matches_theoretical_auc() -> None:
    """The attacker knows all other patients, and the vector of the one in question."""
    generator, noise = np.random.default_rng(0), calibrate_noise(3, 1e-5)
    assert noise is not None
    units = private.project_to_sphere(generator.normal(size=(3, WIDTH)), IDENTITY)
    patient = private.sum_clipped_statistics(units, np.array([1, 1, 0]), np.zeros(3, np.int64), 2)
    is_member = np.arange(8000) % 2
    scores = [private.make_release(m * patient, noise, generator)[:-1] @ patient for m in is_member]
    assert 0.66 < roc_auc_score(is_member, scores) <= 0.72


@pytest.mark.parametrize("classes", [2, 4])
def test_linear_head_from_dp_statistics_reaches_near_optimal_accuracy(classes: int) -> None:
    generator = np.random.default_rng(1)
    centres, labels = generator.normal(size=(classes, WIDTH)), np.arange(2000) % classes
    embeddings = 5 + centres[labels] + generator.normal(size=(2000, WIDTH))
    projection = fit_projection(5 + generator.normal(size=(500, WIDTH)))
    units = private.project_to_sphere(embeddings, projection)
    clipped = private.sum_clipped_statistics(units, labels, np.arange(2000), classes)
    head = private.fit_shared_head(private.make_release(clipped, 1.4, generator), classes, WIDTH)
    weight, bias = private.unproject_head(head, projection, embeddings)
    best = np.linalg.norm(embeddings[:, None] - 5 - centres, axis=2).argmin(1)
    accuracy = ((embeddings @ weight.T + bias).argmax(1) == labels).mean()
    assert accuracy > (best == labels).mean() - 0.02


@pytest.mark.parametrize("sizes", [(600, 60), (60, 600), (400, 400, 60)])
def test_public_head_predicts_rare_class_despite_noise(sizes: tuple[int, ...]) -> None:
    generator = np.random.default_rng(0)
    classes = len(sizes)
    labels = np.arange(classes).repeat(sizes)
    train, test = generator.normal(size=(2, len(labels), 128)) + 3 * np.eye(128)[labels]
    projection = Projection(np.zeros(128), np.eye(128) / 128**0.5)
    units = private.project_to_sphere(train, projection)
    clipped = private.sum_clipped_statistics(units, labels, np.arange(len(labels)), classes)
    total = private.make_release(clipped, 1.7, generator)

    weight, bias = private.fit_public_head(total, classes, projection)
    logits = test @ weight.T + bias
    assert (np.bincount(labels, logits.argmax(1) == labels) / sizes).min() > 0.75
    assert 0.5 < (logits[:, 1] - logits[:, 0]).std() < 1.5
