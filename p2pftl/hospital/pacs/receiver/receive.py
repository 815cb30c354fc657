"""DICOM receiver (storage SCP) for CT images and dose reports: C-STORE and C-ECHO.

Received images and reports are passed to a `DicomObjectHandler`. Objects of any other class are
acknowledged and dropped, because a PACS aborts its whole job at the first refusal. The receiver
listens on the loopback address by default. Any other address requires a list of accepted senders
(AE titles). Requires the extra `hospital` (pynetdicom).
"""

import logging
import secrets
import socket
import ssl
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from os import SEEK_END
from typing import TYPE_CHECKING, Any, Literal, Protocol, cast
from weakref import WeakKeyDictionary

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError, describe_os_error
from p2pftl.core.utils.optional import require_packages
from p2pftl.data.dicom.dicom_file import FileMeta, read_data_set
from p2pftl.data.dicom.elements import silence_pydicom
from p2pftl.data.dicom.file_kinds import CT_IMAGE_CLASSES, DOSE_REPORT_CLASSES
from p2pftl.hospital.connections import UnauthenticatedConnections, is_loopback
from p2pftl.hospital.pacs.receiver.bounded_socket import BoundedSocket
from p2pftl.hospital.pacs.receiver.storage_contexts import (
    accept_storage_classes,
    register_storage_sop_classes,
)

if TYPE_CHECKING:
    from pynetdicom import AE, association
    from pynetdicom.events import Event, EventHandlerType

    from p2pftl.hospital.pacs.receiver.association_server import HandshakeGuardServer

DEFAULT_PORT = 11112
DEFAULT_AE_TITLE = "P2PFTL"
MAX_OBJECT_BYTES = 2**30  # enhanced CT of 2,000 slices of 512 x 512 pixels
LARGE_OBJECT_BYTES = 64 * 2**20  # only one association at a time may hold more
MAX_ASSOCIATIONS = 8  # each may hold one object in memory
MAX_OPEN_REQUESTS = 16  # association requests that have begun and are not complete
MAX_PDU_BYTES = 2**17  # few large fragments cost less than many of the default 16 kB
IDLE_TIMEOUT_S = 60.0
REQUEST_TIMEOUT_S = 10.0  # for the association request to begin, and again for it to end
ABORT_TIMEOUT_S = 5.0
TURN_TIMEOUT_S = 0.8 * IDLE_TIMEOUT_S  # maximum wait for the large-object slot

# SOP classes
VERIFICATION = "1.2.840.10008.1.1"
IMAGE_CLASSES = (*CT_IMAGE_CLASSES, "1.2.840.10008.5.1.4.1.1.7")  # secondary capture: dose pages
_UIDS = ("SOPClassUID", "SOPInstanceUID")

# status of a C-STORE, PS3.4 table B.2-1 and PS3.7 annex C
SUCCESS = 0x0000
LOCAL_LIMIT_EXCEEDED = (0x02, 0x03, 0x02)  # rejection of an association, PS3.8 table 9-21
OUT_OF_RESOURCES = 0xA700
MISMATCH = 0xA900
CANNOT_UNDERSTAND = 0xC000

Refusal = Literal[
    "caller", "tls", "busy", "unsupported", "unneeded", "too_large", "mismatch", "broken"
]
# Failure statuses are sent for CT images only, because they may abort the sender's whole job.
_STATUSES: dict[Refusal, int] = {
    "too_large": OUT_OF_RESOURCES,
    "mismatch": MISMATCH,
    "broken": CANNOT_UNDERSTAND,
}


@dataclass(eq=False)
class Association:
    """The state of one DICOM connection from a sender.

    Attributes:
        address: IP address of the sender
        caller: its AE title, "" before it has asked for the association
        requests: number of its C-STORE and C-ECHO requests
        pending: bytes received since the last request
        heard: time at which data was last received, monotonic seconds
        is_discarding: whether bytes of the object that is arriving were thrown away
        is_interrupted: whether the receiver stopped while the association was open
    """

    address: str
    caller: str = ""
    token: str = field(default_factory=lambda: secrets.token_hex(4))
    requests: int = 0
    pending: int = 0
    heard: float = 0.0
    is_discarding: bool = False
    is_interrupted: bool = False


class DicomObjectHandler(Protocol):
    """A handler for received DICOM objects, called from one thread per association.

    Attributes:
        classes: SOP classes to accept in addition to CT images and dose reports
    """

    classes: tuple[str, ...]

    def store(self, data: bytes, association: Association) -> int:
        """Store the bytes of a DICOM file, and return the C-STORE status code."""

    def record_refusal(self, reason: Refusal, association: Association) -> None:
        """Record that the receiver refused or dropped an association or object."""

    def end_association(self, association: Association, is_cut: bool) -> None:
        """Handle the end of a DICOM connection. `is_cut` is true if it broke off mid-use."""


class DicomReceiver:
    """A DICOM storage server (SCP) that passes received objects to `recipient`.

    Args:
        port: port to listen on, 0 for a free one
        title: AE title of the receiver
        callers: AE titles of the accepted senders; empty accepts all on this machine
        limit: largest accepted object, bytes
        tls: server-side TLS context, or None for unencrypted connections

    Raises:
        UsageError: E603 if the port is in use, E614 if pynetdicom is missing, E615 if `host` is
            reachable from the network and `callers` is empty
    """

    def __init__(
        self,
        recipient: DicomObjectHandler,
        *,
        port: int = DEFAULT_PORT,
        host: str = "127.0.0.1",
        title: str = DEFAULT_AE_TITLE,
        callers: Sequence[str] = (),
        limit: int = MAX_OBJECT_BYTES,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        if not callers and not is_loopback(host):
            problem = "the DICOM receiver would accept images from everybody on the network"
            fix = "list the allowed senders in pacs.callers"
            raise UsageError(codes.OPEN_RECEIVER, problem, where=f"{host}:{port}", fix=fix)
        self.limit = limit
        self._lock = threading.Lock()
        self._turn = threading.Condition()
        self._large: Association | None = None  # holder of the large-object slot
        self._recipient = recipient
        self.classes = (*IMAGE_CLASSES, *DOSE_REPORT_CLASSES, *recipient.classes)
        self._peers: WeakKeyDictionary[association.Association, Association] = WeakKeyDictionary()
        self._sockets: dict[int, socket.socket] = {}
        self._requesting = UnauthenticatedConnections(MAX_OPEN_REQUESTS)
        self._associations: list[association.Association] = []
        self._entity, bindings = _create_application_entity(self, title, callers)
        self._server: HandshakeGuardServer | None = None
        with ExitStack() as stack:
            stack.enter_context(silence_pydicom())
            stack.enter_context(_mute_pynetdicom())
            self._server = _make_server(
                self._entity, host, port, ssl_context=tls, evt_handlers=bindings,
                note_failed_handshake=self._note_failed_handshake,
            )  # fmt: skip
            threading.Thread(target=self._server.serve_forever, daemon=True).start()
            self._quiet = stack.pop_all()
        self.port: int = self._server.server_address[1]

    def __enter__(self) -> DicomReceiver:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop listening, and abort and discard the transfers in progress."""
        server = self._server
        self._server = None
        if server is None:
            return
        with self._turn:
            self._turn.notify_all()
        with self._quiet:
            server.shutdown()
            self._requesting.shut_down_all()
            for link in self._entity.active_associations:
                if link in self._associations:
                    link.abort(block=False)
                else:
                    link.kill()
            for link in self._associations:
                link.join(ABORT_TIMEOUT_S)

    # ------------------------------------ called by pynetdicom, in one thread for each sender

    def on_store(self, event: Event) -> int:
        """Pass one received object to the recipient and return the C-STORE status code."""
        peer = self._get_peer(event)
        self.on_echo(event)  # counts the request, and resets the count of bytes
        try:
            if reason := self._check_request(event):
                self._note_refusal(reason, event)
                is_ct = event.request.AffectedSOPClassUID in CT_IMAGE_CLASSES
                return _STATUSES[reason] if is_ct else SUCCESS
            return self._recipient.store(event.encoded_dataset(), peer)
        finally:
            peer.is_discarding = False
            self._release_large_object_slot(peer)

    def on_echo(self, event: Event) -> int:
        """Reply to a DICOM ping (C-ECHO) with success, and update the sender's counters."""
        peer = self._get_peer(event)
        peer.requests = peer.requests + 1
        peer.pending = 0
        return SUCCESS

    def on_data(self, event: Any) -> None:
        """Limit memory use by buffering one large object at a time and discarding the excess."""
        peer = self._get_peer(event)
        message = event.assoc.dimse.message
        held = message.data_set.tell() if message else 0
        peer.pending += len(event.data)
        peer.heard = time.monotonic()
        if peer.pending - held > LARGE_OBJECT_BYTES:  # too many bytes outside any data set
            peer.pending = 0
            self._note_refusal("too_large", event)
            event.assoc.abort()
        elif held > min(self.limit, LARGE_OBJECT_BYTES):
            is_wanted = message.command_set.get("AffectedSOPClassUID") in self.classes
            fits = held <= self.limit and not peer.is_discarding
            if is_wanted and fits and self._acquire_large_object_slot(peer):
                return
            # Empty the buffer but keep reading, so that `on_store` can still reply.
            peer.pending = peer.pending - held
            peer.is_discarding = True
            message.data_set.seek(0)
            message.data_set.truncate()
            self._release_large_object_slot(peer)

    def on_open(self, event: Any) -> None:
        """Limit what a new connection may send, and remember its socket to close it later.

        The socket also counts towards the limit on unfinished connection requests.

        pynetdicom leaves it open if the peer closes first (AssociationSocket._shutdown_socket).
        """
        self._sockets[id(event.assoc)] = connection = event.assoc.dul.socket.socket
        self._requesting.add(connection, event.assoc.requestor.address)
        # pynetdicom's timeouts do not interrupt the read of a PDU that never ends.
        connection.settimeout(IDLE_TIMEOUT_S)
        event.assoc.dul.socket = BoundedSocket(
            event.assoc, on_excess=lambda: self._note_refusal("too_large", event)
        )

    def on_request(self, event: Any) -> None:
        """Accept the proposed storage classes, or reject the association if too many are open.

        pynetdicom's own limit would also count connections that never request an association.
        """
        self._get_peer(event).caller = event.assoc.requestor.primitive.calling_ae_title.strip()
        self._requesting.release(event.assoc.dul.socket.socket)
        with self._lock:
            self._associations = [link for link in self._associations if link.is_alive()]
            if len(self._associations) < MAX_ASSOCIATIONS:
                self._associations.append(event.assoc)
                accept_storage_classes(event.assoc)
                return
        self._note_refusal("busy", event)
        event.assoc.acse.send_reject(*LOCAL_LIMIT_EXCEEDED)
        event.assoc.kill()  # waits until that is sent

    def on_reject(self, event: Event) -> None:
        """Record an association that pynetdicom rejected."""
        self._note_refusal("caller", event)

    def on_end(self, event: Event) -> None:
        """Notify the recipient that an association was released or aborted."""
        peer = self._get_peer(event)
        # many senders propose every service they know, so a rejected one alone means nothing
        if event.assoc.rejected_contexts and not peer.requests:
            self._note_refusal("unsupported", event)
        was_idle = not peer.pending and time.monotonic() - peer.heard > 0.9 * IDLE_TIMEOUT_S
        is_closing = self._server is None
        is_cut = not (event.assoc.is_released or was_idle or is_closing)
        peer.is_interrupted = is_closing and not event.assoc.is_released
        self._recipient.end_association(peer, is_cut)

    def on_close(self, event: Any) -> None:
        """Release the resources that a closed connection was using."""
        self._release_large_object_slot(self._get_peer(event))
        if event.assoc.requestor.primitive is None:
            # Its thread would wait for the request until the timeout, and count as an association.
            event.assoc.dul.to_user_queue.put(None)
        if (connection := self._sockets.pop(id(event.assoc), None)) is not None:
            connection.close()

    def _get_peer(self, event: Event) -> Association:
        with self._lock:
            if event.assoc not in self._peers:
                self._peers[event.assoc] = Association(event.assoc.requestor.address)
            return self._peers[event.assoc]

    def _acquire_large_object_slot(self, peer: Association) -> bool:
        """Wait for a sender's turn to upload a large file, and return whether the turn came."""
        with self._turn:
            self._turn.wait_for(
                lambda: self._large in (None, peer) or self._server is None, TURN_TIMEOUT_S
            )
            self._large = self._large or peer
            return self._large is peer

    def _release_large_object_slot(self, peer: Association) -> None:
        with self._turn:
            if self._large is peer:
                self._large = None
                self._turn.notify_all()

    def _note_refusal(self, reason: Refusal, event: Event) -> None:
        self._recipient.record_refusal(reason, self._get_peer(event))

    def _note_failed_handshake(self, address: str) -> None:
        if self._server:
            self._recipient.record_refusal("tls", Association(address))

    def _check_request(self, event: Any) -> Refusal | None:
        """Return the reason to refuse a C-STORE request, or None if it is acceptable."""
        request = event.request
        if str(request.AffectedSOPClassUID) not in self.classes:
            return "unneeded"
        if self._get_peer(event).is_discarding or request.DataSet.seek(0, SEEK_END) > self.limit:
            return "too_large"
        uids = ("", "")
        syntax = FileMeta(str(event.context.transfer_syntax))
        request.DataSet.seek(0)
        with suppress(DataError):
            found = read_data_set(request.DataSet, syntax, "", _UIDS).elements
            uids = found.get_text(_UIDS[0]), found.get_text(_UIDS[1])
        if not all(uids):
            return "broken"
        if uids != (str(request.AffectedSOPClassUID), str(request.AffectedSOPInstanceUID)):
            return "mismatch"
        return None


def _create_application_entity(
    receiver: DicomReceiver, title: str, callers: Sequence[str]
) -> tuple[AE, list[EventHandlerType]]:
    """Create the pynetdicom application entity and event handlers for the DICOM server.

    It supports only C-ECHO until `on_request` adds the storage classes.
    """
    require_packages("pacs", "receiving DICOM", code=codes.DICOMNET_EXTRA_MISSING)
    from pynetdicom import AE, evt

    entity = AE(ae_title=title)
    entity.add_supported_context(VERIFICATION)
    entity.maximum_pdu_size = MAX_PDU_BYTES
    entity.require_called_aet = True
    entity.require_calling_aet = list(callers)
    entity.maximum_associations = 1000  # `on_request` has the real limit
    entity.acse_timeout = REQUEST_TIMEOUT_S
    entity.dimse_timeout = entity.network_timeout = IDLE_TIMEOUT_S
    bindings: list[EventHandlerType] = [
        (evt.EVT_C_STORE, receiver.on_store),
        (evt.EVT_C_ECHO, receiver.on_echo),
        (evt.EVT_DATA_RECV, receiver.on_data),
        (evt.EVT_CONN_OPEN, receiver.on_open),
        (evt.EVT_REQUESTED, receiver.on_request),
        (evt.EVT_SOP_COMMON, register_storage_sop_classes),
        (evt.EVT_REJECTED, receiver.on_reject),
        (evt.EVT_RELEASED, receiver.on_end),
        (evt.EVT_ABORTED, receiver.on_end),
        (evt.EVT_CONN_CLOSE, receiver.on_close),
    ]
    return entity, bindings


def _make_server(entity: AE, host: str, port: int, **options: Any) -> HandshakeGuardServer:
    from p2pftl.hospital.pacs.receiver.association_server import HandshakeGuardServer

    problem: UsageError
    try:
        server = entity.make_server((host, port), server_class=HandshakeGuardServer, **options)
        return cast("HandshakeGuardServer", server)
    except OSError as failure:
        problem = UsageError(
            codes.PORT_UNAVAILABLE,
            f"cannot listen on this address and port ({describe_os_error(failure)})",
            where=f"{host}:{port}",
            fix="choose another port",
        )
    except OverflowError:
        problem = UsageError(
            codes.PORT_UNAVAILABLE,
            "the port number is out of range",
            where=f"{host}:{port}",
            fix="allowed: 0..65535",
        )
    raise problem


@contextmanager
def _mute_pynetdicom() -> Iterator[None]:
    """Stop pynetdicom's log records from propagating, because they quote received data."""
    logger = logging.getLogger("pynetdicom")
    propagate = logger.propagate
    logger.propagate = False
    try:
        yield
    finally:
        logger.propagate = propagate
