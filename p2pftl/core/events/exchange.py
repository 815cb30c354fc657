"""Events of messages and merges."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from p2pftl.core.events.base import Event


@dataclass(frozen=True, kw_only=True)
class MessageSent(Event):
    """A message was sent.

    Attributes:
        round: round of the sender
        bytes: size with header, counted once at the sender even if the message is lost
        arrives: virtual time of arrival; None if the message is lost
        lost: why it is lost, or ""
        is_choice: whether it only tells a neighbour whether its model is wanted
    """

    to: str
    round: int
    bytes: int
    arrives: float | None
    lost: str = ""
    copies: int = 1
    is_choice: bool = field(default=False, metadata={"sparse": True})


@dataclass(frozen=True, kw_only=True)
class MessageReceived(Event):
    """A message was accepted and waits to be merged.

    Attributes:
        round: round of the sender
        staleness: its age on arrival, virtual seconds
        is_choice: see `MessageSent`
    """

    sender: str
    round: int
    bytes: int
    staleness: float
    is_choice: bool = field(default=False, metadata={"sparse": True})


@dataclass(frozen=True, kw_only=True)
class MessageRefused(Event):
    """A message was refused.

    Attributes:
        sender: the actual sender on the link, regardless of the message header
        round: round of the receiver
        code: error code E4xx (docs/reference/errors.md)
        reason: short text, such as "duplicate" or "late"
    """

    sender: str
    round: int
    code: str
    reason: str


@dataclass(frozen=True, kw_only=True)
class UpdateRefused(Event):
    """The update filter rejected a model that arrived in a valid message.

    Attributes:
        round: round of the sender
    """

    sender: str
    round: int
    reason: str


@dataclass(frozen=True, kw_only=True)
class Merged(Event):
    """A twin merged the updates it received into its own model.

    Attributes:
        weights: sender -> weight of its update; a secure sum hides single weights, so its members
            get equal parts of their total
        staleness: mean age of the updates, virtual seconds
        missing: partners whose update did not arrive in time
        sender_rounds: the round of each sender's newest merged update, if it differs from `round`
        older_updates: sender, round and weight of each further update, if push-sum has merged
            several of one sender. `weights` includes them.
        members: the twins in the mean of a spanning tree, as a little-endian bit mask over the
            sorted names. `weights` then names the neighbours through which their models came.
        rounds_held: the rounds of training that the model now holds, if it is no weighted mean of
            the senders' models
    """

    round: int
    weights: Mapping[str, float]
    staleness: float
    missing: tuple[str, ...] = ()
    sender_rounds: Mapping[str, int] = field(default_factory=dict, metadata={"digest": False})
    older_updates: tuple[tuple[str, int, float], ...] = field(
        default=(), metadata={"digest": False}
    )
    members: bytes = field(default=b"", metadata={"digest": False})
    rounds_held: int | None = field(default=None, metadata={"digest": False})


@dataclass(frozen=True, kw_only=True)
class UpdatesRelayed(Event):
    """A twin sent a mean of its own model and of updates that it had merged before.

    Attributes:
        weights: sender -> weight of its last merged update. The rest is the twin's own model.
    """

    to: str
    round: int
    weights: Mapping[str, float]


@dataclass(frozen=True, kw_only=True)
class RecordsMerged(Event):
    """A twin computed its head from the class statistics that it has collected from twins.

    Attributes:
        head: hash of the result; equal hashes are equal heads
        temperature: the calibration temperature, by which the logits are divided. With several
            labels, it is the geometric mean of their temperatures.
        missing: twins from which no record of statistics has arrived
        silent: twins whose record is empty
        excluded: twins whose record is refused, with the reason
        suspects: twins without which the others predict each other much better
        dropped: whether the suspects are left out
        is_adapted: whether the twin adapts that head to its own patients, so that models differ
        capped: twins whose record counts with less than its number of images
    """

    round: int
    head: str
    temperature: float
    used: int
    missing: tuple[str, ...]
    silent: tuple[str, ...]
    excluded: Mapping[str, str]
    suspects: tuple[str, ...]
    dropped: bool
    is_adapted: bool = False
    capped: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class TotalsChecked(Event):
    """A twin checked the secure sums or noisy records of class statistics that it holds.

    Attributes:
        members: the site of each twin whose statistics are in the shared head. A twin without a
            known site stands for itself.
        refused: the reason for each total that is impossible, and is left out of the head
    """

    round: int
    members: Mapping[str, str]
    refused: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class ScoresSummed(Event):
    """A twin holds the noisy histogram of the public model's scores on all sites' test patients.

    Attributes:
        members: the twins that agreed to count their test patients
        histogram: noisy number of patients by class and score bin
        noise: standard deviation of the noise in each count
        problem: why the histogram is impossible, or ""
    """

    round: int
    members: tuple[str, ...]
    histogram: tuple[tuple[float, ...], ...]
    noise: float
    problem: str


@dataclass(frozen=True, kw_only=True)
class PeersWeighted(Event):
    """A twin weighed its peers' records for its own head. This event never leaves the site.

    Attributes:
        weights: weight of each peer from 0 to 1, averaged over the labels if there are several
        patients: number of patients on which the peers were compared, or 0 if there are too few
        is_personalised: whether the resulting head differs from the shared head
        left_out: the peers whose records made the head worse on the twin's patients
    """

    round: int
    weights: Mapping[str, float]
    patients: int
    is_personalised: bool
    left_out: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class PoolingChosen(Event):
    """A twin chose between the mean over a study's slices and its key slices.

    Attributes:
        losses: the federation's held-out log losses of the mean and of key slices. Empty if they
            could not be compared.
        label: with several labels, the one for which the choice was made
    """

    round: int
    uses_key_slices: bool
    losses: tuple[float, ...]
    label: str = ""


@dataclass(frozen=True, kw_only=True)
class SecureSumCompleted(Event):
    """A twin obtained the result of secure aggregation over `members` twins."""

    round: int
    members: int


@dataclass(frozen=True, kw_only=True)
class SecureSumAborted(Event):
    """A secure sum was aborted; the twin keeps its own model.

    Attributes:
        silent: the members that caused the abort, as far as they are known
    """

    round: int
    reason: str
    silent: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class CloudMerged(Event):
    """The cloud merged the twins' uploads and replied.

    Attributes:
        samples: training samples behind the uploads
        groups: twins that share a model; empty if there is one model for all
    """

    round: int
    twins: tuple[str, ...]
    samples: int
    groups: tuple[tuple[str, ...], ...] = ()
    figures: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class CloudMissed(Event):
    """A twin continued without the cloud's reply."""

    round: int
