"""The weights of a merge equal the values that follow by hand from the rules."""

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.policies.aggregators import PushSum
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.topology.incidents import CutLink
from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Complete, Line, Star
from tests.support.toys import Outcome, simulate, toy
from tests.support.tracer import Tracer, read_trace


def find_merge(outcome: Outcome, twin: str, round: int) -> events.Merged:
    [merge] = [one for one in outcome.of(events.Merged) if (one.twin, one.round) == (twin, round)]
    return merge


def test_both_ends_of_an_edge_use_the_larger_degree(tmp_path: Path) -> None:
    outcome = simulate(toy(Line(twins=3).build(1), rounds=1, task=Tracer), tmp_path)
    expected = np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3
    assert read_trace(outcome) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"pace": Synchronous(1.0)}, [1 / 3, 1 / 3, 1 / 3, 0]),
        ({"pace": Synchronous(1.0, catch_up=False)}, [1 / 2, 1 / 4, 1 / 4, 0]),
        # The hub keeps 1/4 of its mass and the lost 1/4, and gets 1/2 from each of two leaves.
        ({"pace": Synchronous(1.0), "aggregator": PushSum()}, [1 / 3, 1 / 3, 1 / 3, 0]),
    ],
    ids=["renormalised", "weight stays with the twin", "push-sum"],
)
def test_hub_with_a_missing_neighbour_merges_the_others(
    keys: dict[str, Any], expected: list[float], tmp_path: Path
) -> None:
    cut = CutLink(("ct-01", "ct-04"), 0.0, math.inf)
    run = toy(Star(twins=4).build(1), rounds=1, task=Tracer, incidents=[cut], **keys)
    assert read_trace(simulate(run, tmp_path))[0] == pytest.approx(expected)


@pytest.mark.parametrize(
    ("pace", "weight"),
    [
        (Asynchronous(), 1 / 4),  # 1/2 * (1 + 3)^-0.5
        (Asynchronous(power=1), 1 / 8),
        (Asynchronous(power=0), 1 / 2),
        (Asynchronous(max_staleness=3), 1 / 4),
        (Asynchronous(max_staleness=2), 0),
    ],
)
def test_update_that_is_three_rounds_old_is_discounted(
    pace: Asynchronous, weight: float, tmp_path: Path
) -> None:
    # The first update of ct-02 arrives at 1.8 s, and ct-01 ends its fourth round at 2 s.
    pair = Complete(twins=2).build(1)
    run = toy(pair, rounds=6, task=Tracer, pace=pace, speeds={"ct-02": 0.5 / 1.75})
    merge = find_merge(simulate(run, tmp_path), "ct-01", 3)
    assert merge.weights == pytest.approx({"ct-02": weight} if weight else {})


@pytest.mark.parametrize(("deadline", "weight"), [(1.25, 1 / 2), (1.0, 0)])
def test_edge_counts_at_neither_end_if_one_update_misses_the_deadline(
    deadline: float, weight: float, tmp_path: Path
) -> None:
    # The update of ct-02 arrives 1.125 s after ct-01 has sent its own.
    run = toy(
        Complete(twins=2).build(1),
        rounds=1,
        task=Tracer,
        pace=Synchronous(deadline, catch_up=False),
        link=Link(latency=0.125),
        speeds={"ct-02": 0.5 / 1.5},
    )
    expected = np.array([[1 - weight, weight], [weight, 1 - weight]])
    assert read_trace(simulate(run, tmp_path)) == pytest.approx(expected)
