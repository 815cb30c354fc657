"""Interfaces of the exchangeable parts of a twin, which can be combined freely."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import ClassVar, Generic, Protocol, TypeVar

from p2pftl.core.events import Event
from p2pftl.core.params import Vector
from p2pftl.learning.interfaces import CurrentData
from p2pftl.twin.interfaces import DeviceStatus
from p2pftl.twin.io import Receipt
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import MessageHeader

State = TypeVar("State")


class Exchange(ABC, Generic[State]):
    """How a twin's values reach its partners, and how theirs are aggregated.

    `State` is what it saves in a checkpoint: numbers, texts, bytes, None, numpy arrays, tuples,
    lists, sets, dictionaries and dataclasses, in any combination.

    Attributes:
        replies_at_once: whether a received message can cause a reply, even after the last round
        state_types: its own dataclasses in `State`. They are stored by class name, so give them
            names that p2pftl does not use.
    """

    replies_at_once: ClassVar[bool] = False
    state_types: ClassVar[tuple[type, ...]] = ()

    @abstractmethod
    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        """Send this round's message to each partner; `vector` holds the shared elements, [P]."""

    @abstractmethod
    def aggregate(self, now: float) -> None:
        """Begin to merge the updates that have arrived; end with `Twin.finish_round`."""

    @abstractmethod
    def save_state(self) -> State:
        """Return what `load_state` needs to continue a run from a checkpoint."""

    @abstractmethod
    def load_state(self, saved: State) -> None:
        """Continue with a saved state."""

    @property
    def is_aggregating(self) -> bool:
        """Whether `aggregate` has begun and the round is not finished."""
        return False

    def finish_sharing(self, receivers: tuple[str, ...]) -> None:
        """Take note that all messages of `share` have their receipts."""
        return

    def confirm(self, receipt: Receipt) -> None:
        """Take the receipt of a message that was sent outside `share`."""
        return

    def check(self, update: ReceivedUpdate) -> None:
        """Raise a MessageError for a message that this exchange cannot use."""
        return

    def receive(self, now: float, update: ReceivedUpdate) -> bool:
        """Process a message of the exchange's own kinds; return False for any other."""
        return False

    def wake(self, now: float) -> None:
        """React to a deadline while `is_aggregating`."""
        return

    def start(self) -> None:
        """Take note that the twin starts, or is revived; its ledger may hold earlier releases."""
        return

    def prepare_upload(self) -> bool:
        """Take note that an upload to the cloud is due; return whether it may hold the values."""
        return True


class ScannerLink(Protocol[State]):
    """The scanner of a twin, simulated or real, and the studies that it has made so far."""

    @property
    def device_status(self) -> DeviceStatus:
        """Status of the scanner that peers receive."""

    @property
    def withholding_reason(self) -> str:
        """Why the twin must not send its update in this round; empty if it may."""

    def advance(self, t: float) -> list[Event]:
        """Catch up with the scanner, and return the events to report, all with time `t`."""

    def current_data(self) -> CurrentData:
        """Return the present studies; the same object as before if nothing changed."""

    def save_state(self) -> State:
        """Return what `restore_state` needs: plain values, or a `LinkState`."""

    def restore_state(self, saved_state: State) -> None:
        """Continue with a saved state."""


class AttackHooks:
    """Hooks on a twin's data and messages. These are the honest ones; an attacker has others.

    Attributes:
        state_types: see `Exchange`
    """

    state_types: ClassVar[tuple[type, ...]] = ()

    def start_round(self, now: float) -> None:
        """Take note that a round starts, before its data are chosen."""

    def start_training(self, vector: Vector) -> None:
        """Take note of the shared elements before local training, [P]."""

    def select_data(self, data: CurrentData) -> CurrentData:
        """Return the data to train on."""
        return data

    def hold_until(self, now: float) -> float | None:
        """Return when to be asked again before the round's messages are sent; None to send now."""
        return None

    def present_model(self, vector: Vector) -> Vector:
        """Return the values to send for the shared elements `vector`, [P]."""
        return vector

    def edit_header(self, header: MessageHeader) -> MessageHeader | None:
        """Return the header that a message carries, None to send no message."""
        return header

    def start_merge(self) -> None:
        """Take note that the waiting updates are about to leave the mailbox."""

    def save_state(self) -> object:
        """Return what `load_state` needs to continue a run from a checkpoint."""
        return None

    def load_state(self, saved: object) -> None:
        """Continue with a saved state."""
