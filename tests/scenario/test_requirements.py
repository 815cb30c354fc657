"""A user's policy declares what it requires, and is checked as a built-in one is."""

import subprocess
import sys
from pathlib import Path

import pytest

from p2pftl.core import codes
from p2pftl.scenario.load import load_scenario
from tests.support.scenario.scenario_text import Refusal, Write

POLICIES = """
from dataclasses import dataclass
from p2pftl.core.plugins.requirements import Conflict, Requires
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.policies.cloud.fedavg import FedAvg

NEEDS_SGD = (Requires("training.optimizer", "sgd", "it reads SGD steps"),)

@dataclass(frozen=True)
class Mean(WeightedMean):
    requires = NEEDS_SGD

@dataclass(frozen=True)
class Cloud(FedAvg):
    requires = NEEDS_SGD

@dataclass(frozen=True)
class Misspelt(WeightedMean):
    requires = (Requires("training.optimiser", "sgd", "it reads SGD steps"),)

@dataclass(frozen=True)
class Patient(WeightedMean):
    def find_conflicts(self, scenario):
        if scenario.rounds < 3 * scenario.evaluate.every:
            yield Conflict("rounds", "too few evaluations", "use more")
"""


@pytest.fixture(autouse=True)
def _policy_file(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(POLICIES)


@pytest.mark.parametrize("policy", [{"aggregator": "mine:Mean"}, {"cloud": "mine:Cloud"}])
def test_unmet_policy_requirement_raises_with_location_and_fix(
    policy: dict[str, str], write: Write, refusal: Refusal
) -> None:
    load_scenario(write(**policy))
    error = refusal(training="{optimizer: adam}", **policy)
    assert (error.code, error.fix) == (codes.CONFLICTING_SETTINGS, "use training.optimizer: sgd")
    assert error.where.endswith("s.yaml:6:23")
    assert "it reads SGD steps" in error.problem


def test_policy_requirement_on_unknown_key_raises_user_code_error(refusal: Refusal) -> None:
    error = refusal(aggregator="mine:Misspelt")
    assert error.code == codes.USER_CODE_FAILED
    assert "optimiser" in error.problem


def test_custom_policy_can_reject_scenario_via_find_conflicts(
    write: Write, refusal: Refusal
) -> None:
    load_scenario(write(aggregator="mine:Patient"))
    error = refusal(aggregator="mine:Patient", evaluate="{every: 2}")
    assert (error.code, error.fix) == (codes.CONFLICTING_SETTINGS, "use more")
    assert error.where.endswith("s.yaml:3:9")


@pytest.mark.slow
def test_loading_knowledge_transfer_policies_does_not_import_torch() -> None:
    program = (
        "import sys; from p2pftl.core.plugins.registry import find_policy, list_policies;"
        "[find_policy('knowledge', name)() for name in list_policies('knowledge')];"
        "print('torch' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True).strip() == "False"
