"""Prepare the data from which templates/run/replay.js replays a run.

Times are in steps of the slider, and participants are indices into `nodes`. The replay is exact at
each step, unless the run exceeds the limits below. These keep the data of 1,000 twins under 1 MB.
"""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pftl.core.utils.rng import make_generator
from p2pftl.reporting.report.figures.exchange import place_participants
from p2pftl.reporting.results.conditions import (
    ONLINE,
    UNPLANNED_CONDITIONS,
    Changes,
)
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.run_state import CLOUD

STEPS = 500
MAX_MESSAGES = 8_000
MAX_LINKS = 2_000
MAX_CHANGES = 16_000  # of all participants' conditions, and again of their numbers of sites
LINK_LABELS = {"slow_link": "slow", "cut_link": "cut"}


@dataclass(frozen=True)
class Replay:
    """The replay of a run.

    Attributes:
        data: JSON for the script
        first_step: where the slider stands when the page opens
        marks: the steps at which incidents begin
        omissions: what a large run leaves out, as phrases
    """

    data: str
    first_step: int
    marks: Sequence[int]
    omissions: Sequence[str]
    steps: int = STEPS


def build_replay(run: RunRecord) -> Replay | None:
    """Build the replay of a run, or return None if it has no twins or took no time."""
    if not run.state.rows or run.history.end_time <= 0:
        return None
    return _ReplayBuilder(run).build()


class _ReplayBuilder:
    """Converts a run's history to steps and indices, and notes what it leaves out."""

    def __init__(self, run: RunRecord) -> None:
        self.run = run
        self.places = place_participants(run)
        self.indices = {name: index for index, name in enumerate(self.places)}
        self.omissions: set[str] = set()

    def build(self) -> Replay:
        run = self.run
        messages = self._list_messages()
        is_static = run.facts.topology.get("static", True)
        data = {
            "seconds": run.history.end_time,
            "sites": len(run.state.rows),
            "isExact": run.state.influence.is_exact,
            "unplanned": UNPLANNED_CONDITIONS,
            "cloud": self.indices.get(CLOUD),
            "nodes": [self._describe_node(name) for name in self.places],
            "links": self._list_links() if is_static else [],
            # A link of a changing topology is shown for one round after its message.
            "linkSteps": 0 if is_static else STEPS / max(1, run.state.rounds),
            "linkIncidents": self._list_link_incidents(),
            "messages": messages,
        }
        marks = sorted({math.ceil(self._to_steps(span.start)) for span in run.incident_spans})
        marks = [step for step in marks if step <= STEPS]
        flights = [(start + end) / 2 for _, _, start, end in messages if end is not None]
        # Open at the first incident of the run, or else in the middle of the exchange.
        middle = min(STEPS, math.ceil(flights[len(flights) // 2])) if flights else STEPS
        first_step = next(filter(None, marks), middle)
        text = json.dumps(data, separators=(",", ":"))
        return Replay(text, first_step, marks, sorted(self.omissions))

    def _to_steps(self, t: float) -> float:
        """Convert seconds to steps, rounding up so that nothing is shown before it happens."""
        return math.ceil(t / self.run.history.end_time * STEPS * 100) / 100

    def _describe_node(self, name: str) -> Mapping[str, object]:
        log = self.run.history.condition_log
        conditions = [(0.0, ONLINE), *log.conditions.get(name, [])]
        return {
            "name": name,
            "place": [round(value, 3) for value in self.places[name]],
            "isAttacker": name in self.run.state.attackers,
            "conditions": self._thin_changes(conditions),
            "counts": self._thin_changes(log.site_counts.get(name, [])),
        }

    def _thin_changes[Value](self, changes: Changes[Value]) -> list[tuple[int, Value]]:
        """Keep the last change of each step or, if these are too many, of longer periods."""
        by_step = {math.ceil(self._to_steps(t)): value for t, value in changes}
        limit = max(2, MAX_CHANGES // len(self.places))
        if len(by_step) <= limit:
            return list(by_step.items())
        self.omissions.add(f"the state of busy twins at only {limit:,} times")
        by_period = {math.ceil(step * (limit - 1) / STEPS): step for step in by_step}
        return [(step, by_step[step]) for step in by_period.values()]

    def _sample[Value](self, items: Sequence[Value], limit: int, noun: str) -> Sequence[Value]:
        if len(items) <= limit:
            return items
        self.omissions.add(f"{limit:,} of {len(items):,} {noun}")
        # Every n-th item would favour the same twins in each round.
        chosen = make_generator(0, "replay", noun).choice(len(items), limit, replace=False)
        return [items[index] for index in sorted(chosen.tolist())]

    def _list_messages(self) -> list[tuple[int, int, float, float | None]]:
        """List sender, receiver, departure and arrival, which is None for a lost message."""
        messages = [
            one
            for one in self.run.history.messages
            # A live node queues a message for an absent partner, and its arrival is unknown.
            if one.to in self.indices and not (self.run.is_live and one.arrives is None)
        ]
        return [
            (
                self.indices[one.twin],
                self.indices[one.to],
                self._to_steps(one.t),
                None if one.arrives is None else self._to_steps(one.arrives),
            )
            for one in self._sample(messages, MAX_MESSAGES, "messages")
        ]

    def _list_links(self) -> Sequence[tuple[int, ...]]:
        pairs = [*self.run.history.edge_bytes]
        if self.run.facts.policies.get("partners") != "none":
            pairs += [(one, other) for one, other, *_ in self.run.facts.edges]
        links = {
            tuple(sorted(self.indices[name] for name in pair))
            for pair in pairs
            if self.indices.keys() >= {*pair}
        }
        return self._sample(sorted(links), MAX_LINKS, "links")

    def _list_link_incidents(self) -> Sequence[tuple[object, ...]]:
        """List both ends, start, stop and label of each slow or cut link."""
        incidents = [
            (
                *(self.indices[name] for name in span.twins),
                self._to_steps(span.start),
                STEPS + 1 if span.end is None else self._to_steps(span.end),
                LINK_LABELS[span.kind],
            )
            for span in self.run.incident_spans
            if span.kind in LINK_LABELS and len(self.indices.keys() & span.twins) == 2
        ]
        return self._sample(incidents, MAX_LINKS, "incidents of links")
