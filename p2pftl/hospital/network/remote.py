"""Send HTTPS requests to another site, and translate failures into actionable messages."""

import os
import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Any

import aiohttp

from p2pftl.hospital.connections import shut_down_socket
from p2pftl.hospital.membership.cards import SiteCard
from p2pftl.hospital.membership.certificates import make_tls_context
from p2pftl.hospital.membership.proposals import ProposalStore
from p2pftl.hospital.membership.records import FORMAT_VERSION, format_fingerprint
from p2pftl.hospital.network.listener import (
    MAX_CONNECTIONS_PER_SITE,
    close_sockets,
    list_open_sockets,
)
from p2pftl.hospital.network.status import MAX_SWAP_BYTES
from p2pftl.hospital.network.transport_state import (
    FEDERATION_HEADER,
    STALL_SECONDS,
    describe_federation,
)

_NOT_A_MEMBER = (
    "the remote site does not accept this site, which was removed or is not confirmed there yet"
)
_REFUSALS: dict[int, str] = {
    HTTPStatus.TOO_MANY_REQUESTS: "the remote inbox is full",
    HTTPStatus.INSUFFICIENT_STORAGE: "the remote disk is full",
}


class RequestFailed(Exception):
    """A request to another site failed. The text is safe to show.

    Attributes:
        status: HTTP status of the reply, 0 without one
        body: body of a 403 or 409 reply, which can prove this site's removal or the other's decline
    """

    def __init__(self, reason: str, status: int = 0, body: bytes = b"") -> None:
        super().__init__(reason)
        self.status = status
        self.body = body


class SiteHttpClient:
    """HTTPS client for one member site, pinned to the certificate in its site card.

    Args:
        identity: file with this site's TLS key and certificate
        proxy: HTTP proxy, which sees only the TLS connection
        proposals: tells whether this site has declined the experiment that the other site runs
    """

    def __init__(
        self,
        card: SiteCard,
        identity: Path,
        fingerprint: bytes,
        proxy: str | None,
        proposals: ProposalStore | None = None,
    ) -> None:
        self._proposals = proposals
        self.card = card
        self._fingerprint = fingerprint
        self._has_proxy = bool(proxy)
        tls = make_tls_context(identity, card.certificate, is_server=False)
        self._sockets: list[socket.socket] = []  # includes those that aiohttp no longer tracks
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
        await close_sockets(self._sockets)

    @asynccontextmanager
    async def open_request(
        self, method: str, path: str, seconds: float | None, **options: Any
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request and yield the response if its status indicates success.

        Args:
            seconds: timeout for the whole request, or None to continue as long as bytes arrive

        Raises:
            RequestFailed: for an error status, or a connection error inside the `with` block
        """
        if self._session.closed:  # the site's card may be removed during an upload
            raise RequestFailed("the remote site is no longer a member of the federation")
        timeout = aiohttp.ClientTimeout(seconds, connect=STALL_SECONDS, sock_read=STALL_SECONDS)
        try:
            async with self._session.request(
                method, f"{self.card.url}{path}", timeout=timeout, allow_redirects=False, **options
            ) as reply:
                if reply.status == HTTPStatus.FORBIDDEN:
                    body = await _read_body(reply, MAX_SWAP_BYTES)
                    raise RequestFailed(_NOT_A_MEMBER, reply.status, body)
                if reply.status == HTTPStatus.CONFLICT:
                    body = await _read_body(reply, MAX_SWAP_BYTES)
                    raise RequestFailed(self._explain_reply(reply), reply.status, body)
                if reply.status not in (HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT):
                    raise RequestFailed(self._explain_reply(reply), reply.status)
                yield reply
        except (aiohttp.ClientError, TimeoutError) as error:
            raise RequestFailed(_explain_error(error, self._has_proxy)) from None

    async def send_request(
        self, method: str, path: str, seconds: float, limit: int, **options: object
    ) -> bytes:
        """Send a request as `open_request` does, and return a reply of at most `limit` bytes."""
        async with self.open_request(method, path, seconds, **options) as reply:
            return await _read_body(reply, limit)

    def _open_socket(self, address: aiohttp.AddrInfoType) -> socket.socket:
        """Create a socket, and close the oldest sockets if too many are open to this site."""
        self._sockets = [*list_open_sockets(self._sockets), socket.socket(*address[:3])]
        for connection in self._sockets[:-MAX_CONNECTIONS_PER_SITE]:
            shut_down_socket(connection)
        return self._sockets[-1]

    def _explain_reply(self, reply: aiohttp.ClientResponse) -> str:
        theirs = reply.headers.get(FEDERATION_HEADER, "")
        match = re.fullmatch(r"([0-9]{1,4}\.[0-9]{1,4}) ([0-9a-f]{64})", theirs)
        if reply.status != HTTPStatus.CONFLICT or not match:
            return _REFUSALS.get(
                reply.status, f"the remote site replies with HTTP status {reply.status}"
            )
        if match[1] != FORMAT_VERSION:
            fix = "install versions of p2pftl with the same format"
            return f"the remote site has format {match[1]}, and this site {FORMAT_VERSION}; {fix}"
        other, own = map(format_fingerprint, (bytes.fromhex(match[2]), self._fingerprint))
        if self._proposals and self._proposals.has_declined(other):
            return (
                "the remote site has gone on to an experiment that this site has declined;"
                " contact resumes when both run the same experiment again"
            )
        fix = "use the same file, or approve the same proposal"
        return f"the remote site runs the federation {other}, and this site {own}; {fix}"


async def _read_body(reply: aiohttp.ClientResponse, limit: int) -> bytes:
    body = bytearray()
    async for piece in reply.content.iter_any():
        body += piece
        if len(body) > limit:
            raise RequestFailed("the remote site's reply is too long")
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
                "the remote site's certificate is not the one in its card; if a proxy inspects TLS,"
                f" exempt the host {error.host}"
            )
        case aiohttp.ClientConnectorDNSError():
            return "the remote site's host name is unknown"
        case aiohttp.ClientConnectorSSLError():
            return "a server replies at that address, but not with TLS 1.3"
        case aiohttp.ClientConnectorError() if (error.errno or 0) > 0:
            return os.strerror(error.errno or 0).lower()
        case TimeoutError():
            return "the request timed out"
    # In TLS 1.3, a closed connection is the client's only sign that its certificate was rejected.
    return "the remote site closed the connection, so it may not accept this site as a member"
