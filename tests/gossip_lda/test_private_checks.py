"""Test the checks that refuse an impossible total of noisy class statistics."""

import numpy as np
import pytest

from p2pftl.gossip_lda.private.checks import explain_invalid_sum
from p2pftl.gossip_lda.private.statistics import make_release, sum_clipped_statistics
from p2pftl.learning.lda.projection import Floats
from tests.support.cases import slow

AXES = 32


def sum_patients(patients: int, offset: float = 0.0, *, swapped: bool = False) -> Floats:
    """Sum patients with three images each. A large `offset` makes all embeddings equal."""
    owners = np.arange(patients).repeat(3)
    points = np.random.default_rng(1).normal(offset, 1, (len(owners), AXES)) + owners[:, None] % 2
    units = points / np.linalg.norm(points, axis=1, keepdims=True)
    return sum_clipped_statistics(units, (owners + swapped) % 2, owners, 2)


@pytest.mark.parametrize("patients", [0, slow(3), slow(2000)])
@pytest.mark.parametrize("offset", [0.0, slow(1e6)])
@pytest.mark.parametrize("noise", [0.3, slow(20.0)])
def test_plausibility_check_accepts_honest_dp_sums_of_class_statistics(
    patients: int, offset: float, noise: float
) -> None:
    clipped = sum_patients(patients, offset)
    generator = np.random.default_rng(2)
    for _ in range(50):
        total = make_release(clipped, noise, generator).astype(np.float32).astype(np.float64)
        assert not explain_invalid_sum(total, 2, AXES, [noise**2])


@pytest.mark.parametrize(
    ("index", "change", "word"),
    [
        (-1, -1.0, "noise"),
        (-1, 1e12, "noise"),
        (-2, 100.0, "counts"),
        (0, 500.0, "class sum"),
        (2 * AXES + 1, 200.0, "negative variance"),
        (5, np.nan, "finite"),
    ],
)
def test_plausibility_check_names_each_corruption_of_dp_class_statistics(
    index: int, change: float, word: str
) -> None:
    total = make_release(sum_patients(360), 2.0, np.random.default_rng(2))
    total[index] += change
    assert word in explain_invalid_sum(total, 2, AXES, [4.0])


def test_plausibility_check_of_dp_class_statistics_misses_swapped_labels() -> None:
    clipped = sum_patients(240) + sum_patients(120, swapped=True)
    total = make_release(clipped, 2.0, np.random.default_rng(2))
    assert not explain_invalid_sum(total, 2, AXES, [4.0])
