"""A dishonest relay can drop what it carries, and do nothing else to the sites that use it."""

import asyncio
import json
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import wraps
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest

from p2pftl.core import codes, events
from p2pftl.hospital.connections import shut_down_socket
from p2pftl.hospital.membership.certificates import make_tls_context
from p2pftl.hospital.network.listener import MAX_CONNECTIONS_PER_SITE
from p2pftl.hospital.network.spool import MAX_FILES_PER_PAIR, MessageId
from p2pftl.hospital.node import driver
from p2pftl.hospital.node.host import Host, InboxMessage
from p2pftl.hospital.node.node import Node
from p2pftl.twin.endpoint import Endpoint
from p2pftl.twin.transport.messages import DISHONEST_CODES
from tests.support.hospital.nodes import LiveToy, Sites, make_id, wait_until
from tests.support.hospital.peer_client import run_client
from tests.support.hospital.toy_runs import make_toy
from tests.support.waiting import NEVER

EMPTY_SWAP = b'{"statuses": {}, "members_version": 1}'


@pytest.fixture
def sites(tmp_path: Path) -> Sites:
    """The relays a and b both keep an inbox for c and d."""
    return Sites.create(tmp_path, "abcd", via={"c": "a,b", "d": "a,b"})


@contextmanager
def serve_falsely(sites: Sites, reply: Callable[[str], bytes | None]) -> Iterator[list[str]]:
    """Run the relay a for c, and give the list of its requests, such as "GET /messages".

    It reads one request of each connection, replies unless `reply` gives None, and never closes.
    """
    relay, requests = sites.by_name["a"], list[str]()
    tls = make_tls_context(relay.identity_file, sites.get_card("c").certificate, is_server=True)

    def answer(connection: socket.socket) -> None:
        with connection.makefile("rb") as file:
            head = b"".join(iter(lambda: file.readline().strip(b"\r\n"), b"")).decode()
            file.read(sum(map(int, re.findall(r"Content-Length: (\d+)", head))))
        requests.append(head.partition(" HTTP")[0])
        if (body := reply(requests[-1])) is not None:
            lines = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n"
            connection.sendall(lines % len(body) + body)

    def serve() -> None:
        with ExitStack() as held, suppress(OSError):  # until the port is closed
            while connection := port.accept()[0]:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                with suppress(OSError):
                    answer(held.enter_context(tls.wrap_socket(connection, server_side=True)))

    with socket.create_server(relay.config.bind_address) as port:
        (thread := threading.Thread(target=serve, daemon=True)).start()
        try:
            yield requests
        finally:
            shut_down_socket(port)
            thread.join()


def count_connections(sites: Sites) -> int:
    """Return how many sockets to the relay a this process has open."""
    address = sites.by_name["a"].config.bind_address
    return sum(one.raddr == address for one in psutil.Process().net_connections())


def test_peer_client_leaks_no_sockets_when_relay_never_closes_connections(
    sites: Sites,
) -> None:
    async def check(requests: list[str]) -> None:
        async with sites.dial("c", "a") as remote:
            for _ in range(MAX_CONNECTIONS_PER_SITE + 10):
                await remote.send_request("POST", "/probe", 20, 16)
            assert count_connections(sites) <= MAX_CONNECTIONS_PER_SITE + 1
            poll = asyncio.create_task(remote.send_request("GET", "/messages", 20, 16))
            await wait_until(lambda: "GET /messages" in requests)
            poll.cancel()  # as at the end of a node
            await asyncio.wait([poll])
        assert count_connections(sites) == 0

    with serve_falsely(sites, {"POST /probe": b"0"}.get) as requests:
        asyncio.run(check(requests))


def test_upload_fails_over_when_relay_is_removed_mid_transfer(sites: Sites) -> None:
    sender, message = sites.make_transport("c"), make_id("d", "c")

    async def check(requests: list[str]) -> None:
        async with sites.serve("b") as second, run_client(sender) as client:
            client.outbox.get_path(message).write_bytes(b"model")
            client.send(message)
            await wait_until(lambda: any(line.startswith("PUT") for line in requests))
            sender.members.set_confirmed_fingerprints(
                sites.get_card(name).fingerprint for name in "bcd"
            )
            client.connect_members()
            await wait_until(second.inbox.list_messages)

    with serve_falsely(sites, {"POST /status": EMPTY_SWAP}.get) as requests:
        asyncio.run(check(requests))


@pytest.mark.parametrize("forged", [make_id("c", "d"), make_id("c", "d", 2, round=99)], ids=str)
def test_malicious_relay_cannot_overwrite_or_evict_messages_from_other_relay(
    sites: Sites, forged: MessageId
) -> None:
    receiver = sites.make_transport("c")

    async def hand_over(name: str, message: MessageId, content: bytes) -> None:
        async with sites.serve(name) as relay:
            relay.inbox.get_path(message).write_bytes(content)
            async with run_client(receiver):
                await wait_until(lambda: not relay.inbox.list_messages())

    asyncio.run(hand_over("b", make_id("c", "d"), b"model"))
    asyncio.run(hand_over("a", forged, b"junk"))
    files = map(receiver.inbox.get_path, receiver.inbox.list_messages())
    assert b"model" in map(Path.read_bytes, files)


def test_huge_message_list_from_relay_does_not_exhaust_cpu(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    replies = {"POST /status": EMPTY_SWAP, "GET /messages": b"\n" * 10**6}
    parse = Mock(wraps=MessageId.parse)
    monkeypatch.setattr(MessageId, "parse", parse)
    monkeypatch.setattr("p2pftl.hospital.network.peer_client.COLLECT_SECONDS", NEVER)

    async def collect() -> None:
        async with run_client(sites.make_transport("c")):
            await wait_until(lambda: parse.called)
            await asyncio.sleep(0.1)

    with serve_falsely(sites, replies.get):
        asyncio.run(collect())
    # Each connection pauses after each line, even an invalid one.
    assert parse.call_count <= len(sites.by_name), "of a million lines"


@pytest.mark.slow
def test_peer_client_backs_off_after_huge_status_reply(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pftl.hospital.network.peer_client.SWAP_PAUSE_FACTOR", 1e6)
    junk = {"status": {"content": "", "signature": ""}, "age": 0}
    swap = {"statuses": {f"s{n}": junk for n in range(20_000)}, "members_version": 1}

    async def hurry(requests: list[str]) -> None:
        async with run_client(sites.make_transport("c")) as client:
            await wait_until(lambda: "POST /status" in requests)
            for _ in range(20):
                client.urgent.notify()  # as a working twin does
                await asyncio.sleep(0.04)

    with serve_falsely(sites, {"POST /status": json.dumps(swap).encode()}.get) as requests:
        asyncio.run(hurry(requests))
    assert requests.count("POST /status") == 1


def test_upload_fails_over_when_relay_accepts_one_byte_at_a_time(sites: Sites) -> None:
    message = make_id("d", "c")

    def reply(request: str) -> bytes | None:
        _, is_piece, offset = request.partition("offset=")
        return b"%d" % (int(offset) + 1) if is_piece else {"POST /status": EMPTY_SWAP}.get(request)

    async def check(requests: list[str]) -> None:
        async with sites.serve("b") as second, run_client(sites.make_transport("c")) as client:
            client.outbox.get_path(message).write_bytes(bytes(100_000))
            client.send(message)
            await wait_until(lambda: second.inbox.list_messages() or len(requests) > 20)
            assert second.inbox.list_messages()

    with serve_falsely(sites, reply) as requests:
        asyncio.run(check(requests))


def test_replayed_status_cannot_make_offline_site_appear_online(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    c, d = (sites.make_transport(name).board for name in "cd")
    clock = Mock(wraps=time)
    monkeypatch.setattr("p2pftl.hospital.network.status.time", clock)
    older, last = d.build_status_exchange(1), d.build_status_exchange(1)
    c.merge_status_exchange(last)
    clock.monotonic = lambda: time.monotonic() + 2 * c.absent_after
    for replayed in (older, last):  # each with an age of 0
        c.merge_status_exchange(replayed)
        assert not c.is_online("d")
    c.merge_status_exchange(d.build_status_exchange(1))
    assert c.is_online("d")


def forge(node: Node, number: int) -> None:
    """Put junk in the name of ct-03 into the inbox, as the client does for the relay ct-01."""
    state, message = node.transport_state, MessageId("ct-02", "ct-03", number, number, "ct-01")
    (part := state.inbox.prepare_partial_file("ct-01", message, 4)).write_bytes(b"junk")
    state.move_to_inbox("ct-01", message, part)


def attack_node(folder: Path, attack: Callable[[LiveToy, Node], Any]) -> LiveToy:
    """Run ct-02 alone, and await `attack` once its twin waits for partners."""
    run = make_toy()
    live = LiveToy(run, Sites.create(folder, run.names, via={"ct-02": "ct-01"}))

    async def watch(node: Node) -> None:
        node.started.set()
        await wait_until(lambda: node.drivers["ct-02"].state == "alone")
        await attack(live, node)

    with ThreadPoolExecutor(1) as pool:
        asyncio.run(live.make_node("ct-02", pool, pool).run(watch))
    return live


@pytest.mark.slow
def test_forged_message_flood_causes_only_bounded_backlog(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    inputs, handle = [], Host.handle

    def note_input(host: Host, now: float, event: Any, *others: Any) -> Any:
        inputs.append(event)
        return handle(host, now, event, *others)

    async def flood(live: LiveToy, node: Node) -> None:
        for number in range(5 * MAX_FILES_PER_PAIR):  # faster than the twin reads them
            forge(node, number)
        await wait_until(lambda: not node.transport_state.inbox.list_messages())

    monkeypatch.setattr(Host, "handle", wraps(Host.handle)(note_input))
    attack_node(tmp_path, flood)
    assert 0 < sum(isinstance(one, InboxMessage) for one in inputs) <= MAX_FILES_PER_PAIR


def test_forged_messages_are_attributed_to_relay_and_log_is_rate_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def flood(live: LiveToy, node: Node) -> None:
        for number in range(15):
            forge(node, number)
            await wait_until(lambda: not node.transport_state.inbox.list_messages())
        monkeypatch.setattr(Endpoint, "receive", refuse_as_signed)
        forge(node, 15)
        await wait_until(lambda: not node.transport_state.inbox.list_messages())

    def refuse_as_signed(*arguments: Any) -> tuple[events.MessageRefused, None]:
        return events.MessageRefused(
            t=0.0, twin="ct-02", sender="ct-03", round=0, code=codes.SECOND_UPDATE, reason=""
        ), None

    monkeypatch.setattr(driver, "RECORDED_PER_ROUND", 1)
    *forged, last = attack_node(tmp_path, flood).of(events.MessageRefused)
    assert len(forged) == 10
    assert all("ct-01" in one.reason and one.code not in DISHONEST_CODES for one in forged)
    assert last.code == codes.SECOND_UPDATE
