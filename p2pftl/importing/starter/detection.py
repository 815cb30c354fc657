"""Choose the classes, the input size and the length of training of a starter's detector."""

import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from p2pftl.core import codes
from p2pftl.data.boxes import ANCHOR_QUANTILES, CROP_PER_ANCHOR, MAX_CROP_SHARE
from p2pftl.data.cohort import Sample
from p2pftl.data.dicom.voc_files import read_slice_annotations
from p2pftl.data.files import natural_sort_key
from p2pftl.importing.imported_data import ImportedData
from p2pftl.importing.starter.sites import MAX_TWINS

MIN_BOX_PATIENTS = 5  # a category with fewer patients cannot be both learnt and tested
AMPLE_BOX_SIDE = 16  # pixels that the smaller boxes should still span after downscaling
MIN_DETECTOR_SIZE = 96  # pixels; images are not downscaled further, even for large boxes
# Training inputs per round for a typical detection twin, if the data allow.
MIN_CROPS = 800
MIN_WHOLE_IMAGES = 400
FULL_BATCH_IMAGES = 400  # a detector with fewer images gets smaller batches
SLICES_PER_LESION = 3  # typical of a lung nodule
MIN_ROUNDS = 8
MAX_ROUNDS = 20
WHOLE_IMAGES_PER_TWIN = 3000  # training inputs of a typical twin in a run, for large findings
TRAINING_SHARE = 0.7  # roughly the share of the images that is not held out


@dataclass(frozen=True)
class DetectorSchedule:
    """The number of rounds, the length of a round and the batch size of a detector.

    `round_length` is an entry of the section `training`, such as "epochs: 2".
    """

    rounds: int
    round_length: str
    batch: int


def choose_classes_and_size(data: ImportedData, given: Sequence[str]) -> ImportedData:
    """Add the keys `classes` and `size` to pictures with boxes.

    Args:
        given: the user's classes. Without any, the categories that enough patients have are used.
    """
    sides = _measure_boxes(data)
    owners = {
        (row.get("patient") or row.get("split_group") or row["file"], box.category)
        for row in data.rows
        for box in data.boxes[row["file"]].boxes
        if not box.is_ignored
    }
    patients = Counter(name for _, name in owners)
    frequent = [name for name in sides if patients[name] >= MIN_BOX_PATIENTS]
    classes = [*given] or sorted(frequent or sides, key=natural_sort_key)
    if not given and (rare := len(sides) - len(classes)):
        problem = (
            f"{rare} of {len(sides)} categories left out: fewer than {MIN_BOX_PATIENTS} patients"
            " have them; --classes names those to use"
        )
        data = data.add_note(codes.INVALID_LABEL, problem)
    # Downscale only so far that 80 % of each class's boxes still span AMPLE_BOX_SIDE pixels.
    small_side = min(float(np.quantile(sides.get(name, 1), 0.2)) for name in classes)
    native = float(np.median([max(image.size) for image in data.boxes.values() if image.size]))
    size = np.clip(min(native, max(MIN_DETECTOR_SIZE, AMPLE_BOX_SIDE / small_side)), 64, 1024)
    return replace(data, keys={"classes": classes, "size": 32 * math.ceil(size / 32), **data.keys})


def choose_schedule(data: ImportedData, origins: Sequence[Sample]) -> DetectorSchedule:
    """Choose the length of a detector's training from the number of images and the box sizes."""
    images = len(origins)
    # In whole scans, training draws about one empty slice for each with a box.
    if data.use == "volume_boxes":
        lesions = sum(len(row["lesions"].split(";")) for row in data.rows if row["lesions"])
        images = 2 * SLICES_PER_LESION * lesions or 1
    elif not data.boxes:
        images = 2 * len(read_slice_annotations(str(data.keys["boxes"]), str(data.path))) or 1
    sizes = Counter((one.site, one.scanner) for one in origins)
    # The mean model advances about as far as a typical twin, not as far as all of them together.
    typical = images / MAX_TWINS
    if len(sizes) > 1:
        typical = sum(n * n for n in sizes.values()) * images / len(origins) ** 2
    batch = 12 if images >= FULL_BATCH_IMAGES else 4
    classes = data.keys.get("classes", ())
    sides = [own for name, own in _measure_boxes(data).items() if name in classes]
    large_side = max((float(np.quantile(own, ANCHOR_QUANTILES[1])) for own in sides), default=0)
    has_large_boxes = CROP_PER_ANCHOR * large_side > MAX_CROP_SHARE
    wanted_inputs = MIN_WHOLE_IMAGES if has_large_boxes else MIN_CROPS
    epochs = math.ceil(min(wanted_inputs, images) / typical)
    inputs_per_round = epochs * typical * TRAINING_SHARE
    if not data.boxes:  # an epoch would also count all empty slices
        return DetectorSchedule(MAX_ROUNDS, f"steps: {math.ceil(inputs_per_round / batch)}", batch)
    rounds = MAX_ROUNDS
    if has_large_boxes:
        # Whole images cost several times as much as crops, and large findings need fewer steps.
        needed = math.ceil(WHOLE_IMAGES_PER_TWIN / inputs_per_round)
        rounds = min(max(needed, MIN_ROUNDS), MAX_ROUNDS)
    return DetectorSchedule(rounds, f"epochs: {epochs}", batch)


def _measure_boxes(data: ImportedData) -> dict[str, list[float]]:
    """Return the sizes of each category's boxes, as the root of their share of the image."""
    sides = defaultdict(list)
    for image in data.boxes.values():
        for category, (left, top, right, bottom), is_ignored in image.boxes:
            if image.size and not is_ignored:
                share = (right - left) * (bottom - top) / math.prod(image.size)
                sides[category].append(math.sqrt(share))
    return sides
