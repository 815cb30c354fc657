"""Test that a simulation resumed from a checkpoint equals an uninterrupted one."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core.params import Vector
from p2pftl.policies.aggregators import PushSum
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.policies.partners import RandomNeighbours
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.worker import Worker
from p2pftl.topology.uplink import Uplinks
from p2pftl.twin.gossip import PlainExchange
from p2pftl.twin.twin import Twin
from tests.support.cases import keep_fast, slow
from tests.support.simulation.restarts import simulate_with_restarts
from tests.support.toys import Toy, Validated, make_faulty_run, simulate, toy
from tests.support.twin.scanner_runs import UPGRADED, make_scanner_run, ward

POLICIES: Mapping[str, Mapping[str, Any]] = {
    "synchronous": {"pace": Synchronous(4.0), "task": Validated},
    "asynchronous": {"pace": Asynchronous(), "task": Validated},
    "duration": {"pace": Synchronous(1.0), "duration": 3.1},
    "push-sum": {
        "pace": Asynchronous(),
        "aggregator": PushSum(),
        "partners": RandomNeighbours(2, directed=True),
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("steps", keep_fast([3, 17, 50], 17))
@pytest.mark.parametrize("policy", keep_fast(POLICIES, "synchronous"))
def test_repeatedly_resumed_run_matches_uninterrupted_run(
    policy: str, steps: int, tmp_path: Path
) -> None:
    run = make_faulty_run(**POLICIES[policy])
    undisturbed = simulate(run, tmp_path / "undisturbed")
    restarted = simulate_with_restarts(run, tmp_path, steps, shuffle=steps)
    assert restarted.events == undisturbed.events
    assert restarted.digest == undisturbed.digest
    assert restarted.degraded == undisturbed.degraded


@pytest.mark.slow
def test_tree_aggregation_resumes_mid_round_with_identical_result(tmp_path: Path) -> None:
    run = toy(rounds=2, rate=0.2, pace=Synchronous(4.0), exchange=SpanningTree())
    assert (
        simulate_with_restarts(run, tmp_path, 7).digest == simulate(run, tmp_path / "whole").digest
    )


def test_run_resumed_with_queued_messages_has_identical_events(tmp_path: Path) -> None:
    run = toy(rounds=3, pace=Synchronous(4.0))
    run = replace(run, simulated_network=replace(run.simulated_network, uplinks=Uplinks(50)))
    whole = simulate(run, tmp_path / "whole")
    assert simulate_with_restarts(run, tmp_path, 7).events == whole.events


@dataclass(frozen=True)
class LastShared:
    vector: Vector | None = None


class DelayingExchange(PlainExchange):
    """Sends the values of the round before."""

    state_types = (LastShared,)
    last = LastShared()

    def share(self, now: float, receivers: tuple[str, ...], vector: Vector) -> None:
        super().share(now, receivers, vector if self.last.vector is None else self.last.vector)
        self.last = LastShared(vector)

    def save_state(self) -> Any:
        return self.last

    def load_state(self, saved: Any) -> None:
        self.last = saved


def test_custom_exchange_policy_state_survives_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Toy, "build_exchange", lambda _, twin: DelayingExchange(twin))
    run = toy(rounds=3, rate=0.2)
    assert (
        simulate_with_restarts(run, tmp_path, 5).digest == simulate(run, tmp_path / "whole").digest
    )


def test_worker_restores_one_twin_without_state_classes_of_other_twins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def build_exchange(_: Toy, twin: Twin) -> PlainExchange:
        return DelayingExchange(twin) if twin.name == "ct-01" else PlainExchange(twin)

    monkeypatch.setattr(Toy, "build_exchange", build_exchange)
    run, store, file = toy(), CheckpointStore(tmp_path), tmp_path / "worker-1.state"
    first = Worker(run, store)
    first.start_participants(["ct-01", "ct-02"])
    saved = first.advance("ct-02", 0.001)
    first.save_checkpoint(file)
    [loaded] = Worker(run, store).load_checkpoint(["ct-02"], {"ct-02": file})
    assert loaded.next_event_at == saved.next_event_at > 0


@pytest.mark.parametrize(
    "run",
    [
        make_scanner_run(),
        slow(
            make_scanner_run(device_link=ward(arrivals=None, troubles=UPGRADED)),
        ),
        slow(make_scanner_run(pace=Asynchronous())),
    ],
    ids=["repaired", "upgraded", "asynchronous"],
)
@pytest.mark.slow
def test_resumed_run_with_scanners_and_study_arrivals_matches_uninterrupted_run(
    run: Toy, tmp_path: Path
) -> None:
    undisturbed = simulate(run, tmp_path / "undisturbed")
    restarted = simulate_with_restarts(run, tmp_path, 41)
    assert restarted.events == undisturbed.events
    assert restarted.digest == undisturbed.digest
