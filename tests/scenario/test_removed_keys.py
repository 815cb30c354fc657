"""Test that a removed scenario key is ignored only where that changes nothing."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from p2pftl.cli.main import app
from p2pftl.hospital.site_plan import SCENARIO_ENTRY, TERMS_FOLDER, read_extracted_terms
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.removed_keys import REMOVED_KEYS
from tests.support.scenario.scenario_text import Refusal, Write

TASK_OF_SOURCE = {"volumes": "segmentation"}
METHOD_OF_POLICY = {"lda": "gossip_lda", "clustered": "clustered"}


def make_keys(name: str, value: object = None) -> dict[str, str]:
    """Return scenario keys with the section of a removed key, and with its value if given."""
    section, key = name.split(".")
    policy = REMOVED_KEYS[name].policies[0]
    content = {} if value is None else {key: value}
    if policy:
        content["use"] = policy
    if section == "data":
        content["path"] = "."
        return {"data": json.dumps(content), "task": TASK_OF_SOURCE.get(policy, "classification")}
    text = json.dumps([content] if section == "metrics" else content)
    return {"method": METHOD_OF_POLICY.get(policy, "gossip"), section: text}


@pytest.mark.parametrize("name", [name for name, key in REMOVED_KEYS.items() if key.harmless])
def test_removed_key_with_harmless_value_is_ignored(name: str, write: Write) -> None:
    expected = load_scenario(write(**make_keys(name)))
    for value in REMOVED_KEYS[name].harmless:
        assert load_scenario(write(**make_keys(name, value))) == expected


@pytest.mark.parametrize("name", REMOVED_KEYS)
def test_removed_key_with_other_value_is_refused_with_its_fix(name: str, refusal: Refusal) -> None:
    error = refusal(**make_keys(name, 77))
    assert (error.code, error.fix) == ("E109", REMOVED_KEYS[name].fix)
    assert "s.yaml:" in error.where


def test_removed_key_is_not_dropped_from_another_policy(refusal: Refusal) -> None:
    assert refusal(aggregator="{use: median, iterations: 8}").code == "E109"


@pytest.mark.parametrize(
    ("setting", "replacement"),
    [
        ("transfer=fedprox", "proximal"),
        ("transfer={use: fedprox, mu: 0.1}", "proximal"),
        ("knowledge=scaffold", "algorithm"),
    ],
)
def test_policy_under_its_former_key_is_refused_with_the_new_key(
    setting: str, replacement: str, refusal: Refusal
) -> None:
    error = refusal(overrides=(setting,))
    assert error.code == "E126"
    assert replacement in error.fix


def test_site_reads_terms_of_finished_experiment_without_removed_keys(tmp_path: Path) -> None:
    (tmp_path / TERMS_FOLDER).mkdir()
    (tmp_path / TERMS_FOLDER / SCENARIO_ENTRY).write_text("training: {own_prior: true, batch: 4}")
    assert read_extracted_terms(tmp_path)[0] == {"training": {"batch": 4}}


def test_run_of_earlier_release_is_not_resumed(tmp_path: Path) -> None:
    saved = "# resolved by p2pftl 0.4.0\nseed: 1\ntraining: {own_prior: true}\n"
    (tmp_path / "scenario.yaml").write_text(saved)
    result = CliRunner().invoke(app, ["run", "--resume", str(tmp_path)])
    assert result.exit_code == 2
    assert "E503" in result.output
