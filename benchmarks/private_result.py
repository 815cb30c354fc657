"""Measure the checks of a noisy total, and the bias and coverage of the private AUROC.

python -m benchmarks.private_result RUN [--public FOLDER]

RUN is a finished run of gossip_lda with two classes. Its network embeds its images once. Each trial
fits the public head to a noisy total of half of the patients. The other half is the population from
which test patients are drawn, and whose exact AUROC the interval must cover.
"""

import argparse
import math
from pathlib import Path

import numpy as np

from p2pftl.core.score_histogram import build_score_histogram, estimate_histogram_auroc
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.gossip_lda.private import statistics as private
from p2pftl.gossip_lda.private.checks import MAX_Z_SCORE, compute_z_scores
from p2pftl.learning.lda.projection import Floats, Projection
from p2pftl.learning.privacy.settings import Privacy
from studies.privacy.heads import CLASSES, Nodules, compute_scores
from studies.privacy.measurement import embed_nodules
from studies.public_images import project

NOISE_SHARES = 1.5  # of three, six or nine sites in a secure sum
TOTALS = 200
HEADS = 20
TEST_SETS = 100  # for each head
SETTINGS = ((3, 50), (3, 144), (3, 500), (3, 2000), (1, 144), (1, 500), (8, 144))
"""Epsilon, and the number of test patients."""


def compute_total_noise(epsilon: float) -> float:
    """Return the standard deviation of the noise in a secure sum."""
    return Privacy(epsilon=epsilon).plan_release()[0] * math.sqrt(NOISE_SHARES)


def sum_statistics(images: Nodules, projection: Projection) -> Floats:
    """Return the clipped class statistics of the images, without noise."""
    units = private.project_to_sphere(images.embeddings, projection)
    return private.sum_clipped_statistics(units, images.labels, images.patients, CLASSES)


def print_z_scores(images: Nodules, projection: Projection) -> None:
    """Print the largest z-score of totals at epsilon 3, with garbage of several sizes."""
    generator = np.random.default_rng(0)
    clipped = sum_statistics(images, projection)
    print("| garbage | lowest z | highest z | refused |\n|---|---|---|---|")
    for size in (0, 1, 2, 10, 1e6):
        z_scores = np.zeros(TOTALS)
        for trial in range(TOTALS):
            damaged = clipped + generator.normal(0, size, len(clipped))
            total = private.make_release(damaged, compute_total_noise(3), generator)
            checks = compute_z_scores(total, CLASSES, projection.matrix.shape[1])
            z_scores[trial] = max(checks.values())
        refused = (z_scores > MAX_Z_SCORE).sum()
        print(f"| {size:g} | {z_scores.min():.1f} | {z_scores.max():.1f} | {refused} of {TOTALS} |")


def compute_patient_auroc(scores: Floats, images: Nodules) -> float:
    """Return the exact AUROC in which each patient has the weight 1."""
    weights = 1 / np.bincount(images.patients)[images.patients]
    is_positive = images.labels == 1
    pairs = np.sign(scores[is_positive, None] - scores[~is_positive]) / 2 + 0.5
    return float(np.average(pairs, weights=np.outer(weights[is_positive], weights[~is_positive])))


def measure_errors(images: Nodules, projection: Projection, noise: float, patients: int) -> Floats:
    """Return each trial's estimate and limits minus the true AUROC, [trials with a result, 3]."""
    generator = np.random.default_rng(0)
    errors = []
    for _ in range(HEADS):
        is_training = (generator.random(images.patients.max() + 1) < 0.5)[images.patients]
        clipped = sum_statistics(images.select(is_training), projection)
        total = private.make_release(clipped, noise, generator)
        test = images.select(~is_training)
        head = private.fit_public_head(total, CLASSES, projection)
        scores = compute_scores(head, test.embeddings)
        truth = compute_patient_auroc(scores, test)
        masks = (test.patients == patient for patient in np.unique(test.patients))
        population = np.array(
            [build_score_histogram(scores[m], test.labels[m], test.patients[m]) for m in masks]
        )
        for _ in range(TEST_SETS):
            histogram = generator.choice(population, patients).sum(0)
            if estimate := estimate_histogram_auroc(generator.normal(histogram, noise), noise):
                errors.append(np.array(estimate) - truth)
    return np.array(errors)


def print_coverage(images: Nodules, projection: Projection) -> None:
    """Print the bias, the standard deviation and the interval's width in AUROC points."""
    print("| epsilon | test patients | bias | deviation | width | coverage | no result |")
    print("|---|---|---|---|---|---|---|")
    for epsilon, patients in SETTINGS:
        errors = measure_errors(images, projection, compute_total_noise(epsilon), patients)
        error, low, high = 100 * errors.T
        print(
            f"| {epsilon} | {patients:,} | {error.mean():+.1f} | {error.std():.1f}"
            f" | {(high - low).mean():.0f} | {100 * ((low <= 0) & (high >= 0)).mean():.1f} %"
            f" | {100 - 100 * len(errors) / HEADS / TEST_SETS:.0f} % |"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run", type=Path)
    parser.add_argument("--public", help="folder of public images; the default is synthetic CT")
    arguments = parser.parse_args()
    plan = restore_plan(arguments.run)
    images = embed_nodules(plan)
    projection = project(plan, arguments.public)
    print_z_scores(images, projection)
    print_coverage(images, projection)


if __name__ == "__main__":
    main()
