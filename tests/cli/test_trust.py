"""A stranger's scenario, model or run folder runs no code without the user's consent."""

import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

import p2pftl
from p2pftl.core.errors import P2pftlError
from tests.support.cli.app import app
from tests.support.runs import COMMAND, write_scenario

SCENARIO: dict[str, Any] = {
    "name": "stranger",
    "seed": 1,
    "rounds": 1,
    "method": "gossip",
    "topology": {"use": "ring", "twins": 2},
    "data": {"use": "synthetic_ct", "patients": 12, "slices": 1, "size": 128},
    "training": {"steps": 1},
}
EXECUTES_TEXT = {
    "use": "torch.fx.graph_module:reduce_graph_module",
    "body": {"_code": "def forward(self, x): return x"},
    "import_block": "open('ran', 'w').close()\n",
}
NETWORK = """\
from torch import nn

def build(num_classes):
    return nn.Sequential(
        nn.Conv2d(1, 4, 8, 8), nn.ReLU(), nn.AdaptiveAvgPool2d(2), nn.Flatten(),
        nn.Linear(16, num_classes),
    )
"""
MIXING = """\
from dataclasses import dataclass
from p2pftl.policies.mixing import Uniform

@dataclass(frozen=True)
class Mine(Uniform):
    pass
"""
MARK = "open('ran', 'w').close()\n"


@pytest.fixture(autouse=True)
def _work_in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def call(*words: object) -> Result:
    return CliRunner().invoke(app, [*map(str, words)])


def assert_refused(result: Result) -> None:
    assert result.exit_code == 2, result.output
    assert "E139" in result.stderr
    assert "--trust" in result.stderr
    assert not Path("ran").exists()


@pytest.mark.parametrize(
    "command",
    [["validate"], ["plan"], ["run", "--executor=local"], ["compare", "--methods=gossip,local"]],
)
def test_scenario_alone_cannot_call_function_that_executes_text(command: list[str]) -> None:
    assert_refused(call(*command, write_scenario(Path(), SCENARIO, model=EXECUTES_TEXT)))


@pytest.mark.parametrize(
    "changes",
    [
        {"model": {"backbone": "torch:load", "f": "pickled"}},
        {"model": "torch.nn:Identity"},
        {"model": {"use": "torchvision.models:get_model", "name": "resnet18"}},
        {"model": {"use": "torchvision.models:resnet18", "more": [{"url": "https://a/b"}]}},
        {"variants": {"unused": {"model": EXECUTES_TEXT}}},
        {"source": {"scenario": "source.yaml"}},
    ],
)
def test_unknown_network_is_refused_wherever_scenario_names_it(changes: dict[str, Any]) -> None:
    write_scenario(Path(), SCENARIO, name="source", model=EXECUTES_TEXT)
    assert_refused(call("validate", write_scenario(Path(), SCENARIO, **changes)))


@pytest.mark.parametrize(
    "changes",
    [
        {"aggregator": "subprocess:Popen"},
        {"sinks": [{"use": "subprocess:Popen"}]},
        {"training": {"loss": "os:system"}},
        {"training": {"augment": "torch.hub:load"}},
    ],
)
def test_other_keys_cannot_name_installed_modules_even_with_trust(changes: dict[str, Any]) -> None:
    assert call("validate", "--trust", write_scenario(Path(), SCENARIO, **changes)).exit_code == 2


def test_known_network_is_valid_without_trust() -> None:
    model = {"use": "torchvision.models:squeezenet1_1", "dropout": 0.25}
    assert call("validate", write_scenario(Path(), SCENARIO, model=model)).exit_code == 0


def test_trust_allows_installed_function_for_one_command_only() -> None:
    file = write_scenario(Path(), SCENARIO, model=EXECUTES_TEXT)
    call("plan", file, "--trust")
    Path("ran").unlink()  # the control: with consent, the text runs
    assert_refused(call("plan", file))
    with pytest.raises(P2pftlError, match="E139"):
        p2pftl.run(file)


@pytest.fixture
def installed_network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A scenario whose network comes from a package that p2pftl does not know."""
    packages = tmp_path / "packages"
    packages.mkdir()
    (packages / "lab_networks.py").write_text(NETWORK)
    monkeypatch.syspath_prepend(packages)
    monkeypatch.setenv("PYTHONPATH", ":".join(sys.path))
    return write_scenario(Path(), SCENARIO, model="lab_networks:build")


@pytest.mark.slow
def test_run_folder_does_not_remember_trust(installed_network: Path) -> None:
    run = p2pftl.run(installed_network, out="run", trust=True, report=False, quiet=True)
    assert_refused(call("run", "--resume", run.path, "--executor=local", "--set=rounds=2"))
    assert_refused(call("export", run.path))


@pytest.mark.slow
def test_trust_reaches_processes_of_comparison(installed_network: Path) -> None:
    options = ["--methods=gossip,local", "--seeds=1", "--jobs=1", "--out=compared", "--trust"]
    assert call("compare", installed_network, *options).exit_code == 0
    assert len([*Path("compared").glob("*/*/summary.json")]) == 2


@pytest.fixture(scope="module")
def own_run(tmp_path_factory: pytest.TempPathFactory) -> p2pftl.Run:
    """A run whose network and mixing come from Python files beside its scenario."""
    folder = tmp_path_factory.mktemp("own")
    (folder / "net.py").write_text(NETWORK)
    (folder / "mix.py").write_text(MIXING)
    file = write_scenario(
        folder, SCENARIO, model="net:build", mixing="mix:Mine", device={"history": 2}
    )
    return p2pftl.run(file, out=folder / "run", report=False, quiet=True)


def plant_code(run: p2pftl.Run, stem: str) -> Path:
    """Copy a run, and add code to one of its Python files, as a stranger can."""
    copy = Path(shutil.copytree(run.path, "received"))
    file = copy / "code" / f"{stem}.py"
    file.write_text(MARK + file.read_text())
    scenario = copy / "scenario.yaml"
    scenario.write_text(re.sub(r"@sha256:\w+", "", scenario.read_text()))
    return copy


@pytest.mark.parametrize(
    "command",
    [
        "predict {model} .",
        "evaluate {model} {run}",
        "what-if {model} {run}",
        "export {run}",
        "report {run} --images",
    ],
)
def test_python_file_of_model_needs_trust(own_run: p2pftl.Run, command: str) -> None:
    model = own_run.path / "models/ct-01.safetensors"
    assert_refused(call(*(word.format(model=model, run=own_run.path) for word in command.split())))


def test_model_with_python_file_loads_with_trust_or_from_result_of_run(own_run: p2pftl.Run) -> None:
    opened = p2pftl.open(own_run.path)
    with pytest.raises(P2pftlError, match="E139"):
        opened.twin("ct-01")
    assert opened.twin("ct-01", trust=True).card == own_run.twin("ct-01").card


@pytest.mark.slow
def test_python_file_of_finished_run_needs_trust(own_run: p2pftl.Run) -> None:
    received = plant_code(own_run, "mix")
    assert_refused(call("audit", received, "--shadows=0"))
    with pytest.raises(P2pftlError, match="E139"):
        own_run.twin("ct-01").what_if(received)
    assert call("twin", "show", received, "ct-01").exit_code == 0
    assert call("report", received).exit_code == 0
    assert not Path("ran").exists()
    call("audit", received, "--shadows=0", "--trust")
    assert Path("ran").exists()


@pytest.mark.slow
@pytest.mark.ray
def test_run_imports_no_unnamed_file_of_working_folder() -> None:
    for module in ("json", "msgpack", "psutil", "yaml", "torch"):
        Path(f"{module}.py").write_text(MARK)
    file = write_scenario(Path(), SCENARIO)
    subprocess.run([*COMMAND, "run", file, "--workers=1", "--no-report"], check=True)
    assert not Path("ran").exists()
