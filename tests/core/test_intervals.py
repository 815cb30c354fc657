"""Paired differences of estimates."""

from __future__ import annotations

import numpy as np

from p2pftl.core.intervals import average_models, estimate_proportion


def test_paired_difference_between_model_and_its_copies_is_zero() -> None:
    one = estimate_proportion(1.0 * (np.arange(70) % 7 > 1), np.ones(70), np.arange(70) // 3)
    copies = average_models([one] * 6)
    assert one is not None
    assert copies is not None
    assert (copies - one).interval == (0, None, None)
