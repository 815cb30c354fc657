"""Test that a removed scenario key is ignored only where that changes nothing."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from p2pftl.core.errors import UsageError
from p2pftl.experiments.runner.checkpoints import check_resumable
from p2pftl.experiments.runner.source_task import read_source_summary
from p2pftl.hospital.site_plan import SCENARIO_ENTRY, TERMS_FOLDER, read_extracted_terms
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.removed_keys import REMOVED_KEYS
from p2pftl.scenario.serialize import dump_scenario
from tests.support.scenario.scenario_text import Refusal, Write

METHOD_OF_POLICY = {"lda": "gossip_lda", "clustered": "clustered"}


def make_keys(name: str, value: object = None) -> dict[str, str]:
    """Return scenario keys with the section of a removed key, and with its value if given."""
    section, key = name.split(".")
    policy = REMOVED_KEYS[name].policy
    content = {} if value is None else {key: value}
    if policy:
        content["use"] = policy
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


def test_source_run_with_removed_key_is_accepted_only_with_harmless_value(
    write: Write, tmp_path: Path
) -> None:
    scenario = load_scenario(write(aggregator="geometric_median"))
    line = "  use: geometric_median\n"
    saved = dump_scenario(scenario).replace(line, f"{line}  iterations: 8\n")
    (tmp_path / "summary.json").write_text('{"status": "done"}')
    (tmp_path / "scenario.yaml").write_text(saved)
    assert read_source_summary(tmp_path, scenario) == {"status": "done"}
    (tmp_path / "scenario.yaml").write_text(saved.replace("iterations: 8", "iterations: 9"))
    with pytest.raises(UsageError, match="E619"):
        read_source_summary(tmp_path, scenario)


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


def test_run_with_removed_key_is_not_resumed(write: Write, tmp_path: Path) -> None:
    scenario = load_scenario(write(codec="int8"))
    saved = dump_scenario(scenario).replace("use: int8", "use: int8\n  block: 256")
    (tmp_path / "scenario.yaml").write_text(saved)
    with pytest.raises(UsageError, match=r"E503.*earlier version"):
        check_resumable(tmp_path, scenario)
