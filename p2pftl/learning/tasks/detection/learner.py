"""The learner for object detection, with its training objective and score threshold."""

import hashlib
from collections import UserDict, deque
from collections.abc import Mapping
from concurrent.futures import Executor
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
from torch import Tensor

from p2pftl.core.metrics import compute_metrics
from p2pftl.core.params import Vector
from p2pftl.core.utils.progress import track_items
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.boxes import BoxCohort
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import Batch, CurrentData
from p2pftl.learning.networks.precision import autocast_compute
from p2pftl.learning.tasks.box_metrics import (
    Detections,
    compute_detection_metrics,
    match_detections,
)
from p2pftl.learning.tasks.detection.network import CascadeRcnn, detect_boxes
from p2pftl.learning.tasks.network_learner import NetworkLearner
from p2pftl.learning.tasks.network_objective import NetworkObjective
from p2pftl.learning.tasks.scan_metrics import match_scans
from p2pftl.learning.thresholds import Threshold, ThresholdRule
from p2pftl.learning.training_loop import RowIndices, TrainingKey

KnownBoxes = UserDict[bytes, np.ndarray]
"""The detections of one model, by the hash of the image."""


class DetectionObjective(NetworkObjective):
    """The training objective for object detection, where the network computes its own losses."""

    def compute_outputs(self, batch: Batch) -> Tensor:
        detector = self.network.module
        assert isinstance(detector, CascadeRcnn)
        images = self.network.prepare_input(batch.inputs)
        with autocast_compute(self.network.compute):
            features = detector.compute_features(images)
        # The heads use float32, because bfloat16 would round box coordinates to whole pixels.
        return detector.compute_losses(features.float(), batch.targets, images.shape[-1])


class BalancedScanObjective(DetectionObjective):
    """A detection objective in which half of the slices drawn from a whole scan show a lesion.

    Nearly all slices of a scan are empty, so most batches would otherwise have no lesion. An empty
    slice is only ever replaced by a slice of the same scan.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        # For each empty slice: the probability of replacing it, and the slices to choose from.
        self._replacements: dict[int, tuple[float, list[int]]] = {}
        for rows in self.cohort.find_whole_scans():
            boxed = [row for row in rows if self.cohort.labels[row]]
            empty = [row for row in rows if not self.cohort.labels[row]]
            if 0 < len(boxed) < len(empty):
                probability = (1 - len(boxed) / len(empty)) / 2
                self._replacements |= dict.fromkeys(empty, (probability, boxed))

    def prefetch(self, reader: Executor, rows: RowIndices, step: int) -> None:
        super().prefetch(reader, self._replace_empty_slices(rows, step), step)

    def make_batch(self, rows: RowIndices, step: int) -> Batch:
        return super().make_batch(self._replace_empty_slices(rows, step), step)

    def _replace_empty_slices(self, rows: RowIndices, step: int) -> RowIndices:
        seed, twin, round = self.key
        generator = make_generator(seed, "balance", twin, round, step)
        drawn = []
        for row in rows.tolist():
            probability, boxed = self._replacements.get(row, (0.0, []))
            drawn.append(generator.choice(boxed) if generator.random() < probability else row)
        return np.array(drawn)


@dataclass(frozen=True, kw_only=True)
class DetectionLearner(NetworkLearner):
    """Trains and evaluates one twin's object detector, caching the predicted boxes for speed.

    Attributes:
        known: cached detections by model hash, weakly referenced and shared by a process's twins
        recent: strong references that keep this twin's two most recent models in `known`
    """

    known: WeakValueDictionary[bytes, KnownBoxes]
    recent: deque[KnownBoxes] = field(default_factory=lambda: deque(maxlen=2))

    def make_objective(
        self, cohort: BoxCohort, training_config: TrainingConfig, key: TrainingKey
    ) -> DetectionObjective:
        return DetectionObjective(self.cache, self.policy, cohort, training_config, key)

    def make_oversampling_objective(
        self, cohort: BoxCohort, training_config: TrainingConfig, key: TrainingKey
    ) -> DetectionObjective:
        return BalancedScanObjective(self.cache, self.policy, cohort, training_config, key)

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        cohort = self.cohort(split, data)
        if not len(cohort):
            return {}
        found = self.detect(vector, cohort)
        extra = compute_metrics(self.extra_metrics, cohort, found)
        return compute_detection_metrics(found, cohort) | extra

    def detect(self, vector: Vector, cohort: BoxCohort) -> Detections:
        """Return the detections of the model `vector` in each image."""
        known = self.known.setdefault(hashlib.sha256(vector.tobytes()).digest(), UserDict())
        if not any(known is other for other in self.recent):
            self.recent.append(known)
        keys = [hashlib.sha256(image.tobytes()).digest() for image in cohort.pixels]

        def compute() -> Detections:
            self.model.load(vector)
            self.model.freeze()
            for row, key in enumerate(track_items("evaluating images", keys)):
                if key not in known:
                    known[key] = detect_boxes(self.model, cohort.images([row]))
            return [known[key] for key in keys]

        found = self.test_once("boxes", vector, cohort, self.last_round, compute)
        known.update(zip(keys, map(np.array, found), strict=True))
        return [known[key] for key in keys]

    def choose_threshold(self, rule: ThresholdRule, vector: Vector, data: CurrentData) -> Threshold:
        """Choose the score threshold for reporting a box, using the validation patients.

        The threshold is chosen on whole scans if they have enough lesions, else on single images.
        """
        cohort = self.cohort("validation", data)
        detections = self.detect(vector, cohort)
        if scans := match_scans(detections, cohort):
            threshold = rule.choose_for_scans(scans.counts)
            if threshold.rule != "default":
                return threshold
        matches = match_detections(detections, cohort)
        return rule.choose_for_boxes(matches.finding_scores, matches.false_positive_scores)
