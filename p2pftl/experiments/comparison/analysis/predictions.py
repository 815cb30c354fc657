"""Collect a run's predictions on the common test set, by image and by patient.

The metrics can be computed with a weight for each patient, which a bootstrap over patients needs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pftl.core.events import PredictionsRecorded

PREDICTION_METRICS = ("accuracy", "balanced_accuracy", "precision", "recall", "f1")
"""Metrics that can be computed from the predictions for single images."""

Integers = npt.NDArray[np.int64]
Floats = npt.NDArray[np.float64]


@dataclass(frozen=True)
class LabelledPredictions:
    """True and predicted classes of K items, which are images or patients.

    Attributes:
        patient_index: patient of each item [K]
        true_classes: true class of each item [K]
        predicted_classes: class that each twin predicts for each item [twins, K]
    """

    patient_index: Integers
    true_classes: Integers
    predicted_classes: Integers
    patient_count: int
    class_count: int

    def compute_metrics(self, weights: Floats | None = None) -> dict[str, Floats]:
        """Return each of PREDICTION_METRICS [resamples], the mean over the twins.

        Args:
            weights: how often each patient counts [resamples, patients]; if not given, once, in
                one resample
        """
        if weights is None:
            weights = np.ones((1, self.patient_count))
        patients, classes = self.patient_count, self.class_count
        present = np.bincount(self.true_classes, minlength=classes) > 0
        sums = {name: np.zeros(len(weights)) for name in PREDICTION_METRICS}
        for predicted in self.predicted_classes:
            # one confusion matrix per patient, flattened
            cells = (self.patient_index * classes + self.true_classes) * classes + predicted
            counts = np.bincount(cells, minlength=patients * classes**2).reshape(patients, -1)
            matrices = (weights @ counts).reshape(len(weights), classes, classes)
            for name, values in compute_confusion_metrics(matrices, present).items():
                sums[name] += values
        return {name: values / len(self.predicted_classes) for name, values in sums.items()}


@dataclass(frozen=True)
class RunPredictions:
    """Predictions of a run's final models on the common test images.

    Attributes:
        by_patient: predictions for every patient whose images are all of one class; the predicted
            class has the highest mean probability over the patient's images
        mixed_patients: number of patients that `by_patient` leaves out
        twin_sites: site of each twin; None for a twin that has the studies of all sites
        own_classes: by row of a twin in `by_image`, the classes that it predicts for the images of
            its own site, one byte each; only where they are not those in `by_image`
    """

    by_image: LabelledPredictions
    by_patient: LabelledPredictions
    mixed_patients: int
    test_set_key: bytes
    patient_sites: tuple[int, ...]
    twin_sites: tuple[int | None, ...]
    own_classes: Mapping[int, bytes] = field(default_factory=dict)

    def compute_own_metrics(self, weights: Floats) -> dict[str, Floats]:
        """Return PREDICTION_METRICS for each twin on patients of its own site, mean over the twins.

        Args:
            weights: how often each patient counts [resamples, patients]
        """
        image_sites = np.array(self.patient_sites)[self.by_image.patient_index]
        by_twin = []
        for row, site in enumerate(self.twin_sites):
            own = np.ones(len(image_sites), bool) if site is None else image_sites == site
            if own.any():
                predicted = self.by_image.predicted_classes[row, own]
                if row in self.own_classes:
                    predicted = np.array(list(self.own_classes[row]))
                images = replace(
                    self.by_image,
                    patient_index=self.by_image.patient_index[own],
                    true_classes=self.by_image.true_classes[own],
                    predicted_classes=predicted[None],
                )
                by_twin.append(images.compute_metrics(weights))
        return {
            name: np.mean([metrics[name] for metrics in by_twin], axis=0)
            for name in PREDICTION_METRICS
        }

    @property
    def has_patient_metrics(self) -> bool:
        """Whether some patient has more than one image, so that the two levels differ."""
        return len(self.by_image.patient_index) > self.by_image.patient_count


def join_predictions(
    data: Mapping[str, Any],
    classes: int,
    recorded: Mapping[str, PredictionsRecorded],
    confusions: Mapping[str, Sequence[Sequence[int]]],
    twins: Sequence[str] = (),
    own_classes: Mapping[str, bytes] | None = None,
) -> RunPredictions | None:
    """Join the recorded predictions of the twins with the patients and labels of the test images.

    None if the last score of a twin has no predictions: the run is from an older version, has too
    many test images, or the twin left before the end.

    Args:
        confusions: confusion matrix of the last score by twin, which the predictions must match
        twins: names of all twins, in the order in which `data` numbers their sites
        own_classes: predicted classes for the images of its own site by twin, where they differ
    """
    patients = np.array(data.get("test_patients", ()), np.int64)
    labels = np.array(data.get("test_labels", ()), np.int64)
    count = len(labels)
    if not confusions or not count or len(patients) != count:
        return None
    if not confusions.keys() <= recorded.keys():
        return None
    predicted, probabilities = [], []
    for name, confusion in confusions.items():
        event = recorded[name]
        if (len(event.classes), len(event.probabilities)) != (count, count * classes):
            return None
        predicted.append(np.frombuffer(event.classes, np.uint8).astype(np.int64))
        probabilities.append(np.frombuffer(event.probabilities, np.uint8).reshape(count, classes))
        cells = np.bincount(labels * classes + predicted[-1], minlength=classes**2).tolist()
        if cells != [cell for row in confusion for cell in row]:
            return None
    by_image = LabelledPredictions(
        patients, labels, np.array(predicted), int(patients.max()) + 1, classes
    )
    by_patient, mixed_patients = _predict_patients(by_image, probabilities)
    test_set_key = patients.tobytes() + labels.tobytes()
    sites = np.zeros(by_image.patient_count, np.int64)
    sites[patients] = data.get("test_sites", 0)
    twin_sites = tuple(twins.index(name) if len(twins) > 1 else None for name in confusions)
    differing = own_classes or {}
    own = {row: differing[name] for row, name in enumerate(confusions) if name in differing}
    return RunPredictions(
        by_image, by_patient, mixed_patients, test_set_key, tuple(sites.tolist()), twin_sites, own
    )


def compute_confusion_metrics(counts: Floats, present: npt.NDArray[np.bool_]) -> dict[str, Floats]:
    """Return PREDICTION_METRICS of confusion matrices, defined as in learning/metrics.py.

    A metric is NaN for a matrix without images.

    Args:
        counts: confusion matrices [resamples, classes, classes]; rows are true classes
        present: whether each class occurs in the test set [classes]. If such a class is missing in
            a resample, it is left out of the mean over the classes instead of counting as 0.
    """
    hits = np.diagonal(counts, axis1=1, axis2=2)
    actual, predicted = counts.sum(2), counts.sum(1)
    missing = present & (actual == 0)
    unused = missing & (predicted == 0)
    recall = _divide_or_zero(hits, actual)
    return {
        "accuracy": _divide_or_nan(hits.sum(1), actual.sum(1)),
        "balanced_accuracy": _average_classes(recall, actual > 0),
        "precision": _average_classes(_divide_or_zero(hits, predicted), ~unused),
        "recall": _average_classes(recall, ~missing),
        "f1": _average_classes(_divide_or_zero(2 * hits, actual + predicted), ~unused),
    }


def _predict_patients(
    images: LabelledPredictions, probabilities: Sequence[npt.NDArray[np.uint8]]
) -> tuple[LabelledPredictions, int]:
    """Predict the class of each patient by the highest mean probability over its images.

    A tie goes to the class that is predicted for more images.

    Args:
        probabilities: for each twin, the class probabilities of each image [images, classes]

    Returns:
        predictions for the patients whose images are all of one class, and the number of others
    """
    # Not `ScoredPredictions.pool_patients`: these probabilities have one byte, so ties occur, and
    # the bootstrap needs the numbers of the patients unchanged.
    lowest_class = np.full(images.patient_count, images.class_count)
    highest_class = np.full(images.patient_count, -1)
    np.minimum.at(lowest_class, images.patient_index, images.true_classes)
    np.maximum.at(highest_class, images.patient_index, images.true_classes)
    patients = np.flatnonzero(lowest_class == highest_class)
    predicted = []
    for image_classes, image_probabilities in zip(
        images.predicted_classes, probabilities, strict=True
    ):
        sums = np.zeros((images.patient_count, images.class_count))
        np.add.at(sums, images.patient_index, image_probabilities.astype(np.float64))
        # too little to matter but in a tie
        np.add.at(sums, (images.patient_index, image_classes), 0.5 / len(image_classes))
        predicted.append(sums.argmax(1)[patients])
    by_patient = LabelledPredictions(
        patients,
        lowest_class[patients],
        np.array(predicted),
        images.patient_count,
        images.class_count,
    )
    return by_patient, int(np.count_nonzero(lowest_class < highest_class))


def _divide_or_zero(part: Floats, whole: Floats) -> Floats:
    return np.asarray(np.divide(part, whole, out=np.zeros(whole.shape), where=whole > 0))


def _divide_or_nan(part: Floats, whole: Floats) -> Floats:
    return np.asarray(np.divide(part, whole, out=np.full(len(whole), np.nan), where=whole > 0))


def _average_classes(values: Floats, counted: npt.NDArray[np.bool_]) -> Floats:
    return _divide_or_nan((values * counted).sum(1), counted.sum(1).astype(np.float64))
