"""The client resumes broken transfers, and uses the next inbox when one is gone."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from p2pftl.live.network.peer_client import PeerClient
from p2pftl.live.network.spool import Spool
from p2pftl.live.network.transport_state import TransportState
from tests.support.live.nodes import MESSAGE_BYTES, Sites, make_id, wait_until

CONTENT = os.urandom(MESSAGE_BYTES)


class BreakingProxy:
    """HTTP proxy that resets a connection after every 300 kB, three times in all."""

    def __init__(self) -> None:
        self.carried = self.resets = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            host, port = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode().split(":")
            far_reader, far_writer = await asyncio.open_connection(host, int(port))
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await asyncio.gather(self.copy(reader, far_writer), self.copy(far_reader, writer))
        writer.transport.abort()

    async def copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while piece := await reader.read(1 << 14):
                self.carried += len(piece)
                if self.resets < min(3, self.carried // 300_000):
                    self.resets += 1
                    break
                writer.write(piece)
                await asyncio.sleep(0.002)  # a link that is slower than the disk
        finally:
            writer.transport.abort()


@asynccontextmanager
async def run_client(
    transport: TransportState, proxy: BreakingProxy | None = None
) -> AsyncIterator[PeerClient]:
    server = await asyncio.start_server(proxy.serve if proxy else print, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}" if proxy else None
    async with server, asyncio.TaskGroup() as tasks:
        client = PeerClient(
            transport, Spool(transport.inbox.folder.with_name("out"), MESSAGE_BYTES), url, tasks
        )
        client.connect_members()
        yield client
        client.stop()


@pytest.mark.slow
def test_uploads_and_downloads_resume_after_connection_resets(tmp_path: Path) -> None:
    sites = Sites.create(tmp_path, "abc", via={"b": "a", "c": "a"})
    message, up, down = make_id("c", "b"), BreakingProxy(), BreakingProxy()
    sender, receiver = sites.make_transport("b"), sites.make_transport("c")

    async def check() -> None:
        async with (
            sites.serve("a") as relay,
            run_client(sender, up) as client,
            run_client(receiver, down),
        ):
            client.outbox.get_path(message).write_bytes(CONTENT)
            client.send(message)
            await wait_until(receiver.inbox.list_messages)
            await wait_until(
                lambda: not (relay.inbox.list_messages() or client.outbox.list_messages())
            )

    asyncio.run(check())
    assert receiver.inbox.get_path(replace(message, relay="a")).read_bytes() == CONTENT
    assert (up.resets, down.resets) == (3, 3)
    assert max(up.carried, down.carried) < 1.6 * len(CONTENT)  # starting anew would take 1.86


@pytest.mark.slow
def test_message_delivery_fails_over_to_second_relay(tmp_path: Path) -> None:
    sites = Sites.create(tmp_path, "abcd", via={"c": "a,b", "d": "a,b"})
    message, sender, receiver = (
        make_id("d", "c"),
        sites.make_transport("c"),
        sites.make_transport("d"),
    )

    async def check() -> None:
        async with sites.serve("b"), run_client(sender) as client, run_client(receiver):
            client.outbox.get_path(message).write_bytes(b"model")
            client.send(message)
            await wait_until(receiver.inbox.list_messages)
            await wait_until(lambda: sender.board.is_present("d"))
            assert (client.problems["a"], client.problems["b"]) == ("connection refused", "")

    asyncio.run(check())
