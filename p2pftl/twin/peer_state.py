"""What a twin with a `Selection` knows of its neighbours, and the message that tells a choice."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import msgpack
import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import MessageError
from p2pftl.twin.interfaces import Bytes, DeviceStatus
from p2pftl.twin.transport.messages import MessageHeader

NOTES_PER_TWIN = 2
MAX_NOTE_KEY = 64  # characters, as in a twin's name


@dataclass(frozen=True)
class Choice:
    """The content of a message of the kind "choice".

    Attributes:
        is_wanted: whether the sender asks for the receiver's model of the message's round
        is_standing: whether it also asks for later models, until its next choice arrives
    """

    is_wanted: bool = False
    is_standing: bool = False
    note: Mapping[str, float] = field(default_factory=dict)

    def to_bytes(self) -> Bytes:
        content = self.is_wanted, self.is_standing, dict(sorted(self.note.items()))
        return np.frombuffer(msgpack.packb(content), np.uint8)

    @classmethod
    def from_bytes(cls, payload: Bytes, twins: int) -> Choice:
        """Read a choice in a run of so many twins, or raise MessageError E414."""
        try:
            content = msgpack.unpackb(payload.tobytes())
        except ValueError, msgpack.exceptions.UnpackException:
            content = None
        match content:
            case [bool(is_wanted), bool(is_standing), dict(note)] if is_valid_note(note, twins):
                return cls(is_wanted, is_standing, note)
        raise MessageError(codes.INVALID_PAYLOAD, "the message holds no choice of peers")


def is_valid_note(note: Mapping[Any, Any], twins: int) -> bool:
    """Return whether a note has only a few finite numbers, by short names."""
    return len(note) <= NOTES_PER_TWIN * twins and all(
        isinstance(key, str)
        and len(key) <= MAX_NOTE_KEY
        and isinstance(value, int | float)
        and math.isfinite(value)
        for key, value in note.items()
    )


@dataclass
class Contact:
    """A twin's knowledge of one neighbour.

    Attributes:
        latency: of the last choice that was sent to it, or None before the first receipt
        transit: the latency of its latest choice, or None before the first
        heard_at: when its last message arrived
        number: the message number of its latest choice. `round` and `choice` belong to it.
        is_answered: whether it has been sent a message since that choice arrived
        notes: its note in each round that the twin may still need
    """

    latency: float | None = None
    transit: float | None = None
    heard_at: float = -math.inf
    device: DeviceStatus = field(default_factory=DeviceStatus)
    samples: int = 0
    incarnation: int = 1
    number: int = -1
    round: int = -1
    choice: Choice = field(default_factory=Choice)
    is_answered: bool = False
    notes: dict[int, Mapping[str, float]] = field(default_factory=dict)

    def estimate_latency(self) -> float:
        """Return the longer of the last latencies in both directions."""
        return math.inf if self.latency is None else max(self.latency, self.transit or 0.0)


@dataclass
class Offer:
    """A round's message, which neighbours may still ask for.

    Attributes:
        unserved: the receivers that have not been sent it
    """

    header: MessageHeader
    payload: Bytes
    unserved: set[str]


@dataclass
class PeerState:
    """The state of `AskedPeers`. Only `policy_state` and `note` outlast a crash.

    Attributes:
        plans: the weights that the policy has chosen, in its last two rounds
        is_planned: whether the current round has its plan
        offers: by round
        scoring_seconds: the time for the scores that the policy has asked for in this round
        pending_end: the time, and the arguments of `Twin.finish_round`, while that time passes
        idle_bytes: sent since the last round ended
    """

    policy_state: dict[str, Any] = field(default_factory=dict)
    note: dict[str, float] = field(default_factory=dict)
    contacts: dict[str, Contact] = field(default_factory=dict)
    plans: dict[int, dict[str, float]] = field(default_factory=dict)
    is_planned: bool = True
    offers: dict[int, Offer] = field(default_factory=dict)
    scoring_seconds: float = 0.0
    pending_end: tuple[float, int, bool] | None = None
    idle_bytes: int = 0

    @property
    def weights(self) -> Mapping[str, float]:
        """The latest plan."""
        return self.plans[max(self.plans)] if self.plans else {}

    def get_contact(self, name: str) -> Contact:
        if name not in self.contacts:
            self.contacts[name] = Contact()
        return self.contacts[name]


PEER_TYPES = (Choice, Contact, Offer, PeerState)
