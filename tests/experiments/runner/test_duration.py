"""A run ends at a virtual time."""

from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import events
from p2pftl.core.errors import ScenarioError
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.scenario.load import load_scenario
from tests.support.cases import keep_fast, slow
from tests.support.runs import run_locally
from tests.support.textbook import run_scenario, write_textbook_scenario
from tests.support.toys import make_faulty_run, simulate

METHODS: dict[str, dict[str, Any]] = {
    **{name: {"method": name} for name in ("fedavg", "scaffold", "gossip_exact", "gossip_lda")},
    "secure gossip_lda": {"method": "gossip_lda", "secure_aggregation": {"k": 3}},
}


@pytest.mark.slow
@pytest.mark.parametrize("method", keep_fast(METHODS, "fedavg"))
def test_timed_run_equals_run_of_its_complete_rounds(method: str, tmp_path: Path) -> None:
    keys = {"evaluate": {"every": 100}, **METHODS[method]}
    counted = run_scenario(write_textbook_scenario(tmp_path / "counted", rounds=2, **keys))
    longer = run_scenario(write_textbook_scenario(tmp_path / "longer", rounds=4, **keys))
    duration = min(one.t for one in longer.of(events.RoundDone) if one.round == 2) - 0.001
    file = write_textbook_scenario(tmp_path / "timed", rounds=50, duration=duration, **keys)
    timed = run_scenario(file)
    assert timed.summary["virtual_seconds"] == pytest.approx(duration)
    assert (timed.summary["rounds"], timed.summary["stopped_after"]) == (50, 2)
    assert timed.parameters == counted.parameters
    for key in ("mean", "missed_rounds", "peer_weights"):
        assert timed.summary.get(key) == counted.summary.get(key)


@pytest.mark.parametrize("pace", [Synchronous(1.0), slow(Asynchronous())], ids=["lockstep", "free"])
def test_duration_ends_and_scores_offline_and_crashed_twins(pace: Any, tmp_path: Path) -> None:
    run = make_faulty_run(pace=pace, duration=3.1)
    outcome = simulate(run, tmp_path / "ordered")
    assert [event.t for event in outcome.of(events.TwinDone)] == [3.1] * 8
    assert outcome.events[-1].t == 3.1
    scores = {event.twin: event.metrics["accuracy"] for event in outcome.of(events.Scored)}
    assert scores == {name: vector.mean() for name, vector in outcome.vectors.items()}
    assert simulate(run, tmp_path / "shuffled", shuffle=1).digest == outcome.digest


@pytest.mark.slow
def test_gossip_lda_uses_its_records_if_time_is_up_in_the_first_round(tmp_path: Path) -> None:
    late = {"ct-04": {"speed": 0.01}}
    file = write_textbook_scenario(tmp_path, method="gossip_lda", twins=late, duration=10)
    result = run_locally(file, out=tmp_path / "run")
    assert [one["used"] for one in result.summary["records"].values()] == [3, 3, 3]
    assert (result.folder / "report.html").is_file()


def test_run_without_a_complete_round_is_degraded(tmp_path: Path) -> None:
    result = run_locally(write_textbook_scenario(tmp_path, duration=0.01), out=tmp_path / "run")
    assert (result.summary["status"], result.summary["stopped_after"]) == ("degraded", 0)
    assert (result.folder / "report.html").is_file()


def test_duration_with_fine_tuning_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match="E128"):
        load_scenario(write_textbook_scenario(tmp_path, duration=5, fine_tune=1))
