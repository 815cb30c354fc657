"""The bytes of a message.

b"P2PF" | version u8 | header length u16 | payload length u64 | header | payload

The header is msgpack with a closed set of keys; the payload is the encoded tensors. There is no
pickle and no class name in it. `signing` adds the sender's signature, `encryption` encrypts it all.

Everything is checked before it is used: sizes before reading, the header's keys before its values,
the hash before the numbers. `messages.check_header` then checks what the values mean.
"""

import hashlib
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, get_type_hints

import msgpack
import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.twin.interfaces import DeviceStatus
from p2pftl.twin.transport.messages import (
    FROM_CLOUD,
    MessageConstraints,
    MessageHeader,
    refuse_header_value,
)

MESSAGE_MAGIC = b"P2PF"
MESSAGE_VERSION = 3
MESSAGE_PREFIX = struct.Struct(">4sBHQ")
MAX_HEADER_BYTES = 4096
MAX_BYTES_PER_PEER = 512
"""Room in a payload for each peer's inventory entry, or its signed flag in a secure sum."""
_ANY_HASH = bytes(32)
_RUN_ID_BYTES = 20

# The types after unpacking, which gives a tuple for the ranges and for the scanner's status.
WIRE_TYPES: Mapping[str, type] = {
    name: kind
    for name, kind in get_type_hints(MessageHeader).items()
    if name not in ("counted_round", "reached_round")
} | {"ranges": tuple, "device_status": tuple, "sha256": bytes}


@dataclass(frozen=True)
class Message:
    """A serialised message: header bytes, payload and signature.

    Attributes:
        signature: see `signing`; empty in an encrypted message, whose head contains it
    """

    head: bytes
    payload: npt.NDArray[np.uint8]
    signature: bytes = b""


def pack_message_header(header: MessageHeader, payload_bytes: int, sha256: bytes) -> bytes:
    """Serialise the prefix and the header, for a payload of this length and hash.

    Raises:
        MessageError: E404 if the header is too long
    """
    body: bytes = msgpack.packb(header_to_dict(header, sha256), use_bin_type=True)
    if len(body) > MAX_HEADER_BYTES:
        raise MessageError(
            codes.MESSAGE_TOO_LARGE,
            f"the message header has {len(body)} bytes, but the maximum is {MAX_HEADER_BYTES}",
        )
    return MESSAGE_PREFIX.pack(MESSAGE_MAGIC, MESSAGE_VERSION, len(body), payload_bytes) + body


def measure_header(header: MessageHeader) -> int:
    """Return the bytes of the prefix and the header, as events and simulated links count them.

    The run's ID counts with a fixed length. It holds the scenario's name, which would otherwise
    move the arrival times, and could thus change a result.
    """
    packed = len(pack_message_header(header, 0, _ANY_HASH))
    return packed - len(msgpack.packb(header.run)) + _RUN_ID_BYTES


def header_to_dict(header: MessageHeader, sha256: bytes) -> dict[str, object]:
    """Return the values that are sent for a header and the hash of its payload."""
    content: dict[str, Any] = vars(header) | {"sha256": sha256}
    content["device_status"] = (*vars(header.device_status).values(),)
    counted = content.pop("counted_round")
    reached = content.pop("reached_round")
    if header.kind in FROM_CLOUD:  # the cloud has no partners, so it uses their keys
        content.update(degree=counted + 1, last_merged=reached)
    return content


def hash_payload(payload: npt.NDArray[np.uint8] | memoryview) -> bytes:
    """Return the SHA-256 of the payload."""
    return hashlib.sha256(payload).digest()


def read_message_header(
    head: bytes, payload: memoryview, expectation: MessageConstraints
) -> MessageHeader:
    """Parse the header of a received message, and check that the payload belongs to it.

    Raises:
        MessageError: E401 wrong length, E402 not a p2pftl message, E403 wrong version, E404 too
            long, E406 wrong hash, E412 invalid header
    """
    values = max(expectation.layout.size, expectation.max_values)
    payload_cap = 8 * values + MAX_HEADER_BYTES + MAX_BYTES_PER_PEER * len(expectation.peers)
    _check_prefix(head, payload, payload_cap)
    content = _unpack_header(head[MESSAGE_PREFIX.size :])
    _check_types(content)
    if content.pop("sha256") != hash_payload(payload):
        raise MessageError(codes.HASH_MISMATCH, "the message's payload does not match its hash")
    content["device_status"] = DeviceStatus(*content["device_status"])
    if content["kind"] in FROM_CLOUD:
        content.update(counted_round=content["degree"] - 1, reached_round=content["last_merged"])
        content.update(degree=0, last_merged=-1)
    return MessageHeader(**content)


def _check_prefix(head: bytes, payload: memoryview, payload_cap: int) -> None:
    if len(head) < MESSAGE_PREFIX.size:
        raise MessageError(
            codes.LENGTH_MISMATCH,
            f"the message header has {len(head)} bytes, but needs at least {MESSAGE_PREFIX.size}",
        )
    magic, version, header_length, payload_length = MESSAGE_PREFIX.unpack_from(head)
    if magic != MESSAGE_MAGIC:
        raise MessageError(codes.NOT_A_MESSAGE, "the received bytes are not a p2pftl message")
    if version != MESSAGE_VERSION:
        raise MessageError(
            codes.PROTOCOL_VERSION,
            f"the message has protocol version {version}, expected {MESSAGE_VERSION}",
        )
    if header_length > MAX_HEADER_BYTES or payload_length > payload_cap:
        raise MessageError(
            codes.MESSAGE_TOO_LARGE, "the message exceeds the size limit for this model"
        )
    if len(head) != MESSAGE_PREFIX.size + header_length or payload.nbytes != payload_length:
        raise MessageError(
            codes.LENGTH_MISMATCH, "the message's length differs from its declared length"
        )


def _unpack_header(body: bytes) -> dict[str, Any]:
    try:
        content = msgpack.unpackb(
            body,
            raw=False,
            use_list=False,
            strict_map_key=True,
            object_pairs_hook=_reject_duplicate_keys,
            max_str_len=128,
            max_bin_len=64,
            max_array_len=MAX_HEADER_BYTES,
            max_map_len=32,
            max_ext_len=0,
        )
    except MessageError:
        raise
    except Exception as error:
        raise MessageError(
            codes.INVALID_MESSAGE_HEADER, "message header is not valid msgpack"
        ) from error
    if not isinstance(content, dict):
        raise MessageError(
            codes.INVALID_MESSAGE_HEADER, "the message header is not a map of keys to values"
        )
    return content


def _reject_duplicate_keys(pairs: list[tuple[str, object]]) -> dict[str, object]:
    content = dict(pairs)
    if len(content) != len(pairs):
        raise MessageError(codes.INVALID_MESSAGE_HEADER, "duplicate key in the message header")
    return content


def _check_types(content: Mapping[str, Any]) -> None:
    if content.keys() != WIRE_TYPES.keys():
        raise MessageError(
            codes.INVALID_MESSAGE_HEADER, "unknown or missing key in the message header"
        )
    for name, kind in WIRE_TYPES.items():
        if type(content[name]) is not kind:
            raise refuse_header_value(name)
    status = content["device_status"]
    if [*map(type, status)] != [tuple, float, str, str] or {*map(type, status[0])} - {float}:
        raise refuse_header_value("device_status")
