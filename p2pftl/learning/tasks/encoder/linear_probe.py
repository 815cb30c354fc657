"""Evaluate an encoder on a domain, with a linear probe on its frozen features."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt
import torch

from p2pftl.core.params import Vector
from p2pftl.data.cohort import Cohort
from p2pftl.learning.tasks.encoder.model import UniversalModel, replace_encoder

Floats = npt.NDArray[np.float64]
PROBE_BATCH_SIZE = 64
# There are few samples and many features. A penalty of 1 was worse, on synthetic slices that are
# not used for any result in the docs.
RIDGE_PENALTY = 10.0


@dataclass(frozen=True)
class Domain:
    """Images of one twin or data set, with labels 0..classes-1.

    Attributes:
        test: images that it is scored on, of other patients
    """

    train: Cohort
    test: Cohort
    classes: int


@dataclass(frozen=True)
class EncoderProbe:
    """Compares an encoder with the initial one on a twin's images, by linear probes.

    Apart from a twin's own supervised training, nothing else uses labels.

    Attributes:
        model: network for the computation, with decoder or head; its parameters are overwritten
        start: initial parameters of the run
    """

    model: UniversalModel
    start: Vector = field(repr=False)
    cohorts: Mapping[str, Cohort] = field(repr=False)
    classes: int
    _start_scores: dict[str, float] = field(default_factory=dict, compare=False, repr=False)

    def __call__(self, vector: Vector, split: str) -> dict[str, float]:
        """Return the balanced accuracy of linear probes on `split`; empty without images.

        The probes are fitted to the training images.

        Args:
            split: "validation" or "test"

        Returns:
            "probe": accuracy with the encoder of `vector`; "probe_start": with the initial one.
        """
        domain = Domain(self.cohorts["train"], self.cohorts[split], self.classes)
        if not len(domain.train) or not len(domain.test):
            return {}
        if split not in self._start_scores:
            self._start_scores[split] = self._score(self.start, domain)
        return {
            "probe": self._score(vector, domain),
            "probe_start": self._start_scores[split],
        }

    def _score(self, vector: Vector, domain: Domain) -> float:
        encoder = vector[: self.model.encoder_length]
        return round(score_linear_probe(self.model, encoder, domain), 7)


def pool_features(model: UniversalModel, encoder: Vector, cohort: Cohort) -> Floats:
    """Return mean and maximum of the encoder's features for each image, [N, 2 C].

    Args:
        model: network for the computation; its parameters are overwritten
        cohort: N images
    """
    model.load(replace_encoder(model.to_vector(), encoder))
    model.freeze()
    pooled = []
    with torch.no_grad():
        for start in range(0, len(cohort), PROBE_BATCH_SIZE):
            images = cohort.images(slice(start, start + PROBE_BATCH_SIZE))
            pooled.append(model.compute_pooled_features(torch.from_numpy(images)).double().numpy())
    return np.concatenate(pooled)


def score_linear_probe(model: UniversalModel, encoder: Vector, domain: Domain) -> float:
    """Return the balanced accuracy of a linear probe on the domain's test images.

    The probe is fitted to the training images; the encoder is not trained.
    """
    train = pool_features(model, encoder, domain.train)
    test = pool_features(model, encoder, domain.test)
    predicted = ridge_scores(train, domain.train.labels, test, domain.classes).argmax(1)
    labels = domain.test.labels
    return float(
        np.mean([np.mean(predicted[labels == kind] == kind) for kind in np.unique(labels)])
    )


def ridge_scores(
    train: Floats,
    labels: npt.NDArray[np.int64],
    test: Floats,
    classes: int,
    ridge: float = RIDGE_PENALTY,
) -> Floats:
    """Return class scores of a ridge regression on one-hot labels, [N, classes].

    It is computed in closed form. All classes have the same weight, however many images they have.
    The features are standardised by the training images, and the intercept has no penalty.

    Args:
        train: features of the training images, [M, D]
        labels: their classes, [M]
        test: features of the images to score, [N, D]
        ridge: penalty on the squared weights
    """
    counts = np.bincount(labels, minlength=classes)
    weights = (len(labels) / (np.count_nonzero(counts) * np.maximum(counts, 1)))[labels]
    weights /= weights.sum()
    mean = weights @ train
    std = np.sqrt(weights @ (train - mean) ** 2)
    scale = np.where(std > 1e-9, std, 1.0)
    train, test = (train - mean) / scale, (test - mean) / scale
    targets = np.eye(classes)[labels]
    intercept = weights @ targets
    gram = train.T @ (train * weights[:, None]) + ridge / len(labels) * np.eye(train.shape[1])
    moments = train.T @ ((targets - intercept) * weights[:, None])
    scores: Floats = test @ np.linalg.solve(gram, moments) + intercept
    return scores
