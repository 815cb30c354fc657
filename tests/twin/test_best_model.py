"""A twin keeps the model that was the best on its own validation studies."""

from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core.metrics import Metric
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.reporting.results.run_state import RunState
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.local import LocalExecutor
from p2pftl.simulation.scheduler import Scheduler
from p2pftl.twin.twin import Twin
from tests.support.cases import slow
from tests.support.toys import Judged, Pull, Toy, Validated, make_faulty_run, toy


def run_all(run: Toy, folder: Path) -> tuple[dict[str, Twin], RunState]:
    """Run a toy; return its twins and what the events say of them."""
    swarm, state = LocalExecutor(), RunState()
    first = swarm.start_participants(run, [run.names], CheckpointStore(folder, every=2))
    for event in Scheduler(run.simulated_network, swarm, first):
        state.apply_event(event)
    members = swarm.worker.members
    return {name: member.twin for name, member in members.items() if member.twin}, state


@pytest.mark.parametrize("pace", [Synchronous(4.0), slow(Asynchronous())], ids=["lockstep", "free"])
def test_best_model_matches_logged_best_score_even_after_crash(
    pace: Synchronous | Asynchronous, tmp_path: Path
) -> None:
    run = make_faulty_run(task=Validated, pace=pace)
    twins, state = run_all(run, tmp_path)
    assert twins["ct-03"].incarnation == 2
    earlier = 0
    for name, twin in twins.items():
        best, told = twin.model.best, state.rows[name].best_score
        assert best is not None
        assert told is not None
        assert twin.model.best_vector is not None
        assert (best.round, best.value) == (told.round, told.validation)
        assert best.value == told.test == float(twin.model.best_vector.mean())
        assert best.value >= (state.rows[name].last_score("validation") or 0.0)
        earlier += best.round + 1 < twin.completed
    assert earlier


def test_best_model_prefers_latest_on_tie_and_shares_memory_with_current_model(
    tmp_path: Path,
) -> None:
    twins, _ = run_all(toy(rounds=3, task=Judged), tmp_path / "equal")
    assert {twin.model.best.round for twin in twins.values() if twin.model.best} == {2}
    twins, _ = run_all(toy(rounds=1, task=Judged), tmp_path / "one")
    for twin in twins.values():
        assert twin.model.best is not None
        assert twin.model.best.values is twin.model.delta.values


@dataclass(frozen=True)
class Scripted(Pull):
    """Has a given accuracy in each round, on so many images."""

    accuracies: tuple[float, ...] = ()
    images: int = 0

    def score(self, vector: Any, split: str, data: Any, round: int) -> dict[str, Any]:
        return {"accuracy": self.accuracies[round], "confusion": [[self.images]]}


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("accuracies", "images", "best"),
    [
        ((1.0, 0.67, 0.67), 3, 2),
        ((1.0, 0.67, 0.67), 60, 0),
        ((0.9, 0.85, 0.8, 0.75, 0.7), 60, 2),  # no single step is significant
        ((0.9, 0.5, 0.88), 60, 2),
    ],
)
def test_best_model_keeps_earlier_round_only_if_significantly_better(
    accuracies: tuple[float, ...], images: int, best: int, tmp_path: Path
) -> None:
    task: Any = partial(Scripted, accuracies=accuracies, images=images)
    twins, state = run_all(toy(rounds=len(accuracies), task=task), tmp_path)
    kept, told = twins["ct-01"].model.best, state.rows["ct-01"].best_score
    assert kept is not None
    assert told is not None
    assert kept.round == told.round == best


def test_best_model_selection_by_mae_accounts_for_validation_set_size() -> None:
    error = Metric("mae", higher_is_better=False, is_share=False)
    assert [error.replaces_best(13.0, 10.0, images) for images in (5, 500)] == [True, False]


def test_best_model_is_not_kept_without_validation_data_or_when_disabled(
    tmp_path: Path,
) -> None:
    for number, run in enumerate((toy(task=Pull), toy(task=Judged, keep_best=False))):
        twins, _ = run_all(run, tmp_path / str(number))
        assert {twin.model.best_vector is None for twin in twins.values()} == {True}
