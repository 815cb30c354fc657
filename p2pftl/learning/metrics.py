"""Classification metrics of a model on a cohort."""

import math
from collections.abc import Iterable, Iterator, Mapping
from statistics import fmean
from typing import NotRequired, TypedDict

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pftl.core.class_metrics import score_confusion
from p2pftl.core.intervals import Floats, Integers, compute_auroc, compute_log_odds
from p2pftl.core.metrics import ImageMetric, compute_metrics
from p2pftl.core.params import Vector
from p2pftl.data.cohort import Cohort
from p2pftl.learning.feature_cache import AugmentedView, CachedFeatures, FrozenLayers

MAX_CLASSES = 256  # predictions are stored as one byte


class ImagePredictions(TypedDict):
    """Predictions of a model for each image of a cohort, in order.

    Attributes:
        classes: predicted class, one byte per image
        logits: of every class, as little-endian float32; 0 if not finite
    """

    classes: bytes
    logits: bytes


class ClassificationScores(TypedDict):
    """Metrics of one model on one cohort; an undefined metric is None, never NaN.

    Attributes:
        balanced_accuracy: mean recall over the classes that occur
        precision: macro average over all classes; 0 for a class that is never predicted
        recall: macro average over all classes; 0 for a class that does not occur
        f1: macro average over all classes; 0 for a class that neither occurs nor is predicted
        auroc: binary, or one-vs-rest, macro average over the classes that occur
        loss: mean cross-entropy
        confusion: confusion matrix; rows are true classes, columns predicted ones
        answers: per-image predictions, if requested
        extra: the scenario's additional metrics, by key
    """

    accuracy: float | None
    balanced_accuracy: float | None
    precision: float | None
    recall: float | None
    f1: float | None
    auroc: float | None
    loss: float | None
    confusion: list[list[int]]
    answers: NotRequired[ImagePredictions]
    extra: NotRequired[dict[str, float | None]]


@torch.no_grad()
def iterate_logits(
    features: CachedFeatures,
    vector: Vector,
    cohort: Cohort | AugmentedView,
    frozen: int = 0,
    batches: Iterable[npt.NDArray[np.int64]] = (),
) -> Iterator[Tensor]:
    """Yield the logits [B, classes] of the model `vector` for a cohort, batch by batch.

    They are on the network's device, so that a GPU need not finish one batch before the next.

    Args:
        features: the network to compute with, whose parameters are overwritten, and its cache
        frozen: number of frozen layer groups
        batches: see `iterate_outputs`
    """
    features.network.load(vector, keep=True)
    features.network.freeze()
    yield from iterate_outputs(features.wrap_frozen_layers(frozen), cohort, batches)


@torch.no_grad()
def iterate_outputs(
    layers: FrozenLayers,
    cohort: Cohort | AugmentedView,
    batches: Iterable[npt.NDArray[np.int64]] = (),
) -> Iterator[Tensor]:
    """Yield a loaded, frozen network's outputs for a cohort, batch by batch, on its device.

    Args:
        batches: the rows of each batch; by default all, in order
    """
    network = layers.cache.network
    view = cohort if isinstance(cohort, AugmentedView) else AugmentedView(cohort)
    for features in layers.iterate_features(view, batches):
        yield network.forward_from(features, layers.depth)


def pool_outputs(outputs: Tensor, cohort: Cohort) -> Tensor:
    """Pool per-slice outputs into one row per bag (series or study), if the cohort has bags."""
    if cohort.bags is None:
        return outputs
    return torch.from_numpy(cohort.bags.pool(outputs.double().numpy()))


def join_batches(batches: Iterable[Tensor], rows: int) -> Tensor:
    """Concatenate one or more batches into a preallocated tensor with `rows` rows.

    A small tensor that outlives a forward pass splits the free memory that the next pass needs, so
    `torch.cat` of a list would let the process grow by megabytes with each batch.
    """
    joined = torch.empty(0)
    start = 0
    for batch in batches:
        if not start:
            joined = batch.new_empty((rows, *batch.shape[1:]))
        joined[start : start + len(batch)] = batch
        start += len(batch)
    return joined


def compute_log_priors(labels: npt.NDArray[np.int64], classes: int) -> npt.NDArray[np.float64]:
    """Return the log of each class's relative frequency in `labels`, [classes].

    Every class is counted once more than it occurs, so that none has probability 0.
    """
    counts = np.bincount(labels, minlength=classes) + 1.0
    shares: npt.NDArray[np.float64] = np.log(counts / counts.sum())
    return shares


def score_logits(
    logits: Tensor,
    cohort: Cohort,
    *,
    with_predictions: bool,
    extra_metrics: Mapping[str, ImageMetric] | None = None,
) -> ClassificationScores:
    """Return the metrics of a network's output for `cohort`.

    Args:
        logits: [N, classes], of each bag if the cohort has bags
    """
    labels = torch.from_numpy(cohort.labels[cohort.case_rows])
    classes = logits.shape[1]
    score = compute_classification_metrics(logits, labels)
    if with_predictions and len(cohort) and classes <= MAX_CLASSES:
        score["answers"] = encode_predictions(logits)
    if extra_metrics:
        score["extra"] = compute_extra_metrics(extra_metrics, logits, labels)
    return score


def flatten_metrics(score: ClassificationScores) -> dict[str, object]:
    """Merge an evaluation's built-in and additional metrics into one flat dictionary."""
    flat: dict[str, object] = {key: value for key, value in score.items() if key != "extra"}
    return flat | score.get("extra", {})


def compute_extra_metrics(
    metrics: Mapping[str, ImageMetric], logits: Tensor, labels: Tensor
) -> dict[str, float | None]:
    """Compute each of `metrics` from logits [N, classes] and labels [N].

    A metric that is undefined or not finite is None.
    """
    if not len(labels) or not bool(torch.isfinite(logits).all()):
        return dict.fromkeys(metrics)
    probabilities = torch.softmax(logits.double(), 1).numpy()
    return compute_metrics(metrics, labels.numpy(), probabilities)


def encode_predictions(logits: Tensor) -> ImagePredictions:
    """Encode logits [N, classes] and predicted classes as bytes, for up to MAX_CLASSES classes."""
    return ImagePredictions(
        classes=logits.argmax(1).numpy().astype(np.uint8).tobytes(),
        logits=logits.float().nan_to_num(0.0, 0.0, 0.0).numpy().astype("<f4").tobytes(),
    )


def compute_classification_metrics(logits: Tensor, labels: Tensor) -> ClassificationScores:
    """Return the metrics of logits [N, classes] for true classes `labels` [N] int64."""
    classes = logits.shape[1]
    pairs = labels.numpy() * classes + logits.argmax(1).numpy()
    confusion = np.bincount(pairs, minlength=classes**2).reshape(classes, classes)
    scores = score_confusion(confusion)
    if len(labels):
        logits = logits.double()
        scores["auroc"] = _compute_macro_auroc(logits.numpy(), labels.numpy())
        scores["loss"] = float(torch.nn.functional.cross_entropy(logits, labels))

    def read(key: str) -> float | None:
        value = scores.get(key, math.nan)
        return round(value, 7) if math.isfinite(value) else None

    return ClassificationScores(
        accuracy=read("accuracy"),
        balanced_accuracy=read("balanced_accuracy"),
        precision=read("precision"),
        recall=read("recall"),
        f1=read("f1"),
        auroc=read("auroc"),
        loss=read("loss"),
        confusion=confusion.tolist(),
    )


def _compute_macro_auroc(logits: Floats, labels: Integers) -> float:
    """Return the mean one-vs-rest AUROC of the classes that occur, or NaN if it is undefined."""
    classes = np.bincount(labels).nonzero()[0].tolist()
    if len(classes) < 2 or not np.isfinite(logits).all():
        return math.nan
    odds = compute_log_odds(logits)  # probabilities would tie all nearly certain predictions
    scored = [1] if logits.shape[1] == 2 else classes
    return fmean(compute_auroc(odds[labels == k, k], odds[labels != k, k]) for k in scored)
