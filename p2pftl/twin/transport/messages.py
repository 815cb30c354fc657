"""Wire format of messages, and its validation.

b"P2PF" | version u8 | header length u16 | payload length u64 | header | payload

The header is msgpack with a closed set of keys; the payload is the encoded tensors. There is no
pickle and no class name in it. `signing` adds the sender's signature, `encryption` encrypts it all.

Everything is checked before it is used: sizes before reading, the header's keys before its values,
the hash before the numbers, the numbers before the merge. A message that fails raises MessageError.
"""

import hashlib
import math
import struct
from collections.abc import Mapping
from dataclasses import astuple, dataclass, replace
from typing import Any, get_type_hints

import msgpack
import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.params import ParameterLayout, Ranges, count_elements
from p2pftl.twin.interfaces import FINGERPRINT_LENGTH, LIFECYCLES, Codec, DeviceStatus

MESSAGE_MAGIC = b"P2PF"
MESSAGE_VERSION = 3
MESSAGE_PREFIX = struct.Struct(">4sBHQ")
MAX_HEADER_BYTES = 4096
MAX_BYTES_PER_PEER = 512
"""Room in a payload for each peer's inventory entry, or its signed flag in a secure sum."""
ROUND_KINDS = ("update", "upload", "answer")
"""Kinds of message that are sent once in a round; an exchange may add kinds of its own."""
TREE_SUM_KINDS = ("status", "subtotal", "total")
CLOUD_SUM_KINDS = ("roster", "aborted", "masked")
FROM_CLOUD = ("answer", "roster", "aborted")
TO_CLOUD = ("upload", "masked")
MAX_FINGERPRINT_VALUE = 1e6
"""Upper limit for the magnitude of each number of a fingerprint; NaN fails the comparison too."""
MAX_HEADER_NUMBER = 1e12
"""Upper limit for push-sum masses and virtual times.

No run reaches this limit, and sums of such numbers do not overflow.
"""
HEADER_INTEGER_RANGES: Mapping[str, range] = {
    "incarnation": range(2**23),  # with `seq` it makes a message number of 63 bits
    "seq": range(2**40),
    "reply_to": range(-1, 2**63),
    "round": range(2**31),
    "last_merged": range(-1, 2**31),
    "degree": range(2**31),
}

DISHONEST_CODES = frozenset(
    {
        codes.NOT_A_MESSAGE,
        codes.PROTOCOL_VERSION,
        codes.MESSAGE_TOO_LARGE,
        codes.INVALID_MESSAGE_HEADER,
        codes.MODEL_MISMATCH,
        codes.INVALID_PAYLOAD,
        codes.NON_FINITE_VALUES,
        codes.INVALID_SAMPLE_COUNT,
        codes.SECOND_UPDATE,
    }
    | {
        codes.IMPERSONATION,
        codes.FORBIDDEN_MESSAGE_KIND,
        codes.NOT_A_NEIGHBOUR,
        codes.INVALID_ROUND,
        codes.NEGATIVE_VARIANCE,
        codes.IMPLAUSIBLE_HEADER,
        codes.INVALID_ROSTER,
    }
)
"""Error codes that prove misbehaviour: the sender signed content that no honest twin would send.

Not among them: messages that are damaged or misdirected on their way (E401, E405, E406, E410, E411,
E419), repeated or late (E407 to E409), or hold the huge values of a diverged model (E416).
"""


@dataclass(frozen=True)
class Message:
    """A serialised message: header bytes, payload and signature.

    Attributes:
        signature: see `signing`; empty in an encrypted message, whose head contains it
    """

    head: bytes
    payload: npt.NDArray[np.uint8]
    signature: bytes = b""


@dataclass(frozen=True)
class MessageHeader:
    """Header of a message.

    Attributes:
        kind: "update" (twin to twin), "upload" (twin to cloud) or "answer" (cloud to twin), or a
            kind of the exchange (twin to twin)
        incarnation: 1 at the sender's first start, increased by each restart
        round: round of the sender
        seq: sequence number of the message within the sender's incarnation
        layout: `ParameterLayout.digest` of the model
        ranges: element ranges of the flat parameter vector that are sent
        samples: training samples of the sender
        mass: see `SharedModel`
        degree: number of partners of the sender in this round; see `is_alone` and `counted_round`
        closes: time on the sender's clock until which it waits for this round's messages
        last_merged: last round in which the sender merged an update from the receiver, or -1. In a
            cloud reply, the round that the twins have reached.
        sent_at: seconds on the sender's clock
        reply_to: in a cloud reply, the message number of the upload (see `make_message_number`).
            In an upload, that of the reply from which the sender trained. An update has the same
            number if its sender is in touch with the cloud. Otherwise -1.
        device_status: status of the sender's scanner. A sender that withholds its update sends no
            ranges, no payload and quality 0, so that no twin waits for it. An upload of this form
            only requests the cloud's reply, and a reply of this form has no model to offer.
        sha256: SHA-256 of the payload
    """

    run: str
    kind: str
    sender: str
    incarnation: int
    receiver: str
    round: int
    seq: int
    codec: str
    layout: str
    ranges: Ranges
    samples: int
    mass: float
    degree: int
    closes: float
    last_merged: int
    sent_at: float
    reply_to: int
    device_status: DeviceStatus
    sha256: bytes

    @property
    def withheld(self) -> bool:
        """Whether the sender withholds its update and sends only this header."""
        return not self.ranges

    @property
    def is_alone(self) -> bool:
        """Whether the sender of an update has merged nothing since it was cut off.

        It then states that it has no partners, which adds no bytes.
        """
        return self.degree == 0

    @property
    def counted_round(self) -> int:
        """From the cloud, the round of the receiver's last upload that it has counted, or -1.

        The cloud has no partners, so this takes the place of `degree` and adds no bytes.
        """
        return self.degree - 1

    def with_counted_round(self, round: int) -> MessageHeader:
        """Return a copy of a header of the cloud with the given `counted_round`."""
        return replace(self, degree=round + 1)

    @property
    def is_call(self) -> bool:
        """Whether this is the cloud's call to a twin that it misses; see `p2pftl.twin.absence`."""
        return self.kind == "answer" and self.withheld and self.reply_to < 0


# The types after unpacking, which gives a tuple for the ranges and for the scanner's status.
_HEADER_TYPES: Mapping[str, type] = get_type_hints(MessageHeader) | {
    "ranges": tuple,
    "device_status": tuple,
}


@dataclass(frozen=True)
class MessageConstraints:
    """Constraints that a received message must meet.

    Attributes:
        me: name of the receiver
        peers: names of the participants that may send to it; `me` may be among them
        max_values: the number of values in the largest message, which can exceed the layout's size
    """

    run: str
    me: str
    peers: frozenset[str]
    codecs: Mapping[str, Codec]
    layout: ParameterLayout
    max_values: int = 0


def pack_message_header(header: MessageHeader, payload: npt.NDArray[np.uint8]) -> bytes:
    """Serialise the prefix and header for `payload`, whose hash must be `header.sha256`."""
    body: bytes = msgpack.packb(header_to_dict(header), use_bin_type=True)
    if len(body) > MAX_HEADER_BYTES:
        raise MessageError(
            codes.MESSAGE_TOO_LARGE,
            f"the message header has {len(body)} bytes, but the maximum is {MAX_HEADER_BYTES}",
        )
    return MESSAGE_PREFIX.pack(MESSAGE_MAGIC, MESSAGE_VERSION, len(body), payload.nbytes) + body


def header_to_dict(header: MessageHeader) -> dict[str, object]:
    """Return the header as a dict of the values that are sent."""
    return {name: getattr(header, name) for name in _HEADER_TYPES} | {
        "device_status": astuple(header.device_status)
    }


def hash_payload(payload: npt.NDArray[np.uint8]) -> bytes:
    """Return the SHA-256 of the payload."""
    return hashlib.sha256(payload.data).digest()


def read_message_header(
    head: bytes,
    payload: memoryview,
    expectation: MessageConstraints,
    payload_hash: bytes | None = None,
    signer: str | None = None,
) -> MessageHeader:
    """Parse and validate the header of a received message.

    Args:
        payload_hash: SHA-256 of the payload if the simulator knows it already
        signer: participant whose signature the message has, None if that was not checked

    Raises:
        MessageError: E401 wrong length, E402 not a p2pftl message, E403 wrong version, E404 too
            long, E405 unknown sender, E406 wrong hash, E410 wrong run or receiver, E412 invalid
            header, E413 tensors do not fit the model, E414 wrong codec, E417 impossible sample
            count, E420 sender differs from signer
    """
    values = max(expectation.layout.size, expectation.max_values)
    payload_cap = 8 * values + MAX_HEADER_BYTES + MAX_BYTES_PER_PEER * len(expectation.peers)
    header = _parse_message(head, payload, payload_cap)
    if signer is not None and header.sender != signer:
        # Quote only known names: untrusted header text must not reach logs or terminals.
        name = header.sender if header.sender in expectation.peers else "an unknown participant"
        raise MessageError(
            codes.IMPERSONATION,
            f"{signer} signed the message, but used the name of {name} as its sender",
        )
    if header.run != expectation.run or header.receiver != expectation.me:
        raise MessageError(
            codes.WRONG_RECIPIENT, "the message is addressed to another run or receiver"
        )
    if header.sender == expectation.me or header.sender not in expectation.peers:
        raise MessageError(codes.UNKNOWN_SENDER, "the sender is not a peer in this run")
    if header.kind not in expectation.codecs:
        raise MessageError(codes.INVALID_MESSAGE_HEADER, "the message kind is not used in this run")
    if header.codec != type(expectation.codecs[header.kind]).__name__:
        raise MessageError(
            codes.INVALID_PAYLOAD, "the message was encoded with an unexpected codec"
        )
    if header.layout != expectation.layout.digest:
        raise MessageError(codes.MODEL_MISMATCH, "the message contains tensors of another model")
    is_empty = header.device_status.quality == 0 and payload.nbytes == 0
    if not (header.withheld and is_empty):
        _check_ranges(header.ranges, expectation.layout.size)
    if (payload_hash or hashlib.sha256(payload).digest()) != header.sha256:
        raise MessageError(codes.HASH_MISMATCH, "the message's payload does not match its hash")
    return header


def _parse_message(head: bytes, payload: memoryview, payload_cap: int) -> MessageHeader:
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
    return _build_message_header(_unpack_header(head[MESSAGE_PREFIX.size :]))


def _unpack_header(body: bytes) -> Mapping[str, Any]:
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


def _build_message_header(content: Mapping[str, Any]) -> MessageHeader:
    if content.keys() != _HEADER_TYPES.keys():
        raise MessageError(
            codes.INVALID_MESSAGE_HEADER, "unknown or missing key in the message header"
        )
    for name, kind in _HEADER_TYPES.items():
        value = content[name]
        if type(value) is not kind or (kind is float and not _is_plausible_number(name, value)):
            raise MessageError(
                codes.INVALID_MESSAGE_HEADER, f"message header key {name} has an impossible value"
            )
    device_status = _parse_device_status(content["device_status"])
    header = MessageHeader(**{**content, "device_status": device_status})
    if not all(content[name] in allowed for name, allowed in HEADER_INTEGER_RANGES.items()):
        raise MessageError(
            codes.INVALID_MESSAGE_HEADER, "an integer in the message header is out of range"
        )
    if not 1 <= header.samples <= 10**9:
        raise MessageError(
            codes.INVALID_SAMPLE_COUNT, "the message claims an impossible number of samples"
        )
    return header


def _parse_device_status(values: tuple[Any, ...]) -> DeviceStatus:
    """Parse and strictly validate the four fields of a header's scanner status.

    The strict format leaves a sender no room for serial numbers, dates, counts or free text.
    """
    if len(values) != 4:
        raise MessageError(
            codes.INVALID_MESSAGE_HEADER, "message header key device_status has an impossible value"
        )
    fingerprint, quality, lifecycle, kernel_group = values
    valid_fingerprint = (
        type(fingerprint) is tuple
        and len(fingerprint) in (0, FINGERPRINT_LENGTH)
        and all(type(x) is float and abs(x) <= MAX_FINGERPRINT_VALUE for x in fingerprint)
    )
    valid_quality = type(quality) is float and 0 <= quality <= 1
    valid_lifecycle = type(lifecycle) is str and lifecycle in LIFECYCLES
    valid_kernel_group = (
        type(kernel_group) is str
        and 1 <= len(kernel_group) <= 16
        and kernel_group.isascii()
        and kernel_group.isalpha()
        and kernel_group.islower()
    )
    if not (valid_fingerprint and valid_quality and valid_lifecycle and valid_kernel_group):
        raise MessageError(
            codes.INVALID_MESSAGE_HEADER, "message header key device_status has an impossible value"
        )
    return DeviceStatus(fingerprint, quality, lifecycle, kernel_group)


def _is_plausible_number(name: str, value: Any) -> bool:
    return bool(0 <= value <= MAX_HEADER_NUMBER or (name == "closes" and value == math.inf))


def _check_ranges(ranges: Ranges, size: int) -> None:
    previous_stop = 0
    for pair in ranges:
        if not (
            isinstance(pair, tuple) and len(pair) == 2 and all(type(edge) is int for edge in pair)
        ):
            raise MessageError(codes.MODEL_MISMATCH, "the message's tensor ranges are malformed")
        start, stop = pair
        if not previous_stop <= start < stop <= size:
            raise MessageError(
                codes.MODEL_MISMATCH,
                "the message's tensor ranges overlap or exceed the model's size",
            )
        previous_stop = stop
    if count_elements(ranges) == 0:
        raise MessageError(codes.MODEL_MISMATCH, "the message contains no tensors")
