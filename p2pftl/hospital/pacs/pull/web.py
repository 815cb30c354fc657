"""Query a DICOMweb archive by QIDO-RS, and fetch its series by WADO-RS."""

import logging
import re
import ssl
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from http import HTTPStatus
from io import BytesIO
from pathlib import Path
from typing import Any

import requests
from dicomweb_client import DICOMwebClient
from pydicom import uid
from pydicom.dataset import Dataset, FileDataset
from urllib3.exceptions import InvalidHeader
from urllib3.util import Retry

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, UsageError
from p2pftl.data.dicom.elements import get_tag
from p2pftl.data.dicom.pixels import can_decode
from p2pftl.hospital.pacs.answers.link import CONNECT_TIMEOUT_S
from p2pftl.hospital.pacs.pull.archive import (
    MAX_MATCHES,
    PATIENCE_S,
    ArchiveBusy,
    FoundSeries,
    Level,
    Match,
    ReplyIncomplete,
    RequestFailed,
)
from p2pftl.hospital.pacs.settings import ArchiveSettings
from p2pftl.twin.security.key_files import check_permissions

_MORE_RESULTS = re.compile(r"(?<!\b0 )(additional|more) (results|matches)|exceeded", re.IGNORECASE)
_TEMPORARY = {
    HTTPStatus.ACCEPTED,  # the images are being fetched from offline storage
    HTTPStatus.REQUEST_TIMEOUT,
    HTTPStatus.TOO_MANY_REQUESTS,
    HTTPStatus.BAD_GATEWAY,
    HTTPStatus.SERVICE_UNAVAILABLE,
    HTTPStatus.GATEWAY_TIMEOUT,
}
# Archives differ in how they refuse a transfer syntax.
_NOT_ACCEPTABLE = {
    HTTPStatus.BAD_REQUEST,
    HTTPStatus.NOT_ACCEPTABLE,
    HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
    HTTPStatus.NOT_IMPLEMENTED,
}
_SYNTAXES = (
    *(uid.JPEGLosslessSV1, uid.JPEGLossless, uid.JPEG2000Lossless, uid.JPEGLSLossless),
    uid.RLELossless,
    *(uid.JPEG2000, uid.JPEGLSNearLossless, uid.JPEGExtended12Bit, uid.JPEGBaseline8Bit),  # lossy
)
_DICOM = "application/dicom"
_TAIL_BYTES = 256  # hold the last boundary of a multipart reply, which has at most 70
type MediaType = str | tuple[str, str]  # with a transfer syntax


class _NotAcceptable(RequestFailed):
    """The archive refuses the request in this form."""


class _Reply:
    """The facts about an HTTP response that show whether it is whole.

    Attributes:
        status: 0 if no response has come
        retry_after: seconds that the archive asks to wait
    """

    def __init__(self, response: requests.Response | None = None) -> None:
        headers = {} if response is None else response.headers
        self.status = 0 if response is None else response.status_code
        self.warning = headers.get("Warning", "")
        self.retry_after = 0.0
        with suppress(InvalidHeader):
            self.retry_after = Retry().parse_retry_after(headers.get("Retry-After", "0"))
        self._boundary = re.search(r'boundary="?([^";]+)', headers.get("Content-Type", ""))
        self._tail = b""
        if response is not None:
            self._watch_content(response)

    @property
    def is_cut(self) -> bool:
        """Whether a multipart reply lacks its closing boundary, which the library overlooks."""
        return bool(self._boundary and f"--{self._boundary[1]}--".encode() not in self._tail)

    def _watch_content(self, response: Any) -> None:
        read = response.iter_content

        def iter_content(*arguments: Any, **options: Any) -> Iterator[bytes]:
            for chunk in read(*arguments, **options):
                self._tail = (self._tail + chunk[-_TAIL_BYTES:])[-_TAIL_BYTES:]
                yield chunk

        response.iter_content = iter_content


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
        for name in ("dicomweb_client", "retrying", "urllib3"):  # they log URLs with identifiers
            logger = logging.getLogger(name)
            logger.propagate = False
            logger.handlers = [logging.NullHandler()]
        self._name = settings.at
        self._deliver = deliver
        self._session = _open_session(settings)
        self._reply = _Reply()  # the last one
        self._has_answered = False
        self._incomplete_series = ""
        self._session.hooks["response"].append(self._inspect)
        self._client = DICOMwebClient(
            settings.at.rstrip("/"),
            self._session,
            permissive_uid=True,
            timeout=(CONNECT_TIMEOUT_S, PATIENCE_S),
        )
        self._client.set_http_retry_params(retry=False)  # `Retries` decides that

    def query(self, level: Level, keyword: str, value: str, fields: Sequence[str]) -> list[Match]:
        found: list[Match] = []
        while len(found) <= MAX_MATCHES:
            page = self._query_page(level, {keyword: value}, fields, len(found))
            # An archive announces further pages in a warning, whose wording varies.
            is_partial = self._reply.status == HTTPStatus.PARTIAL_CONTENT
            has_more = is_partial or _MORE_RESULTS.search(self._reply.warning)
            if has_more and all(match in found for match in page):
                raise RequestFailed("QIDO-RS: the archive has more matches, but ignores `offset`")
            found += page
            if not has_more:
                break
        return found

    def retrieve(self, series: FoundSeries) -> int:
        # An archive may have delivered only the images that it could decompress.
        *offers, last = _list_offers()[1 if self._incomplete_series == series.uid else 0 :]
        try:
            for media_type in offers:
                with suppress(_NotAcceptable):
                    return self._retrieve_as(series, media_type)
            return self._retrieve_as(series, last)
        except ReplyIncomplete:
            self._incomplete_series = series.uid
            raise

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

    def _retrieve_as(self, series: FoundSeries, media_type: MediaType) -> int:
        with self._translate_errors("WADO-RS"):
            found = self._client.iter_series(series.study, series.uid, (media_type,))
            # Drop objects of other series, for which the intake would create PACS results.
            own = (data for data in found if data.SeriesInstanceUID == series.uid)
            count = self._deliver(_get_file(_require_decoder(data)) for data in own)
        reply = self._reply
        if reply.status == HTTPStatus.PARTIAL_CONTENT or not count:
            raise ReplyIncomplete("WADO-RS: the archive sent only a part of the series, or nothing")
        if reply.is_cut and not series.objects:  # otherwise the count tells
            raise ReplyIncomplete("WADO-RS: the reply broke off")
        return count

    def _inspect(self, response: requests.Response, **_: object) -> None:
        """Note what the library does not pass on, and raise an error for a reply without result."""
        self._reply = _Reply(response)
        self._has_answered = True
        if response.status_code >= HTTPStatus.BAD_REQUEST or response.status_code in _TEMPORARY:
            response.close()
            raise requests.HTTPError(response=response)

    @contextmanager
    def _translate_errors(self, service: str) -> Iterator[None]:
        """Replace library errors, whose messages may quote a URL or header, with safe ones."""
        self._reply = _Reply()
        try:
            yield
        except P2pftlError, RequestFailed:
            raise
        except requests.HTTPError:
            raise self._classify_status(service) from None
        except Exception as error:
            problem = f"{service}: {type(error).__name__}"
            if self._reply.status or not isinstance(error, requests.ConnectionError):
                raise ReplyIncomplete(problem) from None
            if self._has_answered:  # so its address is right, and it may be restarting
                raise ArchiveBusy(problem) from None
            fix = (
                "check the archive's address and the certificates, then run the same command"
                " again to resume"
            )
            raise self._make_error("cannot be reached", fix) from None

    def _classify_status(self, service: str) -> Exception:
        status = self._reply.status
        problem = f"{service}: HTTP {status}"
        if status == HTTPStatus.UNAUTHORIZED:  # 403 may concern only one patient
            fix = "check archive.credentials, then run the same command again to resume"
            return self._make_error(f"denies access (HTTP {status})", fix)
        if status in _TEMPORARY:
            return ArchiveBusy(problem, self._reply.retry_after)
        if status in _NOT_ACCEPTABLE:
            return _NotAcceptable(problem)
        is_own_fault = status == HTTPStatus.INTERNAL_SERVER_ERROR
        return ReplyIncomplete(problem) if is_own_fault else RequestFailed(problem)

    def _make_error(self, problem: str, fix: str) -> UsageError:
        return UsageError(codes.SITE_CHECK_FAILED, f"{self._name} {problem}", fix=fix)


def _list_offers() -> list[MediaType]:
    """Return what to accept in each request, until the archive agrees.

    Uncompressed images come first, because they need no decoder. Then come the images as they are
    stored, and for an archive without that option each syntax that has a decoder here.
    """
    return [_DICOM, (_DICOM, "*"), *((_DICOM, one) for one in _SYNTAXES if can_decode(one))]


def _require_decoder(data: Dataset) -> Dataset:
    """Fail the transfer, because a series would seem whole without an image that is set aside."""
    if "PixelData" in data and not can_decode(syntax := data.file_meta.TransferSyntaxUID):
        name = syntax.name if syntax.type else "an unknown transfer syntax"
        raise RequestFailed(f"WADO-RS: the images are in {name}, which has no decoder here")
    return data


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
