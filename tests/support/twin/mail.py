"""A message from ct-02 to ct-01 over the toy layout, and its receiver."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import msgpack
import numpy as np

from p2pftl.core.params import Vector
from p2pftl.policies.codecs import Dense
from p2pftl.twin.interfaces import DeviceStatus
from p2pftl.twin.transport.mailbox import Mailbox, ReceivedUpdate
from p2pftl.twin.transport.messages import (
    ROUND_KINDS,
    TREE_SUM_KINDS,
    MessageConstraints,
    MessageHeader,
    PlainMessage,
)
from p2pftl.twin.transport.wire_format import (
    MESSAGE_MAGIC,
    MESSAGE_PREFIX,
    MESSAGE_VERSION,
    hash_payload,
    header_to_dict,
    pack_message_header,
    read_message_header,
)
from tests.support.toys import LAYOUT

WHOLE = ((0, LAYOUT.size),)
PART = np.linspace(-1, 1, LAYOUT.size, dtype=np.float32)
SIGNS = DeviceStatus((1.7, 0.35, 0.5, 0.4, 6.0, 0.2), 0.5, "warn", "standard")
EXPECTED = MessageConstraints(
    "run",
    "ct-01",
    frozenset({"ct-01", "ct-02", "ct-03"}),
    dict.fromkeys((*ROUND_KINDS, *TREE_SUM_KINDS), Dense()),
    LAYOUT,
)


def header(**changes: Any) -> MessageHeader:
    made = MessageHeader(
        run="run",
        kind="update",
        sender="ct-02",
        incarnation=1,
        receiver="ct-01",
        round=3,
        seq=7,
        codec="Dense",
        layout=LAYOUT.digest,
        ranges=WHOLE,
        samples=10,
        mass=1.0,
        degree=2,
        closes=9.0,
        last_merged=-1,
        sent_at=4.0,
        reply_to=-1,
        device_status=SIGNS,
    )
    return replace(made, **changes)


def message(part: Vector = PART, **changes: Any) -> tuple[bytes, memoryview]:
    """Head and payload, as they would arrive."""
    payload = Dense().encode(part)
    return pack_head(header(**changes), payload), payload.data


def pack_head(header: MessageHeader, payload: Any) -> bytes:
    return pack_message_header(header, payload.nbytes, hash_payload(payload))


def receive(box: Mailbox, head: bytes, payload: Any) -> ReceivedUpdate:
    """Parse and check a message, as if the sender that it names had signed it."""
    parsed = read_message_header(head, memoryview(payload), box.expectation)
    plain = PlainMessage(parsed, np.frombuffer(payload, np.uint8), len(head) + len(payload))
    return box.validate_and_decode(plain, parsed.sender, 5.0)


def wrapped(
    body: bytes,
    size: int,
    *,
    magic: bytes = MESSAGE_MAGIC,
    version: int = MESSAGE_VERSION,
    said: int | None = None,
) -> bytes:
    """A head around any header bytes."""
    return MESSAGE_PREFIX.pack(magic, version, len(body) if said is None else said, size) + body


def altered(change: Callable[[dict[str, Any]], Mapping[Any, Any]]) -> tuple[bytes, memoryview]:
    """The good message with its header map changed, correctly packed."""
    payload = Dense().encode(PART)
    content = change(header_to_dict(header(), hash_payload(payload)))
    return wrapped(msgpack.packb(content), payload.nbytes), payload.data


def mailbox() -> Mailbox:
    return Mailbox(EXPECTED)
