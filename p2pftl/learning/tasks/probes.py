"""Record a twin's outputs on probe images, to verify a saved model against its run.

The probes are synthetic and contain no patient data. They are part of the model card's format:
changing them would make every saved model fail its check. This module imports torch lazily.
"""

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
TOLERANCE = 1e-4  # allows for rounding on other processors; see `measure_output_difference`
MAX_VALUES = 64  # values recorded per output and image; a segmentation has thousands
MAX_BOXES = 8
_GOLDEN_RATIO = (1 + math.sqrt(5)) / 2

ScoredPredictions = list[list[float]]
"""For each probe image, some of the network's outputs."""


def make_probe_images(policy: TaskPolicy, data: DataShape) -> Tensor:
    """Return fixed synthetic test images [PROBE_COUNT, ...], each a bright spot in noise."""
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


def record_probe_predictions(
    policy: TaskPolicy, data: DataShape, task: Task, vector: Vector
) -> ScoredPredictions | None:
    """Return a twin's predictions for fixed synthetic images. Runs in the twin's process.

    Args:
        task: the learner of the twin; its method `compute_outputs` is called

    Returns:
        None if the learner lacks that method, or if its predictions fail, are random or are not
        finite.
    """
    import torch

    with torch.random.fork_rng(devices=[]), torch.no_grad():
        try:
            images = make_probe_images(policy, data)
            random_state = torch.get_rng_state()
            outputs = task.compute_outputs(vector, images)  # type: ignore[attr-defined]
            predictions = summarize_probe_outputs(policy, outputs)
        except Exception:  # an error in user code must not keep a finished run from saving
            return None
        if (
            not torch.equal(random_state, torch.get_rng_state())
            or not np.isfinite(predictions).all()
        ):
            return None
    return [[float(f"{value:.7g}") for value in row] for row in predictions]


def measure_output_difference(
    policy: TaskPolicy, data: DataShape, recorded: ScoredPredictions, outputs: Sequence[Tensor]
) -> float:
    """Return how much the outputs for the synthetic test images differ from the recorded ones.

    Args:
        recorded: from `record_probe_predictions`
        outputs: of the network, [PROBE_COUNT, ...] each

    Returns:
        The largest difference, divided by the largest recorded magnitude if that is above 1. For
        boxes, see `_compare_boxes`. The result is infinite if the numbers of outputs differ.
    """
    found = np.array(summarize_probe_outputs(policy, outputs))
    if [len(row) for row in recorded] != [len(row) for row in found]:
        return math.inf
    expected = np.array(recorded)
    if policy.is_detector:
        return _compare_boxes(expected, outputs[0].numpy(), data.size)
    return float(np.abs(found - expected).max() / max(1.0, np.abs(expected).max()))


def summarize_probe_outputs(policy: TaskPolicy, outputs: Sequence[Tensor]) -> ScoredPredictions:
    """Reduce the outputs for each synthetic test image to a few values for later comparison."""
    if policy.is_detector:
        return outputs[0][:, :MAX_BOXES].flatten(1).tolist()
    parts = []
    for output in outputs:
        values = output.reshape(len(output), -1).double().numpy()
        if values.shape[1] > MAX_VALUES:  # even steps could meet only the border of a patch
            places = np.arange(MAX_VALUES) * _GOLDEN_RATIO % 1 * values.shape[1]
            values = values[:, places.astype(int)]
        parts.append(values)
    predictions: ScoredPredictions = np.concatenate(parts, 1).tolist()
    return predictions


def _compare_boxes(recorded: np.ndarray, found: np.ndarray, size: int) -> float:
    """Return the 75th percentile of the distances from recorded boxes to their nearest match.

    Not all boxes need to match, because rounding decides which of two nearly equal boxes is kept.
    If no box was recorded, the result is the highest score found.

    Args:
        recorded: [images, MAX_BOXES x 6]
        found: [images, boxes, 6]: left, top, right, bottom, score, class
        size: side of an image in pixels. Coordinates are compared as fractions of it.
    """
    boxes = recorded.reshape(len(found), -1, 6)
    is_box = boxes[..., 4] > 0  # rows of zeros are padding, which any detector has
    if not is_box.any():
        return float(found[..., 4].max())
    differences = boxes[:, :, None] - found[:, None]
    distances = np.abs(differences / (size, size, size, size, 1, 1)).max(3).min(2)
    return float(np.quantile(distances[is_box], 0.75, method="higher"))
