"""Test aggregator state across merges, crashes and changes of the shared parameters."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.learning.interfaces import CurrentData, RoundWorkload
from p2pftl.policies.pace import Synchronous
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.topology.incidents import Crash
from p2pftl.twin.checkpoint import TwinState
from p2pftl.twin.interfaces import Aggregator, SharedModel, WeightedUpdate
from p2pftl.twin.twin import Twin
from tests.support.toys import Heavy, Pull, SavingExecutor, conduct, toy


@pytest.fixture
def centred_clipping(monkeypatch: pytest.MonkeyPatch) -> Any:
    """The class that docs/how-to/extend.md shows."""
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2] / "examples"))
    from own_aggregator import CentredClipping  # type: ignore[import-not-found]

    return CentredClipping


def make_update(sender: str, *values: float) -> WeightedUpdate:
    return WeightedUpdate(sender, 0, SharedModel(np.array(values, np.float32)), 0.25, 10, 0.0)


def test_centred_clipping_clips_outlier_around_previous_aggregate(centred_clipping: Any) -> None:
    policy = centred_clipping(radius=5.0)
    own = SharedModel(np.zeros(2, np.float32))
    first, influence = policy.merge(
        own, [make_update("near", 0, 4), make_update("far", 3e30, 4e30)]
    )
    assert first.vector.tolist() == [0.25 * 3, 0.25 * (4 + 4)]
    assert influence["near"] == 0.25
    assert 0 < influence["far"] < 1e-29
    # trained in between: the centre is still the last merge, (0.75, 2)
    trained = replace(first, vector=np.array([1.75, 2], np.float32))
    second, _ = policy.merge(trained, [make_update("far", 0.75, 1002)])
    assert second.vector.tolist() == [1.75 - 0.25, 2 + 0.25 * 5]


@pytest.mark.slow
def test_aggregator_state_is_restored_exactly_after_crash(
    centred_clipping: Any, tmp_path: Path
) -> None:
    run: dict[str, Any] = {
        "aggregator": centred_clipping(radius=0.5),
        "pace": Synchronous(60.0),
        "rate": 0.3,
        "task": Heavy,
        "rounds": 8,
    }
    calm = conduct(toy(**run), SavingExecutor(), tmp_path / "calm")
    incidents = [Crash("ct-03", 1.7, 0.3)]
    crashed = conduct(toy(**run, incidents=incidents), SavingExecutor(), tmp_path / "crashed")
    assert [event.twin for event in crashed.of(events.Revived)] == ["ct-03"]
    for name, vector in calm.vectors.items():
        one, other = (
            TwinState.from_bytes(CheckpointStore(tmp_path / folder).load(name)).aggregator_state
            for folder in ("calm", "crashed")
        )
        assert np.asarray(one["centre"]).tobytes() == np.asarray(other["centre"]).tobytes()
        assert np.asarray(one["centre"]).tobytes() == vector.tobytes()
        assert crashed.vectors[name].tobytes() == vector.tobytes()


@dataclass(frozen=True)
class Remembering(Aggregator):
    """Keeps arrays of every kind and changes no parameter."""

    def merge(
        self, own: SharedModel, updates: Sequence[WeightedUpdate]
    ) -> tuple[SharedModel, dict[str, float]]:
        state = own.state or {
            "centre": np.full(own.vector.size, 7.0),
            "momentum": np.full(own.vector.size, 8, np.float32),
            "table": np.arange(6).reshape(2, 3),
            "merges": 0.5,
        }
        return replace(own, state=state), {update.sender: 0.0 for update in updates}


@dataclass(frozen=True)
class Thawing(Pull):
    """Shares its head in round 0, everything afterwards."""

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        return RoundWorkload(self.layout.names[round == 0 :], self.samples, self.samples)


def test_aggregator_state_is_resized_when_more_layers_become_shared(tmp_path: Path) -> None:
    run = toy(rounds=2, task=Thawing, aggregator=Remembering())
    conduct(run, SavingExecutor(), tmp_path)
    twin = run("ct-01")
    assert isinstance(twin, Twin)
    body, head = twin.task.layout.spans  # type: ignore[attr-defined]
    twin.restore(CheckpointStore(tmp_path).load("ct-01"), 2)
    state = {name: np.asarray(value) for name, value in twin.shared_model.state.items()}
    assert state["centre"].dtype == np.float64
    assert state["centre"].tolist() == [*twin.vector[slice(*body)].tolist(), *[7] * 5]
    assert state["momentum"].dtype == np.float32
    assert state["momentum"].tolist() == [*twin.vector[slice(*body)].tolist(), *[8] * 5]
    assert state["table"].tolist() == [[0, 1, 2], [3, 4, 5]]
    assert twin.shared_model.state["merges"] == 0.5
    assert head == (12, 17)
