"""Aggregate one twin's events into the status that is shared with other sites."""

import math
from collections import Counter
from typing import Any

from p2pftl.core import events
from p2pftl.hospital.network.status import Scores, TwinStatus

KEPT_SCORES = 4  # so that a site which misses a status misses no evaluation


class StatusAccumulator:
    """Event sink that builds the shared status of one twin or the cloud.

    Only the event fields that are explicitly copied here enter the status.

    Attributes:
        scored_keys: metrics to share. Empty if the site does not share its scores.
        is_private: whether to withhold all values computed from patient data without noise: counts,
            scores, computation times and model hashes
        sum_sizes: how many recorded secure sums had each number of members. It is not shared.
        refused_totals: why the twin has refused each impossible total. It is not shared.
    """

    def __init__(self, scored_keys: tuple[str, ...] = (), *, is_private: bool = False) -> None:
        self.scored_keys = scored_keys
        self.is_private = is_private
        self.fields: dict[str, Any] = {"round": 0, "bytes_sent": 0, "scores": ()}
        self.sum_sizes: Counter[int] = Counter()
        self.refused_totals: tuple[str, ...] = ()
        self._test_images = 0
        self._head = ""  # shared instead of the model hash, which may depend on unreleased data
        self._heard: Counter[str] = Counter()
        self._last_heard: dict[str, int] = {}
        self._refused: Counter[str] = Counter()

    def __call__(self, event: events.Event) -> None:
        fields = self.fields
        match event:
            case events.TwinReady():
                fields["train"] = event.train
                self._test_images = event.test
            case events.MessageSent():
                fields["bytes_sent"] += event.bytes
            case events.MessageReceived(is_choice=False) if event.round > self._last_heard.get(
                event.sender, -1
            ):
                self._last_heard[event.sender] = event.round
                self._heard[event.sender] += 1
            case events.MessageRefused():
                self._refused[event.code] += 1
            case events.Merged():
                fields["partners"] = tuple(sorted(event.weights))
            case events.RoundDone() | events.CloudMerged():
                fields["round"] = event.round + 1
            case events.PrivacySpent():
                fields["steps"] = event.steps
                fields["epsilon"] = min(float(event.epsilon), 1e15)  # the maximum of `Amount`
            case events.SecureSumCompleted():
                self.sum_sizes[event.members] += 1
            case events.TotalsChecked():
                self.refused_totals = event.refused
            case events.ScoresSummed() if event.problem:
                self.refused_totals += (
                    f"the total of the test scores is impossible: {event.problem}",
                )
            case events.RecordsMerged():
                self._head = event.head
            case events.TwinDone():
                fields["round"] = event.rounds
                fields["model"] = self._head or event.model
            case events.Scored(split="test") if self.scored_keys:
                fields["scores"] = (*fields["scores"], self._convert_scores(event))[-KEPT_SCORES:]

    @property
    def is_done(self) -> bool:
        """Whether the twin has finished its rounds, possibly before the last restart."""
        return "model" in self.fields

    def make_status(self, **others: Any) -> TwinStatus:
        """Build the twin's status. `others` supplies the fields that do not come from events."""
        fields = self.fields | others
        if self.is_private:
            fields |= {"train": 0, "busy_seconds": 0.0, "model": "", "scores": (), "profile": None}
        return TwinStatus(**fields, heard=dict(self._heard), refused=dict(self._refused))

    def _convert_scores(self, event: events.Scored) -> Scores:
        values = {key: event.metrics.get(key) for key in self.scored_keys}
        return Scores(
            round=event.round,
            images=self._test_images,
            metrics={
                k: None if v is None or not math.isfinite(v) else float(v)
                for k, v in values.items()
            },
            confusion=tuple(tuple(map(int, row)) for row in event.metrics.get("confusion") or ()),
        )
