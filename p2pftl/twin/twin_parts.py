"""Interfaces of a twin's pluggable parts: exchange protocol, scanner link and attack hooks."""

from abc import ABC, abstractmethod
from typing import Any, ClassVar, Protocol

import numpy as np
import numpy.typing as npt

from p2pftl.core.events import Event
from p2pftl.core.params import Vector
from p2pftl.learning.interfaces import CurrentData
from p2pftl.twin.interfaces import DeviceStatus
from p2pftl.twin.io import Receipt
from p2pftl.twin.transport.mailbox import ReceivedUpdate
from p2pftl.twin.transport.messages import MessageHeader


class Exchange[State](ABC):
    """Base class of the protocols by which a twin sends its model and aggregates others.

    An exchange need not know about absence. `share` is called only if the twin has a current model
    to send, and `aggregate` only if it has one to merge into. `Twin.take_updates` leaves out the
    partners that do not contribute. A returning twin takes the mean of the models that `read_model`
    finds in its partners' updates. See `p2pftl.twin.absence`, and examples/own_exchange.py.

    `State` is the type of the protocol's checkpoint state. It may combine numbers, strings, bytes,
    None, NumPy arrays, tuples, lists, sets, dictionaries and dataclasses.

    Attributes:
        handles_roles: True to be called in every role, for example to forward messages while the
            twin sits out. The protocol must then itself respect `twin.get_round().role`.
        replies_at_once: whether a received message can cause a reply, even after the last round
        state_types: the custom dataclasses used in `State`. They are stored by class name, so
            choose names that p2pftl does not use.
    """

    handles_roles: ClassVar[bool] = False
    replies_at_once: ClassVar[bool] = False
    state_types: ClassVar[tuple[type, ...]] = ()

    @abstractmethod
    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        """Send this round's message to each partner, given the shared parameters `vector` [P]."""

    @abstractmethod
    def aggregate(self, now: float) -> None:
        """Start merging the received updates. Call `Twin.finish_round` when the merge is done."""

    @abstractmethod
    def save_state(self) -> State:
        """Return the protocol's state for a checkpoint."""

    @abstractmethod
    def load_state(self, saved: State) -> None:
        """Restore the protocol's state from a checkpoint."""

    @property
    def is_aggregating(self) -> bool:
        """Whether this round's aggregation has started but not yet finished."""
        return False

    @property
    def needs_another_round(self) -> bool:
        """Whether the twin must go on after its last planned round."""
        return False

    def read_model(self, update: ReceivedUpdate, own: Vector) -> Vector | None:
        """Return the shared parameters [P] in an update for a twin that catches up, or None.

        The default is the decoded payload, if it has the shape and at least half the norm of the
        twin's outdated parameters `own` [P]. Gradients and differences are therefore not taken for
        a model. Override this method if the updates hold the model in another form.
        """
        values = update.payload.values
        is_model = values.shape == own.shape and 2 * np.linalg.norm(values) >= np.linalg.norm(own)
        return values if is_model else None

    def finish_sharing(self, receivers: tuple[str, ...]) -> None:
        """Run once every message sent by `share` has been reported as delivered or lost."""
        return

    def confirm(self, receipt: Receipt) -> None:
        """Handle the delivery receipt of a protocol-specific message."""
        return

    def check(self, update: ReceivedUpdate) -> None:
        """Raise a MessageError for a message that this exchange cannot use."""
        return

    def receive(self, now: float, update: ReceivedUpdate) -> bool:
        """Handle a protocol-specific message, or return False to leave the message to the twin."""
        return False

    def wake(self, now: float) -> None:
        """Handle a timer or a membership change while an aggregation is in progress."""
        return

    def conclude(self, now: float) -> None:
        """Do the local work of a last round, without sending, when the run's `duration` is over."""
        return

    def start(self) -> None:
        """Run when the twin starts or restarts, for example to load state from its ledger."""
        return

    def prepare_upload(self) -> bool:
        """Prepare an upload to the cloud, and return whether it may contain the unmasked model."""
        return True


class ScannerLink[State](Protocol):
    """Interface to a twin's simulated or real scanner and the studies acquired so far."""

    @property
    def device_status(self) -> DeviceStatus:
        """The scanner status that the twin shares with its peers."""

    @property
    def withholding_reason(self) -> str:
        """The reason to withhold this round's update, or "" if the update may be sent."""

    def advance(self, t: float) -> list[Event]:
        """Process the scanner's activity up to time `t`, and return events stamped with `t`."""

    def current_data(self) -> CurrentData:
        """Return the present studies; the same object as before if nothing changed."""

    def save_state(self) -> State:
        """Return the link's state for a checkpoint, as plain values or a `LinkState`."""

    def restore_state(self, saved_state: State) -> None:
        """Restore the link's state from a checkpoint."""


class AttackHooks:
    """Hooks that let an attacker alter a twin's data and messages. The defaults are honest.

    Attributes:
        state_types: see `Exchange`
    """

    state_types: ClassVar[tuple[type, ...]] = ()

    def is_attacking(self) -> bool:
        """Return whether the hooks may alter anything in this round."""
        return False

    def start_round(self, now: float) -> None:
        """Run at the start of a round, before the training data are selected."""

    def start_training(self, vector: Vector) -> None:
        """Observe the shared parameters [P] just before local training."""

    def select_data(self, data: CurrentData) -> CurrentData:
        """Return the data to train on."""
        return data

    def get_delayed_send_time(self, now: float) -> float | None:
        """Return the time until which to delay this round's messages, or None to send them now."""
        return None

    def forge_outgoing_model(self, vector: Vector) -> Vector:
        """Return the parameters to send in place of the true shared parameters `vector` [P]."""
        return vector

    def forge_statistics(self, values: npt.NDArray[Any]) -> Vector:
        """Return the values to send in place of the twin's true class statistics."""
        return values

    def edit_header(self, header: MessageHeader) -> MessageHeader | None:
        """Return the header to put on an outgoing message, or None to drop the message."""
        return header

    def start_merge(self) -> None:
        """Run just before the received updates are taken from the mailbox and merged."""

    def save_state(self) -> object:
        """Return the hooks' state for a checkpoint."""
        return None

    def load_state(self, saved: object) -> None:
        """Restore the hooks' state from a checkpoint."""
