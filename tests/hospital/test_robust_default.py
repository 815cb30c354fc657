"""Live sites merge by a robust rule wherever the user and the protocol leave that choice."""

from pathlib import Path
from typing import Any

import pytest
import yaml

from p2pftl.hospital.live_scenario import load_scenario_from_dict, make_live_settings
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.schema import Scenario

SCENARIO = {"rounds": 2, "topology": {"use": "ring", "twins": 3}, "data": {"use": "synthetic_ct"}}


def load_live(folder: Path, keys: dict[str, Any]) -> Scenario:
    file = folder / "scenario.yaml"
    file.write_text(yaml.safe_dump(SCENARIO | keys))
    values, _ = make_live_settings(load_scenario(file))
    return load_scenario_from_dict(values, file)


@pytest.mark.parametrize("keys", [{}, {"method": "gossip"}, {"privacy": {"epsilon": 3}}])
def test_live_gossip_tolerates_a_faulty_site_and_goes_on_without_an_absent_one(
    keys: dict[str, Any], tmp_path: Path
) -> None:
    scenario = load_live(tmp_path, keys)
    rule: Any = scenario.aggregator
    assert rule.count_tolerated_attackers(2) == 1
    assert rule.needed == 0
    assert not scenario.has_robust_rule  # the strict filter refuses honest sites under label skew


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    "keys",
    [
        {"aggregator": "weighted_mean"},
        {"mixing": "uniform"},
        {"method": "gossip_exact"},
        {"method": "gossip_lda"},
        {"method": "hybrid"},
        {"training": {"drift_correction": 0.5}},
        {"topology": {"use": "line", "twins": 2}},
    ],
    ids=str,
)
def test_live_run_keeps_a_mean_that_is_stated_or_needed(
    keys: dict[str, Any], tmp_path: Path
) -> None:
    assert load_live(tmp_path, keys).aggregator.is_mean
