"""The HTTPS client of a site: upload messages, fetch them from relays and exchange statuses.

A hospital may be unable to accept incoming connections. Such a site names relays (`via`), which
store its encrypted messages until it fetches them. For example, if only site B has a URL and C uses
B as its relay, A uploads a message for C to B. C polls B, downloads the message and then deletes it
there.

Messages from one sender to one receiver are uploaded in order, in resumable chunks. A message stays
in the outbox until an inbox accepts it, it becomes outdated, or its receiver leaves the federation.
See `peer_server` for the endpoints.
"""

import asyncio
import io
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from http import HTTPStatus
from typing import BinaryIO

from p2pftl.hospital.membership.cards import SiteCard
from p2pftl.hospital.membership.records import Signed
from p2pftl.hospital.network.proposal_exchange import exchange_proposals_forever
from p2pftl.hospital.network.remote import RequestFailed, SiteHttpClient
from p2pftl.hospital.network.spool import MessageId, MessageSpool, QuotaExceeded
from p2pftl.hospital.network.status import MAX_SWAP_BYTES, SWAP_PAUSE_FACTOR, Swap
from p2pftl.hospital.network.transport_state import (
    MAX_PIECE_BYTES,
    STALL_SECONDS,
    AsyncNotifier,
    TransportState,
)

FIRST_PIECE_BYTES = 1 << 18
QUICK_PIECE_SECONDS = 2.0  # the chunk size doubles after a faster upload, and halves otherwise
RETRY_SECONDS = 0.5
MAX_UPLOADS_PER_SITE = 8
MAX_LISTING_BYTES = 1 << 22
COLLECT_SECONDS = 0.01  # minimum time per listed message, so that a relay cannot overload the node
SWAP_SECONDS = 2.0
MIN_SWAP_GAP = 0.1


class PeerClient:
    """Maintains outgoing connections to every member site that has a URL.

    Args:
        outbox: the outgoing messages of this site's twins
        tasks: task group that runs the client's background loops

    Attributes:
        problems: for each site, why the last status exchange failed, or "" if it succeeded
        urgent: signal that triggers an immediate status exchange
    """

    def __init__(
        self,
        transport_state: TransportState,
        outbox: MessageSpool,
        proxy: str | None,
        tasks: asyncio.TaskGroup,
    ) -> None:
        self.transport_state = transport_state
        self.outbox = outbox
        self._proxy = proxy
        self._tasks = tasks
        self.problems: dict[str, str] = {}
        self.urgent = AsyncNotifier()
        self._remotes: dict[str, SiteHttpClient] = {}
        self._connections: dict[str, tuple[SiteCard, asyncio.Task[None]]] = {}
        self._senders: dict[tuple[str, str], asyncio.Task[None]] = {}
        self._uploads: dict[str, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(MAX_UPLOADS_PER_SITE)
        )
        self._piece_bytes: dict[str, int] = defaultdict(lambda: FIRST_PIECE_BYTES)
        self._next_swaps: dict[str, float] = {}

    @property
    def is_cut_off(self) -> bool:
        """Whether this site has lost contact with all other sites.

        This becomes true after half the time that it takes for a site to count as absent.
        """
        board = self.transport_state.board
        return bool(self._remotes) and time.monotonic() - board.swapped_at > board.absent_after / 2

    def connect_members(self) -> None:
        """Connect to new members, disconnect from removed ones, and send queued messages."""
        transport_state = self.transport_state
        cards = {
            s: c
            for s, c in transport_state.members.cards.items()
            if c.url and s != transport_state.site
        }
        for site, (card, task) in list(self._connections.items()):
            if cards.get(site) != card:
                task.cancel()
                del self._connections[site], self._remotes[site]
                self.problems.pop(site, None)
        for site in cards.keys() - self._connections.keys():
            remote = SiteHttpClient(
                cards[site],
                transport_state.identity,
                transport_state.members.fingerprint,
                self._proxy,
                transport_state.proposals,
            )
            self._remotes[site] = remote
            self._connections[site] = cards[site], self._tasks.create_task(self._serve(remote))
        for message in self.outbox.list_messages():
            self.send(message)

    def send(self, message: MessageId) -> None:
        """Schedule an outbox message for delivery, in order for each sender and receiver."""
        self.outbox.drop_outdated_messages(message)
        sender = self._senders.get(message.sender_and_receiver)
        if sender is None or sender.done():
            self._senders[message.sender_and_receiver] = self._tasks.create_task(
                self._send_all(message.sender_and_receiver)
            )

    async def exchange_statuses_with_all(self) -> None:
        """Exchange statuses once with every member site that has a URL."""
        await asyncio.gather(*(self._swap(remote, 0) for remote in self._remotes.values()))

    def stop(self) -> None:
        """Cancel all background loops and transfers."""
        for task in (*self._senders.values(), *(task for _, task in self._connections.values())):
            task.cancel()

    async def _serve(self, remote: SiteHttpClient) -> None:
        transport_state = self.transport_state
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._swap_forever(remote))
                if store := transport_state.proposals:
                    tasks.create_task(exchange_proposals_forever(store, remote))
                if remote.card.site in transport_state.members.cards[transport_state.site].via:
                    tasks.create_task(self._collect_forever(remote))
        finally:
            await remote.close()

    async def _swap_forever(self, remote: SiteHttpClient) -> None:
        known_version = 0
        while True:
            since = self.urgent.event
            known_version = await self._swap(remote, known_version)
            # Exchange less often in a large federation, where other sites also forward statuses.
            seconds = max(SWAP_SECONDS, len(self._remotes) / 2)
            await asyncio.sleep(MIN_SWAP_GAP * len(self._remotes))
            await self.urgent.wait(min(seconds, self.transport_state.board.absent_after / 4), since)
            await asyncio.sleep(self._next_swaps.get(remote.card.site, 0.0) - time.monotonic())

    async def _swap(self, remote: SiteHttpClient, known_version: int) -> int:
        """Exchange statuses with a site and return its member list version, or 0 on failure.

        `known_version` is the result of the previous exchange.
        """
        board = self.transport_state.board
        site = remote.card.site
        request = board.build_status_exchange(known_version).model_dump_json().encode()
        seconds = min(STALL_SECONDS, board.absent_after)
        try:
            body = await remote.send_request(
                "POST", "/status", seconds, MAX_SWAP_BYTES, data=request
            )
            with self._delay_next_swap(site):
                reply = Swap.model_validate_json(body)
                board.merge_status_exchange(reply)
        except RequestFailed as error:
            self.problems[site] = str(error)
            # The error reply may contain a decline, or the member list that removed this site.
            with self._delay_next_swap(site), suppress(ValueError):
                if error.status == HTTPStatus.CONFLICT:
                    board.adopt_declines(Swap.model_validate_json(error.body))
                else:
                    board.members.adopt_if_newer(Signed.model_validate_json(error.body))
            return 0
        except ValueError:
            self.problems[site] = "the remote site's reply is malformed"
            return 0
        self.problems[site] = ""
        self.transport_state.news.notify()
        return reply.members_version

    @contextmanager
    def _delay_next_swap(self, site: str) -> Iterator[None]:
        """Delay the next status exchange in proportion to the CPU time spent in this block.

        This stops a site from overloading the node with large replies.
        """
        began = time.thread_time()
        try:
            yield
        finally:
            pause = SWAP_PAUSE_FACTOR * (time.thread_time() - began)
            self._next_swaps[site] = time.monotonic() + pause

    async def _send_all(self, pair: tuple[str, str]) -> None:
        while waiting := [m for m in self.outbox.list_messages() if m.sender_and_receiver == pair]:
            if await self._send(waiting[0]):
                self.outbox.remove(waiting[0])
            else:
                await asyncio.sleep(RETRY_SECONDS)

    async def _send(self, message: MessageId) -> bool:
        """Send a message directly or through a relay, and return whether no retry is needed."""
        transport_state = self.transport_state
        path = self.outbox.get_path(message)
        card = transport_state.members.find_hosting_site(message.receiver)
        if card is None:
            return True
        inboxes = (transport_state.site,) if card.site == transport_state.site else card.inbox_sites
        # Skip unreachable sites, each of which would delay the message by a full timeout.
        for site in (site for site in inboxes if not self.problems.get(site)):
            with suppress(RequestFailed, QuotaExceeded, OSError):
                if site == transport_state.site:
                    transport_state.inbox.evict_to_fit_quota(message, path.stat().st_size)
                    transport_state.move_to_inbox(site, message, path)
                    return True
                if remote := self._remotes.get(site):
                    async with self._uploads[site]:
                        with path.open("rb") as file:
                            await self._upload(remote, message, file)
                    return True
        return False

    async def _upload(self, remote: SiteHttpClient, message: MessageId, file: BinaryIO) -> None:
        """Upload a message in chunks, resuming after errors as long as there is progress."""
        site = remote.card.site
        size = file.seek(0, 2)
        failed_at = None
        offset = 0
        # An empty chunk asks the server how many bytes it has from an earlier attempt.
        asks = size > FIRST_PIECE_BYTES
        while offset < size:
            file.seek(offset)
            piece = file.read(0 if asks else self._piece_bytes[site])
            sent_at = time.monotonic()
            try:
                held = await _put_piece(remote, message, size, offset, piece)
            except RequestFailed as error:
                self._piece_bytes[site] = FIRST_PIECE_BYTES
                # Give up if the server refused the request, or if retrying made no progress.
                if error.status or asks or offset == failed_at:
                    raise
                asks = True
                failed_at = offset
                continue
            if piece and held < offset + len(piece):
                raise RequestFailed("the remote site did not store the uploaded message")
            # Adapt the chunk size to the link, so that each request stays well within its timeout.
            if len(piece) == self._piece_bytes[site]:
                is_quick = time.monotonic() - sent_at < QUICK_PIECE_SECONDS
                grown = 2 * len(piece) if is_quick else len(piece) // 2
                self._piece_bytes[site] = max(FIRST_PIECE_BYTES, min(grown, MAX_PIECE_BYTES))
            asks = False
            offset = held

    async def _collect_forever(self, remote: SiteHttpClient) -> None:
        while True:
            try:
                listing = await remote.send_request(
                    "GET", "/messages", STALL_SECONDS, MAX_LISTING_BYTES
                )
            except RequestFailed:
                listing = b""
            collected = []
            for line in io.BytesIO(listing):
                next_at = time.monotonic() + COLLECT_SECONDS
                collected.append(await self._collect(remote, line.decode(errors="replace").strip()))
                await asyncio.sleep(next_at - time.monotonic())
            if not (collected and all(collected)):
                await asyncio.sleep(RETRY_SECONDS)

    async def _collect(self, remote: SiteHttpClient, line: str) -> bool:
        """Download one message listed by a relay, delete it there, and return True on success.

        Duplicate and invalid messages are deleted without being downloaded.
        """
        transport_state = self.transport_state
        site = remote.card.site
        name, _, digits = line.partition(" ")
        message = MessageId.parse(name)
        if message is None or not (digits.isascii() and digits.isdigit() and len(digits) < 16):
            return False
        message = replace(message, relay=site)
        is_wanted = (
            transport_state.runs_at_this_site(message.receiver)
            and transport_state.members.find_hosting_site(message.sender) is not None
            and 0 < int(digits) <= transport_state.inbox.message_bytes
            and not transport_state.inbox.was_delivered(site, message)
        )
        try:
            if is_wanted:
                await self._download(remote, message, int(digits))
            await remote.send_request("DELETE", f"/messages/{message}", STALL_SECONDS, 0)
        except RequestFailed, QuotaExceeded, OSError:
            return False
        return True

    async def _download(self, remote: SiteHttpClient, message: MessageId, size: int) -> None:
        part = self.transport_state.inbox.prepare_partial_file(remote.card.site, message, size)
        if (held := part.stat().st_size) < size:
            headers = {"Range": f"bytes={held}-"}
            async with remote.open_request(
                "GET", f"/messages/{message}", None, headers=headers
            ) as reply:
                if held and reply.status != HTTPStatus.PARTIAL_CONTENT:
                    raise RequestFailed("the relay cannot resume the download")
                with part.open("ab") as file:
                    async for piece in reply.content.iter_any():
                        if held + len(piece) > size:
                            raise RequestFailed("the relay's reply is too long")
                        held += file.write(piece)
        if held < size:
            raise RequestFailed("the relay's reply is too short")
        self.transport_state.move_to_inbox(remote.card.site, message, part)


async def _put_piece(
    remote: SiteHttpClient, message: MessageId, size: int, offset: int, piece: bytes
) -> int:
    """Upload one chunk of a message and return how many bytes the remote site now has."""
    path = f"/messages/{message}?size={size}&offset={offset}"
    # aiohttp warns of large bodies unless they come as a file
    reply = await remote.send_request("PUT", path, STALL_SECONDS, 16, data=io.BytesIO(piece))
    if not reply.isdigit():
        raise RequestFailed("the remote site's reply is malformed")
    return int(reply)
