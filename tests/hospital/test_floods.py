"""Silent connections and slow requests neither end a node nor shut out its members."""

import asyncio
import errno
import gc
import socket
import ssl
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest
from aiohttp import web

from p2pftl.hospital.connections import MAX_WAITING_CONNECTIONS, UnauthenticatedConnections
from p2pftl.hospital.membership.certificates import make_tls_context
from p2pftl.hospital.network import listener, peer_server
from p2pftl.hospital.network.listener import MAX_CONNECTIONS_PER_SITE
from p2pftl.hospital.node import view
from p2pftl.hospital.node.view import serve_metrics
from tests.support.cases import slow
from tests.support.floods import count_open, flood, flood_from_thread
from tests.support.hospital.nodes import Sites
from tests.support.hospital.peer_requests import ask, make_head
from tests.support.waiting import NEVER, PATIENCE, wait_for

FLOOD = MAX_WAITING_CONNECTIONS + 100
TLS_BEGINNING = b"\x16\x03\x01\x02\x00\x01"


@pytest.fixture
def sites(tmp_path: Path) -> Sites:
    return Sites.create(tmp_path, ["a", "b", "c"])


@pytest.fixture
def port(sites: Sites) -> int:
    return sites.by_name["a"].config.bind_address[1]


@pytest.fixture(autouse=True)
def _expect_silence(
    capfd: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> Iterator[None]:
    yield
    gc.collect()  # asyncio reports the error of a task only then
    assert not capfd.readouterr().err
    assert not [one for one in caplog.get_records("call") if one.levelname != "DEBUG"]


@pytest.fixture(autouse=True)
def _disable_time_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the limits on their number as the only reason for a server to end connections."""
    monkeypatch.setattr(listener, "STALL_SECONDS", NEVER)
    monkeypatch.setattr(peer_server, "STALL_SECONDS", NEVER)
    monkeypatch.setattr(peer_server, "POLL_SECONDS", NEVER)
    monkeypatch.setattr(view, "SCRAPE_SECONDS", NEVER)


async def wait(holds: Callable[[], object]) -> None:
    while not holds():
        await asyncio.sleep(0.02)


@pytest.mark.parametrize("greeting", [b"", TLS_BEGINNING], ids=["silent", "half a handshake"])
def test_gateway_caps_unauthenticated_connections_and_still_serves_members(
    sites: Sites, port: int, greeting: bytes
) -> None:
    async def check() -> None:
        async with sites.serve("a"), sites.dial("b", "a") as old, sites.dial("c", "a") as new:
            assert await ask(old, "POST", "/probe") == b"0"
            async with flood_from_thread(port, FLOOD, greeting) as held:
                await wait(lambda: count_open(held) == MAX_WAITING_CONNECTIONS)
                assert await ask(old, "POST", "/probe") == await ask(new, "POST", "/probe") == b"0"

    asyncio.run(check())


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("first", "greeting", "source"),
    [
        (TLS_BEGINNING, b"", "127.0.0.1"),
        (TLS_BEGINNING, TLS_BEGINNING, "127.0.0.2"),
        (b"", b"", "127.0.0.2"),
    ],
)
def test_gateway_keeps_slow_tls_handshake_during_connection_flood(
    sites: Sites, port: int, first: bytes, greeting: bytes, source: str
) -> None:
    async def check() -> None:
        async with (
            sites.serve("a"),
            flood_from_thread(port, 1, first) as sluggish,
            flood_from_thread(port, FLOOD, greeting, source) as held,
        ):
            await wait(lambda: count_open(held) <= MAX_WAITING_CONNECTIONS)
            assert count_open(sluggish) == 1

    asyncio.run(check())


@pytest.mark.parametrize("greeting", [b"", TLS_BEGINNING], ids=["silent", "half a handshake"])
def test_listener_that_stops_at_any_moment_closes_all_that_it_accepted(
    port: int, greeting: bytes
) -> None:
    async def count_left_open(turns: int) -> int:
        server = web.Server(lambda request: None)
        accepting = listener.Listener(server, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        accepting.listen("127.0.0.1", port)
        with flood(port, 8, greeting):
            for _ in range(turns):
                await asyncio.sleep(0)
            await accepting.stop_accepting()
            await accepting.close_connections()
            return len(listener.list_open_sockets(accepting._connections))

    assert [asyncio.run(count_left_open(turns)) for turns in range(12)] == [0] * 12


@pytest.mark.parametrize("greeting", [b"", TLS_BEGINNING], ids=["silent", "half a handshake"])
def test_gateway_closes_stalled_connection(
    sites: Sites, port: int, greeting: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "STALL_SECONDS", 0.1)

    async def check() -> None:
        async with sites.serve("a"):
            with flood(port, 1, greeting) as held:
                await wait(lambda: not count_open(held))

    asyncio.run(check())


@pytest.mark.parametrize(
    ("line", "header", "body"),
    [
        ("POST /probe", "Content-Length: 9", b"x"),
        ("POST /probe", "Connection: close", b""),
        ("GET /messages", "Content-Length: 9000000", bytes(1 << 20)),
    ],
    ids=["slow body", "no end of TLS", "unread body"],
)
@pytest.mark.slow
def test_gateway_limits_file_descriptors_per_member(
    sites: Sites, port: int, line: str, header: str, body: bytes
) -> None:
    count, process = MAX_CONNECTIONS_PER_SITE + 20, psutil.Process()
    identity, trusted = sites.by_name["b"].identity_file, sites.get_card("a").certificate
    tls = make_tls_context(identity, trusted, is_server=False)

    def hold(stack: ExitStack, request: bytes) -> None:
        for _ in range(count):
            connection = socket.create_connection(("127.0.0.1", port), PATIENCE)
            stack.enter_context(tls.wrap_socket(connection)).sendall(request)

    async def check() -> None:
        async with sites.serve("a") as state, sites.dial("c", "a") as other:
            before = process.num_fds()
            with ExitStack() as stack:
                await asyncio.to_thread(hold, stack, make_head(state, line, header) + body)
                await wait(lambda: process.num_fds() - before <= count + MAX_CONNECTIONS_PER_SITE)
                assert await ask(other, "POST", "/probe") == b"0"

    asyncio.run(check())


def test_gateway_recovers_from_file_descriptor_exhaustion(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_once(self: socket.socket) -> None:
        monkeypatch.undo()
        raise OSError(errno.EMFILE, "too many open files")

    async def check() -> None:
        async with sites.serve("a"), sites.dial("b", "a") as member:
            monkeypatch.setattr(socket.socket, "accept", fail_once)
            assert await ask(member, "POST", "/probe") == b"0"

    asyncio.run(check())


def test_connection_limit_treats_ipv6_subnet_as_one_client() -> None:
    waiting = UnauthenticatedConnections(2)
    with ExitStack() as stack:
        pairs = [[*map(stack.enter_context, socket.socketpair())] for _ in range(3)]
        for (own, _), address in zip(
            pairs, ("2001:db8:1::1", "fe80::1%lo", "fe80::2"), strict=True
        ):
            waiting.add(own, address)
        assert [count_open([other]) for _, other in pairs] == [1, 0, 1]


@pytest.mark.parametrize("greeting", [b"", slow(b"GET /metr")], ids=["silent", "half a request"])
def test_metrics_endpoint_stays_available_during_connection_flood(greeting: bytes) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with (
        serve_metrics(0, lambda: None, dict) as url,
        flood(urlsplit(url).port, FLOOD, greeting) as held,
    ):
        wait_for(lambda: count_open(held) == MAX_WAITING_CONNECTIONS)
        with opener.open(url, timeout=PATIENCE) as reply:
            assert b"p2pftl_site_present" in reply.read()
