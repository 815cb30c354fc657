"""Download series from the public bucket of the NCI Imaging Data Commons, with idc-index."""

import logging
from functools import cache
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from studies.lidc.series import Series

_FIX = "check the connection, HTTPS_PROXY and the free disk space; the same command continues"


def download_series(series: Series, folder: Path) -> None:
    """Download the files of a series into an empty folder.

    Raises:
        UsageError: if the disk is full; E301 if the bucket is out of reach, or files are missing
    """
    from idc_index import IDCClientInsufficientDiskSpaceError

    try:
        _connect().download_dicom_series(
            series.uid, str(folder), show_progress_bar=False, dirTemplate=None
        )
    except IDCClientInsufficientDiskSpaceError:
        problem = f"there is no room for a series of {series.megabytes:.0f} MB"
        fix = "free some space; the same command continues"
        raise UsageError(codes.DISK_FULL, problem, where=str(folder.parent), fix=fix) from None
    # idc-index only logs a failure. A file gets its suffix when it is complete.
    if (found := len(list(folder.glob("*.dcm")))) < series.files:
        problem = f"only {found} of {series.files} files were downloaded"
        raise UsageError(codes.DATA_NOT_FOUND, problem, where=series.patient, fix=_FIX)


def check_connection(address: str) -> None:
    """Raise E301 unless a server answers, since idc-index would go on trying in silence."""
    try:
        urlopen(Request(address, method="HEAD"), timeout=20).close()
    except HTTPError as answer:  # any status shows that the server is there
        answer.close()
    except OSError, HTTPException:
        problem = "the Imaging Data Commons cannot be reached"
        fix = "connect to the internet or set HTTPS_PROXY; the same command continues"
        raise UsageError(codes.DATA_NOT_FOUND, problem, where=address, fix=fix) from None


@cache
def _connect() -> Any:
    from idc_index.index import IDCClient, aws_endpoint_url

    logging.getLogger("idc_index").setLevel(logging.CRITICAL)  # else a line for each failed file
    check_connection(aws_endpoint_url)
    return IDCClient()
