"""Test that a model stored as a difference from the initial one is exact and small."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pftl.core.params import ParameterLayout, count_elements, gather_ranges, scatter_ranges
from p2pftl.twin.checkpoint import EMPTY_VECTOR, ModelDelta, TwinState, identify_initial_model

LAYOUT = ParameterLayout(
    ("a", "b", "none", "c"), ((2, 2), (3,), (0,), (5,)), ("weight",) * 4, (0, 0, 1, 1)
)
START = np.arange(LAYOUT.size, dtype=np.float32)
names = st.sets(st.sampled_from(LAYOUT.names))


@given(st.lists(st.tuples(st.booleans(), names, st.floats(-5, 5, width=32)), max_size=5))
def test_model_delta_reconstructs_vector_and_stores_only_changed_tensors(
    steps: list[tuple[bool, set[str], float]],
) -> None:
    model, vector, touched = ModelDelta(START), START, set()
    for puts, chosen, by in steps:
        ranges = LAYOUT.ranges(chosen)
        part = gather_ranges(vector, ranges) + np.float32(by)
        changed = scatter_ranges(vector, ranges, part)
        model = (
            model.replace_ranges(ranges, part) if puts else model.replace_vector(changed, LAYOUT)
        )
        touched |= {name for name, (a, b) in zip(LAYOUT.names, LAYOUT.spans, strict=True)
                    if name in chosen and (puts or (changed[a:b] != START[a:b]).any())}  # fmt: skip
        vector = changed
        assert model.vector.tobytes() == vector.tobytes()
        assert (
            count_elements(model.ranges)
            == len(model.values)
            == count_elements(LAYOUT.ranges(touched))
        )
    assert START.tolist() == list(range(LAYOUT.size))


def test_model_delta_avoids_copy_when_unchanged_or_fully_changed() -> None:
    assert ModelDelta(START).vector is START
    moved = ModelDelta(START).replace_vector(START + 1, LAYOUT)
    assert moved.vector is moved.values


def test_model_delta_preserves_negative_zero() -> None:
    zeros = np.zeros(LAYOUT.size, np.float32)
    assert ModelDelta(zeros).replace_vector(-zeros, LAYOUT).vector.tobytes() == (-zeros).tobytes()


@pytest.mark.parametrize(
    "other", [(START + 1, LAYOUT), (START, ParameterLayout(("x",), ((12,),), ("weight",), (0,)))]
)
def test_initial_model_id_depends_on_weights_and_layout(
    other: tuple[np.ndarray, ParameterLayout],
) -> None:
    assert (
        identify_initial_model(START, LAYOUT)
        == identify_initial_model(START.copy(), LAYOUT)
        != identify_initial_model(*other)
    )


def test_twin_checkpoint_round_trips_optional_scanner_state() -> None:
    kept = {
        "t": -math.inf,
        "told": ("active", 1.0, "pass"),
        "head": "0f",
        "arrived": 3,
    }
    for device_link in (kept, None):
        state = TwinState(1, 0, "o", 0, (), EMPTY_VECTOR, (), 1.0, {}, None, {}, device_link)
        assert TwinState.from_bytes(state.to_bytes()).device_link == device_link
