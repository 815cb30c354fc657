"""A DICOM server that filters out idle connections before they reach pynetdicom.

pynetdicom spends milliseconds and two threads on each connection, so a flood of idle connections
would stall it. Requires the extra `hospital`.
"""

import socket
import ssl
import threading
import time
from collections.abc import Callable
from socketserver import BaseServer
from typing import Any

from pynetdicom.transport import ThreadedAssociationServer

from p2pftl.hospital.connections import LISTEN_BACKLOG, UnauthenticatedConnections

POLL_SECONDS = 0.5
MAX_SERVED_CONNECTIONS = 32  # includes closed ones whose request pynetdicom is still decoding


class HandshakeGuardServer(ThreadedAssociationServer):
    """A server that passes a connection to pynetdicom only once the client has sent data.

    With TLS, the client must complete the handshake. Without TLS, it must send its first byte.

    Args:
        note_failed_handshake: called with the caller's IP address
    """

    request_queue_size = LISTEN_BACKLOG

    def __init__(
        self, *arguments: Any, note_failed_handshake: Callable[[str], None], **options: Any
    ) -> None:
        self._note_failed_handshake = note_failed_handshake
        self._silent = UnauthenticatedConnections()
        self._handover = threading.Lock()
        self._serviced_at = 0.0
        super().__init__(*arguments, **options)

    def get_request(self) -> tuple[socket.socket, Any]:
        """Accept a connection but defer the TLS handshake, which could block the listener."""
        assert self.socket is not None
        connection, address = self.socket.accept()
        if self.ssl_context:
            connection = self.ssl_context.wrap_socket(
                connection, server_side=True, do_handshake_on_connect=False
            )
        self._silent.add(connection, address[0])
        return connection, address

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        has_spoken = _wait_for_caller(request, self.ae.acse_timeout)
        with self._handover:
            has_room = len(self.ae.active_associations) < MAX_SERVED_CONNECTIONS
            if self._silent.release(request) and has_spoken and has_room:
                super().process_request_thread(request, client_address)
                return
        request.close()
        if self.ssl_context and not has_spoken:
            self._note_failed_handshake(client_address[0])

    def service_actions(self) -> None:
        """Rate-limit pynetdicom's garbage collection, which pauses all threads."""
        if time.monotonic() - self._serviced_at >= POLL_SECONDS:
            self._serviced_at = time.monotonic()
            super().service_actions()

    def shutdown(self) -> None:
        """Stop listening. The inherited method fails for a server from `AE.make_server`."""
        BaseServer.shutdown(self)
        self._silent.shut_down_all()
        self.server_close()


def _wait_for_caller(connection: socket.socket, seconds: float | None) -> bool:
    """Return whether the client completes the TLS handshake or, without TLS, sends data."""
    try:
        connection.settimeout(seconds)
        if not isinstance(connection, ssl.SSLSocket):
            return bool(connection.recv(1, socket.MSG_PEEK))
        connection.do_handshake()
    except OSError:
        return False
    return True
