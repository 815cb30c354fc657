"""The code that a scenario file names runs where it lies, and has one identity."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from torch import nn
from torch.utils.data import TensorDataset

import p2pftl
from p2pftl.core.plugins.fingerprints import compute_fingerprint
from p2pftl.core.plugins.policy_files import find_user_function, ignore_origins
from p2pftl.errors import P2pftlError
from p2pftl.experiments.runner.code_identity import list_changed_modules
from tests.support.cases import slow

PROJECT = """
import os
from pathlib import Path
import numpy, torch
import project_losses

def build():
    inputs = numpy.loadtxt(Path(__file__).parent / "rows.txt", dtype="float32")
    return inputs, (inputs.sum(1) > 0).astype("int64")

def network():
    return torch.nn.Linear(4, 2)

def train(network, loader, round):
    if round.number == 2 and "PROJECT_FAULT" in os.environ:
        raise TypeError("Could not convert " + os.environ["PROJECT_FAULT"])
    optimizer = torch.optim.SGD(network.parameters(), 0.3)
    for inputs, labels in loader:
        optimizer.zero_grad()
        project_losses.loss(network(inputs), labels).backward()
        optimizer.step()
"""
LOSSES = "import torch\ndef loss(outputs, labels):\n    return {}\n"
CROSS_ENTROPY = "torch.nn.functional.cross_entropy(outputs, labels)"
SCENARIO = {
    "seed": 1,
    "rounds": 3,
    "topology": {"use": "ring", "twins": 2},
    "data": {"use": "dataset", "build": "project:build"},
    "model": "project:network",
    "training": {"function": "project:train"},
}
PATIENT = "xtestperson"


@pytest.fixture(autouse=True)
def forget_project(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield
    for name in [name for name in sys.modules if name.startswith("project_")]:
        del sys.modules[name]


def write_project(folder: Path, rows: int = 80) -> Path:
    folder.mkdir()
    (folder / "project.py").write_text(PROJECT)
    (folder / "project_losses.py").write_text(LOSSES.format(CROSS_ENTROPY))
    values = torch.randn(rows, 4, generator=torch.Generator().manual_seed(0)).tolist()
    (folder / "rows.txt").write_text("\n".join(" ".join(map(str, row)) for row in values))
    (folder / "scenario.yaml").write_text(yaml.safe_dump(SCENARIO))
    return folder / "scenario.yaml"


def run_command(folder: Path, *words: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "p2pftl", *map(str, words)]
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": "1"}
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False
    )


def fail_in_second_round(file: Path, out: Path, monkeypatch: pytest.MonkeyPatch) -> P2pftlError:
    monkeypatch.setenv("PROJECT_FAULT", PATIENT)
    with pytest.raises(P2pftlError, match="E140") as caught:
        p2pftl.run(file, out=out, quiet=True)
    monkeypatch.delenv("PROJECT_FAULT")
    return caught.value


def list_files_with_patient(folder: Path) -> list[Path]:
    files = (file for file in folder.rglob("*") if file.is_file())
    return [file for file in files if PATIENT.encode() in file.read_bytes()]


@pytest.mark.slow
def test_exception_text_reaches_no_file_and_the_printed_command_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_project(tmp_path / "project")
    error = fail_in_second_round(file, tmp_path / "run", monkeypatch)
    assert "TypeError at project.py:" in error.problem
    assert PATIENT not in str(error)
    assert (tmp_path / "run" / "report.html").is_file()
    assert list_files_with_patient(tmp_path / "run") == []
    assert "new run" in error.fix
    printed = re.search(r"continue with: p2pftl run --resume (\S+)$", error.fix)
    assert printed is not None
    resumed = p2pftl.run(printed[1], quiet=True, report=False)
    whole = p2pftl.run(file, out=tmp_path / "whole", quiet=True, report=False)
    assert resumed.summary["digest"] == whole.summary["digest"]


@pytest.mark.slow
def test_text_of_an_exception_while_a_network_is_built_stays_out_of_the_log(tmp_path: Path) -> None:
    file = write_project(tmp_path / "project")
    failing = PROJECT.replace("return torch.nn.Linear(4, 2)", "float('XTESTPERSON'.lower())")
    file.with_name("project.py").write_text(failing)
    out = tmp_path / "out"
    with pytest.raises(P2pftlError, match=PATIENT):  # the terminal may show it
        p2pftl.run(file, out=out / "run", quiet=True)
    with pytest.raises(P2pftlError, match=r"ValueError at project\.py"):
        p2pftl.compare(file, methods=["gossip", "local"], seeds=1, out=out / "compare", quiet=True)
    assert list_files_with_patient(out) == []


@pytest.mark.slow
def test_changed_helper_module_blocks_a_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_project(tmp_path / "project")
    fail_in_second_round(file, tmp_path / "run", monkeypatch)
    file.with_name("project_losses.py").write_text(LOSSES.format(f"2 * {CROSS_ENTROPY}"))
    ended = run_command(tmp_path, "run", "--resume", "run", "--executor=local")
    assert ended.returncode == 2
    assert re.search(r"E503 .*project_losses\.py", ended.stderr)


@pytest.mark.slow
def test_resume_in_a_new_process_on_ray_finds_the_project_and_its_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_project(tmp_path / "project")
    fail_in_second_round(file, tmp_path / "run", monkeypatch)
    ended = run_command(tmp_path, "run", "--resume", "run", "--no-report")
    assert ended.returncode == 0, ended.stderr


@pytest.mark.slow
def test_comparison_repeats_its_runs_after_a_helper_module_has_changed(tmp_path: Path) -> None:
    file = write_project(tmp_path / "project")

    def compare() -> str:
        words = "--methods=gossip,local", "--seeds=1", "--out=out"
        ended = run_command(tmp_path, "compare", file, *words)
        assert ended.returncode == 0, ended.stderr
        return str(p2pftl.open(tmp_path / "out/gossip/seed-1").summary["digest"])

    before = compare()
    file.with_name("project_losses.py").write_text(LOSSES.format(f"2 * {CROSS_ENTROPY}"))
    assert compare() != before


def test_equal_projects_in_two_folders_read_their_own_data(tmp_path: Path) -> None:
    for rows in (60, 90):
        folder = write_project(tmp_path / str(rows), rows).parent
        inputs, _ = find_user_function("project:build", folder).import_function()()
        assert len(inputs) == rows
        del sys.modules["project_losses"]


def test_second_project_with_a_module_of_the_same_name_is_refused(tmp_path: Path) -> None:
    first, second = (write_project(tmp_path / name).parent for name in "ab")
    find_user_function("project:train", first).import_function()
    with pytest.raises(P2pftlError, match=r"E139 .*project_losses\.py"):
        find_user_function("project:train", second).import_function()


def test_copy_of_a_project_with_its_run_is_checked_against_its_own_modules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = write_project(tmp_path / "project").parent
    fail_in_second_round(folder / "scenario.yaml", folder / "run", monkeypatch)
    copied = shutil.copytree(folder, tmp_path / "copy")
    (copied / "project_losses.py").write_text(LOSSES.format("0"))
    assert list_changed_modules(folder / "run") == []
    assert list_changed_modules(copied / "run") == ["project_losses.py"]
    assert find_user_function("project:train", copied / "run").file.origin.startswith(str(copied))


@pytest.mark.slow
def test_variable_that_differs_between_processes_blocks_a_resume_but_no_comparison(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_project(tmp_path / "project")
    code = PROJECT.replace("    optimizer =", "    print(PROCESS)\n    optimizer =")
    file.with_name("project.py").write_text(f"{code}PROCESS = os.getpid()")
    words = "compare", file, "--methods=gossip,local", "--seeds=1"
    assert run_command(tmp_path, *words, "--out=compared").returncode == 0
    fail_in_second_round(file, tmp_path / "run", monkeypatch)
    resume = "run", "--resume", "run", "--executor=local", "--no-report"
    advice = re.search(
        r"E503 .*project:train.* delete (\S+)", run_command(tmp_path, *resume).stderr
    )
    assert advice is not None
    (tmp_path / "run" / advice[1]).unlink()
    assert run_command(tmp_path, *resume).returncode == 0
    monkeypatch.setenv("PROJECT_FAULT", PATIENT)
    monkeypatch.setenv("P2PFTL_DEBUG", "1")
    assert run_command(tmp_path, *words, "--out=failed").returncode == 2
    assert list_files_with_patient(tmp_path / "failed") == []


def test_file_at_a_live_site_cannot_import_its_neighbours(tmp_path: Path) -> None:
    folder = write_project(tmp_path / "project").parent
    with ignore_origins():
        function = find_user_function("project:train", folder)
    with pytest.raises(P2pftlError, match="E139"):
        function.import_function()


def test_fingerprint_covers_a_module_that_the_function_imports_itself(tmp_path: Path) -> None:
    def train() -> object:
        import project_late

        return project_late

    sys.path.append(str(tmp_path))
    fingerprints = set()
    for rate in (0.1, 0.2, 0.1):
        (tmp_path / "project_late.py").write_text(f"RATE = {rate}")
        fingerprints.add(compute_fingerprint(train))
    assert len(fingerprints) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        {"method": "fedavg"},
        slow({"method": "gossip", "topology": {"use": "ring"}, "name": "mine"}),
        slow({"variants": {"slow": {"links": {"latency": 1}}}, "variant": "slow"}),
    ],
)
def test_run_from_python_resumes_with_the_very_same_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keys: dict[str, Any]
) -> None:
    def train(network: nn.Module, loader: Any, round: Any) -> None:
        if round.number == 2 and "PROJECT_FAULT" in os.environ:
            raise OSError

    inputs = torch.randn(90, 4, generator=torch.Generator().manual_seed(0))
    parts = [TensorDataset(part, (part.sum(1) > 0).long()) for part in inputs.split(30)]
    out = tmp_path / "run"
    call = {"model": nn.Linear(4, 2), "data": dict(zip("abc", parts, strict=True)), "train": train}
    call |= {"rounds": 3, "out": out, "quiet": True, "report": False, **keys}
    monkeypatch.setenv("PROJECT_FAULT", "")
    with pytest.raises(P2pftlError, match="E140"):
        p2pftl.run(**call)
    monkeypatch.delenv("PROJECT_FAULT")
    assert p2pftl.run(out, **call).summary["status"] == "done"


@pytest.mark.slow
def test_loading_a_model_warns_if_a_module_of_its_network_has_changed(tmp_path: Path) -> None:
    file = write_project(tmp_path / "project")
    layers = file.with_name("project_layers.py")
    layers.write_text("import torch\ndef build(): return torch.nn.Linear(4, 2)")
    code = PROJECT.replace("torch.nn.Linear(4, 2)", "project_layers.build()")
    code += "import project_layers\ndef evaluate(network, loader): return {'one': 1}"
    file.with_name("project.py").write_text(code)
    task = {"use": "custom", "evaluate": "project:evaluate", "monitor": {"one": "max"}}
    p2pftl.run(file, task=task, out=tmp_path / "run", quiet=True, report=False)
    script = "import p2pftl; p2pftl.open('run').twin('ct-01', trust=True).model()"

    def load() -> str:
        command = [sys.executable, "-B", "-c", script]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
        return ended.stdout + ended.stderr

    assert "has changed" not in load()
    layers.write_text("import torch\ndef build(): return torch.nn.Linear(4, 2).eval()")
    assert "has changed" in load()
