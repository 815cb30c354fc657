"""Accept TLS connections for a site's server, with limits on the number of open connections.

The servers of asyncio and aiohttp accept any number of connections, and expose a connection only
after its handshake. An attacker could therefore exhaust the file descriptors.

Here a connection passes three stages, each with a separate limit: silent (no byte received yet), in
the TLS handshake, and authenticated (counted per site).
"""

import asyncio
import errno
import socket
import ssl
from collections import defaultdict
from collections.abc import Collection, Coroutine
from contextlib import suppress

from aiohttp import web

from p2pftl.hospital.connections import LISTEN_BACKLOG, UnauthenticatedConnections, shut_down_socket
from p2pftl.hospital.network.transport_state import STALL_SECONDS

MAX_CONNECTIONS_PER_SITE = 32
ACCEPT_PAUSE_SECONDS = 0.1
CLOSING_SECONDS = 1.0


class Listener:
    """Accepts connections and passes them to an HTTP server after the TLS handshake.

    Silent connections are limited separately, so that they cannot displace a handshake in progress,
    even if all clients share one IP address.
    """

    def __init__(self, server: web.Server, tls: ssl.SSLContext) -> None:
        self._server = server
        self._tls = tls
        self._ports: list[socket.socket] = []
        self._connections: list[socket.socket] = []  # in any stage, or in the TLS shutdown
        self._tasks: set[asyncio.Task[None]] = set()
        self._silent = UnauthenticatedConnections()
        self._shaking_hands = UnauthenticatedConnections()
        # Authenticated connections by client certificate, oldest first.
        self._admitted: dict[bytes, dict[socket.socket, web.RequestHandler]] = defaultdict(dict)

    def listen(self, host: str | None, port: int) -> None:
        """Listen on each address of a host; None means all interfaces.

        Raises:
            OSError: if the host is unknown, or the port cannot be used
        """
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        places = [*dict.fromkeys((family, address) for family, _, _, _, address in found)]
        for place in places:
            family, address = place
            try:
                bound = socket.create_server(address, family=family, backlog=LISTEN_BACKLOG)
            except OSError as error:
                lacks_family = error.errno in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)
                if lacks_family and (self._ports or place != places[-1]):
                    continue  # as on a machine without IPv6
                raise
            bound.setblocking(False)
            bound.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # connections inherit it
            self._ports.append(bound)
            self._start(self._accept_forever(bound))

    async def stop_accepting(self) -> None:
        """Close the ports, and the connections that have not passed the handshake."""
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)
        for port in self._ports:
            port.close()

    async def close_connections(self) -> None:
        """End all accepted connections, without waiting for the clients."""
        await close_sockets(self._connections)

    def _start(self, work: Coroutine[None, None, None]) -> None:
        # A task that is cancelled before it has begun would not close its connection.
        task = asyncio.create_task(work, eager_start=True)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _accept_forever(self, port: socket.socket) -> None:
        while True:
            await _wait_readable(port)  # accept one at a time, so that other tasks keep running
            try:
                connection, address = port.accept()
            except OSError:  # out of file descriptors, or the client has disconnected
                await asyncio.sleep(ACCEPT_PAUSE_SECONDS)
                continue
            connection.setblocking(False)
            self._connections = [*list_open_sockets(self._connections), connection]
            self._start(self._admit(connection, address[0]))
            await asyncio.sleep(0)

    async def _admit(self, connection: socket.socket, address: str) -> None:
        if not await self._wait_for_greeting(connection, address):
            return
        self._shaking_hands.add(connection, address)
        with suppress(OSError):  # asyncio closes the connection then
            transport, handler = await asyncio.get_running_loop().connect_accepted_socket(
                self._server, connection, ssl=self._tls, ssl_handshake_timeout=STALL_SECONDS
            )
            self._shaking_hands.release(connection)
            self._admitted[certificate := get_certificate(transport)][connection] = handler
            self._limit_site(certificate)

    async def _wait_for_greeting(self, connection: socket.socket, address: str) -> bool:
        """Wait for the client's first byte, or close the connection and return False."""
        self._silent.add(connection, address)
        has_spoken = False
        try:
            with suppress(OSError):
                async with asyncio.timeout(STALL_SECONDS):
                    await _wait_readable(connection)
                has_spoken = self._silent.release(connection) and bool(
                    connection.recv(1, socket.MSG_PEEK)
                )
        finally:
            if not has_spoken:
                connection.close()
        return has_spoken

    def _limit_site(self, certificate: bytes) -> None:
        """Close a site's oldest connections above the limit, counting half-closed ones too."""
        held = [pair for pair in self._admitted[certificate].items() if pair[0].fileno() >= 0]
        for connection, handler in held[:-MAX_CONNECTIONS_PER_SITE]:
            shut_down_socket(connection)
            if handler.transport:  # it may have paused reading
                handler.transport.abort()
        self._admitted[certificate] = dict(held[-MAX_CONNECTIONS_PER_SITE:])


def list_open_sockets(sockets: Collection[socket.socket]) -> list[socket.socket]:
    """Return the sockets that are not closed yet."""
    return [connection for connection in sockets if connection.fileno() >= 0]


async def close_sockets(sockets: Collection[socket.socket]) -> None:
    """Shut down sockets, and wait up to `CLOSING_SECONDS` until their transports have closed them.

    aiohttp stops tracking a connection once it starts closing it. TLS then waits up to 30 s for the
    peer's confirmation, so the connection could outlive the event loop.
    """
    for connection in sockets:
        shut_down_socket(connection)
    with suppress(TimeoutError):
        async with asyncio.timeout(CLOSING_SECONDS):
            while list_open_sockets(sockets):
                await asyncio.sleep(0.001)


def get_certificate(transport: asyncio.BaseTransport | None) -> bytes:
    """Return the peer's certificate in DER format, or b"" if the connection is closed."""
    tls = transport.get_extra_info("ssl_object") if transport else None
    return tls.getpeercert(binary_form=True) if tls else b""


async def _wait_readable(source: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(source, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(source)
