"""Events of the run as a whole, of its incidents and of its processes."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from p2pftl.core.events.base import Event
from p2pftl.core.formats.runs import EVENT_LOG


@dataclass(frozen=True, kw_only=True)
class RunPlanned(Event):
    """The plan of the whole run, before anything is trained.

    The run's digest excludes the fields after `facts`, because they are not results.

    Attributes:
        synthetic: whether no patient data is used
        facts: `Plan.to_plan_info()`, see scenario/plan.py
        metrics: the metric declarations, from `MetricSet.to_list`
        goal: the learning goal, such as "to find nodule"
        data_notes: notes on data that the reader left out, changed or guessed
        data_checksum: `Catalogue.checksum`, for resuming
        setting_findings: the findings on how the scenario was read, as in summary.json
        method: the method's name, followed by its swapped policies, or "" if it is not recorded
        format: the format of the event log that begins with this event
        releases: each release of p2pftl that has computed the run, with its first round
    """

    name: str
    seed: int
    rounds: int
    classes: tuple[str, ...]
    synthetic: bool
    facts: Mapping[str, Any] = field(default_factory=dict)
    metrics: tuple[Mapping[str, Any], ...] = field(default=(), metadata={"digest": False})
    goal: str = field(default="", metadata={"digest": False})
    data_notes: tuple[str, ...] = field(default=(), metadata={"digest": False})
    data_checksum: str = field(default="", metadata={"digest": False})
    setting_findings: tuple[Mapping[str, Any], ...] = field(default=(), metadata={"digest": False})
    method: str = field(default="", metadata={"digest": False})
    format: int = field(default=EVENT_LOG.number, metadata={"digest": False})
    releases: tuple[tuple[str, int], ...] = field(default=(), metadata={"digest": False})


@dataclass(frozen=True, kw_only=True)
class IncidentBegan(Event):
    """A scripted incident began, or an outage in live mode; `text` describes it in one sentence."""

    kind: str
    text: str


@dataclass(frozen=True, kw_only=True)
class IncidentEnded(Event):
    """A scripted incident ended; `text` describes it in one sentence."""

    kind: str
    text: str


@dataclass(frozen=True, kw_only=True)
class Crashed(Event):
    """A participant's process died."""

    incarnation: int
    scripted: bool


@dataclass(frozen=True, kw_only=True)
class Revived(Event):
    """A twin was restarted from its last checkpoint, with a higher incarnation number."""

    incarnation: int
    round: int


@dataclass(frozen=True, kw_only=True)
class TwinLost(Event):
    """A twin could not be restored after a crash."""

    incarnation: int
    reason: str


@dataclass(frozen=True, kw_only=True)
class TwinReported(Event):
    """In live mode, the status of a twin or the cloud changed.

    Attributes:
        site: the site that runs the participant, or "" if none does
        state: such as "starting", "training" or "alone"
        test: test samples; 0 unless its site shares scores
        partners: the twins whose updates it merged last
    """

    site: str
    state: str
    round: int = 0
    train: int = 0
    test: int = 0
    bytes_sent: int = 0
    partners: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Notice(Event):
    """One line for the operator of a live node; `tone` is "good", "info", "warn" or "bad"."""

    text: str
    tone: Literal["good", "info", "warn", "bad"] = "warn"


@dataclass(frozen=True, kw_only=True)
class StoppedEarly(Event):
    """The run will end before its planned number of rounds, because a metric does not improve.

    Attributes:
        metric: key of the metric, on the validation data of the twins
        best: its best mean over the twins
        evaluations: number of evaluations since then
    """

    rounds: int
    metric: str
    best: float
    evaluations: int


@dataclass(frozen=True, kw_only=True)
class DurationReached(Event):
    """The scenario's `duration` is over, and a twin returns to its model after `rounds` rounds."""

    rounds: int


@dataclass(frozen=True, kw_only=True)
class RunFinished(Event):
    """The run is over.

    Attributes:
        status: "done", "degraded", "interrupted" or "failed"
    """

    status: str
