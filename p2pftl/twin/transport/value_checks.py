"""Reject invalid model values: not finite, huge, or a negative variance."""

from functools import lru_cache

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.params import ParameterLayout, Ranges, Vector, gather_ranges
from p2pftl.twin.interfaces import DecodedPayload

MAX_VALUE = 1e12
"""Upper limit for the magnitude of a value: squares of such values do not overflow float32."""
CHECK_CHUNK = 65_536  # elements per chunk, small enough to stay in the CPU cache for min and max


def check_magnitudes(vector: Vector) -> None:
    """Check that all values are finite and at most `MAX_VALUE` in magnitude.

    Raises:
        MessageError: E415 not finite, E416 beyond MAX_VALUE
    """
    for start in range(0, len(vector), CHECK_CHUNK):
        chunk = vector[start : start + CHECK_CHUNK]
        if not (chunk.min() >= -MAX_VALUE and chunk.max() <= MAX_VALUE):  # NaN fails, too
            if not np.isfinite(vector).all():
                raise MessageError(
                    codes.NON_FINITE_VALUES, "the payload contains NaN or infinite values"
                )
            raise MessageError(
                codes.VALUES_TOO_LARGE,
                f"the payload contains a value of magnitude above {MAX_VALUE:g}",
            )


def check_variances(payload: DecodedPayload, layout: ParameterLayout, ranges: Ranges) -> None:
    """Check that no running variance of a normalisation layer in the payload is negative.

    Raises:
        MessageError: E424 if one is below zero
    """
    where = _find_variances(layout, ranges)
    if len(where) and len(payload.values) and payload.values[where].min() < 0:
        raise MessageError(codes.NEGATIVE_VARIANCE, "the model has a running variance below zero")


def clip_variances(vector: Vector, layout: ParameterLayout, ranges: Ranges) -> Vector:
    """Return the parameters with any negative running variance of a norm layer set to zero.

    A merge that adds differences, as in clustered FL, can produce negative variances. They would
    make the model's predictions NaN, and other twins would treat this twin as an attacker.
    """
    where = _find_variances(layout, ranges)
    negative = where[vector[where] < 0]
    if len(negative):
        vector = vector.copy()
        vector[negative] = 0.0
    return vector


@lru_cache(maxsize=16)
def _find_variances(layout: ParameterLayout, ranges: Ranges) -> npt.NDArray[np.intp]:
    """Return the positions of running variances among the elements `ranges`."""
    is_variance = np.zeros(layout.size, np.bool_)
    for name, kind, (start, stop) in zip(layout.names, layout.kinds, layout.spans, strict=True):
        is_variance[start:stop] = kind == "statistic" and name.endswith("running_var")
    return np.flatnonzero(gather_ranges(is_variance, ranges))
