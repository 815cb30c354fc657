"""The mean of the uploads: models by samples, sums over images so that they add up."""

import tracemalloc

import numpy as np
import pytest

from p2pftl.core.params import ParameterLayout
from p2pftl.learning.lda.class_statistics import compute_class_statistics, get_statistics_shapes
from p2pftl.learning.lda.ridge import fit_linear_discriminant
from p2pftl.policies.cloud.fedavg import FedAvg, average_uploads
from p2pftl.twin.cloud_interfaces import Upload

CLASSES, WIDTH = 3, 4
LAYOUT = ParameterLayout(
    ("head.weight", "sum", "product", "count"),
    ((2,), *get_statistics_shapes(CLASSES, WIDTH)),
    ("weight", "sum", "sum", "sum"),
    (0, 0, 0, 0),
)


def test_fedavg_of_class_statistics_matches_centralised_lda() -> None:
    rng = np.random.default_rng(3)
    labels = np.repeat([0, 1, 2], 20)
    embeddings = rng.standard_normal((60, WIDTH)) + 2 * np.eye(CLASSES, WIDTH)[labels]
    parts = {"a": slice(0, 9), "b": slice(9, 33), "c": slice(33, 60)}
    uploads = {
        name: Upload(
            np.concatenate(
                (
                    np.full(2, rows.start, np.float32),
                    compute_class_statistics(embeddings[rows], labels[rows], CLASSES),
                )
            ),
            ((0, LAYOUT.size),),
            rows.stop - rows.start,
        )
        for name, rows in parts.items()
    }
    answer = FedAvg().aggregate(uploads, LAYOUT, {}).models["a"]
    pooled = compute_class_statistics(embeddings, labels, CLASSES)
    for found, expected in zip(
        fit_linear_discriminant(answer[2:], CLASSES, 0.1),
        fit_linear_discriminant(pooled, CLASSES, 0.1),
        strict=True,
    ):
        np.testing.assert_allclose(found, expected, rtol=1e-4)
    np.testing.assert_allclose(answer[:2], (9 * 24 + 33 * 27) / 60)


@pytest.mark.parametrize("has_fallback", [False, True])
def test_mean_of_overlapping_uploads_has_the_bits_of_a_float64_mean(has_fallback: bool) -> None:
    size = 50_000
    layout = ParameterLayout(("a", "b"), ((40_000,), (10_000,)), ("weight", "sum"), (0, 1))
    spans = {"a": ((0, 45_000),), "b": ((7, 20_000), (30_000, 49_000)), "c": ((19_999, 41_000),)}
    rng = np.random.default_rng(0)
    total = np.zeros(size)
    weights = np.zeros(size)
    uploads = {}
    for (name, ranges), samples in zip(spans.items(), (3, 11, 700), strict=True):
        rows = np.concatenate([np.arange(*span) for span in ranges])
        uploads[name] = Upload(rng.standard_normal(len(rows), np.float32), ranges, samples)
        shares = np.where(rows < 40_000, samples, 1.0)
        total[rows] += shares * uploads[name].values
        weights[rows] += shares
    expected = np.full(size, 5.0 * has_fallback, np.float32)
    fallback = expected.copy() if has_fallback else None
    expected[:49_000] = total[:49_000] / weights[:49_000]
    np.testing.assert_array_equal(average_uploads(uploads, layout, fallback), expected)


def test_mean_of_large_models_needs_little_more_memory_than_its_result() -> None:
    values = np.ones(2_000_000, np.float32)
    layout = ParameterLayout(("a",), (values.shape,), ("weight",), (0,))
    uploads = {name: Upload(values, ((0, layout.size),), 2) for name in "abc"}
    tracemalloc.start()
    average_uploads(uploads, layout)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 2.5 * values.nbytes
