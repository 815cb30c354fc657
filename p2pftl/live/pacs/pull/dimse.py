"""Query an archive by C-FIND, and have it send to the node's receiver by C-MOVE."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from pydicom.dataset import Dataset

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.live.pacs.answers.link import (
    CONNECT_TIMEOUT_S,
    REPLY_TIMEOUT_S,
    PacsLink,
    list_accepted_classes,
)
from p2pftl.live.pacs.pull.archive import (
    MAX_MATCHES,
    PATIENCE_S,
    FoundSeries,
    Level,
    Match,
    RequestFailed,
)
from p2pftl.live.pacs.settings import PacsSettings
from p2pftl.scanner.monitor.receive import SUCCESS

if TYPE_CHECKING:
    from pynetdicom.association import Association
    from pynetdicom.events import Event

FIND, MOVE = "1.2.840.10008.5.1.4.1.2.2.1", "1.2.840.10008.5.1.4.1.2.2.2"  # study root
IDLE_S = 5.0  # after which an association is not used again: the archive may be dropping it
FIND_ATTEMPTS = 3
PAUSE_S = 0.005  # before a request, which makes the loss that `_find` describes rare
# PS3.4 table C.4-2
_PENDING = (0xFF00, 0xFF01)
_WARNING = 0xB000
_UNKNOWN_DESTINATION = 0xA801
_ANY_ADDRESS = {"0.0.0.0": "127.0.0.1", "::": "::1"}


class DimseArchive:
    """The `Archive` at `settings.archive`, which is AE@HOST:PORT."""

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
        raise RequestFailed("C-FIND: replies were lost")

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
            fix = f"enter {title} there, with the address of pacs.listen"
            raise self._link.make_error("does not know this node as a destination", fix)
        if status not in (SUCCESS, _WARNING) or last.get("NumberOfFailedSuboperations"):
            self._check_receiver()
            raise RequestFailed(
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
        """Yield the association of the last request if it is fresh, else a new one."""
        association = self._association
        if (
            not (association and association.is_established)
            or time.monotonic() - self._used > IDLE_S
        ):
            self.close()
            self._association = association = self._stack.enter_context(self._link.associate())
        assert association is not None
        if not {FIND, MOVE} <= list_accepted_classes(association):
            fix = f"let {self._settings.title} query and retrieve by the study root model"
            raise self._link.make_error("offers no C-FIND or no C-MOVE", fix)
        association.dimse_timeout = association.network_timeout = timeout_s
        time.sleep(PAUSE_S)
        try:
            yield association
        except BaseException as error:
            association.abort()  # a release would wait for the end of the request
            if isinstance(error, RuntimeError):
                raise RequestFailed("the association has ended") from None
            raise
        self._used = time.monotonic()

    def _check_receiver(self) -> None:
        """Raise E646 if the node has stopped, or each of the remaining studies would fail."""
        host, port = self._settings.bind_address
        try:
            socket.create_connection(
                (_ANY_ADDRESS.get(host, host), port), CONNECT_TIMEOUT_S
            ).close()
        except OSError:
            problem = "the node's receiver has stopped"
            fix = "the same command continues"
            raise UsageError(codes.SITE_CHECK_FAILED, problem, fix=fix) from None


def _find(association: Association, request: Dataset) -> list[Dataset] | None:
    """Return the matches of a C-FIND, None if one was lost.

    On a busy machine the thread of an association can take the first reply, and drop it
    (pynetdicom 3.0). The study or series would then be missing without any error.
    """
    from pynetdicom import evt

    replies: list[object] = []
    found: list[Dataset] = []

    def count(event: Event) -> None:
        replies.append(event)

    association.bind(evt.EVT_DIMSE_RECV, count)
    for reply, match in association.send_c_find(request, FIND):
        if reply.get("Status") in _PENDING and match is not None:
            found.append(match)
        elif reply.get("Status") != SUCCESS:
            raise RequestFailed(f"C-FIND: {_describe_status(reply)}")
        if len(found) > MAX_MATCHES:
            association.abort()
            return found
    association.unbind(evt.EVT_DIMSE_RECV, count)
    return found if len(replies) == len(found) + 1 else None


def _make_request(level: Level, **keys: str) -> Dataset:
    request = Dataset()
    if not all(value.isascii() for value in keys.values()):
        request.SpecificCharacterSet = "ISO_IR 192"
    request.QueryRetrieveLevel = level
    for keyword, value in keys.items():
        setattr(request, keyword, value)
    return request


def _describe_status(reply: Dataset) -> str:
    return f"status 0x{reply.Status:04X}" if "Status" in reply else "no reply"
