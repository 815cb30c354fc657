"""Gains of the exchanges that a gate measured, per edge and in total."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from p2pftl.events import ExchangeMeasured, MessageReceived
from p2pftl.metrics import Metric
from p2pftl.strategies.gates import compute_gain
from p2pftl.world.topology import CLOUD


@dataclass(slots=True)
class ExchangeStats:
    """Statistics of the updates that were offered over one edge, or over several.

    Attributes:
        offered: updates offered to the receiver
        accepted: updates that its gate accepted
        measured: updates whose gain was measured
        negative: measured updates with a gain below 0, refused or not
        total_gain: sum of the measured gains
        messages: messages that arrived
        bytes: bytes of these messages
    """

    offered: int = 0
    accepted: int = 0
    measured: int = 0
    negative: int = 0
    total_gain: float = 0.0
    messages: int = 0
    bytes: int = 0

    @property
    def refused(self) -> int:
        return self.offered - self.accepted

    @property
    def mean_gain(self) -> float | None:
        """Mean gain of an update, None if none was measured."""
        return self.total_gain / self.measured if self.measured else None

    def add_entry(self, entry: Mapping[str, Any]) -> None:
        """Add an entry of `ExchangeMeasured.decisions`."""
        gain = entry["gain"]
        self.offered += 1
        self.accepted += bool(entry["accepted"])
        if gain is not None:
            self.measured += 1
            self.negative += gain < 0
            self.total_gain += gain

    def to_dict(self) -> dict[str, Any]:
        """Return the statistics as in summary.json."""
        return {
            "offered": self.offered,
            "accepted": self.accepted,
            "refused": self.refused,
            "measured": self.measured,
            "negative": self.negative,
            "mean_gain": self.mean_gain,
            "messages": self.messages,
            "bytes": self.bytes,
        }


@dataclass(slots=True)
class ExchangeGains:
    """All measured exchanges of a run.

    Attributes:
        metric: key of the metric that gains are measured by
        edges: (receiver, sender) -> statistics
        merge_gains: gain of each whole merge that was measured
    """

    has_gate: bool = False
    metric: str = ""
    edges: dict[tuple[str, str], ExchangeStats] = field(
        default_factory=lambda: defaultdict(ExchangeStats)
    )
    merge_gains: list[float] = field(default_factory=list)

    def add_message(self, event: MessageReceived) -> None:
        """Count a message that arrived at a twin; the cloud has no gate."""
        if self.has_gate and event.twin != CLOUD:
            stats = self.edges[event.twin, event.sender]
            stats.messages += 1
            stats.bytes += event.bytes

    def add_exchange(self, event: ExchangeMeasured, metric: Metric) -> None:
        """Add the updates that a twin was offered in a round, measured by `metric`."""
        self.has_gate, self.metric = True, event.metric
        for entry in event.decisions:
            self.edges[event.twin, entry["sender"]].add_entry(entry)
        gain = compute_merge_gain(event, metric)
        if gain is not None:
            self.merge_gains.append(gain)

    @property
    def refused(self) -> int:
        """Number of updates that gates refused."""
        return sum(stats.refused for stats in self.edges.values())

    def to_dict(self) -> dict[str, Any]:
        """Return the gains as in summary.json: totals, whole merges, and every edge.

        merges: number of measured merges; worse: those that made their twin worse; merge_gain:
        their mean gain, None if none was measured.
        """
        edges: dict[str, dict[str, Any]] = {}
        for (receiver, sender), stats in sorted(self.edges.items()):
            edges.setdefault(receiver, {})[sender] = stats.to_dict()
        gains = self.merge_gains
        return {
            "metric": self.metric,
            **sum_exchange_stats(self.edges.values()).to_dict(),
            "merges": len(gains),
            "worse": sum(gain < 0 for gain in gains),
            "merge_gain": sum(gains) / len(gains) if gains else None,
            "edges": edges,
        }


def compute_merge_gain(event: ExchangeMeasured, metric: Metric) -> float | None:
    """Return the gain of a whole merge in `metric`, None if it was not measured."""
    if event.before is None or event.after is None:
        return None
    return compute_gain(metric, event.before, event.after)


def sum_exchange_stats(stats: Iterable[ExchangeStats]) -> ExchangeStats:
    """Add up the statistics of several edges."""
    total = ExchangeStats()
    for edge in stats:
        for name in ExchangeStats.__slots__:
            setattr(total, name, getattr(total, name) + getattr(edge, name))
    return total
