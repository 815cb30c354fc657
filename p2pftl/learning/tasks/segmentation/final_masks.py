"""Segment each volume only once with a final model."""

import zlib
from collections.abc import Callable, Iterator
from dataclasses import replace

import numpy as np

from p2pftl.data.volumes.cohort import StructureMask, VolumeCohort
from p2pftl.learning.lda.class_statistics import hash_arrays
from p2pftl.learning.result_cache import FinalPredictor


def segment_once(
    network: object,
    cohort: VolumeCohort,
    segment: Callable[[VolumeCohort], Iterator[StructureMask]],
) -> Iterator[StructureMask]:
    """Yield the mask [D, H, W] of each volume, reusing those that a final model has predicted.

    Args:
        segment: yields the masks that `network` predicts for the `volumes` of a cohort
    """
    if not isinstance(network, FinalPredictor):
        yield from segment(cohort)
        return
    keys = [("mask", network.model, hash_arrays(volume)) for volume in cohort.volumes]
    stored = [network.results.get(key) for key in keys]
    missing = [cohort.volumes[row] for row, content in enumerate(stored) if content is None]
    computed = segment(replace(cohort, volumes=missing))
    for volume, key, content in zip(cohort.volumes, keys, stored, strict=True):
        if content is None:
            mask = next(computed)
            network.results.put(key, zlib.compress(mask.tobytes(), 1))
            yield mask
        else:
            yield np.frombuffer(zlib.decompress(content), np.uint8).reshape(volume.shape).copy()
