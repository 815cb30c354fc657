"""Test message validation: each defect has its error code, and no other error escapes."""

import math
import pickle
import sys
import tracemalloc
from typing import Any

import msgpack
import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from p2pftl.core.errors import MessageError
from p2pftl.scanner.qa.lifecycle import LIFECYCLE_TRANSITIONS
from p2pftl.twin.interfaces import LIFECYCLES
from p2pftl.twin.transport.value_checks import check_magnitudes
from p2pftl.twin.transport.wire_format import (
    MAX_HEADER_BYTES,
    MESSAGE_PREFIX,
    MESSAGE_VERSION,
    WIRE_TYPES,
    hash_payload,
    header_to_dict,
    read_message_header,
)
from tests.support.toys import LAYOUT
from tests.support.twin.mail import (
    EXPECTED,
    PART,
    WHOLE,
    altered,
    header,
    mailbox,
    message,
    pack_head,
    receive,
    wrapped,
)

HEAD, PAYLOAD = message()
SIZE = PAYLOAD.nbytes
BODY = HEAD[MESSAGE_PREFIX.size :]


def code(head: bytes, payload: memoryview | bytes = PAYLOAD) -> str:
    """The code a message is refused by, "" if it is accepted."""
    try:
        receive(mailbox(), head, payload)
    except MessageError as refusal:
        return refusal.code
    return ""


def with_(**changes: Any) -> str:
    return code(*altered(lambda plain: {**plain, **changes}))


def test_valid_message_round_trips_header_and_payload() -> None:
    assert read_message_header(HEAD, PAYLOAD, EXPECTED) == header()
    assert (receive(mailbox(), HEAD, PAYLOAD).payload.values == PART).all()


def test_truncated_or_padded_message_is_rejected() -> None:
    for end in range(len(HEAD)):
        assert code(HEAD[:end]) == "E401"
    assert code(b"") == "E401"
    assert code(HEAD + b"\0") == "E401"
    assert code(HEAD, bytes(PAYLOAD)[:-1]) == "E401"
    assert code(HEAD, bytes(PAYLOAD) + b"\0") == "E401"


def test_message_with_wrong_magic_bytes_or_pickle_data_is_rejected() -> None:
    assert code(b"P2PG" + HEAD[4:]) == "E402"
    for protocol in range(pickle.HIGHEST_PROTOCOL + 1):
        assert code(pickle.dumps([PART] * 3, protocol)) == "E402"


def test_message_with_other_protocol_version_is_rejected() -> None:
    assert code(wrapped(BODY, SIZE, version=MESSAGE_VERSION + 1)) == "E403"
    assert code(wrapped(BODY, SIZE, version=MESSAGE_VERSION - 1)) == "E403"


def test_message_with_oversized_declared_length_is_rejected() -> None:
    assert code(wrapped(BODY, SIZE, said=MAX_HEADER_BYTES + 1)) == "E404"
    assert code(wrapped(BODY, 2**63)) == "E404"
    with pytest.raises(MessageError, match="E404"):
        pack_head(header(run="r" * 5000), np.zeros(0, np.uint8))


def test_message_from_unknown_sender_or_self_is_rejected() -> None:
    assert with_(sender="ct-09") == with_(sender="ct-01") == with_(sender="") == "E405"


def test_message_with_flipped_payload_bit_fails_checksum() -> None:
    for bit in range(0, 8 * SIZE, 5):
        flipped = bytearray(PAYLOAD)
        flipped[bit // 8] ^= 1 << bit % 8
        assert code(HEAD, bytes(flipped)) == "E406"
    assert with_(sha256=b"") == with_(sha256=bytes(32)) == "E406"


def test_message_for_other_run_or_receiver_is_rejected() -> None:
    assert with_(run="other") == with_(receiver="ct-03") == "E410"


@pytest.mark.parametrize("key", list(WIRE_TYPES))
def test_message_header_with_missing_or_mistyped_field_is_rejected(key: str) -> None:
    assert (
        code(*altered(lambda plain: {name: value for name, value in plain.items() if name != key}))
        == "E412"
    )
    for wrong in (
        None,
        True,
        {"a": 1},
        [None],
        "1" if key not in ("run", "kind", "sender", "receiver", "codec", "layout") else 1,
    ):
        assert with_(**{key: wrong}) in {"E412", "E413"}


def test_message_header_with_unknown_or_non_string_key_is_rejected() -> None:
    assert with_(extra=1) == "E412"
    assert code(*altered(lambda plain: {1: 2, **plain})) == "E412"
    assert code(*altered(lambda plain: {b"run": 2, **plain})) == "E412"


def test_message_header_with_duplicate_key_is_rejected() -> None:
    pairs = msgpack.unpackb(BODY, object_pairs_hook=list)
    packer = msgpack.Packer()
    doubled = packer.pack_map_header(len(pairs) + 1) + b"".join(
        packer.pack(item) for pair in (*pairs, pairs[0]) for item in pair
    )
    assert code(wrapped(doubled, SIZE)) == "E412"
    assert (
        code(
            wrapped(
                packer.pack_map_header(len(pairs))
                + b"".join(packer.pack(i) for p in pairs for i in p),
                SIZE,
            )
        )
        == ""
    )


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc1",
        BODY + b"\0",
        BODY[:-1],
        msgpack.packb([1, 2]),
        msgpack.packb("text"),
        msgpack.packb(None),
        msgpack.packb({"run": msgpack.ExtType(5, b"x")}),
        msgpack.packb({"run": msgpack.Timestamp(1)}),
        b"\x91" * 3000 + b"\xc0",
        b"\x81\xa1a" * 1300 + b"\xc0",
        b"\xdd\xff\xff\xff\xff",
        b"\xdf\xff\xff\xff\xff",
        b"\xdb\xff\xff\xff\xffaaaa",
        b"\x81\xa1\xff\x00",
        msgpack.packb({"run": "r" * 200}),
        pickle.dumps({"run": 1}),
    ],
)
def test_malformed_msgpack_message_header_is_rejected(body: bytes) -> None:
    assert code(wrapped(body, SIZE)) == "E412"


def test_message_header_with_out_of_range_values_is_rejected() -> None:
    assert (
        with_(kind="order")
        == with_(round=-1)
        == with_(seq=-1)
        == with_(incarnation=-1)
        == with_(degree=-1)
        == "E412"
    )
    assert with_(last_merged=-2) == with_(reply_to=-2) == "E412"
    for name in ("mass", "sent_at", "closes"):
        assert (
            with_(**{name: -1.0})
            == with_(**{name: math.nan})
            == with_(**{name: -math.inf})
            == with_(**{name: 1e300})
            == "E412"
        )
    assert with_(mass=math.inf) == with_(sent_at=math.inf) == "E412"
    assert with_(closes=math.inf) == ""


def test_message_with_wrong_parameter_layout_or_ranges_is_rejected() -> None:
    n = LAYOUT.size
    assert with_(layout="0" * 16) == "E413"
    for ranges in (
        (),
        ((0, n + 1),),
        ((-1, n),),
        ((3, 3),),
        ((5, 2),),
        ((0, 4), (3, n)),
        ((4, n), (0, 4)),
        (0, n),
        ((0, 1, 2),),
        ((0.0, 4.0),),
    ):
        assert with_(ranges=ranges) == "E413"


def test_message_with_wrong_codec_or_payload_size_is_rejected() -> None:
    assert with_(codec="Half") == "E414"
    assert with_(ranges=((0, 3),)) == with_(ranges=((0, LAYOUT.size - 1),)) == "E414"


@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
def test_message_with_nan_or_inf_parameters_is_rejected(bad: float) -> None:
    part = PART.copy()
    part[5] = bad
    assert code(*message(part)) == "E415"
    with pytest.raises(MessageError, match="E415"):
        check_magnitudes(part)


@pytest.mark.parametrize("samples", [0, -1, 10**18])
def test_message_with_invalid_sample_count_is_rejected(samples: int) -> None:
    assert with_(samples=samples) == "E417"


MARKS = (1.7, 0.35, 0.5, 0.4, 6.0, 0.2)
GOOD = (MARKS, 0.5, "warn", "standard")


@pytest.mark.parametrize(
    "device_status",
    [
        (),
        GOOD[:3],
        (*GOOD, "serial 4711"),
        (MARKS[:5], *GOOD[1:]),
        ((*MARKS, 1.0), *GOOD[1:]),
        ((1, *MARKS[1:]), *GOOD[1:]),
        ((math.nan, *MARKS[1:]), *GOOD[1:]),
        ((math.inf, *MARKS[1:]), *GOOD[1:]),
        ((1e9, *MARKS[1:]), *GOOD[1:]),
        (((1.0,), *MARKS[1:]), *GOOD[1:]),
        ("abcdef", *GOOD[1:]),
        (b"abcdef", *GOOD[1:]),
        (None, *GOOD[1:]),
        (MARKS, 1, *GOOD[2:]),
        (MARKS, True, *GOOD[2:]),
        (MARKS, 1.01, *GOOD[2:]),
        (MARKS, -0.01, *GOOD[2:]),
        (MARKS, math.nan, *GOOD[2:]),
        (*GOOD[:2], "broken", "standard"),
        (*GOOD[:2], 3, "standard"),
        (*GOOD[:2], ("warn",), "standard"),
        (*GOOD[:3], ""),
        (*GOOD[:3], "Jane"),
        (*GOOD[:3], "b70f"),
        (*GOOD[:3], "ä"),
        (*GOOD[:3], "a" * 17),
        (*GOOD[:3], 7),
    ],
)
def test_message_with_malformed_scanner_status_is_rejected(device_status: Any) -> None:
    assert with_(device_status=device_status) == "E412"


def test_message_accepts_empty_scanner_fingerprint_and_every_lifecycle_state() -> None:
    assert with_(device_status=GOOD) == with_(device_status=((), *GOOD[1:])) == ""
    assert all(with_(device_status=(MARKS, 0.0, now, "unknown")) == "" for now in LIFECYCLES)
    assert set(LIFECYCLES) == {"unknown", *LIFECYCLE_TRANSITIONS}


def test_empty_update_is_accepted_only_when_scanner_quality_is_zero() -> None:
    nothing, silent = np.zeros(0, np.uint8), ((), 0.0, "quarantined", "soft")
    about = {"ranges": (), "sha256": hash_payload(nothing)}

    def sent(payload: bytes, **changes: Any) -> str:
        body = msgpack.packb(header_to_dict(header(), b"") | about | changes)
        return code(wrapped(body, len(payload)), payload)

    assert sent(b"", device_status=silent) == ""
    assert sent(b"", device_status=((), 0.5, "warn", "soft")) == "E413"
    # asks the cloud for the answer alone
    assert sent(b"", device_status=silent, kind="upload") == ""
    assert sent(b"", device_status=silent, kind="answer") == ""
    assert (
        sent(bytes(8), device_status=silent, sha256=hash_payload(np.zeros(8, np.uint8))) == "E413"
    )
    assert sent(b"", device_status=silent, ranges=WHOLE) == "E414"
    received = receive(
        mailbox(),
        wrapped(
            msgpack.packb(header_to_dict(header(), b"") | about | {"device_status": silent}), 0
        ),
        b"",
    )
    assert received.header.withheld
    assert len(received.payload.values) == 0


def test_message_can_carry_subset_of_parameters() -> None:
    part = PART[2:7]
    assert read_message_header(*message(part, ranges=((2, 4), (6, 9))), EXPECTED).ranges == (
        (2, 4),
        (6, 9),
    )


def test_message_rejection_errors_do_not_leak_message_content() -> None:
    secret = "PATIENT-0815"
    for head, payload in (
        altered(lambda plain: {**plain, "sender": secret}),
        altered(lambda plain: {**plain, secret: 1}),
        (secret.encode() * 4, PAYLOAD),
    ):
        with pytest.raises(MessageError) as caught:
            receive(mailbox(), head, payload)
        assert secret not in str(caught.value)


chunks = st.binary(max_size=40)
plain_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=9)
    | st.binary(max_size=40),
    lambda inner: (
        st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=5), inner, max_size=4)
    ),
    max_leaves=12,
)


@settings(deadline=None, max_examples=150)
@given(at=st.integers(0, len(HEAD) - 1), cut=st.integers(0, 12), put=chunks)
@example(at=0, cut=0, put=b"")
def test_mutated_message_header_bytes_raise_no_unexpected_exception(
    at: int, cut: int, put: bytes
) -> None:
    code(HEAD[:at] + put + HEAD[at + cut :])


@settings(deadline=None, max_examples=200)
@given(
    body=chunks
    | st.dictionaries(
        st.text(max_size=9) | st.sampled_from(list(WIRE_TYPES)),
        plain_values,
        max_size=20,
    ).map(msgpack.packb)
)
@pytest.mark.slow
def test_random_message_headers_are_rejected(body: bytes) -> None:
    assert code(wrapped(body, SIZE)) in {"E404", "E412"}


@pytest.mark.slow
@settings(deadline=None, max_examples=150)
@given(key=st.sampled_from(list(WIRE_TYPES)), value=plain_values)
def test_fuzzed_message_header_fields_raise_no_unexpected_exception(key: str, value: Any) -> None:
    with_(**{key: value})


@settings(deadline=None, max_examples=40)
@given(head=st.binary(max_size=200), payload=st.binary(max_size=200))
def test_message_of_random_bytes_is_rejected(head: bytes, payload: bytes) -> None:
    assert code(head, payload).startswith("E4")


class Effort:
    """Counts calls, of Python and of C functions.

    A clock would count the garbage of other tests too.
    """

    def __init__(self) -> None:
        self.calls = 0

    def __enter__(self) -> Effort:
        sys.setprofile(self._count)
        return self

    def __exit__(self, *_: object) -> None:
        sys.setprofile(None)

    def _count(self, message: object, event: str, what: object) -> None:
        self.calls += event.endswith("call")


def test_worst_case_message_headers_are_rejected_with_bounded_work() -> None:
    """As long as allowed, wrong at their very end: nested, many keys, many ranges, all in
    descending order at last.
    """
    pairs = tuple((2 * k, 2 * k + 1) for k in range(560))
    doubled = msgpack.packb(dict.fromkeys(map(str, range(31)), (0,) * 100))
    for body in (
        b"\x91" * (MAX_HEADER_BYTES - 1) + b"\xc0",
        doubled,
        b"\x81\xa1a" * 1300 + b"\xc0",
        altered_body(ranges=(*pairs, (0, 1))),
    ):
        assert len(body) <= MAX_HEADER_BYTES
        with Effort() as effort:
            assert code(wrapped(body, SIZE)) in {"E412", "E413"}
        assert effort.calls < 10_000


def altered_body(**changes: Any) -> bytes:
    return altered(lambda plain: {**plain, **changes})[0][MESSAGE_PREFIX.size :]


@settings(deadline=None, max_examples=500)
@given(data=st.data())
@pytest.mark.slow
def test_parsing_mutated_messages_uses_bounded_work_and_memory(
    data: st.DataObject,
) -> None:
    mutated = bytearray(HEAD)
    for _ in range(data.draw(st.integers(1, 6))):
        mutated[data.draw(st.integers(0, len(mutated) - 1))] = data.draw(st.integers(0, 255))
    tracemalloc.start()
    with Effort() as effort:
        code(bytes(mutated))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert effort.calls < 10_000
    assert peak < 64e6


def test_packing_oversized_message_header_raises() -> None:
    many = tuple((2 * k, 2 * k + 1) for k in range(2000))
    with pytest.raises(MessageError, match="E404"):
        pack_head(header(ranges=many), np.zeros(0, np.uint8))


def test_cloud_sends_its_rounds_under_the_keys_of_partners() -> None:
    rounds = {"kind": "answer", "degree": 0, "counted_round": 2, "reached_round": 5}
    head, payload = message(**rounds)
    sent = msgpack.unpackb(head[MESSAGE_PREFIX.size :])
    assert (sent["degree"], sent["last_merged"]) == (3, 5)
    assert read_message_header(head, payload, EXPECTED) == header(**rounds)
