"""Check recorded traffic against a rate, without the simulator's own bookkeeping."""

from collections.abc import Sequence

import numpy as np


def assert_within_rate(messages: Sequence[tuple[float, float, int]], rate: float) -> None:
    """Check that no period holds more than `rate` allows. A message is (sent, left, bytes)."""
    sent, left, sizes = np.array(sorted(messages, key=lambda one: one[1])).reshape(-1, 3).T
    for start in set(sent):
        later = sent >= start
        assert (np.cumsum(sizes[later]) / rate <= left[later] - start + 1e-6).all()
