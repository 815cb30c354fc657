"""Test that a serialised scenario loads back unchanged."""

import pickle
from dataclasses import replace
from pathlib import Path

import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario
from tests.support.scenario.rich_scenario import RICH
from tests.support.scenario.scenario_text import Write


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
    assert "deadline: null" in text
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
