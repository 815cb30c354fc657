"""Query a DICOMweb archive by QIDO-RS, and fetch its series by WADO-RS."""

from __future__ import annotations

import logging
import re
import ssl
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from io import BytesIO
from pathlib import Path

import requests
from dicomweb_client import DICOMwebClient
from pydicom.dataset import Dataset, FileDataset

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, UsageError
from p2pftl.data.dicom.elements import get_tag
from p2pftl.hospital.pacs.answers.link import CONNECT_TIMEOUT_S
from p2pftl.hospital.pacs.pull.archive import (
    MAX_MATCHES,
    PATIENCE_S,
    FoundSeries,
    Level,
    Match,
    RequestFailed,
)
from p2pftl.hospital.pacs.settings import ArchiveSettings
from p2pftl.twin.security.key_files import check_permissions

_MORE_RESULTS = re.compile(r"(?<!\b0 )(additional|more) (results|matches)|exceeded", re.IGNORECASE)


class WebArchive:
    """An archive client that uses DICOMweb.

    Args:
        deliver: passes a series' files to the intake, and returns how many were accepted

    Raises:
        UsageError: E608 or E640 if the files for TLS or the credentials cannot be used
    """

    def __init__(
        self, settings: ArchiveSettings, deliver: Callable[[Iterable[bytes]], int]
    ) -> None:
        for name in ("dicomweb_client", "urllib3"):  # they log URLs that contain identifiers
            logger = logging.getLogger(name)
            logger.propagate = False
            logger.handlers = [logging.NullHandler()]
        self._name = settings.at
        self._deliver = deliver
        self._session = _open_session(settings)
        self._warning = ""  # the Warning header of the last response
        self._session.hooks["response"].append(self._record_warning)
        self._client = DICOMwebClient(
            settings.at.rstrip("/"),
            self._session,
            permissive_uid=True,
            timeout=(CONNECT_TIMEOUT_S, PATIENCE_S),
        )

    def query(self, level: Level, keyword: str, value: str, fields: Sequence[str]) -> list[Match]:
        found: list[Match] = []
        while len(found) <= MAX_MATCHES:
            page = self._query_page(level, {keyword: value}, fields, len(found))
            # An archive announces further pages in a warning, whose wording varies.
            has_more = _MORE_RESULTS.search(self._warning)
            if has_more and all(match in found for match in page):
                raise RequestFailed("QIDO-RS: the archive has more matches, but ignores `offset`")
            found += page
            if not has_more:
                break
        return found

    def retrieve(self, series: FoundSeries) -> int:
        with self._translate_errors("WADO-RS"):
            found = self._client.iter_series(series.study, series.uid)
            # Drop objects of other series, for which the intake would create PACS results.
            return self._deliver(_get_file(d) for d in found if d.SeriesInstanceUID == series.uid)

    def close(self) -> None:
        self._session.close()

    def _query_page(
        self, level: Level, keys: dict[str, str], fields: Sequence[str], skipped: int
    ) -> list[Match]:
        client = self._client
        offset = skipped or None
        with self._translate_errors("QIDO-RS"):
            if level == "STUDY":
                found = client.search_for_studies(fields=fields, search_filters=keys, offset=offset)
            else:
                study = keys["StudyInstanceUID"]
                found = client.search_for_series(study, fields=fields, offset=offset)
            return [{name: _read_value(match, name) for name in fields} for match in found]

    def _record_warning(self, response: requests.Response, **_: object) -> None:
        self._warning = response.headers.get("Warning", "")

    @contextmanager
    def _translate_errors(self, service: str) -> Iterator[None]:
        """Replace library errors, whose messages may quote a URL or header, with safe ones."""
        try:
            yield
        except P2pftlError, RequestFailed:
            raise
        except requests.HTTPError as error:
            status = 0 if error.response is None else error.response.status_code
            if status == HTTPStatus.UNAUTHORIZED:  # 403 may concern only one patient
                fix = "check archive.credentials, then run the same command again to resume"
                raise self._make_error(f"denies access (HTTP {status})", fix) from None
            raise RequestFailed(f"{service}: HTTP {status}") from None
        except Exception as error:
            if isinstance(error, requests.ConnectionError) and service == "QIDO-RS":
                fix = (
                    "check the archive's address and the certificates, then run the same command"
                    " again to resume"
                )
                raise self._make_error("cannot be reached", fix) from None
            raise RequestFailed(f"{service}: {type(error).__name__}") from None

    def _make_error(self, problem: str, fix: str) -> UsageError:
        return UsageError(codes.SITE_CHECK_FAILED, f"{self._name} {problem}", fix=fix)


def _open_session(settings: ArchiveSettings) -> requests.Session:
    session = requests.Session()
    session.trust_env = False  # a proxy for the internet must not see patients
    session.verify = ssl.get_default_verify_paths().cafile or True
    if tls := settings.tls:
        tls.make_context(is_server=False)  # validates the files, with a clear error message
        session.verify = str(tls.trusted)
        session.cert = (str(tls.certificate), str(tls.key))
    if settings.credentials:
        secret = _read_secret(settings.credentials)
        user, is_basic, password = secret.partition(b":")
        if is_basic:
            session.auth = requests.auth.HTTPBasicAuth(user, password)
        else:
            session.headers["Authorization"] = f"Bearer {secret.decode('latin-1')}"
    return session


def _read_secret(path: Path) -> bytes:
    try:
        check_permissions(path)
        secret = path.read_bytes().strip()
    except OSError:
        secret = b""
    if not re.fullmatch(rb"[^\0-\x1f]+", secret):
        problem = "the archive's credentials file is unreadable, empty or malformed"
        fix = "write one line: USER:PASSWORD, or a bearer token"
        raise UsageError(codes.INVALID_SITE, problem, where=str(path), fix=fix)
    return secret


def _read_value(match: dict[str, dict[str, list[object]]], keyword: str) -> str:
    values = match.get(f"{get_tag(keyword):08X}", {}).get("Value") or ()
    # A person's name is an object with one entry for each script.
    values = [value.get("Alphabetic") if isinstance(value, dict) else value for value in values]
    return "\\".join(str(value) for value in values if value is not None).strip()


def _get_file(data: Dataset) -> bytes:
    """Return a DICOM data set's original bytes, since re-encoding could change them."""
    assert isinstance(data, FileDataset)
    assert isinstance(data.buffer, BytesIO)
    return data.buffer.getvalue()
