"""The HTTPS server of a site: the only port that other sites reach.

PUT    /messages/ID?size=S&offset=N   upload a chunk; the reply is the number of bytes stored
GET    /messages                      long poll for the messages addressed to the caller's twins
GET    /messages/ID                   download a message; a Range header resumes the download
DELETE /messages/ID                   delete a downloaded message
POST   /status                        exchange the newest statuses and member list
POST   /probe                         discard the body, to measure the bandwidth
GET    /proposal/number               get the number of the stored experiment proposal
GET    /proposal/file                 download the stored proposal
PUT    /proposal/file                 upload a newer proposal
"""

import asyncio
import logging
import os
import re
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from pathlib import Path

from aiohttp import ClientPayloadError, web
from aiohttp.http import HttpProcessingError

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.hospital.membership.cards import SiteCard
from p2pftl.hospital.membership.certificates import make_tls_context
from p2pftl.hospital.membership.proposals import MAX_FILE_BYTES, MAX_HEAD_BYTES, ProposalStore
from p2pftl.hospital.network.listener import Listener, get_certificate
from p2pftl.hospital.network.spool import MessageId, QuotaExceeded
from p2pftl.hospital.network.status import MAX_SWAP_BYTES, SWAP_PAUSE_FACTOR, Swap
from p2pftl.hospital.network.transport_state import (
    FEDERATION_HEADER,
    MAX_PIECE_BYTES,
    POLL_SECONDS,
    STALL_SECONDS,
    TransportState,
)

MIN_SWAP_PAUSE = 0.05  # seconds between status exchanges per site; honest sites wait longer anyway
_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
# aiohttp would print a traceback for each malformed request, over the live view.
_SILENT = logging.getLogger("aiohttp.p2pftl")  # outside p2pftl's logger: records quote requests
_SILENT.disabled = True


class PeerServer:
    """Serve the inboxes and statuses of a site to the members of its federation."""

    def __init__(self, transport_state: TransportState) -> None:
        self.transport_state = transport_state
        own = transport_state.members.cards[transport_state.site].certificate
        self._tls = make_tls_context(transport_state.identity, own, is_server=True)
        self._swapping: set[str] = set()
        self._next_swaps: dict[str, float] = {}  # monotonic time, by site
        self._listener: Listener | None = None
        self._trusted: set[bytes] = set()
        self._removals: dict[bytes, str] = {}  # by certificate: the member list that dropped it
        app = web.Application(middlewares=[self._admit])
        for method, path, handler in (
            ("PUT", "/messages/{id}", self._put_piece),
            ("GET", "/messages", self._list_messages),
            ("GET", "/messages/{id}", self._get_message),
            ("DELETE", "/messages/{id}", self._delete_message),
            ("POST", "/status", self._swap_statuses),
            ("POST", "/probe", self._probe),
            ("GET", "/proposal/number", self._get_proposal_number),
            ("GET", "/proposal/file", self._get_proposal),
            ("PUT", "/proposal/file", self._put_proposal),
            ("*", "/{other:.*}", _refuse),
        ):
            # aiohttp's own handler of Expect runs before `_admit`, and fails on bytes above 127.
            app.router.add_route(method, path, handler, expect_handler=_refuse)
        self._runner = web.AppRunner(
            app,
            access_log=None,
            logger=_SILENT,
            auto_decompress=False,
            handler_cancellation=True,
            keepalive_timeout=2 * POLL_SECONDS,
            shutdown_timeout=0.2,
        )

    async def start(self, host: str | None, port: int) -> None:
        """Listen on a port; `host` None means all interfaces.

        Raises:
            UsageError: E603 if the port cannot be used
        """
        self.trust_members()
        await self._runner.setup()
        assert self._runner.server is not None
        self._listener = Listener(self._runner.server, self._tls)
        try:
            self._listener.listen(host, port)
        except OSError as error:
            reason = (
                os.strerror(number).lower() if (number := error.errno or 0) > 0 else "unknown host"
            )
            problem = f"cannot listen on {host or '*'}:{port}: {reason}"
            fix = (
                "free the port, or set listen: HOST:PORT in site.yaml; below 1024 needs privileges"
            )
            raise UsageError(codes.PORT_UNAVAILABLE, problem, fix=fix) from None

    async def stop(self) -> None:
        """Close the port and all connections."""
        if self._listener:
            await self._listener.stop_accepting()
        connections = self._runner.server.connections if self._runner.server else []
        transports = [connection.transport for connection in connections]
        await self._runner.cleanup()
        for transport in filter(None, transports):
            transport.abort()  # it may have paused reading, and miss the shutdown below
        if self._listener:
            await self._listener.close_connections()

    def trust_members(self) -> None:
        """Trust the current members' certificates. Removed members are rejected per request."""
        members = self.transport_state.members
        trusted = {card.certificate for card in members.cards.values()}
        self._removals |= dict.fromkeys(self._trusted - trusted, members.signed.model_dump_json())
        self._trusted = trusted
        self._tls.load_verify_locations(cadata=b"".join(trusted))

    def _get_caller(self, request: web.Request) -> SiteCard:
        certificate = get_certificate(request.transport)
        card = self.transport_state.members.find_by_certificate(certificate)
        if card is None:  # a removed site gets the signed list that removed it, but no later list
            raise web.HTTPForbidden(text=self._removals.get(certificate))
        return card

    @web.middleware
    async def _admit(self, request: web.Request, handler: _Handler) -> web.StreamResponse:
        """Authenticate a request, check its federation, and map errors to HTTP statuses."""
        self._get_caller(request)
        # Sites approve at different times, so a member may still be in an earlier experiment.
        header = request.headers.get(FEDERATION_HEADER, "")
        is_same = header == self.transport_state.federation_header
        if not (is_same or request.path.startswith("/proposal/")):
            raise web.HTTPConflict(
                headers={FEDERATION_HEADER: self.transport_state.federation_header},
                text=self.transport_state.decline_notices.get(header),
            )
        try:
            return await handler(request)
        except QuotaExceeded:
            raise web.HTTPTooManyRequests from None
        except (
            TimeoutError,
            ConnectionError,
            ClientPayloadError,
            HttpProcessingError,
            web.RequestPayloadError,
        ):
            raise web.HTTPBadRequest from None
        except OSError:
            raise web.HTTPInsufficientStorage from None

    async def _read_body(self, request: web.Request, limit: int) -> AsyncGenerator[bytes]:
        """Yield a request body in chunks, rejecting bodies larger than `limit` bytes."""
        if request.body_exists and request.content_length is None:
            raise web.HTTPLengthRequired
        if (size := request.content_length or 0) > limit:
            raise web.HTTPRequestEntityTooLarge(limit, size)
        while True:
            async with asyncio.timeout(STALL_SECONDS):
                piece = await request.content.readany()
            self._get_caller(request)  # a removal also ends a transfer under way
            if not piece:
                return
            yield piece

    async def _put_piece(self, request: web.Request) -> web.Response:
        """Store one chunk of a message and reply with the number of bytes received so far."""
        transport_state = self.transport_state
        caller = self._get_caller(request)
        message = _parse_id(request)
        size = _parse_count(request, "size")
        offset = _parse_count(request, "offset")
        receiver = transport_state.members.find_hosting_site(message.receiver)
        # A site may upload only its participants' messages, for receivers whose inbox is here.
        if (
            message.sender not in caller.seats
            or not receiver
            or transport_state.site not in receiver.inbox_sites
        ):
            raise web.HTTPNotFound
        if not 0 < size <= transport_state.inbox.message_bytes:
            raise web.HTTPRequestEntityTooLarge(transport_state.inbox.message_bytes, size)
        if transport_state.inbox.was_delivered(caller.site, message):
            return web.Response(text=str(size))
        part = transport_state.inbox.prepare_partial_file(caller.site, message, size)
        # A chunk at the wrong offset is ignored. The reply tells the sender where to resume.
        if offset == _read_file_size(part):
            async for piece in self._read_body(request, min(MAX_PIECE_BYTES, size - offset)):
                if offset != _read_file_size(
                    part
                ):  # the sender has gone on over another connection
                    break
                with part.open("ab") as file:
                    offset += file.write(piece)
        held = _read_file_size(part)
        if held == size:
            transport_state.move_to_inbox(caller.site, message, part)
        return web.Response(text=str(max(held, 0)))

    async def _list_messages(self, request: web.Request) -> web.Response:
        loop = asyncio.get_running_loop()
        until = loop.time() + POLL_SECONDS
        while True:
            seats = self._get_caller(request).seats
            held = self.transport_state.inbox.list_messages()
            lines = [f"{m} {size}\n" for m, size in held.items() if m.receiver in seats]
            if lines or loop.time() >= until:
                return web.Response(text="".join(lines))
            await self.transport_state.arrivals.wait(until - loop.time())

    async def _get_message(self, request: web.Request) -> web.StreamResponse:
        return web.FileResponse(self.transport_state.inbox.get_path(self._parse_own_id(request)))

    async def _delete_message(self, request: web.Request) -> web.Response:
        self.transport_state.inbox.remove(self._parse_own_id(request))
        return web.Response()

    def _parse_own_id(self, request: web.Request) -> MessageId:
        message = _parse_id(request)
        if message.receiver not in self._get_caller(request).seats:
            raise web.HTTPNotFound
        return message

    async def _swap_statuses(self, request: web.Request) -> web.Response:
        site = self._get_caller(request).site
        board = self.transport_state.board
        if site in self._swapping:  # one body per site bounds the memory
            raise web.HTTPTooManyRequests
        self._swapping.add(site)
        try:
            await asyncio.sleep(self._next_swaps.get(site, 0.0) - time.monotonic())
            async with asyncio.timeout(board.absent_after):
                body = b"".join([piece async for piece in self._read_body(request, MAX_SWAP_BYTES)])
        finally:
            self._swapping.remove(site)
        began = time.thread_time()
        try:
            return web.json_response(text=self._reply_to_swap(body))
        finally:  # so that no member can keep the node busy with statuses
            pause = max(MIN_SWAP_PAUSE, SWAP_PAUSE_FACTOR * (time.thread_time() - began))
            self._next_swaps[site] = time.monotonic() + pause

    def _reply_to_swap(self, body: bytes) -> str:
        board = self.transport_state.board
        try:
            swap = Swap.model_validate_json(body)
        except ValueError:
            raise web.HTTPBadRequest from None
        board.adopt_declines(swap)  # the reply confirms them to a site that declines
        # Build the reply before merging: a caller restored from a backup needs its previous status,
        # which its new status would replace.
        reply = board.build_status_exchange(swap.members_version)
        board.merge_status_exchange(swap)
        self.transport_state.news.notify()
        return reply.model_dump_json()

    async def _probe(self, request: web.Request) -> web.Response:
        sizes = [len(piece) async for piece in self._read_body(request, MAX_PIECE_BYTES)]
        return web.Response(text=str(sum(sizes)))

    async def _get_proposal_number(self, request: web.Request) -> web.Response:
        return web.Response(text=str(self._get_proposals().read_proposal_number()))

    async def _get_proposal(self, request: web.Request) -> web.StreamResponse:
        store = self._get_proposals()
        if not store.read_proposal_number():
            raise web.HTTPNotFound
        return web.FileResponse(store.file)

    async def _put_proposal(self, request: web.Request) -> web.Response:
        sender = self._get_caller(request).site
        store = self._get_proposals()
        try:
            async with aclosing(self._read_body(request, MAX_HEAD_BYTES + MAX_FILE_BYTES)) as body:
                await store.receive(sender, body)
        except ValueError:
            raise web.HTTPBadRequest from None
        return web.Response()

    def _get_proposals(self) -> ProposalStore:
        if self.transport_state.proposals is None:
            raise web.HTTPNotFound
        return self.transport_state.proposals


async def _refuse(request: web.Request) -> web.StreamResponse:
    raise web.HTTPNotFound


def _parse_id(request: web.Request) -> MessageId:
    message = MessageId.parse(request.match_info["id"])
    if message is None:
        raise web.HTTPNotFound
    return message


def _parse_count(request: web.Request, key: str) -> int:
    text = request.query.get(key, "")
    if not re.fullmatch("[0-9]{1,15}", text):
        raise web.HTTPBadRequest
    return int(text)


def _read_file_size(part: Path) -> int:
    """Return the size of a file, or -1 if it does not exist."""
    return part.stat().st_size if part.exists() else -1
