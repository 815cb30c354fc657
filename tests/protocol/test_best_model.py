"""A twin keeps the model that was the best on its own validation studies."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pftl.protocol.twin import Twin
from p2pftl.results.run_state import RunState
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.conductor import Conductor
from p2pftl.simulation.local import LocalExecutor
from p2pftl.strategies.pace import Asynchronous, Synchronous
from tests.toys import Judged, Pull, Toy, Validated, storm, toy


def run_all(run: Toy, folder: Path) -> tuple[dict[str, Twin], RunState]:
    """Run a toy; return its twins and what the events say of them."""
    swarm, state = LocalExecutor(), RunState()
    first = swarm.start(run, [run.names], CheckpointStore(folder, every=2))
    for event in Conductor(run.world, swarm, first):
        state.feed(event)
    members = swarm.worker.members
    return {name: member.twin for name, member in members.items() if member.twin}, state


@pytest.mark.parametrize("pace", [Synchronous(4.0), Asynchronous()], ids=["lockstep", "free"])
def test_it_is_the_one_that_the_events_tell_of_also_after_a_crash(
    pace: Synchronous | Asynchronous, tmp_path: Path
) -> None:
    run = storm(task=Validated, pace=pace)
    twins, state = run_all(run, tmp_path)
    assert twins["ct-03"].incarnation == 2
    earlier = 0
    for name, twin in twins.items():
        best, told = twin.best_model, state.rows[name].best_score
        assert best is not None
        assert told is not None
        assert twin.best_vector is not None
        assert (best.round, best.value) == (told.round, told.validation)
        assert best.value == told.test == float(twin.best_vector.mean())
        assert best.value >= (state.rows[name].last_score("validation") or 0.0)
        earlier += best.round + 1 < twin.completed
    assert earlier


def test_of_equal_models_the_first_is_kept_and_takes_no_memory_while_it_is_the_current_one(
    tmp_path: Path,
) -> None:
    twins, _ = run_all(toy(rounds=3, task=Judged), tmp_path / "equal")
    assert {twin.best_model.round for twin in twins.values() if twin.best_model} == {0}
    twins, _ = run_all(toy(rounds=1, task=Judged), tmp_path / "one")
    for twin in twins.values():
        assert twin.best_model is not None
        assert twin.best_model.values is twin.model.values


def test_nothing_is_kept_without_validation_studies_or_where_no_model_is_saved(
    tmp_path: Path,
) -> None:
    for number, run in enumerate((toy(task=Pull), toy(task=Judged, keep_best=False))):
        twins, _ = run_all(run, tmp_path / str(number))
        assert {twin.best_vector is None for twin in twins.values()} == {True}
