"""Test adding caveats to the card of a model file."""

from pathlib import Path

import numpy as np
import pytest

from p2pftl.learning.networks.model_file import (
    CARD_FORMAT,
    CAVEAT_BYTES,
    add_caveats,
    read_model_file,
    write_model_file,
)


@pytest.mark.parametrize(("length", "is_rewritten"), [(300, False), (CAVEAT_BYTES, True)])
def test_new_caveat_rewrites_the_tensors_only_if_the_header_is_full(
    tmp_path: Path, length: int, is_rewritten: bool
) -> None:
    file = tmp_path / "north.safetensors"
    tensors = {"weight": np.arange(6, dtype=np.float32), "steps": np.array([7])}
    write_model_file(file, tensors, {"format": CARD_FORMAT, "caveats": ["old"]})
    caveat = 'a "µ" '.ljust(length, "x")
    with file.open("rb") as first_file:
        add_caveats(file, ["old", caveat])
        assert (first_file.read() != file.read_bytes()) == is_rewritten
    card, read = read_model_file(file)
    assert card["caveats"] == ["old", caveat]
    np.testing.assert_equal(read, tensors)
