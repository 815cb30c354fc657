"""Large buffers are used again, but never while something can still read them."""

from typing import Any

import numpy as np
import pytest

from p2pftl.twin.transport.buffer_pool import MIN_POOLED_BYTES, BufferPool


@pytest.mark.parametrize(
    "make_view", [lambda array: array[8:], lambda array: np.frombuffer(array.data, np.float32)[2:]]
)
def test_buffer_pool_reuses_buffer_only_after_last_view_is_released(make_view: Any) -> None:
    pool = BufferPool(capacity=2)
    view = make_view(pool.allocate(MIN_POOLED_BYTES))
    view[0] = 7
    second = pool.allocate(MIN_POOLED_BYTES)
    assert not np.shares_memory(second, view)
    mark = view[:1].tobytes()
    del view
    assert pool.allocate(MIN_POOLED_BYTES + 16)[8 : 8 + len(mark)].tobytes() == mark


def test_buffer_pool_does_not_reuse_too_small_buffer() -> None:
    pool = BufferPool(capacity=2)
    pool.allocate(MIN_POOLED_BYTES)
    assert pool.allocate(2 * MIN_POOLED_BYTES).size == 2 * MIN_POOLED_BYTES
