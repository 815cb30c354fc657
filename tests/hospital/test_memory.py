"""Test that the memory of a node does not grow with its past events."""

import gc
import tracemalloc
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from p2pftl.core import events
from p2pftl.hospital.node.journal import EventJournal
from p2pftl.learning.config import CLASSIFICATION_METRICS
from p2pftl.reporting.results import run_state
from p2pftl.reporting.results.summary import RunSummary

pytestmark = pytest.mark.slow

TWIN = "ct-01"
LIVE = {"site": "north", "twins": [TWIN], "new_studies": 8}
PLANNED = events.RunPlanned(
    t=0.0, name="lung", seed=1, rounds=2, classes=("clear", "covid"), synthetic=False,
    facts={"twins": {TWIN: {}, "ct-02": {}}, "live": LIVE},
    metrics=tuple(CLASSIFICATION_METRICS.to_list()),
)  # fmt: skip
ROUNDS = 5 * run_state.KEPT_ROUNDS


def run_rounds(count: int) -> Iterator[events.Event]:
    for round in range(count):
        when = {"t": float(round), "twin": TWIN, "round": round}
        yield events.TrainingFinished(**when, loss=0.5, samples=8, steps=1, trained=1.0)
        yield events.MessageSent(**when, to="ct-02", bytes=100, arrives=float(round))
        for split in "validation", "test":
            yield events.Scored(**when, split=split, metrics={"accuracy": 0.9, "auroc": 0.9})
        yield events.RoundDone(**when, bytes_sent=100, heard=1)


def measure_peak(act: Callable[[], object]) -> int:
    gc.collect()
    tracemalloc.start()
    try:
        act()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_node_needs_no_more_memory_for_five_times_as_many_rounds(tmp_path: Path) -> None:
    def measure(rounds: int) -> list[int]:
        """Return the peaks of a node that runs so many rounds, and of its next start."""
        (folder := tmp_path / str(rounds)).mkdir()
        summaries = RunSummary(), RunSummary()

        def run() -> None:
            journal = EventJournal(folder, PLANNED, summaries[:1])
            for event in run_rounds(rounds):
                journal(event)

        peaks = [
            measure_peak(run),
            measure_peak(lambda: EventJournal(folder, PLANNED, summaries[1:])),
        ]
        assert [one.last_state.messages_sent for one in summaries] == [rounds] * 2
        return peaks

    measure(1)  # fills the caches of the first use
    for few, many in zip(measure(ROUNDS), measure(5 * ROUNDS), strict=True):
        assert many < 1.2 * few  # the rest is for larger numbers and the sizes of hash tables
