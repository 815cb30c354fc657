"""Test custom policy classes in local files: loading, validation, pinning and pickling."""

import pickle
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.core.plugins.policy_files import copy_policy_files
from p2pftl.scenario.load import load_scenario, load_source_task
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_scenario
from tests.support.scenario.scenario_text import Refusal, Write

EXAMPLES = Path(__file__).parents[2] / "examples"

QUAKE = '''
from dataclasses import dataclass
from typing import ClassVar
from p2pftl.topology.incidents import Outage

@dataclass(frozen=True)
class Quake(Outage):
    """Switches a twin off."""
    kind: ClassVar[str] = "quake"
'''
FAULTY = """
from dataclasses import dataclass
import numpy as np
from p2pftl.twin.interfaces import Mixing, Partners

@dataclass
class Mutable(Mixing):
    x: int = 1

@dataclass(frozen=True)
class Empty(Mixing):
    x: int = 1

@dataclass(frozen=True)
class Array(Mixing):
    x: np.ndarray
    def weight(self, mine, peer): ...

@dataclass(frozen=True)
class Duck:
    def weight(self, mine, peer): ...

@dataclass(frozen=True)
class Undecided(Partners):
    def choose(self, me, neighbours, everyone, round, seed): ...
"""


@pytest.fixture
def beside(tmp_path: Path) -> Path:
    """The scenario's folder, with the examples' files."""
    for file in EXAMPLES.glob("*.py"):
        shutil.copy(file, tmp_path)
    (tmp_path / "quake.py").write_text(QUAKE)
    return tmp_path


@pytest.fixture
def scenario(beside: Path, write: Write) -> Scenario:
    """One that takes classes from files wherever they can stand."""
    return load_scenario(
        write(
            topology="{use: 'own_topology:Wheel', twins: 5}",
            data="{use: 'own_source:Stripes', images: 90}",
            aggregator="own_aggregator:CentredClipping",
            partners="{use: 'own_policy.py:InTurn', k: 2}",
            incidents="[{kind: 'quake:Quake', twin: ct-01, at: 1, until: 2}]",
            variants="{b: {partners: 'own_policy:InTurn'}}",
        )
    )


def test_scenario_loads_custom_policy_classes_from_local_files(scenario: Scenario) -> None:
    source = scenario.data.source
    made = [scenario.topology, source, scenario.aggregator, *scenario.incidents]
    assert [type(one).__name__ for one in made] == ["Wheel", "Stripes", "CentredClipping", "Quake"]
    assert vars(scenario.partners) == {"k": 2}
    assert {file.stem for file in scenario.files} == {
        "own_aggregator",
        "own_policy",
        "own_source",
        "own_topology",
        "quake",
    }


def test_nested_policy_accepts_custom_class_from_local_file(beside: Path, write: Write) -> None:
    data = "{use: domains, domains: {a: {use: 'own_source:Stripes', images: 90}}}"
    scenario = load_scenario(write(data=data, task="universal", transfer="fedper"))
    assert {file.stem for file in scenario.files} == {"own_source"}
    assert "use: own_source:Stripes@sha256:" in dump_scenario(scenario)


def test_saved_scenario_pins_custom_policy_code_and_reloads_from_run_folder(
    scenario: Scenario, tmp_path: Path
) -> None:
    folder = tmp_path / "run"
    folder.mkdir()
    text = dump_scenario(scenario)
    (folder / "scenario.yaml").write_text(text)
    copy_policy_files(scenario.files, folder)
    again = load_scenario(folder / "scenario.yaml")
    assert again == scenario
    assert dump_scenario(again) == text
    assert text.count("@sha256:") == 5
    (folder / "code" / "own_aggregator.py").write_text("# another one\n")
    with pytest.raises(ScenarioError, match=r"^E139 .*yaml:\d+:\d+: .* has changed") as caught:
        load_scenario(folder / "scenario.yaml")
    assert "@sha256" in caught.value.fix


@pytest.mark.slow
def test_custom_policies_unpickle_in_process_without_source_files(
    beside: Path, write: Write
) -> None:
    scenario = load_scenario(
        write(
            topology="{use: 'own_topology:Wheel', twins: 5}",
            data="{use: 'own_source:Stripes', images: 90}",
            aggregator="own_aggregator:CentredClipping",
        )
    )
    shipped = pickle.dumps(compile_plan(scenario).make_participant_factory(None))
    for file in beside.glob("*.py"):
        file.unlink()
    program = (
        "import pickle, sys; made = pickle.load(sys.stdin.buffer);"
        " print(made.settings.aggregator, len(made.source.read(made.shards['ct-01'].test).labels))"
    )
    found = subprocess.run(
        [sys.executable, "-c", program], input=shipped, capture_output=True, check=True
    )
    assert found.stdout.decode().split() == ["CentredClipping(radius=5.0)", "18"]


def test_pretraining_scenario_resolves_policy_files_in_its_own_folder(
    beside: Path, write: Write
) -> None:
    other = beside / "first"
    other.mkdir()
    source = (beside / "own_source.py").read_text()
    (other / "own_source.py").write_text(source.replace("images: int = 120", "images: int = 60"))
    write(data="own_source:Stripes").rename(other / "first.yaml")
    target = load_scenario(write(data="own_source:Stripes", source="{scenario: first/first.yaml}"))
    first = load_source_task(target)
    assert (target.data.source.images, first.data.source.images) == (120, 60)  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("named", "code", "says"),
    [
        (
            "own_agregator:CentredClipping",
            "E139",
            "no file own_agregator.py beside the scenario; did you",
        ),
        ("own_aggregator:CentredCliping", "E126", "did you mean CentredClipping?"),
        ("own_aggregator:replace", "E126", "no class replace in"),
        ("own_aggregator:", "E126", "must be the name of a policy, or FILE:CLASS"),
        ("own_policy:InTurn", "E126", "InTurn is not a subclass of Mixing"),
        ("faulty:Duck", "E126", "`from p2pftl.policies import Mixing` and `class Duck(Mixing):`"),
        ("faulty:Mutable", "E126", "is not a frozen dataclass"),
        ("faulty:Empty", "E126", "Empty lacks weight"),
        ("faulty:Array", "E126", "cannot be keys of a scenario"),
        ("broken:X", "E139", "ZeroDivisionError at "),
        ("broken:X", "E139", "broken.py:2: division by zero"),
        ("unreadable:X", "E139", "unreadable.py:1: "),
        ("helped:X", "E139", "not other files beside it"),
        ("outdated:X", "E139", "p2pftl.policies"),
    ],
)
def test_invalid_policy_file_error_points_to_referencing_scenario_line(
    beside: Path, refusal: Refusal, named: str, code: str, says: str
) -> None:
    (beside / "faulty.py").write_text(FAULTY)
    (beside / "broken.py").write_text("x = 1\nx / 0\n")
    (beside / "unreadable.py").write_text("def f(:\n")
    (beside / "helped.py").write_text("import faulty\n")
    (beside / "outdated.py").write_text("from p2pftl.metrics import Metric\n")
    error = refusal(mixing=f'"{named}"')
    assert (error.code, error.where) == (code, f"{beside}/s.yaml:6:9")
    assert says in str(error)
    error = refusal(overrides=(f"mixing.use={named}",)) if named[-1] != ":" else error
    assert error.code == code


def test_custom_policy_missing_required_attribute_is_rejected(
    tmp_path: Path, refusal: Refusal
) -> None:
    (tmp_path / "faulty.py").write_text(FAULTY)
    error = refusal(partners="faulty:Undecided")
    assert error.code == "E126"
    assert "directed" in error.problem


def test_custom_policy_missing_abstract_method_is_rejected(
    tmp_path: Path, refusal: Refusal
) -> None:
    (tmp_path / "half.py").write_text(
        "from dataclasses import dataclass\n"
        "from p2pftl.twin.interfaces import Aggregator\n\n"
        "@dataclass(frozen=True)\nclass Half(Aggregator):\n    x: int = 1\n"
    )
    assert "Half lacks merge" in str(refusal(aggregator="half:Half"))


@pytest.mark.parametrize(
    ("section", "base", "field"),
    [
        ("data", "p2pftl.scanner.synthetic.sources.thorax:SyntheticCT", "fold"),
        ("cloud", "p2pftl.policies.cloud.fedavg:FedAvg", "every"),
        ("aggregator", "p2pftl.policies.aggregators:WeightedMean", "use"),
    ],
)
def test_custom_policy_field_clashing_with_section_key_is_rejected(
    tmp_path: Path, refusal: Refusal, section: str, base: str, field: str
) -> None:
    module, _, name = base.partition(":")
    (tmp_path / "clash.py").write_text(
        f"from dataclasses import dataclass\nfrom {module} import {name}\n\n"
        f"@dataclass(frozen=True)\nclass Own({name}):\n    {field}: int = 3\n"
    )
    error = refusal(**{section: "clash:Own"})
    assert error.code == "E126"
    assert field in error.problem.replace(",", "").split()
