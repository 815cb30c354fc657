"""The mean of the uploads: models by samples, sums over images so that they add up."""

from __future__ import annotations

import numpy as np

from p2pftl.core.params import ParameterLayout
from p2pftl.learning.lda.class_statistics import compute_class_statistics, get_statistics_shapes
from p2pftl.learning.lda.ridge import fit_linear_discriminant
from p2pftl.policies.cloud.fedavg import FedAvg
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
