"""Inputs and outputs of a twin or the cloud, which do no I/O themselves (as in h11).

A driver calls `Peer.handle` with each input and carries out the outputs in their order. The
simulator and the live node are the two drivers. All times are seconds on the peer's own clock.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from p2pftl.core.errors import MessageError
from p2pftl.core.events import Event
from p2pftl.learning.interfaces import CachedBackbone
from p2pftl.twin.checkpoint import PeerCheckpoint
from p2pftl.twin.jobs import ScoringJob, TrainingOutcome
from p2pftl.twin.transport.messages import MessageHeader, PlainMessage


@dataclass(frozen=True)
class Start:
    """The first event that a twin or the cloud receives after it is created or restored."""


@dataclass(frozen=True)
class Stop:
    """An event that tells a twin to stop before its last round."""


@dataclass(frozen=True)
class WentOffline:
    """An event that tells a twin that its work is suspended while its peers continue."""


@dataclass(frozen=True)
class TimeUp:
    """An event that tells a twin to drop its unfinished round, score its model and stop."""


@dataclass(frozen=True)
class MembersChanged:
    """Input signalling a membership change, so that peers stop waiting for removed members."""


@dataclass(frozen=True)
class RoundDue:
    """Timer for the start of the next round. A driver may delay it while the twin is alone."""


@dataclass(frozen=True)
class Deadline:
    """Timer that fires when a timeout in `round` expires."""

    round: int


@dataclass(frozen=True)
class TrainingEnded:
    """An event that hands the result of local training back to the twin."""

    outcome: TrainingOutcome


@dataclass(frozen=True)
class ScoringEnded:
    """The events that a `ScoringJob` has returned.

    A driver runs the job at once, and reports its events in its place among the outputs.
    """

    job: ScoringJob
    events: Sequence[Event]


@dataclass(frozen=True)
class Received:
    """A message that has arrived.

    Attributes:
        sender: participant at the other end of the link, whatever the header says
        message: its content, or the reason why the driver could not open it
        sent_at: time of sending on the receiver's clock; the time of arrival if it is unknown
    """

    sender: str
    message: PlainMessage | MessageError
    sent_at: float


@dataclass(frozen=True)
class Receipt:
    """Delivery report for a sent message. The driver returns exactly one for each `Send`.

    A receipt may be wrong, because no network lets both ends agree in every case. An edge then
    counts at one end only, and the mean over all twins is not conserved.

    Attributes:
        number: `Send.number`
        delivered_at: when the receiver has the message; None if it is taken to be lost
    """

    number: int
    delivered_at: float | None


@dataclass(frozen=True)
class Send:
    """Request to send a message, which the driver seals if its link is not trusted.

    Attributes:
        header: the true header; an attacker's `message` may carry another
        number: unique among the messages of the sender, also after a restart
        patience: timeout in seconds, after which delivering the message is pointless
    """

    header: MessageHeader
    message: PlainMessage
    number: int
    patience: float = math.inf


@dataclass(frozen=True)
class SetTimer:
    """Request that the driver deliver `event` to the peer at time `at`."""

    at: float
    event: RoundDue | Deadline | TrainingEnded


@dataclass(frozen=True)
class StartTraining:
    """Request to run the job of `LocalWork.describe_training`, and to reply with `TrainingEnded`.

    The job may run in any thread, while the twin handles other inputs.

    Attributes:
        samples: training samples that will be seen, repeats counted
        relative_cost: cost per sample, relative to training without teachers
        backbone: the frozen layers that the samples skip, because their features are cached
    """

    round: int
    has_samples: bool
    samples: int
    relative_cost: float = 1.0
    backbone: CachedBackbone = field(default_factory=CachedBackbone)


Input = (
    Start
    | Stop
    | WentOffline
    | TimeUp
    | MembersChanged
    | RoundDue
    | Deadline
    | TrainingEnded
    | ScoringEnded
    | Received
    | Receipt
)
Output = Event | Send | SetTimer | StartTraining | ScoringJob
"""A driver must make a `PrivacySpent` event durable before it carries out the next `Send`."""


class Peer(Protocol):
    """The state-machine interface that both twins and the cloud implement.

    Attributes:
        completed: number of completed rounds; its state should be saved when this rises
    """

    name: str
    completed: int

    def handle(self, now: float, event: Input) -> list[Output]:
        """Process one event and return the resulting actions. The time `now` never decreases."""
        ...

    def snapshot(self) -> bytes | memoryview:
        """Return the state that `restore` needs to continue after the last completed round."""
        ...

    def restore(self, saved: bytes, incarnation: int) -> None:
        """Load a saved state after a crash, before `Start`.

        Raises:
            CheckpointError: E502 if it is damaged, E505 if it has another schema
        """
        ...

    def save_checkpoint(self) -> PeerCheckpoint:
        """Return the complete state. Every sent message must already have a delivery receipt."""
        ...

    def load_checkpoint(self, saved: PeerCheckpoint) -> None:
        """Restore the exact state from `save_checkpoint`. No `Start` event follows.

        Raises:
            CheckpointError: E502 if the state belongs to another model or device
        """
        ...
