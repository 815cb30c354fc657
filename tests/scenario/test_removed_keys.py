"""Test that a removed scenario key is ignored only where that changes nothing."""

import json
from pathlib import Path

import pytest

from p2pftl.core.formats.scenarios import REMOVED_KEYS
from p2pftl.hospital.site_plan import SCENARIO_ENTRY, TERMS_FOLDER, read_extracted_terms
from p2pftl.scenario.load import load_scenario
from tests.support.scenario.scenario_text import Refusal, Write

TASK_OF_SOURCE = {"volumes": "segmentation"}


def make_keys(name: str, value: object = None) -> dict[str, str]:
    """Return scenario keys with a data source that had a removed key, and its value if given."""
    source = REMOVED_KEYS[name].sources[0]
    content = {} if value is None else {name: value}
    data = {"use": source, "path": ".", **content}
    return {"data": json.dumps(data), "task": TASK_OF_SOURCE.get(source, "classification")}


@pytest.mark.parametrize("name", REMOVED_KEYS)
def test_removed_key_with_harmless_value_is_ignored(name: str, write: Write) -> None:
    expected = load_scenario(write(**make_keys(name)))
    for value in REMOVED_KEYS[name].harmless:
        assert load_scenario(write(**make_keys(name, value))) == expected


@pytest.mark.parametrize("name", REMOVED_KEYS)
def test_removed_key_with_other_value_is_refused_with_its_fix(name: str, refusal: Refusal) -> None:
    error = refusal(**make_keys(name, 77))
    assert error.code == "E109"
    assert "p2pftl import" in error.fix
    assert "s.yaml:" in error.where


def test_removed_key_is_not_dropped_from_another_policy(refusal: Refusal) -> None:
    assert refusal(data="{use: synthetic_ct, folders: class}").code == "E109"


def test_site_reads_terms_of_finished_experiment_without_removed_keys(tmp_path: Path) -> None:
    (tmp_path / TERMS_FOLDER).mkdir()
    (tmp_path / TERMS_FOLDER / SCENARIO_ENTRY).write_text("data: {use: images, folders: class}")
    assert read_extracted_terms(tmp_path)[0] == {"data": {"use": "images"}}
