"""Convert the events of a run into learning curves, the same for every tracker."""

import math
import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from statistics import fmean
from typing import NamedTuple

from p2pftl.core import events


class CurvePoint(NamedTuple):
    """One value of a curve.

    Attributes:
        name: such as ct-01/test/accuracy; test/accuracy is the mean over the twins
        step: the round, from 1
    """

    name: str
    step: int
    value: float


class CurveBuilder:
    """A converter from run events to learning-curve points with strictly rising steps.

    Attributes:
        complete_rounds: rounds that all twins have finished, and whose means have been emitted
    """

    def __init__(self) -> None:
        self.complete_rounds = 0
        self._rounds_done: dict[str, int] = {}  # only for twins that are still active
        self._attackers: Collection[str] = ()  # scripted ones; they are not part of the means
        self._last_steps: dict[str, int] = {}
        self._values: dict[int, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    def add_event(self, event: events.Event) -> list[CurvePoint]:
        """Convert an event to learning-curve points, adding the twins' mean when a round ends."""
        match event:
            case events.RunPlanned():
                self._rounds_done = dict.fromkeys(event.facts["twins"], 0)
                self._attackers = event.facts.get("attacks", ())
            case events.TrainingFinished():
                return self._add_values(event.twin, event.round, "train", event.numbers)
            case events.Scored():
                return self._add_values(event.twin, event.round, event.split, event.metrics)
            case events.CloudMerged():
                return self._make_points("cloud", event.round + 1, event.figures)
            case events.RoundDone():
                self._rounds_done[event.twin] = event.round + 1
                costs = {"virtual_time": event.t, "bytes_sent": event.bytes_sent}
                return self._add_values(event.twin, event.round, "cost", costs) + self._pop_means()
            case events.TwinDone() | events.TwinLost():
                self._rounds_done.pop(event.twin, None)
                return self._pop_means()
            case events.RunFinished(status="done" | "degraded"):
                self._rounds_done.clear()
                return self._pop_means()
        return []

    def _add_values(
        self, twin: str, round: int, group: str, values: Mapping[str, object]
    ) -> list[CurvePoint]:
        points = self._make_points(f"{_clean_name(twin)}/{group}", round + 1, values)
        for name, step, value in points:
            if step > self.complete_rounds and twin not in self._attackers:
                self._values[step][name.partition("/")[2]].append(value)
        return points

    def _make_points(
        self, prefix: str, step: int, values: Mapping[str, object]
    ) -> list[CurvePoint]:
        points = []
        for key, value in sorted(values.items()):
            name = f"{prefix}/{_clean_name(key)}"
            is_new = step > self._last_steps.get(name, 0)  # a restarted twin may repeat a round
            if is_new and isinstance(value, int | float) and math.isfinite(value):
                self._last_steps[name] = step
                points.append(CurvePoint(name, step, float(value)))
        return points

    def _pop_means(self) -> list[CurvePoint]:
        complete = min(self._rounds_done.values(), default=math.inf)
        means = []
        for step in sorted(step for step in self._values if step <= complete):
            self.complete_rounds = step
            means += [
                CurvePoint(name, step, fmean(of)) for name, of in self._values.pop(step).items()
            ]
        return means


def _clean_name(name: str) -> str:
    """Replace the characters that a tracker refuses, or reads as a separator."""
    return re.sub(r"[^\w-]", "_", name)
