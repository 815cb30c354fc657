"""Open DICOM associations (connections) to a PACS, to send results or fetch studies."""

import logging
import socket
import ssl
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any

from pydicom.uid import ComprehensiveSRStorage, ImplicitVRLittleEndian, SegmentationStorage

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.optional import require_packages
from p2pftl.hospital.pacs.receiver.bounded_socket import BoundedSocket
from p2pftl.hospital.pacs.receiver.receive import VERIFICATION
from p2pftl.hospital.pacs.settings import DicomTls, PacsSettings, parse_dicom_address

if TYPE_CHECKING:
    from pynetdicom.association import Association
    from pynetdicom.pdu import A_ASSOCIATE_RJ

CONNECT_TIMEOUT_S = 10.0
REPLY_TIMEOUT_S = 60.0
MAX_REPLY_BYTES = 2**20  # a reply holds a status, or a few attributes of one match
ANSWER_CLASSES = {"SR": ComprehensiveSRStorage, "SEG": SegmentationStorage}
# PS3.8 table 9-21
_TRANSIENT = 2  # result
_PRESENTATION_PROVIDER = 3  # source, whose reasons are congestion and a local limit
_WRONG_TITLES = {(1, 3), (1, 7)}  # source and reason


class PacsBusy(UsageError):
    """The PACS rejects associations for now."""


class PacsUnreachable(UsageError):
    """The PACS does not answer a request for an association."""


class _ClosingTlsSocket(ssl.SSLSocket):
    """A TLS socket that always closes on shutdown.

    pynetdicom leaves a socket open if its shutdown fails.
    """

    def shutdown(self, how: int) -> None:
        with self:
            super().shutdown(how)


class PacsLink:
    """A client that opens one DICOM association at a time with a PACS.

    Args:
        title: AE title of this node
        name: AE@HOST:PORT of the PACS
        classes: UIDs of the SOP classes to propose

    Raises:
        UsageError: E614 without the extra `hospital`, E640 if the files for TLS cannot be used
    """

    def __init__(self, title: str, name: str, tls: DicomTls | None, classes: Sequence[str]) -> None:
        require_packages("pacs", "calling a PACS", code=codes.DICOMNET_EXTRA_MISSING)
        destination = parse_dicom_address(name)
        assert destination is not None
        self.name = name
        self._title = title
        self._destination = destination
        self._classes = classes
        self._context = tls.make_context(is_server=False) if tls else None
        if self._context:
            self._context.sslsocket_class = _ClosingTlsSocket
            # `trusted` may be the PACS's own certificate, without the authority that signed it
            self._context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        self._association: Association | None = None
        self._rejection: A_ASSOCIATE_RJ | None = None

    @classmethod
    def for_result_destination(cls, settings: PacsSettings) -> PacsLink:
        """Create the link to the PACS that receives results (`pacs.answers.to`)."""
        assert settings.answers is not None
        classes = VERIFICATION, *ANSWER_CLASSES.values()
        return cls(settings.title, settings.answers.to, settings.answers.tls, classes)

    @contextmanager
    def open_association(self) -> Iterator[Association]:
        """Open a DICOM association with the PACS for the duration of a `with` block.

        If the PACS accepts none of the proposed SOP classes, the association is not established.

        Raises:
            UsageError: E646 if the PACS rejects this node, also as `PacsBusy` or `PacsUnreachable`
        """
        with ExitStack() as stack:
            try:
                association = self._request(stack)
            except OSError, UnicodeError:
                fix = "check the PACS's host name"
                raise self.make_error("cannot be reached", fix, PacsUnreachable) from None
            stack.callback(association.release)
            if self._rejection and _is_temporary(self._rejection):
                raise self.make_error("is busy", "try again later", PacsBusy)
            if self._rejection:
                fix = (
                    f"let the PACS accept the AE title {self._title}, and check the PACS's own"
                    " AE title in site.yaml"
                )
                raise self.make_error("rejects this node", fix)
            if not (association.is_established or association.rejected_contexts):
                fix = "check the PACS's address"
                if self._context:
                    fix += " and the certificates"
                raise self.make_error("cannot be reached", fix, PacsUnreachable)
            yield association

    def shut_down_connection(self) -> None:
        """Shut down the connection from another thread, unblocking any wait for a reply."""
        transport = self._association.dul.socket if self._association else None
        if connection := transport.socket if transport else None:
            with suppress(OSError):
                socket.socket.shutdown(connection, socket.SHUT_RDWR)  # below TLS, which is in use

    def make_error(
        self, problem: str, fix: str = "", kind: type[UsageError] = UsageError
    ) -> UsageError:
        """Create an E646 error whose message is the PACS's address followed by `problem`."""
        return kind(codes.SITE_CHECK_FAILED, f"{self.name} {problem}", fix=fix)

    def _request(self, stack: ExitStack) -> Association:
        """Request an association, and register its socket with `stack` for closing."""
        from pynetdicom import AE, evt
        from pynetdicom.pdu import A_ASSOCIATE_RJ

        def remember(event: Any) -> None:
            if self._association is not event.assoc:  # the request is about to be sent
                self._association = event.assoc
                stack.callback(event.assoc.dul.socket.socket.close)

        def set_limits(event: Any) -> None:
            # pynetdicom's timeouts do not interrupt a write to a PACS that has stopped reading.
            event.assoc.dul.socket.socket.settimeout(REPLY_TIMEOUT_S)
            # Without TCP_NODELAY, each request waits 40 ms between its command and its data set.
            event.assoc.dul.socket.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            event.assoc.dul.socket = BoundedSocket(event.assoc, MAX_REPLY_BYTES)

        def record_rejection(event: Any) -> None:
            # pynetdicom mistakes a very early rejection for a failure to connect.
            if isinstance(event.pdu, A_ASSOCIATE_RJ):
                self._rejection = event.pdu

        self._rejection = None
        logger = logging.getLogger("pynetdicom")  # silenced: its log lines contain patient data
        logger.propagate = False
        logger.handlers = [logging.NullHandler()]
        entity = AE(self._title)
        (title, host, port) = self._destination
        entity.connection_timeout = entity.acse_timeout = CONNECT_TIMEOUT_S
        entity.dimse_timeout = entity.network_timeout = REPLY_TIMEOUT_S
        for sop_class in self._classes:
            # The results are encoded in this transfer syntax.
            entity.add_requested_context(sop_class, ImplicitVRLittleEndian)
        return entity.associate(
            host,
            port,
            ae_title=title,
            tls_args=(self._context, host) if self._context else None,
            evt_handlers=[
                (evt.EVT_ACSE_SENT, remember),
                (evt.EVT_CONN_OPEN, set_limits),
                (evt.EVT_PDU_RECV, record_rejection),
            ],
        )


def _is_temporary(rejection: A_ASSOCIATE_RJ) -> bool:
    """Go by the reason where it is clear, because some archives always give the same result."""
    if (rejection.source, rejection.reason_diagnostic) in _WRONG_TITLES:
        return False
    return rejection.result == _TRANSIENT or rejection.source == _PRESENTATION_PROVIDER


def list_accepted_sop_classes(association: Association) -> set[str]:
    """Return the UIDs of the SOP classes that the PACS has accepted."""
    return {str(context.abstract_syntax) for context in association.accepted_contexts}
