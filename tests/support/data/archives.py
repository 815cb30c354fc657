"""Check the errors of .npz archives, and locate a real archive."""

from collections.abc import Callable

import pytest

from p2pftl.core.errors import DataError
from tests.support.real_data import REAL_DATA

REAL = REAL_DATA / "pneumoniamnist" / "pneumoniamnist.npz"


def catch_archive_error(what: Callable[[], object], code: str) -> DataError:
    with pytest.raises(DataError) as caught:
        what()
    assert caught.value.code == code, str(caught.value)
    assert caught.value.__context__ is None
    assert caught.value.where
    return caught.value
