"""Record a twin's outputs on probe images, to verify a saved model against its run.

No image of a patient takes part. The images belong to the format of the card: other images would
make every saved model fail. This module imports torch only where it computes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.learning.interfaces import Task
from p2pftl.learning.tasks.interfaces import DataShape, TaskPolicy

if TYPE_CHECKING:
    from torch import Tensor

PROBE_COUNT = 3
TOLERANCE = 1e-4  # of the largest output, or absolute below 1: other processors round otherwise
MAX_VALUES = 64  # of an output for one image: a segmentation has thousands
MAX_BOXES = 8
_GOLDEN_RATIO = (1 + math.sqrt(5)) / 2

ScoredPredictions = list[list[float]]
"""For each probe image, some of the network's outputs."""


def draw_probes(policy: TaskPolicy, data: DataShape) -> Tensor:
    """Return the probe images, [PROBE_COUNT, ...] from 0 to 1: a bright spot in noise each."""
    import torch

    from p2pftl.learning.networks.covariates import attach_covariates

    shape = policy.make_example(data).shape[1:]
    generator = np.random.RandomState(0)  # numpy promises to keep this stream, and no other
    axes = np.meshgrid(*(np.linspace(0, 1, side) for side in shape[1:]), indexing="ij", sparse=True)
    images = []
    for number in range(1, PROBE_COUNT + 1):
        distance = sum((axis - generator.uniform(0.25, 0.75)) ** 2 for axis in axes)
        spot = np.exp(-distance / (0.08 * number) ** 2)
        images.append(0.5 * spot + 0.5 * number / PROBE_COUNT * generator.random_sample(shape))
    probes = torch.from_numpy(np.stack(images).astype(np.float32))
    covariates = generator.random_sample((PROBE_COUNT, data.model.covariate_width))
    return attach_covariates(probes, covariates.astype(np.float32))


def record_answers(
    policy: TaskPolicy, data: DataShape, task: Task, vector: Vector
) -> ScoredPredictions | None:
    """Return what a twin's learner answers for the probe images. Runs in the process of the twin.

    Args:
        task: the learner of the twin; its method `compute_outputs` is called

    Returns:
        None if it has no such method, or its answers fail, are random or are not finite.
    """
    import torch

    with torch.random.fork_rng(devices=[]), torch.no_grad():
        try:
            images = draw_probes(policy, data)
            random_state = torch.get_rng_state()
            outputs = task.compute_outputs(vector, images)  # type: ignore[attr-defined]
            answers = select_answers(policy, outputs)
        except Exception:  # code of the user's own must not cost a finished run its models
            return None
        if not torch.equal(random_state, torch.get_rng_state()) or not np.isfinite(answers).all():
            return None
    return [[float(f"{value:.7g}") for value in row] for row in answers]


def measure_difference(
    policy: TaskPolicy, data: DataShape, recorded: ScoredPredictions, outputs: Sequence[Tensor]
) -> float:
    """Return how far outputs for the probe images are from recorded answers; see TOLERANCE.

    Args:
        recorded: from `record_answers`
        outputs: of the network, [PROBE_COUNT, ...] each

    Returns:
        The largest difference, as a share of the largest answer if that is above 1; for boxes see
        `_compare_boxes`. Infinite if the numbers of outputs differ.
    """
    found = np.array(select_answers(policy, outputs))
    if [len(row) for row in recorded] != [len(row) for row in found]:
        return math.inf
    expected = np.array(recorded)
    if policy.is_detector:
        return _compare_boxes(expected, outputs[0].numpy(), data.size)
    return float(np.abs(found - expected).max() / max(1.0, np.abs(expected).max()))


def select_answers(policy: TaskPolicy, outputs: Sequence[Tensor]) -> ScoredPredictions:
    """Return the best boxes of each image, or values from all over each of its outputs."""
    if policy.is_detector:
        return outputs[0][:, :MAX_BOXES].flatten(1).tolist()
    parts = []
    for output in outputs:
        values = output.reshape(len(output), -1).double().numpy()
        if values.shape[1] > MAX_VALUES:  # even steps could meet only the border of a patch
            places = np.arange(MAX_VALUES) * _GOLDEN_RATIO % 1 * values.shape[1]
            values = values[:, places.astype(int)]
        parts.append(values)
    answers: ScoredPredictions = np.concatenate(parts, 1).tolist()
    return answers


def _compare_boxes(recorded: np.ndarray, found: np.ndarray, size: int) -> float:
    """Return the distance within which three quarters of the recorded boxes are found again.

    Not all, and not in order: rounding decides which of two nearly equal boxes is kept. If none
    was recorded, it is the best score that is found.

    Args:
        recorded: [images, MAX_BOXES x 6]
        found: [images, boxes, 6]: left, top, right, bottom, score, class
        size: side of an image in pixels; edges are compared as shares of it
    """
    boxes = recorded.reshape(len(found), -1, 6)
    is_box = boxes[..., 4] > 0  # rows of zeros are padding, which any detector has
    if not is_box.any():
        return float(found[..., 4].max())
    differences = boxes[:, :, None] - found[:, None]
    distances = np.abs(differences / (size, size, size, size, 1, 1)).max(3).min(2)
    return float(np.quantile(distances[is_box], 0.75, method="higher"))
