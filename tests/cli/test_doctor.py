"""Test `p2pftl doctor` without a GPU, and with a stand-in that works or does not."""

import re
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from typer.testing import CliRunner

from p2pftl import __version__
from p2pftl.core import codes
from tests.support.cli.app import app
from tests.support.stand_in_gpu import NAME, NO_DRIVER, use_stand_in_gpu


def run_doctor() -> tuple[int, dict[str, str], str]:
    """Return the exit code, the text of each row by its label, and the error."""
    result = CliRunner().invoke(app, ["doctor"])
    assert all(len(line) <= 80 or "/" in line for line in result.stdout.splitlines())
    lines = re.sub(r"( \\)?\n +", " ", result.stdout).splitlines()
    return result.exit_code, {line[:14].strip(): line[14:] for line in lines}, result.stderr


def test_doctor_command_without_gpu_reports_installation_and_trains_on_cpu(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("P2PFTL_CACHE", str(tmp_path))
    for module in ("pylibjpeg", "libjpeg", "openjpeg", "rle"):
        monkeypatch.setitem(sys.modules, module, None)
    with use_stand_in_gpu(NO_DRIVER):
        code, rows, _ = run_doctor()
    assert (code, rows["p2pftl"], rows["volumes"]) == (0, __version__, "installed")
    assert rows["compressed"].endswith(
        "pip install pylibjpeg pylibjpeg-libjpeg pylibjpeg-openjpeg pylibjpeg-rle"
    )
    assert str(tmp_path) in rows["cache"]
    assert {"pretrained", "step on CPU", "step on GPU", "dev"} & rows.keys() == {
        "pretrained",
        "step on CPU",
    }


@pytest.mark.parametrize(
    ("build", "fault", "reason"),
    [
        (None, "Torch not compiled with CUDA enabled", "without CUDA"),
        ("13", NO_DRIVER, "no NVIDIA driver"),
        ("13", "No CUDA GPUs are available", "CUDA_VISIBLE_DEVICES"),
    ],
)
def test_doctor_command_explains_why_gpu_is_unavailable(
    monkeypatch: pytest.MonkeyPatch, build: str | None, fault: str, reason: str
) -> None:
    monkeypatch.setattr(torch.version, "cuda", build)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with use_stand_in_gpu(fault), monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "device_count", lambda: 0)
        assert reason in run_doctor()[1]["GPU"]


def test_doctor_command_runs_training_step_on_gpu() -> None:
    with use_stand_in_gpu() as gpu:
        code, rows, _ = run_doctor()
    assert (code, rows["GPU"]) == (0, f"{NAME}, 8.0 GiB")
    assert gpu.backward_passes
    assert rows["step on GPU"] == rows["step on CPU"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("fault", ["no kernel", "wrong gradient"])
def test_doctor_command_reports_faulty_gpu_in_one_line_error(
    monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    def convolve(*arguments: Any, convolve: Any = torch.nn.functional.conv2d) -> torch.Tensor:
        output = convolve(*arguments)
        if output.is_cuda and fault == "no kernel":
            raise RuntimeError("CUDA error: no kernel image is available")
        if output.is_cuda and output.requires_grad:
            output.register_hook(lambda gradient: gradient * 0.8)
        return output

    monkeypatch.setattr(torch.nn.functional, "conv2d", convolve)
    with use_stand_in_gpu():
        code, rows, error = run_doctor()
    assert (code, error[:4], error.count("\n")) == (2, codes.TRAINING_CHECK_FAILED, 1)
    assert ("no kernel" in rows.get("failure", "")) == (fault == "no kernel")
