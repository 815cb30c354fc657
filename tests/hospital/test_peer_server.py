"""The gateway serves members only, keeps its limits, and survives whatever a member sends."""

import asyncio
import json
import socket
import ssl
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from p2pftl.hospital.membership.certificates import make_tls_context
from p2pftl.hospital.membership.records import Signed, format_fingerprint
from p2pftl.hospital.network.listener import MAX_CONNECTIONS_PER_SITE
from p2pftl.hospital.network.remote import RequestFailed, SiteHttpClient
from p2pftl.hospital.network.spool import MAX_FILES_PER_PAIR, QUOTA_MESSAGES
from p2pftl.hospital.network.status import MAX_SWAP_BYTES, SiteStatus
from p2pftl.hospital.network.transport_state import MAX_PIECE_BYTES, TransportState
from tests.support.cases import sweep
from tests.support.hospital.nodes import FINGERPRINT, MESSAGE_BYTES, Sites, make_id, wait_until
from tests.support.hospital.peer_requests import ask, make_head
from tests.support.waiting import NEVER, PATIENCE

MEMBERS = ("a", "b", "c")


@pytest.fixture
def sites(tmp_path: Path) -> Sites:
    """a listens and relays for b; c listens; the stranger is in no list."""
    return Sites.create(tmp_path, [*MEMBERS, "stranger"], via={"b": "a"})


async def put(
    remote: SiteHttpClient, message: object, body: bytes, size: int = 0, offset: int = 0
) -> Any:
    return await ask(
        remote, "PUT", f"/messages/{message}?size={size or len(body)}&offset={offset}", body
    )


async def connect(sites: Sites, caller: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    identity, trusted = sites.by_name[caller].identity_file, sites.get_card("a").certificate
    tls = make_tls_context(identity, trusted, is_server=False)
    return await asyncio.open_connection(*sites.by_name["a"].config.bind_address, ssl=tls)


def forge_identity(sites: Sites, file: Path) -> None:
    """Write a certificate in b's name that c has signed."""
    key, pem = ec.generate_private_key(ec.SECP256R1()), serialization.Encoding.PEM
    signer: Any = serialization.load_pem_private_key(
        sites.by_name["c"].identity_file.read_bytes(), None
    )
    victim, issuer = (x509.load_der_x509_certificate(sites.get_card(n).certificate) for n in "bc")
    times = datetime(2000, 1, 1, tzinfo=UTC), datetime(2999, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(issuer.subject, victim.subject, key.public_key(), 7, *times)
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    chain = builder.sign(signer, hashes.SHA256()).public_bytes(pem) + issuer.public_bytes(pem)
    file.write_bytes(secret + chain)


def test_gateway_rejects_non_members_forged_certificates_and_removed_sites(
    sites: Sites, tmp_path: Path
) -> None:
    forge_identity(sites, tmp_path / "forged.pem")

    async def check() -> None:
        async with sites.serve("a", sites.list_members(MEMBERS)) as transport:
            async with sites.dial("stranger", "a") as stranger:
                assert await ask(stranger, "POST", "/probe") == 0  # in the handshake
            forger = SiteHttpClient(sites.get_card("a"), tmp_path / "forged.pem", FINGERPRINT, None)
            assert await ask(forger, "POST", "/probe") == 0
            await forger.close()
            async with sites.dial("c", "a") as member:
                assert await ask(member, "POST", "/probe", b"abc") == b"3"
                assert transport.members.adopt_if_newer(sites.sign(["a", "b"], version=2))
                assert await put(member, make_id("a", "c"), b"abc") == 403  # on the open connection
                assert not transport.members.adopt_if_newer(
                    sites.sign(MEMBERS, version=1)
                )  # a replay
            assert not transport.inbox.list_messages()

    asyncio.run(check())


def test_peer_client_rejects_server_with_wrong_certificate(sites: Sites) -> None:
    impostor = sites.get_card("c").model_copy(update={"url": sites.get_card("a").url})

    async def check() -> None:
        remote = SiteHttpClient(impostor, sites.by_name["b"].identity_file, FINGERPRINT, None)
        async with sites.serve("a"):
            with pytest.raises(RequestFailed, match="certificate"):
                await remote.send_request("POST", "/probe", 20, 16)
        await remote.close()

    asyncio.run(check())


def test_federation_mismatch_error_shows_both_fingerprints(sites: Sites) -> None:
    async def check() -> None:
        async with sites.serve("a"), sites.dial("b", "a", terms=bytes(32)) as remote:
            with pytest.raises(RequestFailed) as refusal:
                await remote.send_request("POST", "/probe", 20, 16)
        assert all(
            format_fingerprint(one) in str(refusal.value) for one in (FINGERPRINT, bytes(32))
        )

    asyncio.run(check())


def test_gateway_lets_members_access_only_their_own_messages(sites: Sites) -> None:
    message = make_id("b", "c")

    async def check() -> None:
        async with sites.serve("a"), sites.dial("b", "a") as b, sites.dial("c", "a") as c:
            assert await put(b, make_id("a", "c"), b"x") == 404  # in another's name
            assert await put(b, make_id("c", "b"), b"x") == 404  # a is no inbox of c
            assert await put(c, message, b"secret") == b"6"
            assert await ask(c, "GET", f"/messages/{message}") == 404
            assert await ask(c, "DELETE", f"/messages/{message}") == 404
            assert await ask(b, "GET", "/messages/..%2Fsite.yaml") == 404
            assert await ask(b, "GET", "/messages") == f"{message} 6\n".encode()
            assert (
                await ask(b, "GET", f"/messages/{message}", headers={"Range": "bytes=2-"})
                == b"cret"
            )
            assert await ask(b, "DELETE", f"/messages/{message}") == b""
            assert await ask(b, "GET", f"/messages/{message}") == 404

    asyncio.run(check())


def test_message_upload_resumes_at_offset_and_is_idempotent(sites: Sites) -> None:
    message = make_id("a", "b")

    async def check() -> None:
        async with sites.serve("a") as transport, sites.dial("b", "a") as b:
            assert await put(b, message, b"abc", size=6) == b"3"
            assert await put(b, message, b"", size=6) == b"3"
            assert await put(b, message, b"x", size=6, offset=5) == b"3"
            assert not transport.inbox.list_messages()
            assert await put(b, message, b"def", size=6, offset=3) == b"6"
            assert transport.inbox.get_path(message).read_bytes() == b"abcdef"
            transport.inbox.remove(message)
            assert await put(b, message, b"", size=6) == b"6"

    asyncio.run(check())


@pytest.mark.slow
def test_gateway_enforces_message_size_limit_and_disk_quota(sites: Sites) -> None:
    largest = bytes(MESSAGE_BYTES)

    async def check() -> None:
        async with sites.serve("a") as transport, sites.dial("c", "a") as c:
            assert await put(c, make_id("b", "c"), b"", size=MESSAGE_BYTES + 1) == 413
            assert await put(c, make_id("b", "c"), b"abc", size=2) == 413
            replies = [await put(c, make_id("b", "c", number), largest) for number in range(6)]
            assert replies == [str(MESSAGE_BYTES).encode()] * QUOTA_MESSAGES + [429] * 2
            await put(c, make_id("b", "c", 6, round=1), largest)
            assert [message.number for message in transport.inbox.list_messages()] == [1, 2, 3, 6]
            await put(c, make_id("b", "c", 7, round=2), b"x")
            assert [message.number for message in transport.inbox.list_messages()] == [6, 7]
            for number in range(8, 100):
                await put(c, make_id("b", "c", number, round=2), b"x", size=1 + number % 2)
                await put(c, make_id("b", "c", 100 + number, round=2), b"x")
            files = [file for file in transport.inbox.folder.rglob("*") if file.is_file()]
            assert len(files) <= MAX_FILES_PER_PAIR + 1

    asyncio.run(check())


@pytest.mark.parametrize(
    ("path", "limit"), [("/status", MAX_SWAP_BYTES), ("/probe", MAX_PIECE_BYTES)]
)
def test_gateway_rejects_oversized_request_before_reading_body(
    sites: Sites, path: str, limit: int
) -> None:
    async def check() -> None:
        async with sites.serve("a") as transport:
            for header, status in (
                (f"Content-Length: {limit + 1}", 413),
                ("Transfer-Encoding: chunked", 411),
            ):
                reader, writer = await connect(sites, "b")
                writer.write(make_head(transport, f"POST {path}", header))
                assert int((await reader.readline()).split()[1]) == status
                writer.transport.abort()

    asyncio.run(check())


@pytest.mark.slow
def test_gateway_limits_connections_per_member(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Idle connections would otherwise end by themselves.
    monkeypatch.setattr("p2pftl.hospital.network.peer_server.POLL_SECONDS", NEVER)
    monkeypatch.setattr("p2pftl.hospital.network.listener.STALL_SECONDS", NEVER)

    async def check() -> None:
        async with sites.serve("a"), sites.dial("c", "a") as other:
            streams = [await connect(sites, "b") for _ in range(MAX_CONNECTIONS_PER_SITE + 5)]
            # without any request of that member
            await wait_until(lambda: sum(writer.is_closing() for _, writer in streams) == 5)
            assert await ask(other, "POST", "/probe") == b"0"
            for _, writer in streams:
                writer.transport.abort()

    asyncio.run(check())


def test_stopped_gateway_closes_connection_whose_peer_never_confirms_tls_shutdown(
    sites: Sites,
) -> None:
    tls = make_tls_context(
        sites.by_name["b"].identity_file, sites.get_card("a").certificate, is_server=False
    )

    def read_until_tls_shutdown() -> ssl.SSLSocket:
        plain = socket.create_connection(sites.by_name["a"].config.bind_address, timeout=PATIENCE)
        connection = tls.wrap_socket(plain)
        connection.sendall(b"GET /messages HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        while connection.recv(4096):
            pass
        return connection

    async def serve_one_request() -> ssl.SSLSocket:
        async with sites.serve("a"):
            return await asyncio.to_thread(read_until_tls_shutdown)

    with asyncio.run(serve_one_request()) as connection:
        assert socket.socket.recv(connection, 1) == b""  # the end of the TCP stream below TLS


def test_relay_cannot_forge_or_replay_site_status(sites: Sites) -> None:
    a, b, c = (sites.make_transport(name).board for name in MEMBERS)
    old, new = b.build_status_exchange(1), b.build_status_exchange(1)
    status = SiteStatus(version=(9, 9), process=b"", leaving=True, twins={})
    forged = Signed.sign(status, sites.by_name["a"].keys.signing, FINGERPRINT)
    a.merge_status_exchange(new)
    c.merge_status_exchange(a.build_status_exchange(1))
    c.merge_status_exchange(old)
    c.merge_status_exchange(
        new.model_copy(
            update={"statuses": {"b": new.statuses["b"].model_copy(update={"status": forged})}}
        )
    )
    assert c.get_status("b").version == (1, 2)


def test_relayed_stale_status_cannot_make_online_site_appear_offline(sites: Sites) -> None:
    a, b = (sites.make_transport(name).board for name in "ab")
    direct, polled = a.build_status_exchange(1), a.build_status_exchange(1)
    aged = polled.model_copy(
        update={"statuses": {"a": polled.statuses["a"].model_copy(update={"age": 1e6})}}
    )
    b.merge_status_exchange(aged)
    assert not b.is_online("a")
    b.merge_status_exchange(direct)
    b.merge_status_exchange(aged)
    assert b.is_online("a")


def test_restored_site_continues_with_higher_status_version(sites: Sites) -> None:
    a, before, restored = (sites.make_transport(name).board for name in "abb")
    a.merge_status_exchange([before.build_status_exchange(1) for _ in range(5)][-1])
    restored.merge_status_exchange(a.build_status_exchange(1))
    a.merge_status_exchange(restored.build_status_exchange(1))
    assert restored.earlier.version == (1, 5)
    assert a.get_status("b").version == (2, 1)


ODD_TEXTS = [
    *(
        b"",
        b"-1",
        b"9" * 30,
        b"1e9",
        b"..",
        b"%2F..%2F",
        b"%00",
        b"\xff\xfe",
        b"~",
        b"\r\n",
        b"NaN",
    ),
    *(b"null", b"[" * 2000, b"{}", b'"\\ud800"', b"a" * 9000, b"%E2%91%A0", b"bytes=5-1", b"true"),
]


def mutate(data: bytes, generator: np.random.Generator) -> bytes:
    """Replace a few short stretches by odd texts or random bytes."""
    for _ in range(generator.integers(1, 3)):
        at, length = generator.integers(len(data) + 1), generator.integers(6)
        odd = (
            ODD_TEXTS[generator.integers(len(ODD_TEXTS))]
            if generator.random() < 0.7
            else generator.bytes(1)
        )
        data = data[:at] + odd + data[at + length :]
    return data


def make_request(
    transport: TransportState, sites: Sites, swap: bytes, generator: np.random.Generator
) -> bytes:
    """Return a valid request of b for one of the routes, with one part of it mutated."""
    number = generator.integers(20)
    target, header, body = [
        (
            f"PUT /messages/a~b~{number}~{number // 4}?size=9&offset=0",
            "Content-Encoding: gzip",
            b"123456789",
        ),
        ("GET /messages", "Accept: */*", b""),
        ("GET /messages/b~c~1~0", "Range: bytes=1-3", b""),
        ("GET /messages/b~c~1~0", "If-Range: Sat, 26 Dec 2026 08:00:00 GMT", b""),
        ("DELETE /messages/b~c~2~0", "Expect: 100-continue" if number < 9 else "TE: x", b""),
        ("POST /status", "Content-Type: application/json", swap),
        ("POST /probe", "Accept-Encoding: gzip", b"abc"),
    ][generator.integers(7)]
    part, line = generator.integers(4), target.encode()
    if part == 3 and body == swap:  # a member may sign anything
        content = json.loads(swap)
        status = mutate(content["statuses"]["b"]["status"]["content"].encode(), generator)
        signed = Signed.sign(_Raw(status), sites.by_name["b"].keys.signing, FINGERPRINT)
        content["statuses"]["b"]["status"] = json.loads(signed.model_dump_json())
        body = json.dumps(content).encode()
    body = mutate(body, generator) if part == 0 else body
    head = make_head(transport, target, header, f"Content-Length: {len(body)}", "Connection: close")
    if part == 1:
        head = head.replace(
            line, line[: len(line) // 3] + mutate(line[len(line) // 3 :], generator)
        )
    return (mutate(head, generator) if part == 2 else head) + body


class _Raw:
    """Stands for a `SiteStatus` with any content."""

    def __init__(self, content: bytes) -> None:
        self.model_dump_json = lambda: content.decode(errors="replace")


_Raw.__name__ = SiteStatus.__name__


@pytest.mark.parametrize("requests", [300, sweep(20_000)])
@pytest.mark.slow
def test_fuzzed_gateway_requests_cause_no_server_errors_or_stray_files(
    sites: Sites, requests: int
) -> None:
    generator, statuses = np.random.default_rng(requests), []
    swap = sites.make_transport("b").board.build_status_exchange(0).model_dump_json().encode()
    folder = sites.by_name["a"].folder
    before = {*folder.parent.rglob("*")}

    async def send(request: bytes) -> None:
        reader, writer = await connect(sites, "b")
        writer.write(request)
        with suppress(TimeoutError, ConnectionError, ssl.SSLError):  # it may wait for more bytes
            line = await asyncio.wait_for(reader.readline(), 0.5)
            statuses.extend(map(int, line.split()[1:2]))
            assert not line.startswith(b"HTTP/1.1 5"), request[:400]
        writer.transport.abort()

    async def check() -> None:
        async with sites.serve("a") as transport, sites.dial("c", "a") as c:
            await put(c, make_id("b", "c"), b"content")
            for _ in range(requests // 20):
                batch = [make_request(transport, sites, swap, generator) for _ in range(20)]
                await asyncio.gather(*map(send, batch))
            assert await ask(c, "POST", "/probe", b"alive") == b"5"

    asyncio.run(check())
    assert {200, 206, 400, 404} <= {*statuses}
    assert all(
        folder / "inbox" in (new, *new.parents) for new in {*folder.parent.rglob("*")} - before
    )
