"""Run a peer client."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from p2pftl.hospital.network.peer_client import PeerClient
from p2pftl.hospital.network.spool import MessageSpool
from p2pftl.hospital.network.transport_state import TransportState
from tests.support.hospital.nodes import MESSAGE_BYTES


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
            transport,
            MessageSpool(transport.inbox.folder.with_name("out"), MESSAGE_BYTES),
            url,
            tasks,
        )
        client.connect_members()
        yield client
        client.stop()
