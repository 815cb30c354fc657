"""Events of a twin's training and evaluation."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from p2pftl.core.events.base import Event

MAX_PREDICTION_BYTES = 1 << 26  # bytes of all `PredictionsRecorded` events of a run

PANEL_TEST = "panel_test"


@dataclass(frozen=True, kw_only=True)
class TwinReady(Event):
    """A twin has read its studies.

    Attributes:
        incarnation: 1 at first, and one more after each restart of the twin
        patients: patients with training samples
        labels: samples of each class
        scanner: public configuration of the scanner (vendor, kernel, dose...)
        compute_device: "cpu" or "cuda", or "" if unknown
    """

    incarnation: int
    train: int
    validation: int
    test: int
    patients: int
    labels: tuple[int, ...]
    scanner: Mapping[str, Any] = field(default_factory=dict)
    compute_device: str = ""


@dataclass(frozen=True, kw_only=True)
class TrainingStarted(Event):
    """Local training started; it ends at virtual time `until`, which is `t` in live mode."""

    round: int
    until: float


@dataclass(frozen=True, kw_only=True)
class TrainingFinished(Event):
    """Local training ended.

    Attributes:
        loss: mean loss, or None if a user's training function returns none
        samples: samples seen, repeats counted
        trained: fraction of the parameters that was trained
        metrics: the further numbers that a user's training function has returned, by name
        factor: by which the change of the model was multiplied, which only push-sum does
    """

    round: int
    loss: float | None
    samples: int
    steps: int
    trained: float
    metrics: Mapping[str, float] = field(default_factory=dict, metadata={"digest": False})
    factor: float = field(default=1.0, metadata={"digest": False})

    @property
    def numbers(self) -> dict[str, float]:
        """The loss, if there is one, and the further numbers, by name."""
        loss = {} if self.loss is None else {"loss": self.loss}
        return {**loss, **self.metrics}


@dataclass(frozen=True, kw_only=True)
class MergeRejected(Event):
    """A twin could not use part of a merge result, and no single sender can be blamed."""

    round: int
    reason: str


@dataclass(frozen=True, kw_only=True)
class RoleChanged(Event):
    """A twin has another role than before; see `p2pftl.twin.absence`.

    A twin starts and restarts as a contributor. The other events already determine the role, so
    this one does not count towards the digest of the run.

    Attributes:
        role: contributes, resends, listens, catches_up or sits_out
        cause: present, slow, no_update, behind, diverged, returning, absent or quarantined
    """

    round: int
    role: str
    cause: str


@dataclass(frozen=True, kw_only=True)
class TrainingCarriedOver(Event):
    """A slow twin added its late training to the current model, instead of training again."""

    round: int


@dataclass(frozen=True, kw_only=True)
class TrainingRejected(Event):
    """Local training gave non-finite or inverted parameters; the twin keeps its previous ones."""

    round: int
    reason: str


@dataclass(frozen=True, kw_only=True)
class TrainingChecked(Event):
    """Local training changed the model beyond recognition, so the twin scored it before sending.

    Attributes:
        is_harmful: whether the model has become worse on the twin's own training data
    """

    round: int
    is_harmful: bool


@dataclass(frozen=True, kw_only=True)
class PrivacySpent(Event):
    """Local training with DP-SGD ended or was skipped, or private statistics were released.

    Attributes:
        steps: the twin's noisy steps so far, including any that may have been lost in a crash. It
            is 1 for statistics, which include each patient once.
        epsilon: the privacy budget spent so far
        exhausted: whether training was skipped, because the budget is too small for it
    """

    round: int
    steps: int
    epsilon: float
    exhausted: bool


@dataclass(frozen=True, kw_only=True)
class Scored(Event):
    """A twin's model was scored.

    Attributes:
        split: "validation", "test", or `PANEL_TEST` for the test data of a few of many sites
        metrics: the metrics that the plan declares, None if undefined, and what a task adds, such
            as the confusion matrix (rows are true classes, columns predicted ones)
    """

    round: int
    split: str
    metrics: Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class PredictionsRecorded(Event):
    """Predictions of a twin's final model for each common test image, in order.

    They give intervals over patients. The plan's facts hold the patient and the class of each
    image, as numbers. Runs that are too large have no such events (`fits_prediction_limit`).

    Attributes:
        classes: predicted class, one byte per image
        logits: of every class, as little-endian float32
    """

    round: int
    classes: bytes
    logits: bytes = b""


@dataclass(frozen=True, kw_only=True)
class ModelObserved(Event):
    """A twin's parameters after a round, for `evaluate.measure`. No log or sink gets this event.

    Attributes:
        values: the whole vector, as float32
    """

    round: int
    values: bytes


def fits_prediction_limit(predictions: Mapping[str, bytes], twins: int) -> bool:
    """Return whether predictions of this size from all twins fit in MAX_PREDICTION_BYTES."""
    return twins * sum(map(len, predictions.values())) <= MAX_PREDICTION_BYTES


@dataclass(frozen=True, kw_only=True)
class RoundDone(Event):
    """A twin finished a round, having sent `bytes_sent` bytes and accepted `heard` messages.

    Attributes:
        is_outdated: whether the twin has tried in vain to catch up, and still lacks a current model
    """

    round: int
    bytes_sent: int
    heard: int
    is_outdated: bool = field(default=False, metadata={"digest": False})


@dataclass(frozen=True, kw_only=True)
class TwinDone(Event):
    """A twin finished its rounds.

    Attributes:
        model: hash of its final parameters
    """

    rounds: int
    model: str
