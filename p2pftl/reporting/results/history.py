"""The history of a run, collected from its events: curves, incidents, traffic and devices.

The sections of the report are drawn from it.
"""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Any

from p2pftl.core import events
from p2pftl.core.events import Event
from p2pftl.reporting.results.conditions import ConditionLog
from p2pftl.reporting.results.run_state import RunState
from p2pftl.reporting.results.scanners import device_history
from p2pftl.reporting.results.scanners.device_history import DeviceHistory
from p2pftl.scanner.simulator.faults import FAULTS_FIXED_BY_SERVICE
from p2pftl.scanner.state.tube import SECONDS_PER_DAY


@dataclass(frozen=True, slots=True)
class CurvePoint:
    """One point of a twin's curve.

    Attributes:
        t: virtual seconds
        round: round of the twin, counted from 1
        value: score or loss
    """

    t: float
    round: int
    value: float


@dataclass(slots=True)
class IncidentSpan:
    """An incident and its duration.

    Attributes:
        kind: as in the scenario, such as "outage"
        start: virtual seconds
        end: virtual seconds, None if it lasted to the end of the run
        number: its number in the report, from 1
        is_scripted: whether the scenario ordered it
    """

    kind: str
    twins: tuple[str, ...]
    start: float
    text: str
    end: float | None = None
    number: int = 0
    is_scripted: bool = False


@dataclass(frozen=True, slots=True)
class CurveBand:
    """The mean and range of the twins' learning curves at one x value.

    Attributes:
        x: round, virtual seconds or megabytes
    """

    x: float
    mean: float
    low: float
    high: float
    twins: int


@dataclass(frozen=True, slots=True)
class MergeWeight:
    """The weight that a neighbour gave to an update when it merged.

    Attributes:
        t: virtual seconds
        round: the neighbour's round, counted from 1
        weight: 0 to 1
    """

    t: float
    neighbour: str
    round: int
    weight: float


Curves = dict[str, list[CurvePoint]]


@dataclass
class TrafficStats:
    """Traffic of one participant.

    Attributes:
        sent: messages sent, including lost ones
        refused: messages that arrived here and were refused
        bytes: bytes sent, including lost ones
        bytes_lost: bytes of the lost messages
    """

    sent: int = 0
    lost: int = 0
    refused: int = 0
    bytes: int = 0
    bytes_lost: int = 0


@dataclass
class RunHistory:
    """Learning curves, incidents and traffic of a run, accumulated from events by `apply_event`.

    Attributes:
        scores: split -> twin -> values of the headline metric
        test_scores: key of a metric -> twin -> its values on the test set, only for the panels
        attacker_scores: like `test_scores`, for scripted attackers, which all other curves exclude
        predictions: twin -> test predictions of its final model, if they were recorded
        losses: twin -> training losses
        shards: twin -> its last `TwinReady`, with the sizes of its data sets
        training_times: twin -> (start, end) of its local training, virtual seconds
        round_ends: participant -> ends of its rounds, virtual seconds
        absent_times: twin -> (start, end) of each round that it sits out by script, virtual seconds
        end_times: twin -> when it finished or was lost, virtual seconds
        incident_spans: incidents in the order of their events
        traffic: participant -> its message and byte counts
        edge_bytes: the two participants of an edge, sorted -> bytes sent either way
        lost_messages: reason -> messages
        refused_messages: (error code or "update filter:", reason) -> messages
        influence: (receiver, sender) -> sum of the weights over all merges
        merges: (virtual seconds, twin, senders) of each merge
        training_metrics: the curves of each further number that `train` has returned
        rejected_trainings: local training runs that gave no usable parameters
        cloud_misses: (virtual seconds, twin) for each reply from the cloud that did not arrive
        crashes: crashes, scripted or not
        lost_twins: twins that were not restarted
        bytes_over_time: (virtual seconds, bytes sent by all so far)
        devices: twin -> history of its scanner, empty without devices
        merge_weights: sender -> weights that others gave to its updates, only with devices
        join_times: participant of another site -> when it was first seen to be active
        notices: messages from a live node to its operator
        messages: all messages that were sent
        condition_log: when each participant was offline, and from how many sites it had learnt
        wall: recording time of the last event, seconds since the start
    """

    last_state: RunState = field(default_factory=RunState)
    scores: dict[str, Curves] = field(
        default_factory=lambda: {"test": defaultdict(list), "validation": defaultdict(list)}
    )
    test_scores: dict[str, Curves] = field(default_factory=dict)
    attacker_scores: dict[str, Curves] = field(default_factory=dict)
    predictions: dict[str, events.PredictionsRecorded] = field(default_factory=dict)
    trainings: list[events.TrainingFinished] = field(default_factory=list)
    losses: Curves = field(default_factory=lambda: defaultdict(list))
    training_metrics: dict[str, Curves] = field(default_factory=dict)
    shards: dict[str, events.TwinReady] = field(default_factory=dict)
    training_times: dict[str, list[tuple[float, float]]] = field(
        default_factory=lambda: defaultdict(list)
    )
    round_ends: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    absent_times: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    end_times: dict[str, float] = field(default_factory=dict)
    incident_spans: list[IncidentSpan] = field(default_factory=list)
    traffic: dict[str, TrafficStats] = field(default_factory=lambda: defaultdict(TrafficStats))
    edge_bytes: Counter[tuple[str, str]] = field(default_factory=Counter)
    lost_messages: Counter[str] = field(default_factory=Counter)
    refused_messages: Counter[tuple[str, str]] = field(default_factory=Counter)
    influence: dict[tuple[str, str], float] = field(default_factory=lambda: defaultdict(float))
    merges: list[tuple[float, str, frozenset[str]]] = field(default_factory=list)
    rejected_trainings: int = 0
    cloud_misses: list[tuple[float, str]] = field(default_factory=list)
    crashes: list[events.Crashed] = field(default_factory=list)
    revivals: list[events.Revived] = field(default_factory=list)
    lost_twins: list[events.TwinLost] = field(default_factory=list)
    bytes_over_time: list[tuple[float, int]] = field(default_factory=list)
    devices: dict[str, DeviceHistory] = field(default_factory=dict)
    merge_weights: dict[str, list[MergeWeight]] = field(default_factory=lambda: defaultdict(list))
    join_times: dict[str, float] = field(default_factory=dict)
    notices: list[events.Notice] = field(default_factory=list)
    messages: list[events.MessageSent] = field(default_factory=list)
    condition_log: ConditionLog = field(default_factory=ConditionLog)
    wall: float = 0.0

    def apply_event(self, event: Event, wall: float = 0.0) -> None:
        """Add the next event, which was recorded `wall` seconds after the start."""
        self.last_state.apply_event(event)
        self.condition_log.record_event(event, self.last_state)
        self.wall = max(self.wall, wall)
        handler = _HISTORY_EVENT_HANDLERS.get(type(event))
        if handler is not None:
            handler(self, event)

    @property
    def end_time(self) -> float:
        """Time of the last event, virtual seconds."""
        return self.last_state.now

    def list_active_twins(self) -> list[str]:
        """Return the twins' names, excluding remote twins that were never seen to be active."""
        rows = self.last_state.rows.values()
        return [row.name for row in rows if not row.is_remote or row.name in self.join_times]

    def number_incidents_by_start(self) -> list[IncidentSpan]:
        """Number the incidents from 1 in order of their start, and return them in this order.

        A scanner's fault ends with the service that repairs it, which no event announces.
        """
        ordered = sorted(self.incident_spans, key=lambda span: (span.start, span.kind, span.twins))
        for number, span in enumerate(ordered, 1):
            span.number = number
            ends = [*self._list_repairs(span), *([] if span.end is None else [span.end])]
            span.end = min(ends, default=None)
        return ordered

    def _list_repairs(self, span: IncidentSpan) -> Iterator[float]:
        for name in self.devices.keys() & span.twins:
            for t, service in self.devices[name].repairs:
                if t >= span.start and span.kind in FAULTS_FIXED_BY_SERVICE.get(service, ()):
                    yield t

    def _add_shard(self, event: events.TwinReady) -> None:
        self.shards[event.twin] = event

    def _add_notice(self, event: events.Notice) -> None:
        self.notices.append(event)

    def _add_status(self, event: events.TwinReported) -> None:
        is_at_work = event.round or event.state in ("training", "waiting", "alone")
        if is_at_work and event.site != self.last_state.site:
            self.join_times.setdefault(event.twin, event.t)

    def _add_training(self, event: events.TrainingStarted) -> None:
        self.training_times[event.twin].append((event.t, event.until))

    def _end_training(self, event: Event) -> None:
        """Record when local training ended in a live run, where this is not known in advance."""
        periods = self.training_times.get(event.twin)
        if self.last_state.is_live and periods and periods[-1][0] == periods[-1][1]:
            periods[-1] = (periods[-1][0], event.t)

    def _count_rejected_training(self, event: events.TrainingRejected) -> None:
        self._end_training(event)
        self.rejected_trainings += 1

    def _add_loss(self, event: events.TrainingFinished) -> None:
        self._end_training(event)
        self.trainings.append(event)
        if event.twin in self.last_state.attackers:
            return
        round = self.last_state.round_number(event.round)
        if event.loss is not None:
            self.losses[event.twin].append(CurvePoint(event.t, round, event.loss))
        for name, value in event.metrics.items():
            if math.isfinite(value):
                curves = self.training_metrics.setdefault(name, defaultdict(list))
                curves[event.twin].append(CurvePoint(event.t, round, value))

    def _add_score(self, event: events.Scored) -> None:
        if self.last_state.get_participant(event.twin).is_remote:  # tested on other patients
            return
        is_test = event.split != "validation"
        if is_test and not self.last_state.facts.draws_test_curves(event.twin, event.split):
            return  # a curve would jump where the other twins or sites join it
        number = self.last_state.round_number(event.round)
        value = event.metrics.get(self.last_state.headline_metric.key)
        is_honest = event.twin not in self.last_state.attackers
        if value is not None and is_honest:
            curve = self.scores["test" if is_test else "validation"][event.twin]
            curve.append(CurvePoint(event.t, number, float(value)))
        if not is_test:
            return
        curves = self.test_scores if is_honest else self.attacker_scores
        for key in self.last_state.metrics.keys:
            if isinstance(score := event.metrics.get(key), int | float):
                curve = curves.setdefault(key, {}).setdefault(event.twin, [])
                curve.append(CurvePoint(event.t, number, float(score)))

    def _add_predictions(self, event: events.PredictionsRecorded) -> None:
        self.predictions[event.twin] = event

    def _add_sent_message(self, event: events.MessageSent) -> None:
        self.messages.append(event)
        traffic = self.traffic[event.twin]
        traffic.sent += 1
        traffic.bytes += event.bytes
        self.edge_bytes[_sort_edge(event.twin, event.to)] += event.bytes
        self.bytes_over_time.append((event.t, self.last_state.bytes))
        if event.arrives is None and not self.last_state.is_live:
            traffic.lost += 1
            traffic.bytes_lost += event.bytes
            self.lost_messages[event.lost or "lost"] += 1

    def _add_refused_message(self, event: events.MessageRefused | events.UpdateRefused) -> None:
        self.traffic[event.twin].refused += 1
        code = event.code if isinstance(event, events.MessageRefused) else "update filter:"
        self.refused_messages[code, event.reason] += 1

    def _add_merge(self, event: events.Merged) -> None:
        own_weight = 1.0 - sum(event.weights.values())
        for sender, weight in event.weights.items():
            self.influence[event.twin, sender] += weight
        if event.twin not in event.weights and own_weight > 1e-9:
            self.influence[event.twin, event.twin] += own_weight
        self.merges.append((event.t, event.twin, frozenset(event.weights)))
        if self.devices:
            number = self.last_state.round_number(event.round)
            for sender, weight in event.weights.items():
                self.merge_weights[sender].append(MergeWeight(event.t, event.twin, number, weight))

    def _add_round_end(self, event: events.RoundDone) -> None:
        ends = self.round_ends[event.twin]
        if self.last_state.get_participant(event.twin).is_absent_by_round:
            start = ends[-1] if ends else 0.0
            self.absent_times.setdefault(event.twin, []).append((start, event.t))
        ends.append(event.t)

    def _add_cloud_merge(self, event: events.CloudMerged) -> None:
        self.round_ends[event.twin or "cloud"].append(event.t)

    def _add_cloud_miss(self, event: events.CloudMissed) -> None:
        self.cloud_misses.append((event.t, event.twin))

    def _open_incident(self, event: events.IncidentBegan) -> None:
        self.incident_spans.append(
            IncidentSpan(
                event.kind,
                self.last_state.affected_twins(event),
                event.t,
                event.text,
                is_scripted=not self.last_state.is_live,
            )
        )

    def _close_incident(self, event: events.IncidentEnded) -> None:
        twins = self.last_state.affected_twins(event)
        for span in self.incident_spans:
            if span.end is None and span.kind == event.kind and (span.twins == twins or not twins):
                span.end = event.t
                return

    def _add_crash(self, event: events.Crashed) -> None:
        self.crashes.append(event)
        if not self._find_open_crashes(event.twin):
            text = f"the process of {event.twin} died, which nobody scripted"
            self.incident_spans.append(IncidentSpan("crash", (event.twin,), event.t, text))

    def _add_restart(self, event: events.Revived) -> None:
        self.revivals.append(event)
        if self.last_state.is_live:  # in a live run, no incident reports the restart
            self._add_notice(events.Notice(t=event.t, text=f"{event.twin} was started again"))
        for span in self._find_open_crashes(event.twin):
            span.end = event.t

    def _add_lost_twin(self, event: events.TwinLost) -> None:
        self.lost_twins.append(event)
        self.end_times[event.twin] = event.t
        for span in self._find_open_crashes(event.twin):
            span.end = event.t

    def _find_open_crashes(self, twin: str) -> list[IncidentSpan]:
        return [
            span
            for span in self.incident_spans
            if span.kind == "crash" and twin in span.twins and span.end is None
        ]

    def _add_end_time(self, event: events.TwinDone) -> None:
        self.end_times[event.twin] = event.t

    def _add_device_event(self, event: Event) -> None:
        if event.twin not in self.devices:
            settings = self.last_state.facts.get_twin(event.twin).device or {}
            self.devices[event.twin] = DeviceHistory(float(settings.get("day_s", SECONDS_PER_DAY)))
        self.devices[event.twin].apply_event(event)


def build_history(timed_events: Iterable[tuple[float, Event]]) -> RunHistory:
    """Build the history from recorded events, given as (wall seconds, event)."""
    history = RunHistory()
    for wall, event in timed_events:
        history.apply_event(event, wall)
    return history


def aggregate_by_round(curves: Curves) -> list[CurveBand]:
    """Return mean and range of the curves at every round.

    If a twin did a round again after a restart, its last value counts.
    """
    values: dict[int, dict[str, float]] = defaultdict(dict)
    for twin, points in curves.items():
        for point in points:
            values[point.round][twin] = point.value
    return [
        _summarize_values(float(number), list(values[number].values())) for number in sorted(values)
    ]


def aggregate_by_time(curves: Curves, steps: int = 160) -> list[CurveBand]:
    """Return the mean and range of the twins' learning curves at up to `steps` virtual times.

    Each position takes the last value of every twin that has one by then. Positions at which less
    than half of the twins have a value are left out.
    """
    sorted_curves = {
        twin: sorted(points, key=lambda point: point.t) for twin, points in curves.items() if points
    }
    moments = sorted({point.t for points in sorted_curves.values() for point in points})
    if len(moments) > steps:
        first = moments[0]
        last = moments[-1]
        moments = [first + (last - first) * i / (steps - 1) for i in range(steps)]
    times = {twin: [point.t for point in points] for twin, points in sorted_curves.items()}
    bands = []
    for moment in moments:
        values = [
            points[index - 1].value
            for twin, points in sorted_curves.items()
            if (index := bisect_right(times[twin], moment + 1e-9))
        ]
        if values and 2 * len(values) >= len(sorted_curves):
            bands.append(_summarize_values(moment, values))
    return bands


def aggregate_by_round_end(curves: Curves) -> list[CurveBand]:
    """Return the mean and range of the curves at every round, placed at its last virtual time.

    Unlike `aggregate_by_time`, this leaves out the old values of twins that sleep.
    """
    ends: dict[float, float] = {}
    for points in curves.values():
        for point in points:
            ends[point.round] = max(point.t, ends.get(point.round, 0.0))
    return [replace(band, x=ends[band.x]) for band in aggregate_by_round(curves)]


def aggregate_by_bytes(
    bands: Sequence[CurveBand], bytes_over_time: Sequence[tuple[float, int]]
) -> list[CurveBand]:
    """Convert the x axis of aggregated curves from virtual time to total megabytes sent.

    Args:
        bands: mean and range over virtual time
        bytes_over_time: (virtual seconds, bytes sent so far), in order of time
    """
    times = [t for t, _ in bytes_over_time]
    converted = []
    for band in bands:
        index = bisect_right(times, band.x + 1e-9)
        megabytes = bytes_over_time[index - 1][1] / 1e6 if index else 0.0
        converted.append(replace(band, x=megabytes))
    return converted


def _summarize_values(x: float, values: list[float]) -> CurveBand:
    return CurveBand(x, fmean(values), min(values), max(values), len(values))


def _sort_edge(a: str, b: str) -> tuple[str, str]:
    return (a, b) if a <= b else (b, a)


_HISTORY_EVENT_HANDLERS: dict[type[Event], Callable[[RunHistory, Any], None]] = {
    events.TwinReady: RunHistory._add_shard,
    events.TrainingStarted: RunHistory._add_training,
    events.TrainingFinished: RunHistory._add_loss,
    events.TrainingRejected: RunHistory._count_rejected_training,
    events.MessageSent: RunHistory._add_sent_message,
    events.MessageRefused: RunHistory._add_refused_message,
    events.UpdateRefused: RunHistory._add_refused_message,
    events.Merged: RunHistory._add_merge,
    events.Scored: RunHistory._add_score,
    events.PredictionsRecorded: RunHistory._add_predictions,
    events.RoundDone: RunHistory._add_round_end,
    events.CloudMerged: RunHistory._add_cloud_merge,
    events.CloudMissed: RunHistory._add_cloud_miss,
    events.IncidentBegan: RunHistory._open_incident,
    events.IncidentEnded: RunHistory._close_incident,
    events.Crashed: RunHistory._add_crash,
    events.Revived: RunHistory._add_restart,
    events.TwinLost: RunHistory._add_lost_twin,
    events.TwinDone: RunHistory._add_end_time,
    events.TwinReported: RunHistory._add_status,
    events.Notice: RunHistory._add_notice,
    **dict.fromkeys(device_history.DEVICE_EVENT_TYPES, RunHistory._add_device_event),
}
