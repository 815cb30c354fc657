"""Test what a report says about structures, and about a score that was still rising."""

from pathlib import Path

import pytest

from p2pftl.core import events
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.reporting.report.pages import performance, structures
from p2pftl.reporting.results.finished_run import RunRecord
from p2pftl.reporting.results.history import build_history

DICE = {"liver": 0.9, "kidney": 0.2, "spleen": 0.7, "tumour": None}


def make_run(*stream):
    planned = events.RunPlanned(
        t=0.0, name="a", seed=0, rounds=4, classes=(*DICE,), synthetic=False, facts={"twins": {}}
    )
    summary = {
        "metrics": MetricSet((Metric("dice"),)).to_list(),
        "mean": {},
        "twins": {"a": {"test": {"dice_by_structure": DICE}}},
    }
    return RunRecord(Path(), summary, build_history([(0.0, one) for one in (planned, *stream)]))


def score(split, round=0, **metrics):
    return events.Scored(t=round, twin="a", round=round, split=split, metrics=metrics)


def test_structures_are_listed_from_the_worst_and_untested_ones_last():
    run = make_run(score("test", dice_by_structure=DICE))
    names = [row[0] for row in structures.tabulate_structures(run).rows]
    assert names == ["kidney", "spleen", "liver", "tumour"]
    assert "kidney" in structures.describe_worst_structure(run)


def test_only_a_structure_without_training_contours_is_marked_as_unknown():
    sizes = {"train": 5, "validation": 1, "test": 2, "patients": 6}
    run = make_run(
        events.TwinReady(t=0, twin="a", incarnation=1, labels=(5, 0, 2, 1), scanner={}, **sizes),
        score("validation", dice_by_structure=DICE | {"spleen": None}),
        score("test", dice_by_structure=DICE),
    )
    ((_, _, table),) = performance.tabulate_score_breakdowns(run)
    assert ["*" in cell.text for cell in table.rows[0][1:]] == [False, True, False, False]


@pytest.mark.parametrize("split", ["validation", "test"])
@pytest.mark.parametrize(("last", "is_rising"), [(0.7, True), (0.6, False), (0.5, False)])
def test_score_is_rising_only_if_the_last_rounds_improved_it(split, last, is_rising):
    key = make_run().state.metrics.leading.key
    run = make_run(*(score(split, k, **{key: v}) for k, v in enumerate((0.2, 0.5, 0.6, last))))
    assert bool(run.state.describe_rising_score()) == is_rising
