"""Sample training crops for a detector, since small findings are sparse in whole images."""

import math

import numpy as np
import torch
from torch import Tensor
from torchvision.transforms.v2.functional import resized_crop

from p2pftl.data.boxes import BoxCohort, Boxes
from p2pftl.learning.tasks.detection.network import Target
from p2pftl.learning.tasks.interfaces import Batch, RowIndices

MAX_LOG_ZOOM = 0.2
MAX_OFFSET = 0.3  # fraction of the side of a crop
MAX_WHOLE_OFFSET = 0.08  # fraction of the side of a whole image


def sample_crops(
    cohort: BoxCohort, rows: RowIndices, side: int, flip: bool, generator: np.random.Generator
) -> Batch:
    """Return a zoomed crop of each image, [B, C, side, side], and a `Target` for each.

    Half of the crops are at a finding, a quarter where any image of the batch has one, and a
    quarter anywhere. Images outside `rows` have no influence, which DP-SGD relies on.

    Args:
        flip: mirror left to right at random; also upside down, unless the crops are whole images
    """
    size = cohort.pixels.shape[-1]
    crops = []
    usual_places = np.concatenate([cohort.boxes[row] for row in rows])
    for row in rows.tolist():
        span = round(side * math.exp(generator.uniform(-MAX_LOG_ZOOM, MAX_LOG_ZOOM)))
        if side < size:
            span = min(span, size)
            centre = _draw_centre(cohort.boxes[row], usual_places, size, span, generator)
            corner = (centre - span / 2).clip(0, size - span)
        else:
            corner = (size - span) / 2 + generator.uniform(-1, 1, 2) * MAX_WHOLE_OFFSET * size
        mirrored = (generator.random(2) < 0.5) & (flip, flip and side < size)
        axes = np.flatnonzero(mirrored).tolist()
        crops.append(_cut_crop(cohort, row, corner.astype(int).tolist(), span, side, axes))
    images, targets = zip(*crops, strict=True)
    return Batch(torch.stack(images), list(targets))


def _draw_centre(
    own: Boxes, others: Boxes, size: int, span: int, generator: np.random.Generator
) -> np.ndarray:
    choice = generator.random()
    guides = own if choice < 0.5 and len(own) else others
    if choice >= 0.75 or not len(guides):
        return generator.uniform(0, size, 2)
    centre: np.ndarray = generator.choice(guides).reshape(2, 2).mean(0)
    return np.asarray(centre + generator.uniform(-MAX_OFFSET, MAX_OFFSET, 2) * span)


def _cut_crop(
    cohort: BoxCohort, row: int, corner: list[int], span: int, side: int, mirrored: list[int]
) -> tuple[Tensor, Target]:
    """Crop a square of `span` pixels with its boxes, ignoring boxes that lie mostly outside."""
    image = torch.from_numpy(cohort.images([row])[0])
    image = resized_crop(image, corner[1], corner[0], span, span, [side, side], antialias=False)
    # Map the boxes and the ignored regions to the crop's coordinates.
    regions = cohort.get_ignored(row)[:, :4]
    whole = (np.concatenate((cohort.boxes[row], regions)) - corner * 2) * side / span
    for axis in mirrored:
        image = image.flip(2 - axis)
        whole[:, [axis, axis + 2]] = side - whole[:, [axis + 2, axis]]
    boxes = whole.clip(0, side).astype(np.float32)
    visible, area = ((part[:, 2:] - part[:, :2]).prod(1) for part in (boxes, whole))
    labels = np.concatenate((cohort.kinds[row], np.zeros(len(regions), np.int64)))
    kept = (labels > 0) & (visible >= area / 2)
    target = {"boxes": boxes[kept], "labels": labels[kept], "ignored": boxes[~kept & (visible > 0)]}
    return image, {key: torch.from_numpy(values) for key, values in target.items()}
