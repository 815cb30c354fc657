"""Requests to the server of another site, with failures in words that an operator can act on."""

from __future__ import annotations

import asyncio
import os
import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any

import aiohttp

from p2pftl.core.utils.connections import hang_up
from p2pftl.live.membership.cards import Card
from p2pftl.live.membership.certificates import make_tls_context
from p2pftl.live.membership.records import RELEASE, format_fingerprint
from p2pftl.live.network.listener import MAX_CONNECTIONS_PER_SITE
from p2pftl.live.network.status import MAX_SWAP_BYTES
from p2pftl.live.network.transport_state import (
    FEDERATION_HEADER,
    STALL_SECONDS,
    describe_federation,
)

CLOSING_SECONDS = 1.0
_NOT_A_MEMBER = "it does not accept this site, which was removed or is not confirmed there yet"
_REFUSALS: dict[int, str] = {
    HTTPStatus.TOO_MANY_REQUESTS: "its inbox is full",
    HTTPStatus.INSUFFICIENT_STORAGE: "its disk is full",
}


class RequestFailed(Exception):
    """A request to another site failed. The text is safe to show.

    Attributes:
        status: HTTP status of the reply, 0 without one
        body: of a reply that refuses this site as no member
    """

    def __init__(self, reason: str, status: int = 0, body: bytes = b"") -> None:
        super().__init__(reason)
        self.status = status
        self.body = body


class Remote:
    """Client for the server of one member; it accepts only the certificate in the card.

    Args:
        identity: file with this site's TLS key and certificate
        proxy: HTTP proxy, which sees only the TLS connection
    """

    def __init__(self, card: Card, identity: Path, fingerprint: bytes, proxy: str | None) -> None:
        self.card = card
        self._fingerprint = fingerprint
        self._has_proxy = bool(proxy)
        tls = make_tls_context(identity, card.certificate, is_server=False)
        # aiohttp forgets a connection that it begins to close, as after a cancelled request. TLS
        # then waits up to 30 s for the other site's goodbye, even longer than the event loop runs.
        self._sockets: list[socket.socket] = []
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=tls, socket_factory=self._open_socket),
            headers={FEDERATION_HEADER: describe_federation(fingerprint)},
            proxy=proxy,
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),
        )

    async def close(self) -> None:
        """Close all connections, without waiting for the other site."""
        await self._session.close()
        for connection in self._sockets:
            hang_up(connection)
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSING_SECONDS):
                while self._list_open_sockets():  # their transports close them
                    await asyncio.sleep(0.001)

    @asynccontextmanager
    async def open(
        self, method: str, path: str, seconds: float | None, **options: Any
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request, and give its successful reply.

        Args:
            seconds: limit for the whole request; None for none while bytes arrive

        Raises:
            RequestFailed: for any other reply, and for errors of the connection in the block
        """
        if self._session.closed:  # an upload can outlast the other site's card
            raise RequestFailed("it is no member any more")
        timeout = aiohttp.ClientTimeout(seconds, connect=STALL_SECONDS, sock_read=STALL_SECONDS)
        try:
            async with self._session.request(
                method, f"{self.card.url}{path}", timeout=timeout, allow_redirects=False, **options
            ) as reply:
                if reply.status == HTTPStatus.FORBIDDEN:
                    body = await _read_body(reply, MAX_SWAP_BYTES)
                    raise RequestFailed(_NOT_A_MEMBER, reply.status, body)
                if reply.status not in (HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT):
                    raise RequestFailed(self._explain_reply(reply), reply.status)
                yield reply
        except (aiohttp.ClientError, TimeoutError) as error:
            raise RequestFailed(_explain_error(error, self._has_proxy)) from None

    async def call(
        self, method: str, path: str, seconds: float, limit: int, **options: object
    ) -> bytes:
        """Send a request as `open` does, and return a reply of at most `limit` bytes."""
        async with self.open(method, path, seconds, **options) as reply:
            return await _read_body(reply, limit)

    def _open_socket(self, address: aiohttp.AddrInfoType) -> socket.socket:
        """Return a new socket, and end the oldest if the other site keeps too many open."""
        self._sockets = [*self._list_open_sockets(), socket.socket(*address[:3])]
        for connection in self._sockets[:-MAX_CONNECTIONS_PER_SITE]:
            hang_up(connection)
        return self._sockets[-1]

    def _list_open_sockets(self) -> list[socket.socket]:
        return [connection for connection in self._sockets if connection.fileno() >= 0]

    def _explain_reply(self, reply: aiohttp.ClientResponse) -> str:
        theirs = reply.headers.get(FEDERATION_HEADER, "")
        match = re.fullmatch(r"([0-9]{1,4}\.[0-9]{1,4}) ([0-9a-f]{64})", theirs)
        if reply.status != HTTPStatus.CONFLICT or not match:
            return _REFUSALS.get(reply.status, f"it replies with HTTP status {reply.status}")
        if match[1] != RELEASE:
            return f"it runs p2pftl {match[1]}, and this site {RELEASE}; install the same version"
        other, own = map(format_fingerprint, (bytes.fromhex(match[2]), self._fingerprint))
        fix = "use the same file, or approve the same proposal"
        return f"it runs the federation {other}, and this site {own}; {fix}"


async def _read_body(reply: aiohttp.ClientResponse, limit: int) -> bytes:
    body = bytearray()
    async for piece in reply.content.iter_any():
        body += piece
        if len(body) > limit:
            raise RequestFailed("its reply is too long")
    return bytes(body)


def _explain_error(error: Exception, has_proxy: bool) -> str:
    match error:
        case aiohttp.ClientHttpProxyError(status=HTTPStatus.PROXY_AUTHENTICATION_REQUIRED):
            return (
                "the proxy wants a valid user and password (407); in site.yaml write proxy:"
                " http://USER:PASSWORD@HOST:PORT, with %40 for an @ in them"
            )
        case aiohttp.ClientHttpProxyError():
            return f"the proxy replies {error.status}; does it allow CONNECT to that host and port?"
        case aiohttp.ClientProxyConnectionError():
            return "the proxy cannot be reached; check proxy in site.yaml"
        case aiohttp.ClientConnectorDNSError() if has_proxy:  # the proxy resolves the site's name
            return "the proxy's host name is unknown; check proxy in site.yaml"
        case aiohttp.ClientConnectorCertificateError():
            return (
                "its certificate is not the one in its card; if a proxy inspects TLS, exempt the"
                f" host {error.host}"
            )
        case aiohttp.ClientConnectorDNSError():
            return "its host name is unknown"
        case aiohttp.ClientConnectorSSLError():
            return "something answers there, but not with TLS 1.3"
        case aiohttp.ClientConnectorError() if (error.errno or 0) > 0:
            return os.strerror(error.errno or 0).lower()
        case TimeoutError():
            return "no answer in time"
    # In TLS 1.3 a client learns only in this way that its certificate was refused.
    return "it closed the connection, as it does for a site that it does not accept as a member"
