"""Detect out-of-distribution images by their distance from a twin's training features.

The distance is the Mahalanobis distance with a diagonal covariance, scaled to a root mean square
(after Lee et al. 2018, https://arxiv.org/abs/1807.03888). For example, an image whose two features
lie 1 and 7 standard deviations from the training mean has the distance sqrt((1 + 49) / 2) = 5. The
limit for flagging an image comes from held-out training patients.

Model files get shared, so they store only that limit and each feature's mean and standard deviation
over many patients.

A segmentation network sees only patches, so the features of a volume are its intensity histogram
(Vasiliuk et al. 2023, "Limitations of out-of-distribution detection in 3D medical image
segmentation").
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from p2pftl.core.params import Vector
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.volumes.cohort import Volume, VolumeCohort
from p2pftl.learning.interfaces import CurrentData, Task
from p2pftl.learning.tasks.extended import ExtendedLearner

MIN_PATIENTS = 10
MAX_IMAGES = 256  # more would cost time, and hardly change a mean
MAX_FEATURES = 8192  # more would bloat the card
FOLDS = 5
BINS = 32
STRAY_SHARE = 0.005  # fraction of tissue cropped per side, so that a cable cannot widen the box
SHRINKAGE = 0.1  # shrinks variances towards their mean; a feature may not vary in a small sample
LIMIT_DEVIATIONS = 3.0  # standard deviations above the mean log distance of held-out patients

Floats = npt.NDArray[np.float64]
Integers = npt.NDArray[np.int64]


def compute_ood_reference(
    min_patients: int, round: int, task: Task, vector: Vector, data: CurrentData
) -> dict[str, object] | None:
    """Compute a twin's reference statistics for out-of-distribution detection.

    This runs in the twin's process.

    Args:
        min_patients: the site's own limit; MIN_PATIENTS holds in any case

    Returns:
        None if there are too few patients, or the task or its network gives no embeddings.
    """
    import torch

    from p2pftl.learning.tasks.network_learner import NetworkLearner

    if isinstance(task, ExtendedLearner):
        vector = task.split_vector(vector)[0]
        task = task.base
    if not isinstance(task, NetworkLearner):
        return None
    cohort = task.cohort("train", data)
    patients = cohort.get_patients()
    # Simulated arrivals name no patients; a twin that receives real studies starts without any.
    first = task.cohorts["train"]
    known = (patients, first.get_patients() if len(first) else patients)
    if min(len(np.unique(each)) for each in known) < max(min_patients, MIN_PATIENTS):
        return None
    rows = _choose_rows(patients, max(MAX_IMAGES, min_patients))
    if isinstance(cohort, VolumeCohort):
        features = [compute_histogram(cohort.volumes[row], cohort.window) for row in rows]
        return fit_ood_reference(np.stack(features), patients[rows])
    sample = cohort.select(rows)
    with torch.random.fork_rng(devices=[]):
        try:
            embeddings = task.embed_images(vector, sample, round)
        except Exception:  # an error in user code must not keep a finished run from saving
            return None
    return fit_ood_reference(embeddings, patients[rows])


def compute_histogram(volume: Volume, window: tuple[float, float]) -> Floats:
    """Return the square root of a volume's normalised HU histogram within a CT window, [BINS].

    Args:
        volume: [D, H, W] in HU; values beyond the window count for its ends, as for the network
        window: centre and width, HU
    """
    limits = window[0] - window[1] / 2, window[0] + window[1] / 2
    volume = _crop_to_body(volume, limits[0])  # some sources keep the air around the patient
    counts = sum(np.histogram(plane.clip(*limits), BINS, limits)[0] for plane in volume)
    # Without the root, the variance of air would hide that of all tissues.
    return np.asarray(np.sqrt(counts / volume.size))


def _crop_to_body(volume: Volume, floor: float) -> Volume:
    """Crop a volume to the bounding box of the voxels above `floor` HU, ignoring stray ones."""
    is_tissue = volume > floor
    box = []
    for axes in ((1, 2), (0, 2), (0, 1)):
        total = is_tissue.sum(axes).cumsum()
        first, last = np.searchsorted(total, total[-1] * np.array([STRAY_SHARE, 1 - STRAY_SHARE]))
        box.append(slice(first, last + 1))
    return volume[tuple(box)]


def fit_ood_reference(embeddings: Floats, patients: Integers) -> dict[str, object] | None:
    """Return each feature's `mean` and `std`, and the distance `limit` for flagging an image.

    The limit is found by cross-validation by patient: images of one patient are alike.

    Args:
        embeddings: [N, features]
        patients: [N], at least FOLDS different ones

    Returns:
        None if the embeddings have another shape, too many features, or are constant or not finite.
    """
    if embeddings.ndim != 2 or len(embeddings) != len(patients):
        return None
    folds = np.unique(patients, return_inverse=True)[1] % FOLDS
    distances = np.empty(len(patients))
    with np.errstate(all="ignore"):
        for is_held in (folds == fold for fold in range(FOLDS)):
            others = _compute_moments(embeddings[~is_held], patients[~is_held])
            distances[is_held] = measure_distances(others, embeddings[is_held])
        limit = np.exp(np.log(distances).mean() + LIMIT_DEVIATIONS * np.log(distances).std())
    if not np.isfinite(limit) or embeddings.shape[1] > MAX_FEATURES:
        return None
    moments = _compute_moments(embeddings, patients)
    rounded = {key: [float(f"{value:.6g}") for value in moments[key]] for key in moments}
    return {**rounded, "limit": float(f"{limit:.6g}")}


def measure_distances(reference: Mapping[str, Any], embeddings: Floats) -> Floats:
    """Return the root mean square [N] of the standardised embeddings [N, features]."""
    scores = (embeddings - reference["mean"]) / reference["std"]
    return np.asarray(np.sqrt(np.square(scores).mean(1)))


def _compute_moments(embeddings: Floats, patients: Integers) -> dict[str, Floats]:
    """Return each feature's mean and shrunk standard deviation, weighting patients equally."""
    weights = 1 / np.bincount(patients)[patients]
    mean = np.average(embeddings, 0, weights)
    variance = np.average(np.square(embeddings - mean), 0, weights)
    return {"mean": mean, "std": np.sqrt((1 - SHRINKAGE) * variance + SHRINKAGE * variance.mean())}


def _choose_rows(patients: Integers, count: int) -> Integers:
    """Sample up to `count` rows, taking one from every patient before any second one."""
    rows = make_generator(0, "familiarity").permutation(len(patients))
    first = np.sort(np.unique(patients[rows], return_index=True)[1])
    return np.sort(np.concatenate((rows[first], np.delete(rows, first)))[:count])
