"""Test that a serialised scenario loads back unchanged."""

from __future__ import annotations

import pickle
from dataclasses import replace
from pathlib import Path

import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario
from tests.scenario.conftest import Write

RICH = {
    "topology": "{use: clusters, hospitals: 4, clusters: 2, bridges: 2}",
    "model": "{backbone: squeezenet1_1, weights: IMAGENET1K_V1}",
    "training": "{optimizer: adam, lr: 1e-5, steps: 7, reset_optimizer: false}",
    "transfer": "{use: fedprox, mu: 0.1}",
    "aggregator": "median",
    "codec": "half",
    "partners": "{use: random, k: 2}",
    "pace": "{use: asynchronous, max_staleness: 3}",
    "cloud": "{use: fedavg, every: 5, links: {latency: 1}}",
    "links": "{latency: 0.2, bandwidth: 5e7, jitter: 0.05, loss: 0.01}",
    "twins": "{ct-03: {vendor: GE, kernel: bone, speed: 0.4}}",
    "incidents": (
        "[{kind: outage, twin: cloud, at: 1, until: 2}, {kind: partition, groups: [[ct-01, ct-02],"
        " [ct-03]], at: 1}, {kind: hu_drift, twin: ct-07, at: 3, rate: -0.5}, {kind: crash, twin:"
        " ct-01, at: 1e1}, {kind: ring, twin: ct-02, day: 3, until_day: 4.5, hu: 2}, {kind:"
        " software_upgrade, twin: ct-02, day: 7, kernel: bone}]"
    ),
    "device": "{day_s: 60, history: 30, measure: image, quarantine: false}",
    "arrivals": "{rate: 60, start: 0.25, keep: 2}",
    "evaluate": "{every: 2}",
    "local_baseline": "true",
    "previews": "false",
    "save_predictions": "true",
    "twins_per_actor": "auto",
    "variants": "{a: {partners: none, name: 'no'}, b: {cloud: null}}",
    "seeds": "[1, 2, 3]",
}


def again(scenario: Scenario, folder: Path) -> Scenario:
    path = folder / "again.yaml"
    path.write_text(dump_scenario(scenario))
    return load_scenario(path)


def test_complex_scenario_round_trips_through_yaml(write: Write, tmp_path: Path) -> None:
    scenario = load_scenario(write(**RICH))
    assert again(scenario, tmp_path) == scenario


def test_minimal_scenario_round_trips_with_defaults_written_out(
    write: Write, tmp_path: Path
) -> None:
    scenario = load_scenario(write())
    text = dump_scenario(scenario)
    assert again(scenario, tmp_path) == scenario
    assert "use: metropolis" in text
    assert "deadline: 60.0" in text
    assert dump_scenario(again(scenario, tmp_path)) == text


def test_serialised_scenario_keeps_randomly_chosen_seed(write: Write, tmp_path: Path) -> None:
    scenario = load_scenario(write(seed=None))
    kept = again(scenario, tmp_path)
    assert (kept, kept.seed, kept.seed_chosen) == (scenario, scenario.seed, False)


def test_serialised_scenario_paths_stay_valid_from_another_folder(
    write: Write, tmp_path: Path
) -> None:
    (tmp_path / "w.safetensors").touch()
    scenario = load_scenario(
        write(model="{weights: w.safetensors}", data="{use: images, path: ct, manifest: ct/m.csv}")
    )
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    assert again(scenario, elsewhere) == scenario


@pytest.mark.parametrize("name", ["no", "010", "1e5", "1.0", "null", "0x1f", "1-2"])
def test_scenario_name_resembling_number_or_keyword_round_trips(
    write: Write, tmp_path: Path, name: str
) -> None:
    scenario = load_scenario(write(name=f"'{name}'"))
    assert again(scenario, tmp_path).name == name


def test_scenario_round_trips_through_pickle(write: Write) -> None:
    scenario = load_scenario(write(**RICH))
    assert pickle.loads(pickle.dumps(scenario)) == scenario


def test_dump_scenario_rejects_unregistered_policy(write: Write) -> None:
    with pytest.raises(ScenarioError, match=r"E126 .*codec"):
        dump_scenario(replace(load_scenario(write()), codec=object()))
