"""Images with bounding boxes around findings, for detection."""

from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from p2pftl.data.cohort import Cohort
from p2pftl.data.series_boxes import SlicePlacement

Boxes = npt.NDArray[np.float32]
Kinds = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]

# The sizes of the boxes decide whether a detector learns from crops or from whole images.
ANCHOR_QUANTILES = (0.2, 0.97)
CROP_PER_ANCHOR = 2.5  # side of a crop, in sides of the largest anchor
MAX_CROP_SHARE = 0.5  # of the image's side; larger crops are replaced by the whole image

MIN_SCAN_SLICES = 10
MIN_SCAN_COVERAGE = 0.8  # share of the positions from the first to the last slice that are present


@dataclass(frozen=True)
class BoxCohort(Cohort):
    """A cohort with bounding boxes.

    Attributes:
        labels: [N] int64, lowest class of the boxes in the image, 0 without boxes
        boxes: N arrays [k, 4] float32: left, top, right, bottom in pixels, counted from the edge of
            the image
        kinds: N arrays [k] int64: class of each box, from 1 (0 is the background)
        ignored: N arrays [m, 5] float32, or empty: edges and class of the regions that count
            neither as findings nor as background
        spacings: pixel size of each image in mm, or empty if unknown
        placements: position of each image in its CT series or None, or empty without series
    """

    boxes: tuple[Boxes, ...] = ()
    kinds: tuple[Kinds, ...] = ()
    ignored: tuple[Boxes, ...] = ()
    spacings: tuple[float, ...] = ()
    placements: tuple[SlicePlacement | None, ...] = ()

    def __post_init__(self) -> None:
        assert len(self.boxes) == len(self.kinds) == len(self.labels), "one list of boxes per image"

    def get_ignored(self, row: int) -> Boxes:
        """Return the boxes [m, 5] that mark the regions of an image to ignore in detection."""
        return self.ignored[row] if self.ignored else np.empty((0, 5), np.float32)

    def find_whole_scans(self) -> list[list[int]]:
        """Return the rows of each series that is a whole scan, not a selection of slices.

        A whole scan has at least MIN_SCAN_SLICES slices, few gaps, and a slice without a box.
        """
        series: dict[bytes, dict[int, float]] = {}
        for row, placement in enumerate(self.placements):
            if placement:
                series.setdefault(placement.series, {})[row] = placement.position
        scans = []
        for positions in series.values():
            steps = np.diff(np.unique([*positions.values()]))
            if len(steps) + 1 < MIN_SCAN_SLICES or self.labels[[*positions]].all():
                continue
            if np.median(steps) >= MIN_SCAN_COVERAGE * steps.mean():
                scans.append([*positions])
        return scans

    def select(self, rows: Sequence[int] | npt.NDArray[np.int64]) -> Self:
        keys = ("boxes", "kinds", "ignored", "spacings", "placements")
        parts = {key: vars(self)[key] for key in keys}
        chosen: dict[str, Any] = {
            key: part and tuple(part[row] for row in rows) for key, part in parts.items()
        }
        plain = Cohort(**{item.name: vars(self)[item.name] for item in fields(Cohort)})
        return replace(self, **vars(plain.select(rows)), **chosen)

    def without_pixels(self) -> Self:
        """Return a copy without pixels, keeping the ground truth for scoring detections."""
        return replace(self, pixels=np.empty((len(self), 0, 0), np.uint8))


def concatenate_box_annotations(cohorts: Sequence[BoxCohort]) -> BoxCohort:
    """Concatenate the labels and boxes of one or more cohorts, dropping the pixels."""
    labels = np.concatenate([one.labels for one in cohorts])
    spacings = tuple(spacing for one in cohorts for spacing in one.spacings)
    placements = tuple(placement for one in cohorts for placement in one.placements)
    return BoxCohort(
        np.empty((len(labels), 0, 0), np.uint8),
        labels,
        cohorts[0].unit,
        boxes=tuple(boxes for one in cohorts for boxes in one.boxes),
        kinds=tuple(kinds for one in cohorts for kinds in one.kinds),
        ignored=tuple(one.get_ignored(row) for one in cohorts for row in range(len(one))),
        spacings=spacings if len(spacings) == len(labels) else (),
        placements=placements if len(placements) == len(labels) else (),
    )


def find_bounding_slices(mask: Mask, min_size: float) -> tuple[tuple[slice, ...], ...]:
    """Return the bounding slices of each connected component of `mask`.

    Args:
        mask: array with any number of axes; diagonal neighbours are connected
        min_size: smallest component to return, in elements
    """
    from scipy import ndimage  # imported here, as list_samples() does not need it

    components, _ = ndimage.label(mask, np.ones((3,) * mask.ndim, np.int64))
    sizes = np.bincount(components.ravel())
    return tuple(
        bounds
        for number, bounds in enumerate(ndimage.find_objects(components), 1)
        if sizes[number] >= min_size
    )


def convert_slices_to_boxes(
    bounds: Sequence[tuple[slice, ...]], scale: tuple[float, float] = (1.0, 1.0)
) -> Boxes:
    """Convert bounding slices to boxes [k, 4].

    Args:
        bounds: slices of each component: rows first, columns last; axes between them are ignored
        scale: scale factors for x and y
    """
    x_scale, y_scale = scale
    boxes = [
        (columns.start * x_scale, rows.start * y_scale, columns.stop * x_scale, rows.stop * y_scale)
        for rows, *_, columns in bounds
    ]
    return np.array(boxes, np.float32).reshape(-1, 4)


def measure_diameters(boxes: Boxes) -> npt.NDArray[np.float64]:
    """Return the diameter of each box [k, 4] as the mean of its width and height.

    This is how the size of a nodule is reported.
    """
    return np.asarray((boxes[:, 2:4] - boxes[:, :2]).mean(1), np.float64)


def label_images(kinds: Sequence[Kinds]) -> npt.NDArray[np.int64]:
    """Return the label of each image: the lowest class of its boxes, 0 without boxes."""
    return np.array([int(k.min()) if len(k) else 0 for k in kinds], np.int64)


def draw_box_frames(
    image: npt.NDArray[np.float32], layers: Sequence[tuple[Boxes, tuple[int, int, int]]]
) -> npt.NDArray[np.uint8]:
    """Draw the one-pixel outlines of boxes on an image.

    Args:
        image: [n, n] or [n, n, 3] in [0, 1]
        layers: boxes and their colour, drawn one over the other

    Returns:
        RGB image [n, n, 3]
    """
    levels = np.rint(image * 255).astype(np.uint8)
    rgb = levels if levels.ndim == 3 else np.dstack([levels] * 3)
    last_pixel = np.array((rgb.shape[1], rgb.shape[0]) * 2) - 1
    for boxes, colour in layers:
        frames = np.clip(np.rint(boxes).astype(int) - (0, 0, 1, 1), 0, last_pixel)
        for left, top, right, bottom in frames.tolist():
            rgb[[top, bottom], left : right + 1] = colour
            rgb[top : bottom + 1, [left, right]] = colour
    return rgb
