"""Check the errors of .npz archives, and locate a real archive."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pftl.core.errors import DataError

REAL = (
    Path(os.environ.get("P2PFTL_DATA", Path(__file__).parents[4] / "shared" / "data"))
    / "pneumoniamnist"
    / "pneumoniamnist.npz"
)


def catch_archive_error(what: Callable[[], object], code: str) -> DataError:
    with pytest.raises(DataError) as caught:
        what()
    assert caught.value.code == code, str(caught.value)
    assert caught.value.__context__ is None
    assert caught.value.where
    return caught.value
