"""Save and restore the global random number generators, which belong to the user's code."""

import random  # noqa: TID251 (the user's code draws from it)
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np


@contextmanager
def preserve_random_states() -> Iterator[None]:
    """Restore the generators of Python, NumPy and torch's CPU after the `with` block."""
    torch = sys.modules.get("torch")  # it has no state before its slow import
    torch_state = torch.get_rng_state() if torch else None
    numpy_state = np.random.get_state()
    python_state = random.getstate()
    try:
        yield
    finally:
        if torch:
            torch.set_rng_state(torch_state)
        np.random.set_state(numpy_state)
        random.setstate(python_state)
