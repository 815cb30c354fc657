"""A message as a twin sees it, and the checks of its header's values.

`wire_format` turns it into bytes where it leaves a process that is trusted. A message that fails a
check raises MessageError.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.core.params import ParameterLayout, Ranges, count_elements
from p2pftl.twin.interfaces import FINGERPRINT_LENGTH, LIFECYCLES, Codec, DeviceStatus
from p2pftl.twin.transport.round_proofs import RoundProof

ROUND_KINDS = ("update", "upload", "answer")
"""Kinds of message that are sent once in a round; an exchange may add kinds of its own."""
CHOICE = "choice"
"""The kind of message that tells a neighbour whether its model is wanted; see `asked_peers`."""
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
    "counted_round": range(-1, 2**31 - 1),
    "reached_round": range(-1, 2**31),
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
        degree: number of partners of the sender in this round; see `is_alone`
        closes: time on the sender's clock until which it waits for this round's messages
        last_merged: last round in which the sender merged an update from the receiver, or -1
        sent_at: seconds on the sender's clock
        reply_to: in a cloud reply, the message number of the upload (see `make_message_number`).
            In an upload, that of the reply from which the sender trained. An update has the same
            number if its sender is in touch with the cloud. Otherwise -1.
        device_status: status of the sender's scanner. A sender that withholds its update sends no
            ranges, no payload and quality 0, so that no twin waits for it. An upload of this form
            only requests the cloud's reply, and a reply of this form has no model to offer.
        counted_round: from the cloud, the round of the receiver's last upload that it has counted,
            or -1
        reached_round: from the cloud, the round that the twins have reached, or -1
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
    counted_round: int = -1
    reached_round: int = -1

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
    def is_call(self) -> bool:
        """Whether this is the cloud's call to a twin that it misses; see `p2pftl.twin.absence`."""
        return self.kind == "answer" and self.withheld and self.reply_to < 0


@dataclass(frozen=True)
class PlainMessage:
    """A message before a driver has sealed it, or after a driver has opened it.

    Attributes:
        payload: the encoded values, which nobody may change
        size: bytes of header and payload on the wire, without signature and encryption
        witnesses: the rounds that other twins have reached; see `round_proofs`
        proof: the sender's signature of its round, which can be passed on; None if it has none
        false_witnesses: further witnesses, whose signatures are not valid
    """

    header: MessageHeader
    payload: npt.NDArray[np.uint8]
    size: int
    witnesses: tuple[RoundProof, ...] = ()
    proof: RoundProof | None = None
    false_witnesses: tuple[RoundProof, ...] = ()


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


def check_header(message: PlainMessage, sender: str, expectation: MessageConstraints) -> None:
    """Check the header of a message that the participant `sender` has sent.

    Raises:
        MessageError: E405 unknown sender, E410 wrong run or receiver, E412 impossible value, E413
            tensors do not fit the model, E414 wrong codec, E417 impossible sample count, E420 the
            header names another sender
    """
    header = message.header
    _check_numbers(header)
    _check_device_status(header.device_status)
    if header.sender != sender:
        # Quote only known names: untrusted header text must not reach logs or terminals.
        name = header.sender if header.sender in expectation.peers else "an unknown participant"
        raise MessageError(
            codes.IMPERSONATION,
            f"{sender} signed the message, but used the name of {name} as its sender",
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
    is_empty = header.device_status.quality == 0 and message.payload.nbytes == 0
    if not (header.withheld and is_empty):
        _check_ranges(header.ranges, expectation.layout.size)


def refuse_header_value(name: str) -> MessageError:
    """Return the error for an impossible value of a header's key."""
    return MessageError(
        codes.INVALID_MESSAGE_HEADER, f"message header key {name} has an impossible value"
    )


def _check_numbers(header: MessageHeader) -> None:
    for name in ("mass", "closes", "sent_at"):
        value = getattr(header, name)
        if not (0 <= value <= MAX_HEADER_NUMBER or (name == "closes" and value == math.inf)):
            raise refuse_header_value(name)
    for name, allowed in HEADER_INTEGER_RANGES.items():
        if not allowed.start <= getattr(header, name) < allowed.stop:
            raise MessageError(
                codes.INVALID_MESSAGE_HEADER, "an integer in the message header is out of range"
            )
    if not 1 <= header.samples <= 10**9:
        raise MessageError(
            codes.INVALID_SAMPLE_COUNT, "the message claims an impossible number of samples"
        )


def _check_device_status(status: DeviceStatus) -> None:
    """Leave a sender no room for serial numbers, dates, counts or free text."""
    group = status.kernel_group
    if not (
        len(status.fingerprint) in (0, FINGERPRINT_LENGTH)
        and all(abs(value) <= MAX_FINGERPRINT_VALUE for value in status.fingerprint)
        and 0 <= status.quality <= 1
        and status.lifecycle in LIFECYCLES
        and len(group) <= 16
        and group.isascii()
        and group.isalpha()
        and group.islower()
    ):
        raise refuse_header_value("device_status")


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
