"""Attack the memory of the DICOM receiver, and of the associations that a node opens itself."""

import socket
import ssl
import struct
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain, repeat
from pathlib import Path

import pynetdicom
import pytest

from p2pftl.core.errors import UsageError
from p2pftl.hospital.membership.certificates import write_identity
from p2pftl.hospital.pacs.answers import link
from p2pftl.hospital.pacs.receiver import receive
from p2pftl.hospital.pacs.receiver.association_server import MAX_SERVED_CONNECTIONS
from p2pftl.hospital.pacs.receiver.receive import VERIFICATION, Association, DicomReceiver, Refusal
from p2pftl.hospital.pacs.settings import DicomTls
from tests.support.cases import slow
from tests.support.floods import count_open
from tests.support.waiting import NEVER, PATIENCE, wait_for

REQUEST, ACCEPT, DATA = 1, 2, 4  # types of PDU
FLOOD_BYTES = 2**26  # far more than the buffers of a connection hold
Dial = Callable[[], socket.socket]


def encode_item(kind: int, body: bytes) -> bytes:
    return struct.pack(">BxH", kind, len(body)) + body


def encode_pdu(kind: int, body: bytes) -> bytes:
    return struct.pack(">BxL", kind, len(body)) + body


def encode_association(kind: int, caller: bytes) -> bytes:
    """Return the request for an association that allows C-ECHO, or its acceptance."""
    body = struct.pack(">H2x16s16s32x", 1, b"P2PFTL".ljust(16), caller.ljust(16))
    body += encode_item(0x10, b"1.2.840.10008.3.1.1.1")
    syntax = encode_item(0x40, b"1.2.840.10008.1.2")
    if kind == REQUEST:
        body += encode_item(0x20, b"\1\0\0\0" + encode_item(0x30, VERIFICATION.encode()) + syntax)
    else:
        body += encode_item(0x21, b"\1\0\0\0" + syntax)
    body += encode_item(0x50, encode_item(0x51, bytes(4)) + encode_item(0x52, b"1.2.3"))
    return encode_pdu(kind, body)


def encode_fragment(flags: int, content: bytes) -> bytes:
    return encode_pdu(DATA, struct.pack(">LBB", len(content) + 2, 1, flags) + content)


def encode_echo(data_bytes: int = 0) -> bytes:
    """Return a C-ECHO request, with a data set of that size in one PDU."""
    elements = {
        0x0002: VERIFICATION.encode() + b"\0",
        0x0100: b"\x30\0",
        0x0110: b"\1\0",
        0x0800: b"\1\0" if data_bytes else b"\1\1",
    }
    parts = (struct.pack("<HHL", 0, tag, len(value)) + value for tag, value in elements.items())
    command = encode_fragment(3, b"".join(parts))
    return command + encode_fragment(2, bytes(data_bytes)) if data_bytes else command


def announce_4_gb(kind: int) -> bytes:
    return struct.pack(">BxL", kind, 2**32 - 1)


def is_cut_off(connection: socket.socket, start: bytes, filler: bytes = bytes(2**16)) -> bool:
    """Send `start` and then `filler`, and return whether the other end closes the connection."""
    try:
        for chunk in chain([start], repeat(filler, FLOOD_BYTES // len(filler))):
            connection.sendall(chunk)
    except ConnectionError, ssl.SSLError:
        return True
    return False


def associate(connection: socket.socket) -> socket.socket:
    connection.sendall(encode_association(REQUEST, b"PACS"))
    assert connection.recv(2**16)[0] == ACCEPT
    return connection


def answers_echo(connection: socket.socket, data_bytes: int = 0) -> bool:
    associate(connection).sendall(encode_echo(data_bytes))
    return connection.recv(2**16)[:1] == bytes([DATA])


class Recipient:
    classes: tuple[str, ...] = ()

    def __init__(self) -> None:
        self.refusals: list[Refusal] = []

    def record_refusal(self, reason: Refusal, association: Association) -> None:
        self.refusals.append(reason)

    def end_association(self, association: Association, is_cut: bool) -> None:
        pass


@pytest.fixture(autouse=True)
def switch_off_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receive, "REQUEST_TIMEOUT_S", NEVER)
    monkeypatch.setattr(receive, "IDLE_TIMEOUT_S", NEVER)


@contextmanager
def listen(recipient: Recipient, identity: Path | None = None) -> Iterator[Dial]:
    """Start a receiver that lists only the caller PACS, and yield a function that connects."""
    tls = identity and DicomTls(identity, identity, identity)
    server = tls and tls.make_context(is_server=True)
    with (
        DicomReceiver(recipient, port=0, callers=["PACS"], tls=server) as receiver,
        ExitStack() as stack,
    ):

        def dial() -> socket.socket:
            connection = socket.create_connection(("127.0.0.1", receiver.port), PATIENCE)
            if tls:
                client = tls.make_context(is_server=False)
                client.check_hostname = False
                connection = client.wrap_socket(connection)
            return stack.enter_context(connection)

        yield dial


@pytest.mark.parametrize("uses_tls", [False, slow(True)], ids=["plain", "TLS"])
def test_dicom_receiver_reads_no_oversized_pdu_of_any_type_from_any_sender(
    uses_tls: bool, tmp_path: Path
) -> None:
    identity = tmp_path / "node.pem"
    write_identity(identity, "node")
    stranger = encode_association(REQUEST, b"STRANGER")
    headers = [announce_4_gb(kind) for kind in range(1, 8)]
    recipient = Recipient()
    with listen(recipient, identity if uses_tls else None) as dial, ThreadPoolExecutor(7) as pool:
        listed = [associate(dial()) for _ in headers]
        assert all(pool.map(is_cut_off, listed, headers))
        assert recipient.refusals == ["too_large"] * len(headers)
        for starts in (headers, [stranger + header for header in headers]):
            assert all(pool.map(is_cut_off, [dial() for _ in starts], starts))


@pytest.mark.parametrize("kind", [REQUEST, DATA], ids=["requests", "fragments"])
def test_dicom_receiver_reads_no_endless_small_pdus_from_unlisted_sender(kind: int) -> None:
    request = encode_association(REQUEST, b"STRANGER")
    filler = 400 * request if kind == REQUEST else encode_fragment(0, bytes(2**16))
    with listen(Recipient()) as dial:
        assert is_cut_off(dial(), request, filler)
        assert answers_echo(dial())


def test_unlisted_senders_that_stop_inside_a_pdu_do_not_lock_out_the_pacs() -> None:
    recipient = Recipient()
    fragment = encode_fragment(0, bytes(100))
    with listen(recipient) as dial:
        for _ in range(receive.MAX_ASSOCIATIONS):
            stranger = dial()
            stranger.sendall(encode_association(REQUEST, b"STRANGER") + fragment + fragment[:50])
            wait_for(lambda held=(stranger,): not count_open(held))
        assert answers_echo(dial())


def test_dicom_receiver_closes_connection_that_stays_silent_inside_a_pdu(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(receive, "IDLE_TIMEOUT_S", 0.5)
    with listen(Recipient()) as dial:
        connection = dial()
        connection.sendall(encode_association(REQUEST, b"PACS")[:50])
        wait_for(lambda: not count_open([connection]))


def test_dicom_receiver_reads_no_further_requests_while_it_is_busy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    may_reply = threading.Event()
    monkeypatch.setattr(DicomReceiver, "on_echo", lambda *_: may_reply.wait(PATIENCE) and 0)
    monkeypatch.setattr(receive, "LARGE_OBJECT_BYTES", 2 * FLOOD_BYTES)
    with listen(Recipient()) as dial, ExitStack() as stack:
        stack.callback(may_reply.set)
        connection = associate(dial())
        connection.settimeout(1.0)
        with pytest.raises(TimeoutError):
            is_cut_off(connection, b"", encode_echo(2**16))


def test_dicom_receiver_serves_a_bounded_number_of_slow_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    may_decode = threading.Event()
    decoding = []

    def hold_request(receiver: DicomReceiver, event: object) -> None:
        decoding.append(event)
        may_decode.wait(PATIENCE)

    monkeypatch.setattr(DicomReceiver, "on_data", hold_request)
    with listen(Recipient()) as dial, ExitStack() as stack:
        stack.callback(may_decode.set)
        for count in range(MAX_SERVED_CONNECTIONS):
            dial().sendall(encode_association(REQUEST, b"STRANGER"))
            wait_for(lambda before=count: len(decoding) > before)
        last = dial()
        last.sendall(encode_association(REQUEST, b"STRANGER"))
        wait_for(lambda: len(decoding) > MAX_SERVED_CONNECTIONS or not count_open([last]))
        assert len(decoding) == MAX_SERVED_CONNECTIONS


@pytest.mark.slow
def test_dicom_receiver_accepts_request_with_128_contexts_and_all_transfer_syntaxes() -> None:
    entity = pynetdicom.AE("PACS")
    entity.acse_timeout = entity.network_timeout = PATIENCE
    for context in pynetdicom.AllStoragePresentationContexts[:128]:
        entity.add_requested_context(context.abstract_syntax, pynetdicom.ALL_TRANSFER_SYNTAXES)
    with DicomReceiver(Recipient(), port=0) as receiver:
        association = entity.associate("127.0.0.1", receiver.port, ae_title="P2PFTL")
        assert len(association.accepted_contexts) == 128
        association.release()


def test_dicom_receiver_accepts_a_whole_slice_in_one_pdu() -> None:
    with listen(Recipient()) as dial:
        assert answers_echo(dial(), 2 * 512 * 512 + 2**16)


@pytest.mark.parametrize(
    ("start", "filler"),
    [
        (announce_4_gb(ACCEPT), bytes(2**16)),
        (encode_association(ACCEPT, b"P2PFTL") + announce_4_gb(DATA), bytes(2**16)),
        (encode_association(ACCEPT, b"P2PFTL"), encode_fragment(0, bytes(16_000))),
        (encode_association(ACCEPT, b"P2PFTL"), encode_fragment(1, bytes(16_000))),
    ],
    ids=["huge acceptance", "huge reply", "endless data set", "endless command"],
)
def test_node_reads_no_oversized_reply_from_a_pacs_that_it_calls(
    start: bytes, filler: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link, "CONNECT_TIMEOUT_S", NEVER)

    def attack() -> bool:
        connection, _ = server.accept()
        with connection:
            connection.recv(2**16)
            return is_cut_off(connection, start, filler)

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        was_cut_off = pool.submit(attack)
        name = f"PACS@127.0.0.1:{server.getsockname()[1]}"
        pacs = link.PacsLink("P2PFTL", name, None, [VERIFICATION])
        with suppress(UsageError), pacs.open_association() as association:
            wait_for(lambda: not association.is_alive())
        assert was_cut_off.result()
