"""Check the errors of the DICOM data source."""

from collections.abc import Callable

import pytest

from p2pftl.core.errors import DataError
from tests.support.data.ct_file import (
    SECRET,
)


def catch_dicom_error(
    what: Callable[[], object], code: str, capfd: pytest.CaptureFixture[str] | None = None
) -> DataError:
    """`what` must end in DataError `code` that neither shows nor carries anything from the file."""
    with pytest.raises(DataError) as caught:
        what()
    error = caught.value
    assert error.code == code, str(error)
    assert error.__context__ is None
    assert error.__cause__ is None
    shown = f"{error}{error!r}{error.args}" + ("".join(capfd.readouterr()) if capfd else "")
    assert SECRET not in shown
    assert error.where
    return error
