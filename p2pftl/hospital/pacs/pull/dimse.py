"""Query a DICOM archive by C-FIND, and retrieve series to this node by C-MOVE."""

import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from pydicom.dataset import Dataset

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.hospital.pacs.answers.link import (
    CONNECT_TIMEOUT_S,
    REPLY_TIMEOUT_S,
    PacsBusy,
    PacsLink,
    PacsUnreachable,
    list_accepted_sop_classes,
)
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
from p2pftl.hospital.pacs.receiver.receive import SUCCESS
from p2pftl.hospital.pacs.settings import PacsSettings

if TYPE_CHECKING:
    from pynetdicom.association import Association
    from pynetdicom.events import Event

# SOP classes of the study root query/retrieve model
FIND = "1.2.840.10008.5.1.4.1.2.2.1"
MOVE = "1.2.840.10008.5.1.4.1.2.2.2"
IDLE_S = 5.0  # an association idle for longer is not reused, as the archive may be closing it
FIND_ATTEMPTS = 3
PAUSE_S = 0.005  # before a request, which makes the loss that `_find` describes rare
# PS3.4 table C.4-2
_PENDING = (0xFF00, 0xFF01)
_WARNING = 0xB000
_UNKNOWN_DESTINATION = 0xA801
_NO_SUBOPERATIONS = 0xA702  # for lack of resources, or because each has failed
_OUT_OF_RESOURCES = {0x0213, *range(0xA700, 0xA800)}
_REFUSED = {0x0122, 0x0124, 0xA900}  # SOP class, authorisation, identifier
_ANY_ADDRESS = {"0.0.0.0": "127.0.0.1", "::": "::1"}


class DimseArchive:
    """An archive client that uses classic DICOM networking (C-FIND and C-MOVE)."""

    def __init__(self, settings: PacsSettings) -> None:
        assert settings.archive is not None
        self._settings = settings
        self._link = PacsLink(
            settings.title, settings.archive.at, settings.archive.tls, (FIND, MOVE)
        )
        self._stack = ExitStack()
        self._used = 0.0
        self._association: Association | None = None

    def query(self, level: Level, keyword: str, value: str, fields: Sequence[str]) -> list[Match]:
        request = _make_request(level, **dict.fromkeys(fields, "") | {keyword: value})
        for _ in range(FIND_ATTEMPTS):
            with self._associate(REPLY_TIMEOUT_S) as association:
                found = _find(association, request)
            if found is not None:
                return [{key: str(one.get(key) or "").strip() for key in fields} for one in found]
        raise RequestFailed("C-FIND: replies were lost in every attempt to query the archive")

    def retrieve(self, series: FoundSeries) -> int | None:
        request = _make_request(
            "SERIES", StudyInstanceUID=series.study, SeriesInstanceUID=series.uid
        )
        title = self._settings.title
        last = Dataset()
        with self._associate(PATIENCE_S) as association:
            for reply, _ in association.send_c_move(request, title, MOVE):
                last = reply
        status = last.get("Status")
        if status == _UNKNOWN_DESTINATION:
            fix = f"register {title} in the archive, with the address of pacs.listen"
            raise self._link.make_error("does not know this node as a destination", fix)
        if not _is_move_whole(last):
            self._check_receiver()
            raise _classify_failure(last)(
                f"C-MOVE: {_describe_status(last)}; if no image arrives, check that the archive"
                f" reaches {title} at pacs.listen, and is in pacs.callers"
            )
        sent = last.get("NumberOfCompletedSuboperations")
        return None if sent is None else int(sent + (last.get("NumberOfWarningSuboperations") or 0))

    def close(self) -> None:
        self._association = None
        self._stack.close()

    @contextmanager
    def _associate(self, timeout_s: float) -> Iterator[Association]:
        """Yield a DICOM association, reusing the previous one if it was used recently."""
        association = self._association
        if (
            not (association and association.is_established)
            or time.monotonic() - self._used > IDLE_S
        ):
            self.close()
            self._association = association = self._open_association()
        assert association is not None
        if not {FIND, MOVE} <= list_accepted_sop_classes(association):
            fix = f"let {self._settings.title} query and retrieve by the study root model"
            raise self._link.make_error("does not support both C-FIND and C-MOVE", fix)
        association.dimse_timeout = association.network_timeout = timeout_s
        time.sleep(PAUSE_S)
        try:
            yield association
        except BaseException as error:
            association.abort()  # a release would wait for the end of the request
            if isinstance(error, RuntimeError):
                raise ReplyIncomplete("the connection to the archive ended unexpectedly") from None
            raise
        self._used = time.monotonic()

    def _open_association(self) -> Association:
        try:
            return self._stack.enter_context(self._link.open_association())
        except (PacsBusy, PacsUnreachable) as error:
            if isinstance(error, PacsUnreachable) and not self._used:  # the address may be wrong
                raise
            raise ArchiveBusy(error.problem) from None

    def _check_receiver(self) -> None:
        """Raise E646 if the node's DICOM receiver is down, since every retrieval would fail."""
        host, port = self._settings.bind_address
        try:
            socket.create_connection(
                (_ANY_ADDRESS.get(host, host), port), CONNECT_TIMEOUT_S
            ).close()
        except OSError:
            problem = "the node's DICOM receiver has stopped"
            fix = "run the same command again to resume"
            raise UsageError(codes.SITE_CHECK_FAILED, problem, fix=fix) from None


def _find(association: Association, request: Dataset) -> list[Dataset] | None:
    """Run a C-FIND query and return its matches, or None if a reply was lost.

    On a busy machine the thread of an association can take one reply, and drop it (pynetdicom
    3.0). If that reply is a match, the study or series would be missing without any error. If it
    is the final status, the wait for it ends only with the connection or the time limit.
    """
    from pynetdicom import evt

    replies: list[object] = []
    found: list[Dataset] = []

    def record_reply(event: Event) -> None:
        replies.append(event)

    association.bind(evt.EVT_DIMSE_RECV, record_reply)
    for reply, match in association.send_c_find(request, FIND):
        if reply.get("Status") in _PENDING and match is not None:
            found.append(match)
        elif "Status" not in reply and len(replies) > len(found):
            association.abort()  # so that the next attempt does not use the ended connection
            return None
        elif reply.get("Status") != SUCCESS:
            raise _classify_failure(reply)(f"C-FIND: {_describe_status(reply)}")
        if len(found) > MAX_MATCHES:
            association.abort()
            return found
    association.unbind(evt.EVT_DIMSE_RECV, record_reply)
    return found if len(replies) == len(found) + 1 else None


def _make_request(level: Level, **keys: str) -> Dataset:
    request = Dataset()
    if not all(value.isascii() for value in keys.values()):
        request.SpecificCharacterSet = "ISO_IR 192"
    request.QueryRetrieveLevel = level
    for keyword, value in keys.items():
        setattr(request, keyword, value)
    return request


def _is_move_whole(reply: Dataset) -> bool:
    if reply.get("NumberOfFailedSuboperations"):
        return False
    if reply.get("Status") == _WARNING:  # stands for failures too, whose count may be missing
        return bool(reply.get("NumberOfWarningSuboperations"))
    return bool(reply.get("Status") == SUCCESS)


def _classify_failure(reply: Dataset) -> type[RequestFailed]:
    status = reply.get("Status")
    if status in _REFUSED:
        return RequestFailed
    has_tried_all = status == _NO_SUBOPERATIONS and reply.get("NumberOfFailedSuboperations")
    return ArchiveBusy if status in _OUT_OF_RESOURCES and not has_tried_all else ReplyIncomplete


def _describe_status(reply: Dataset) -> str:
    return f"status 0x{reply.Status:04X}" if "Status" in reply else "no reply"
