"""Test that the local executor's results do not depend on the order of execution."""

from pathlib import Path
from typing import Any

import pytest

from p2pftl.core.events import Revived
from p2pftl.policies.aggregators import PushSum, WeightedMean
from p2pftl.policies.codecs import Half
from p2pftl.policies.mixing import Uniform
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.policies.partners import AllNeighbours, RandomNeighbours
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.simulation.event_queue import MessageInTransit
from p2pftl.simulation.interfaces import MessageDelivered, ParticipantAdvanced
from p2pftl.simulation.local import LocalExecutor
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.incidents import Crash
from tests.support.cases import keep_fast
from tests.support.policies.own_policies import SampleWeighted
from tests.support.toys import Heavy, make_faulty_run, simulate, toy

RUNS: dict[str, dict[str, Any]] = {
    "synchronous": {"pace": Synchronous(4.0)},
    "asynchronous": {"pace": Asynchronous()},
    "push-sum, one way, half": {
        "pace": Asynchronous(),
        "aggregator": PushSum(),
        "partners": RandomNeighbours(2, directed=True),
        "codec": Half(),
    },
    "push-sum, lockstep": {
        "pace": Synchronous(2.0),
        "aggregator": PushSum(),
        "partners": RandomNeighbours(1, directed=True),
    },
    "sample-weighted, random": {
        "pace": Synchronous(1.0),
        "aggregator": SampleWeighted(),
        "partners": RandomNeighbours(1),
        "task": Heavy,
    },
    "uniform, short deadline": {
        "pace": Synchronous(0.2),
        "aggregator": WeightedMean(),
        "mixing": Uniform(),
        "partners": AllNeighbours(),
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("policies", keep_fast(RUNS.values(), RUNS["synchronous"]), ids=RUNS)
@pytest.mark.parametrize("seeds", keep_fast([range(1), range(1, 10)], range(1)), ids=str)
def test_local_executor_results_are_independent_of_execution_order(
    policies: dict[str, Any], seeds: range, tmp_path: Path
) -> None:
    run = make_faulty_run(**policies)
    digest = simulate(run, tmp_path).digest
    assert {simulate(run, tmp_path, shuffle=seed).digest for seed in seeds} == {digest}


def test_different_seeds_give_different_simulation_results(tmp_path: Path) -> None:
    assert len({simulate(toy(seed=seed, rounds=2), tmp_path).digest for seed in range(3)}) == 3


@pytest.mark.slow
def test_reused_local_executor_gives_same_result(tmp_path: Path) -> None:
    from tests.support.toys import conduct

    executor, run = LocalExecutor(), make_faulty_run(pace=Synchronous(4.0))
    assert (
        conduct(run, executor, tmp_path / "a").digest
        == conduct(run, executor, tmp_path / "b").digest
    )


def test_executor_reports_contain_no_tensor_payloads(tmp_path: Path) -> None:
    executor, run = LocalExecutor(), toy()
    executor.start_participants(run, [run.names], CheckpointStore(tmp_path))
    executor.advance("ct-01", 1.0)
    executor.wait_for_reports()  # a local training has begun
    executor.advance("ct-01", 1.0)
    answer, *delivered = executor.wait_for_reports()
    assert isinstance(answer, ParticipantAdvanced)
    assert [parcel.payload for parcel in answer.step.envelopes] == [None, None]
    assert {report.receiver for report in delivered if isinstance(report, MessageDelivered)} == {
        "ct-02",
        "ct-08",
    }


def test_messages_to_killed_twin_are_reported_as_lost(tmp_path: Path) -> None:
    executor, run = LocalExecutor(), toy()
    executor.start_participants(run, [run.names], CheckpointStore(tmp_path))
    executor.kill("ct-02")
    executor.advance("ct-01", 1.0)
    executor.wait_for_reports()  # a local training has begun
    executor.advance("ct-01", 1.0)
    assert {
        (report.receiver, report.lost)
        for report in executor.wait_for_reports()
        if isinstance(report, MessageDelivered)
    } == {
        ("ct-02", True),
        ("ct-08", False),
    }


def test_executor_raises_key_error_for_cloud_model_parameters(tmp_path: Path) -> None:
    executor, run = LocalExecutor(), make_faulty_run()
    executor.start_participants(run, [run.names], CheckpointStore(tmp_path))
    with pytest.raises(KeyError):
        executor.vector(CLOUD)
    assert MessageInTransit(CLOUD, "ct-01", (1.0,), 3, b"", None).envelope_id == (CLOUD, 3)


def test_local_executor_saves_restart_states_only_for_scripted_crashes(tmp_path: Path) -> None:
    outcome = simulate(toy(rounds=4, incidents=[Crash("ct-03", 1.2, 0.5)]), tmp_path)
    assert [event.twin for event in outcome.of(Revived)] == ["ct-03"]
    assert [file.stem for file in tmp_path.rglob("*.state")] == ["ct-03"]
