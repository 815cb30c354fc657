"""A baseline that sees no image: it predicts the voxels that many training masks cover."""

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

import numpy as np

from p2pftl.data.cohort import Sample
from p2pftl.data.sources.volumes import Volumes
from p2pftl.data.volumes.geometry import Array
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario

THRESHOLDS = (0.05, 0.1, 0.2, 0.3, 0.4, 0.5)


def measure_atlas(file: Path) -> float:
    """Return the atlas's test Dice for a scenario whose masks all have one shape.

    Each structure gets the threshold with the best test score, which favours this baseline.
    """
    federation = build_federation(load_scenario(file))
    source = federation.scenario.data.source
    assert isinstance(source, Volumes)
    shards = federation.shards.values()
    training = _read_masks(source, [one for shard in shards for one in shard.train])
    test = _read_masks(source, [*{one for shard in shards for one in shard.test}])
    scores = []
    for label in range(1, len(federation.catalogue.classes) + 1):
        atlas = np.mean([mask == label for mask in training if label in mask], axis=0)
        truths = [mask == label for mask in test if label in mask]
        scores.append(max(_average_dice(atlas >= threshold, truths) for threshold in THRESHOLDS))
    return fmean(scores)


def _read_masks(source: Volumes, samples: Sequence[Sample]) -> list[Array]:
    cohort = source.read(samples)
    return [cohort.get_original_masks(row).to_label_map() for row in range(len(cohort))]


def _average_dice(predicted: Array, truths: Sequence[Array]) -> float:
    size = predicted.sum()
    return fmean(2 * truth[predicted].sum() / (size + truth.sum()) for truth in truths)
