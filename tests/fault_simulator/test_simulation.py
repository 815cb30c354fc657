"""Test random fault scenarios, regression seeds, and that injected bugs are detected.

`make simulate` checks thousands of further seeds.
"""

import math
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.policies.aggregators import PushSum, WeightedMean
from p2pftl.policies.exchanges import tree_parts as tree
from p2pftl.reporting.results.lag import LagTracker
from p2pftl.simulation.event_queue import EventQueue, EventQueueState
from p2pftl.simulation.lookahead import SafeTimeTracker
from p2pftl.topology.simulated_network import SimulatedNetwork
from p2pftl.twin.interfaces import SharedModel
from p2pftl.twin.outbox import Outbox
from p2pftl.twin.secure_aggregation.contributor import Contributor
from p2pftl.twin.transport.mailbox import Mailbox, SeenMessages
from tests.fault_simulator.__main__ import explain_seed
from tests.fault_simulator.scenario import (
    BUFFER_SEEDS,
    CUSTOM_EXCHANGE_SEEDS,
    FIRST_SECURE_SEED,
    FIRST_WAITING_SEED,
    LOSSY_HYBRID_SEEDS,
    ONE_WAY_SEEDS,
    SELECTION_SEEDS,
    draw_scenario,
)
from tests.fault_simulator.simulate import check_seed
from tests.support.cases import keep_fast, slow
from tests.support.toys import seal_messages, simulate

FOUND = {
    163: "a twin that was alone under a tree lost its model for the sweep at a checkpoint",
    300: "twins with changing partners made each other skip rounds for good",
    337: "a twin that died in its last round continued in the past of the others",
    487: "a crash that was scripted for the time when its twin was dead came late",
    510: "a message of a process that died before it reported it arrived too late",
    688: "what followed a scripted incident after the last round depended on the workers' order",
    871: "twins that had got ahead of the cloud stayed so",
    1106: "a twin with a congested uplink went on alone at full speed, and never emptied it",
    1121: "a twin that died again at once continued before its last revival",
    1290: "a model from a round that its twin had skipped to counted with later training",
    1327: "an upload that was lost counted as training in the model of the cloud",
    1626: "the weights of a merge were above 1 if neighbours change between rounds",
    6035: "a twin that died after its last round was revived before an incident that was past",
    11382: "a run could not pause if it waited only for a scripted crash",
    21996: "a twin that crashed in its last round, as scripted, sent messages into others' past",
    600118: "a twin that was late for the cloud once stayed late for good",
    900002: "two twins skipped rounds in turn, and each waited for the other",
    1000117: "the smaller part of a split network was taken to lack batches",
    2000007: "a twin that was alone paused so long that the others left it out of every sum",
}


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("seed", keep_fast(FOUND, 300, 337, 688, 871, 1290, 6035, 900002))
def test_fault_simulation_passes_on_regression_seeds(seed: int) -> None:
    assert check_seed(seed) is None, FOUND[seed]


@pytest.mark.parametrize(
    "seeds",
    [
        range(1000, 1020),
        ONE_WAY_SEEDS[:4],
        CUSTOM_EXCHANGE_SEEDS[:4],
        LOSSY_HYBRID_SEEDS[:4],
        SELECTION_SEEDS[:3],
        BUFFER_SEEDS[:4],
    ],
    ids=["any", "one-way graph", "custom exchange", "lossy hybrid", "selection", "buffer"],
)
@pytest.mark.slow
def test_protocol_invariants_hold_in_each_family_under_faults(seeds: range) -> None:
    assert not [failure for seed in seeds if (failure := check_seed(seed))]


@pytest.mark.parametrize(
    "seed", keep_fast([*range(2000, 2012), FIRST_SECURE_SEED + 14], 2000, 2001)
)
def test_sealing_the_messages_changes_no_event(seed: int, tmp_path: Path) -> None:
    run = draw_scenario(seed).toy
    plain = simulate(run, tmp_path / "plain")
    assert plain.events
    assert simulate(seal_messages(run), tmp_path / "sealed").events == plain.events


@pytest.mark.parametrize("offset", [14, slow(29), slow(33), slow(37)])
def test_secure_aggregation_invariants_hold_under_faults(
    offset: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert check_seed(FIRST_SECURE_SEED + offset) is None
    assert not [*tmp_path.iterdir()], "simulations side by side would share these files"


@pytest.mark.parametrize("offset", keep_fast(range(4), 0))
def test_waiting_sum_ends_with_every_awaited_twin_under_faults(offset: int) -> None:
    assert check_seed(FIRST_WAITING_SEED + offset) is None


# ---------------------------------------------------------------------- faults of ours are found


def test_fault_simulator_detects_secure_aggregation_state_lost_in_crash(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Contributor, "restore", lambda self: None)
    failure = check_seed(FIRST_SECURE_SEED + 60)
    assert failure
    assert re.search("two sums|same masks", failure.problem)


def _lose_share(self: PushSum, own: SharedModel, fanout: int, failed: int) -> Any:
    part = SharedModel(own.vector, mass=own.mass / (fanout + 1))
    return part, part


def _merge_half(merge: Callable[..., Any]) -> Callable[..., Any]:
    def merge_half(self: WeightedMean, own: SharedModel, updates: Any) -> Any:
        merged, weights = merge(self, own, updates)
        half = len(own.vector) // 2
        vector = np.concatenate([merged.vector[:half], own.vector[half:]])
        return SharedModel(vector, mass=merged.mass), weights

    return merge_half


def _forget_messages(self: EventQueue, saved: EventQueueState) -> None:
    self.added, self.entries = saved.added, []


BREAKAGES = {
    "mass is lost": (PushSum, "share", _lose_share, "push-sum mass"),
    "half a model is merged": (
        WeightedMean,
        "merge",
        _merge_half(WeightedMean.merge),
        "not the mean",
    ),
    "duplicates are accepted": (
        SeenMessages,
        "__contains__",
        lambda self, number: False,
        "received once|twice|a second update",
    ),
    "a tree weights all twins alike": (
        tree,
        "combine_partial_means",
        lambda parts, is_sum, combine=tree.combine_partial_means: combine(parts, ~is_sum),
        "not the mean of ct",
    ),
    "a cut is ignored": (SimulatedNetwork, "_find_link_failure", lambda *arguments: "", "across a"),
    "nobody waits for a message": (
        SafeTimeTracker,
        "safe_time",
        lambda *arguments: math.inf,
        "too late|already",
    ),
    "a checkpoint is incomplete": (EventQueue, "restore_state", _forget_messages, "ends 0 times"),
    "skipped rounds are not excused": (
        Outbox,
        "excuse_skipped_rounds",
        lambda *arguments: None,
        "at a deadline",
    ),
    "no lag is reported": (LagTracker, "find_twins_behind", lambda self: set(), "unreported"),
}
# The first seed that shows a bug, if it is not among the first few from 40.
FIRST_SEEDS = {
    "mass is lost": 64,
    "a tree weights all twins alike": 67,
    "skipped rounds are not excused": 60,
}


@pytest.mark.parametrize("breakage", BREAKAGES)
def test_fault_simulator_detects_injected_bug(
    breakage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, name, broken, pattern = BREAKAGES[breakage]
    monkeypatch.setattr(owner, name, broken)
    seeds = range(FIRST_SEEDS.get(breakage, 40), 240)
    found = next(failure for seed in seeds if (failure := check_seed(seed)))
    assert re.search(pattern, found.problem)


def test_fault_simulator_prints_scenario_and_failure_details_for_seed(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert explain_seed(3) == 0
    assert "topology: " in capsys.readouterr().out
    monkeypatch.setattr(Mailbox, "pop_updates", lambda self, wanted: 1 / 0)
    assert explain_seed(3) == 1
    shown = capsys.readouterr().out
    assert "last events:" in shown
    assert "ZeroDivisionError at" in shown
