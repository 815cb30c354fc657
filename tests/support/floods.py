"""Many connections that say little or nothing."""

import asyncio
import select
import socket
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager

from tests.support.waiting import PATIENCE


@contextmanager
def flood(
    port: int, count: int, greeting: bytes = b"", source: str = "127.0.0.1"
) -> Iterator[list[socket.socket]]:
    """Hold connections to a local port, each of which has sent `greeting`."""
    with ExitStack() as stack:
        held = []
        for _ in range(count):
            connection = socket.create_connection(("127.0.0.1", port), PATIENCE, (source, 0))
            held.append(stack.enter_context(connection))
            connection.sendall(greeting)
        yield held


@asynccontextmanager
async def flood_from_thread(
    port: int, count: int, greeting: bytes = b"", source: str = "127.0.0.1"
) -> AsyncIterator[list[socket.socket]]:
    """Flood a server of the running event loop, which must go on accepting meanwhile.

    Otherwise `connect` would block for ever once the kernel's queue for the port is full.
    """
    with ExitStack() as stack:
        yield await asyncio.to_thread(stack.enter_context, flood(port, count, greeting, source))


def count_open(connections: Iterable[socket.socket]) -> int:
    """Return how many of the connections the other end has not ended."""
    poll, numbers = select.poll(), [connection.fileno() for connection in connections]
    for number in numbers:
        poll.register(number, select.POLLRDHUP)
    return len(numbers) - len(poll.poll(0))
