"""Test that a detector starts from the backbone of a classifier."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from safetensors.numpy import save_file

from p2pftl.learning.config import ModelSpec
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.tasks.detection.model import BODY_PREFIX, Detector
from p2pftl.learning.tasks.detection.policy import Detection
from p2pftl.learning.tasks.interfaces import DataShape


def test_a_detector_starts_from_the_backbone_of_a_source_task(tmp_path: Path) -> None:
    classifier = build_model(ModelSpec("squeezenet1_1"), 2, 5)
    task = Detection(backbone="squeezenet1_1", channels=8, hidden=16)
    assert task.describe_source_network() == "squeezenet1_1"
    data = DataShape(("clear", "nodule"), 64)
    names = task.list_source_parameters(data, classifier.layout, head=False)
    tensors = classifier.layout.unflatten(classifier.to_vector())
    file = tmp_path / "start.safetensors"
    save_file({name: tensors[name] for name in names}, file)
    detector = Detector(Detection("squeezenet1_1", str(file), channels=8, hidden=16), 2, 1)
    values = detector.layout.unflatten(detector.to_vector())
    assert names
    assert all(np.array_equal(values[BODY_PREFIX + name], tensors[name]) for name in names)
