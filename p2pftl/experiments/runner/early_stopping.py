"""Stop a run early when a validation metric no longer improves."""

import math
from collections.abc import Collection
from statistics import fmean

from p2pftl.core import events
from p2pftl.core.events import Event, StoppedEarly
from p2pftl.scenario.sections import StopSection
from p2pftl.simulation.scheduler import Scheduler
from p2pftl.twin.settings import ProtocolSettings


class EarlyStopping:
    """An event sink that decides when a run stops early.

    The mean validation score is compared with the best so far whenever every active twin has been
    evaluated again. The decision depends only on events, so a resumed run stops at the same point.
    """

    def __init__(self, stop: StopSection, settings: ProtocolSettings) -> None:
        self.stop = stop
        self.metric = settings.metrics[stop.metric]
        self._evaluate = settings.evaluate
        self._rounds = settings.rounds
        self._running: set[str] = set()
        self._awaited: set[str] = set()  # twins that were not evaluated since the last comparison
        self._scores: dict[str, float] = {}
        self._attackers: Collection[str] = ()  # scripted ones; their scores do not count
        self._best: float | None = None
        self._evaluations = 0  # since the best
        self._completed = 0  # largest number of rounds that a twin has completed
        self._now = 0.0

    def __call__(self, event: Event) -> None:
        self._now = max(self._now, event.t)
        if isinstance(event, events.RunPlanned):
            self._attackers = event.facts.get("attacks", ())
        elif isinstance(event, events.TwinReady):
            self._running.add(event.twin)
            self._awaited.add(event.twin)
        elif isinstance(event, events.Scored) and event.split == "validation":
            value = event.metrics.get(self.stop.metric)
            if value is not None and math.isfinite(value) and event.twin not in self._attackers:
                self._scores[event.twin] = value
        elif isinstance(event, events.RoundDone):
            self._completed = max(self._completed, event.round + 1)
            if (event.round + 1) % self._evaluate == 0:
                self._finish_evaluation(event.twin)
        elif isinstance(event, events.TwinDone | events.TwinLost):
            self._running.discard(event.twin)
            self._finish_evaluation(event.twin)
        elif isinstance(event, StoppedEarly):
            self._rounds = event.rounds

    def stop_if_patience_exhausted(self, scheduler: Scheduler) -> StoppedEarly | None:
        """Schedule the early stop of a paused run if the patience is exhausted.

        All twins then stop after the round that the fastest twin is in. The decision is made only
        at the end of an evaluation interval, because other pauses depend on the machine's speed.

        Returns:
            The event to record, None if the run goes on as planned.
        """
        rounds = self._completed + 1
        if (
            self._best is None
            or self._evaluations < self.stop.patience
            or rounds >= self._rounds
            or not scheduler.is_checkpoint_due
        ):
            return None
        scheduler.set_total_rounds(rounds)
        return StoppedEarly(
            t=self._now,
            rounds=rounds,
            metric=self.stop.metric,
            best=self._best,
            evaluations=self._evaluations,
        )

    def _finish_evaluation(self, twin: str) -> None:
        """Mark a twin as evaluated, and update the best mean score once all twins are."""
        self._awaited.discard(twin)
        if self._awaited:
            return
        self._awaited = set(self._running)
        if not self._scores:
            return
        mean = fmean(self._scores.values())
        if self.metric.is_better(mean, self._best, self.stop.min_delta):
            self._best = mean
            self._evaluations = 0
        else:
            self._evaluations += 1
