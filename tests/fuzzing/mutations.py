"""Mutations of a message by an attacker or a broken link."""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from p2pftl.core.params import ParameterLayout, Ranges, count_elements
from p2pftl.twin.interfaces import LIFECYCLES, DeviceStatus
from p2pftl.twin.security.encryption import Payload
from p2pftl.twin.settings import ProtocolSettings
from p2pftl.twin.transport.messages import (
    FROM_CLOUD,
    HEADER_INTEGER_RANGES,
    MAX_HEADER_NUMBER,
    ROUND_KINDS,
    TREE_SUM_KINDS,
    MessageHeader,
)
from p2pftl.twin.transport.wire_format import Message

INTEGERS = (-(2**63), -2, -1, 0, 1, 2, 63, 1023, 10**9, 2**23 - 1, 2**31 - 1, 2**31, 2**40 - 1,
            2**63 - 1, 2**64 - 1)  # fmt: skip
FLOATS = (-1.0, -0.0, 0.0, 5e-324, 1e-30, 0.5, 1e6, 1e12, 1e13, 1e308, math.inf, math.nan)
VALUES = (0.0, -1.0, 1e-45, 6e4, 9e11, -9e11, 1e13, 3.4e38, -3.4e38, math.inf, math.nan)
NUMBER_FIELDS = ("round", "round", "round", "incarnation", "seq", "samples", "degree",
                 "last_merged", "reply_to", "mass", "closes",
                 "sent_at")  # fmt: skip
OTHER_FIELDS = ("kind", "sender", "receiver", "run", "codec", "layout", "device_status")


def choose(generator: np.random.Generator, options: Sequence[Any]) -> Any:
    """Return one of `options` at random."""
    return options[int(generator.integers(len(options)))]


def mutate_bytes(generator: np.random.Generator, content: bytes) -> bytes:
    """Return other bytes: some flipped, replaced, inserted, removed, or cut off."""
    changed = bytearray(content)
    while changed == content:
        at, length, how, bit = generator.integers((len(changed) + 1, 9, 6, 8)).tolist()
        if how < 2 and at < len(changed):
            changed[at] ^= 1 << bit
        elif how == 2:
            del changed[at:]
        elif how == 3:
            changed[at : at + length] = generator.bytes(length)
        else:
            changed[at : at + length] = generator.bytes(bit)
    return bytes(changed)


def damage_message(generator: np.random.Generator, message: Message) -> Message:
    """Return the message with other bytes in its head, its payload or its signature."""
    part = choose(
        generator, ("head", "head", "payload", "signature" if message.signature else "head")
    )
    content = mutate_bytes(generator, bytes(getattr(message, part)))
    changed: Any = np.frombuffer(content, np.uint8) if part == "payload" else content
    return replace(message, **{part: changed})


def draw_lie(
    generator: np.random.Generator,
    header: MessageHeader,
    payload: Payload,
    settings: ProtocolSettings,
    layout: ParameterLayout,
) -> tuple[MessageHeader, Payload]:
    """Return a well-formed message with one or two false fields, and often with other values."""
    if header.withheld or generator.random() < 0.5:
        ranges = header.ranges if generator.random() < 0.6 else _draw_ranges(generator, layout.size)
        payload = _draw_payload(generator, settings, header.kind, ranges)
        header = replace(header, ranges=ranges)
    for _ in range(int(generator.integers(1, 3))):
        name = choose(generator, 3 * NUMBER_FIELDS + OTHER_FIELDS)
        if header.kind in FROM_CLOUD:
            name = {"degree": "counted_round", "last_merged": "reached_round"}.get(name, name)
        header = replace(header, **{name: _draw_field(generator, name, header, settings)})
    return header, payload


def _draw_field(
    generator: np.random.Generator, name: str, header: MessageHeader, settings: ProtocolSettings
) -> Any:
    true = getattr(header, name)
    # Mostly values that the parser lets through: they get further.
    any_value = generator.random() < 0.15
    if isinstance(true, float):
        values = (*FLOATS, true / 2, true + 1)
        return choose(generator, [x for x in values if any_value or 0 <= x <= MAX_HEADER_NUMBER])
    if isinstance(true, int):
        near = (min(true + 1, 2**64 - 1), max(true - 1, -1), settings.rounds - 1, settings.rounds)
        allowed = HEADER_INTEGER_RANGES.get(name, range(1, 10**9 + 1))
        far = [number for number in INTEGERS if any_value or number in allowed]
        number = choose(generator, choose(generator, (far, near)))
        return min(number, 2**64 - 2) if name == "counted_round" else number  # it is sent plus 1
    if name == "device_status":
        fingerprint = (choose(generator, (0.0, 1e6, -1e6, math.nan)),) * choose(generator, (0, 6))
        return DeviceStatus(
            fingerprint, choose(generator, FLOATS[:7]), choose(generator, LIFECYCLES)
        )
    known = (*ROUND_KINDS, *TREE_SUM_KINDS) if name == "kind" else sorted(settings.peers)
    return choose(generator, (*known, "", "\x1b[2J"))


def _draw_ranges(generator: np.random.Generator, size: int) -> Ranges:
    edges = np.sort(generator.choice(size + 2, 2 * int(generator.integers(3)), replace=False))
    return tuple(zip(edges[::2].tolist(), edges[1::2].tolist(), strict=True))


def _draw_payload(
    generator: np.random.Generator, settings: ProtocolSettings, kind: str, ranges: Ranges
) -> Payload:
    if not ranges:
        return np.empty(0, np.uint8)
    values = np.abs(generator.standard_normal(count_elements(ranges), np.float32))
    values[generator.random(len(values)) < generator.random()] = choose(generator, VALUES)
    with np.errstate(all="ignore"):
        payload = settings.codecs[kind].encode(values)
    if generator.random() < 0.2:
        return np.frombuffer(mutate_bytes(generator, payload.tobytes()), np.uint8)
    return payload
