"""Test `model.use` with built-in models, local Python files and installed packages."""

import json
import pickle
import re
import subprocess
import sys
from pathlib import Path

import jsonschema
import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.core.plugins.policy_files import copy_policy_files
from p2pftl.learning.config import CustomModelSpec, ModelSpec
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.parsing.yaml_text import parse_yaml
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.schema import build_json_schema
from p2pftl.scenario.serialize import dump_scenario
from tests.support.scenario.scenario_text import Refusal, Write, text

NETWORK = """
from torch import nn

def net(classes, widths=(3,)):
    width = widths[-1]
    return nn.Sequential(nn.Flatten(), nn.Linear(128 * 128, width), nn.Linear(width, classes))
"""


@pytest.fixture
def beside(tmp_path: Path) -> Path:
    (tmp_path / "my_nets.py").write_text(NETWORK)
    return tmp_path


def test_builtin_model_accepts_three_equivalent_config_forms(write: Write) -> None:
    for value in ("resnet18", "{use: resnet18}", "{backbone: resnet18}"):
        assert load_scenario(write(model=value)).model == ModelSpec("resnet18")


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("weights: DEFAULT", "stages"),
        ("weights: DEFAULT, embedding: last", "last"),
        ("weights: DEFAULT, head: true", "last"),
        ("weights: null", "last"),
    ],
)
def test_builtin_backbone_defaults_to_stages_with_imagenet_weights(
    write: Write, keys: str, expected: str
) -> None:
    file = write(model=f"{{use: resnet18, {keys}}}")
    scenario = load_scenario(file)
    assert scenario.model.embedding == expected
    file.write_text(dump_scenario(scenario))
    assert load_scenario(file).model.embedding == expected


def test_custom_model_accepts_three_equivalent_config_forms(beside: Path, write: Write) -> None:
    found = {
        load_scenario(write(model=value)).model
        for value in ("my_nets:net", "{use: 'my_nets:net'}", "{backbone: 'my_nets:net'}")
    }
    assert len(found) == 1


def test_custom_model_accepts_argument_named_backbone(beside: Path, write: Write) -> None:
    scenario = load_scenario(write(model="{use: 'my_nets:net', backbone: small}"))
    assert isinstance(scenario.model, CustomModelSpec)
    assert json.loads(scenario.model.arguments) == {"backbone": "small"}
    assert "backbone: small" in dump_scenario(scenario)


def test_saved_scenario_pins_custom_model_code_and_reloads_from_run_folder(
    beside: Path, write: Write, tmp_path: Path
) -> None:
    scenario = load_scenario(write(model="{use: 'my_nets:net', widths: [5, 2], mean: [0.4]}"))
    model = scenario.model
    assert isinstance(model, CustomModelSpec)
    assert (model.backbone, model.image_size, model.mean) == ("my_nets:net", 128, (0.4,))
    facts = compile_plan(scenario).to_plan_info()["model"]
    assert facts["backbone"] == "my_nets:net(widths=[5, 2])"
    assert facts["parameters"] == 128 * 128 * 2 + 2 + 2 * 2 + 2

    folder, content = tmp_path / "run", dump_scenario(scenario)
    folder.mkdir()
    (folder / "scenario.yaml").write_text(content)
    copy_policy_files(scenario.files, folder)
    assert dump_scenario(load_scenario(folder / "scenario.yaml")) == content
    (folder / "code" / "my_nets.py").write_text("# another one\n")
    with pytest.raises(ScenarioError, match=r"^E139 .* has changed"):
        load_scenario(folder / "scenario.yaml")


@pytest.mark.slow
def test_load_scenario_does_not_execute_custom_model_code(beside: Path, write: Write) -> None:
    (beside / "my_nets.py").write_text("raise RuntimeError('runs')\n")
    scenario = load_scenario(write(model="my_nets:net"))
    shipped = pickle.dumps(scenario.model)
    program = "import pickle, sys; print(pickle.load(sys.stdin.buffer).file.stem)"
    found = subprocess.run(
        [sys.executable, "-c", program], input=shipped, capture_output=True, check=True
    )
    assert found.stdout.decode().strip() == "my_nets"
    with pytest.raises(ScenarioError, match=r"^E139 .*RuntimeError at .*my_nets.py:1: runs"):
        compile_plan(scenario)


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        ("my_net:net", "E139 .*did you mean my_nets"),
        ("no_such_package.nets:Net", "E139 .*no package no_such_package is installed"),
        ("{use: 'os:system', command: ls}", "E139 .*no file os.py"),
        ("{use: 'os.path:exists', path: /}", "E139 .*no package os is installed"),
        ("{use: resnet81}", "E126 .*did you mean resnet18"),
        ("{use: 3}", "E126"),
        ("{use: compact, backbone: resnet18}", "E128 .*keep one of them"),
        ("{use: 'my_nets:net', weights: IMAGENET1K_V1}", "E127 .*for its own networks only"),
        ("{use: 'my_nets:net', mean: [1, 2], std: [1, 2, 3]}", "E118 .*for each channel"),
        ("{use: 'my_nets:net', std: [0]}", "E118 .*must be > 0"),
    ],
)
def test_invalid_model_section_is_rejected_at_load_time(
    beside: Path, refusal: Refusal, value: str, problem: str
) -> None:
    assert re.search(problem, str(refusal(model=value)))


def test_custom_model_with_reserved_parameter_name_is_rejected(beside: Path, write: Write) -> None:
    (beside / "my_nets.py").write_text(
        "from torch import nn\n"
        "def net(classes):\n"
        "    return nn.Sequential(nn.Flatten(), nn.Linear(128 * 128, classes))\n"
        "class Net(nn.Module):\n"
        "    def __init__(self, classes):\n"
        "        super().__init__()\n"
        "        self.outgoing = net(classes)\n"
        "    def forward(self, images):\n"
        "        return self.outgoing(images)\n"
    )
    with pytest.raises(ScenarioError, match=r"E140 .* outgoing is reserved"):
        compile_plan(load_scenario(write(model="my_nets:Net", algorithm="scaffold")))


def test_json_schema_validates_builtin_and_custom_model_sections() -> None:
    editor = jsonschema.Draft202012Validator(json.loads(json.dumps(build_json_schema())))
    for value in (
        "compact",
        "{embedding: all}",
        "facebook/dinov2-small",
        "{use: resnet50, weights: DEFAULT, size: 112}",
        "'a:Net'",
        "{use: 'torchvision.models:a', width: 3}",
        "{backbone: 'a:Net', width: 3}",
        "{use: 'a:Net', backbone: small}",
    ):
        editor.validate(parse_yaml(text(model=value), "f").value)
    for value in (
        "{adapter: 8}",
        "{backbone: compact, adapter: 8}",
        "{use: timm/resnet18.a1_in1k, depth: 3}",
        "{use: 'a:Net', std: [0]}",
    ):
        assert not editor.is_valid(parse_yaml(text(model=value), "f").value), value
