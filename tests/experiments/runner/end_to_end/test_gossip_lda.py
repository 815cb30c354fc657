"""`method: gossip_lda` through the command line."""

from pathlib import Path
from typing import Any

import msgpack
import pytest
from safetensors.numpy import save_file

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, ScenarioError
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.learning.networks.model_file import encode_card, read_model_file
from p2pftl.reporting.results.event_log import read_events
from p2pftl.scenario.load import load_scenario
from tests.support.hospital.nodes import p2pftl, write_pictures
from tests.support.runs import CliResult, run_locally, write_scenario

SCENARIO: dict[str, Any] = {
    "name": "lda",
    "seed": 3,
    "rounds": 1,
    "method": "gossip_lda",
    "topology": {"use": "line", "twins": 4},
    "model": {"backbone": "compact", "embedding": "all"},
    "data": {"use": "images", "path": "ct", "size": 16, "split": {"use": "dirichlet", "alpha": 1}},
}


def run(
    folder: Path, *options: str, learnable: bool = True, count: int = 6, **changes: Any
) -> CliResult:
    write_pictures(folder / "ct", 1, ("a", "b", "c"), learnable=learnable, count=count)
    return run_locally(write_scenario(folder, SCENARIO, **changes), *options, out=folder / "run")


@pytest.mark.slow
def test_gossip_lda_matches_centralized_training_on_pooled_data(tmp_path: Path) -> None:
    ran, pooled = run(tmp_path / "gossip"), run(tmp_path / "pooled", "--method=pooled")
    assert (ran.code, pooled.code) == (0, 0), ran.err + pooled.err
    assert len({twin["model"] for twin in ran.summary["twins"].values()}) == 1
    (expected,) = (twin["test"]["confusion"] for twin in pooled.summary["twins"].values())
    assert ran.summary["twins"]["ct-01"]["test"]["confusion"] == expected


@pytest.mark.slow
def test_gossip_lda_reaches_identical_models_with_simulated_scanners(tmp_path: Path) -> None:
    twins = run(tmp_path, "--no-report", device={"history": 1}).summary["twins"].values()
    assert len({twin["model"] for twin in twins}) == 1
    assert {twin["device"]["status"] for twin in twins} == {"pass"}


@pytest.mark.slow
def test_gossip_lda_run_is_degraded_when_peer_statistics_miss_deadline(tmp_path: Path) -> None:
    ran = run(tmp_path, links={"latency": 1.0}, pace={"use": "synchronous", "deadline": 1})
    assert ran.summary["status"] == "degraded"
    assert "ct-04" in ran.summary["records"]["ct-01"]["missing"]


@pytest.mark.slow
def test_gossip_lda_run_is_degraded_when_accuracy_is_at_chance(tmp_path: Path) -> None:
    assert run(tmp_path, "--no-report", learnable=False, count=300).summary["status"] == "degraded"


@pytest.mark.slow
def test_gossip_lda_run_is_degraded_when_no_twin_meets_min_patients(tmp_path: Path) -> None:
    assert run(tmp_path, knowledge={"min_patients": 1000}).summary["status"] == "degraded"


@pytest.mark.parametrize(
    "change",
    [
        {"transfer": "full"},
        {"knowledge": "distil"},
        {"aggregator": "median"},
        {"secure_aggregation": {}, "exchange": {"suspects": "drop"}},
        {"codec": "half"},
        {"pace": "asynchronous"},
        {"partners": "pairs"},
    ],
    ids=str,
)
def test_gossip_lda_rejects_incompatible_settings(change: dict[str, Any], tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=codes.CONFLICTING_SETTINGS):
        load_scenario(write_scenario(tmp_path, SCENARIO, **change))


@pytest.mark.parametrize("attack", ["sign_flip", "alie"])
@pytest.mark.slow
def test_gossip_lda_finishes_with_a_scripted_attacker(tmp_path: Path, attack: str) -> None:
    ran = run(tmp_path, "--no-report", rounds=2, attacks=[{"use": attack, "twins": ["ct-02"]}])
    assert ran.summary["records"]["ct-01"]["used"] >= 3


@pytest.mark.slow
def test_model_scenario_and_events_of_0_4_0_are_refused(tmp_path: Path) -> None:
    folder = run(tmp_path, "--no-report").folder
    model = folder / "models/ct-01.safetensors"
    card, tensors = read_model_file(model)
    save_file(tensors, model, encode_card({**card, "version": "0.4.0"}, tensors))
    result = p2pftl(tmp_path, "predict", model, "ct/a", "--out=a.csv")
    assert result.exit_code == 2
    assert codes.INCOMPATIBLE_VERSION in result.output

    scenario = folder / "scenario.yaml"
    text = scenario.read_text()
    scenario.write_text(text.replace("\ntraining:\n", "\ntraining:\n  own_prior: false\n"))
    with pytest.raises(ScenarioError, match=codes.UNKNOWN_KEY):
        restore_plan(folder)

    with (folder / "events.msgpack").open("ab") as log:
        log.write(msgpack.packb((0.0, "OwnPriorCompared", {"t": 0.0, "twin": "ct-01"})))
    with pytest.raises(CheckpointError, match=codes.INCOMPATIBLE_VERSION):
        list(read_events(folder / "events.msgpack"))
