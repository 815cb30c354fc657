"""The user's functions keep the user's precision settings, and p2pftl's loop has its own."""

from functools import partial

import pytest
import torch
from torch import nn

import p2pftl
from p2pftl.core.utils.workers import call_by_name, open_process
from p2pftl.learning.math_settings import FULL_FLOAT32, PYTORCH_DEFAULTS, MathSettings, use_math
from tests.support.cases import slow
from tests.support.experiments.device_runs import write_case_files
from tests.support.experiments.task_cases import BASE, CASES
from tests.support.runs import run_locally, write_scenario


@pytest.fixture(autouse=True)
def restore_settings():
    before = MathSettings.read()
    yield
    torch.backends.fp32_precision = "none"
    before.apply()


def use_old_interface():
    torch.set_float32_matmul_precision("high")
    torch.backends.cudnn.allow_tf32 = False
    torch.backends.cudnn.benchmark = True


def use_new_interface():
    torch.backends.cuda.matmul.fp32_precision = "tf32"
    torch.backends.cudnn.conv.fp32_precision = "ieee"


def use_general_setting():
    torch.backends.fp32_precision = "tf32"


def read_flags():
    backends = torch.backends
    return backends.cuda.matmul.allow_tf32, backends.cudnn.allow_tf32, backends.cudnn.benchmark


@pytest.mark.parametrize("change", [use_old_interface, use_new_interface, use_general_setting])
@pytest.mark.parametrize("settings", [PYTORCH_DEFAULTS, FULL_FLOAT32], ids=["default", "full"])
def test_both_interfaces_agree_within_a_block_and_are_restored(change, settings):
    change()
    before = MathSettings.read()
    with use_math(settings):
        assert read_flags() == (False, settings.cudnn_tf32, False)
    assert MathSettings.read() == before != settings


def make_reporting_loop():
    def train(network, loader, round):
        backends = torch.backends
        flags = backends.cuda.matmul.allow_tf32, backends.cudnn.allow_tf32, backends.cudnn.benchmark
        return dict(zip(["matmul", "cudnn", "benchmark"], map(float, flags), strict=True))

    return train


@pytest.mark.parametrize(
    "executor", ["local", pytest.param("ray", marks=[pytest.mark.slow, pytest.mark.ray])]
)
def test_own_loop_has_the_callers_settings(tmp_path, executor):
    use_old_interface()
    inputs = torch.randn(40, 4)
    data = {"a": (inputs, (inputs.sum(1) > 0).long()), "b": (-inputs, (inputs.sum(1) < 0).long())}
    settings = {"rounds": 1, "executor": executor, "report": False, "out": tmp_path / "run"}
    run = p2pftl.run(model=nn.Linear(4, 2), data=data, train=make_reporting_loop(), **settings)
    seen = run.summary["twins"]["a"]["train"]
    assert [seen["matmul"], seen["cudnn"], seen["benchmark"]] == [1, 0, 1]
    assert read_flags() == (True, False, True)


@pytest.mark.slow
def test_worker_of_a_comparison_adopts_the_callers_settings(tmp_path):
    use_old_interface()
    settings = MathSettings.read()
    arguments = ("p2pftl.cli.worker:run_command", ["--version"], tmp_path / "log", settings)
    with open_process() as call:
        assert call(partial(call_by_name, *arguments)) == 0
        assert call(MathSettings.read) == settings != PYTORCH_DEFAULTS


@pytest.mark.parametrize(
    ("case", "has_tf32"), [("full", True), slow("gossip_lda", False), slow("dp-sgd", False)]
)
def test_built_in_loop_has_its_own_precision(tmp_path, monkeypatch, case, has_tf32):
    seen = set()
    forward = nn.Conv2d.forward

    def note_flags(layer, images):
        if len(images) != 2:  # a trial of the network, or a probe of a saved model
            seen.add(read_flags())
        return forward(layer, images)

    monkeypatch.setattr(nn.Conv2d, "forward", note_flags)
    use_old_interface()
    file = write_scenario(write_case_files(tmp_path), BASE, **CASES[case])
    assert run_locally(file, "--no-report", out=tmp_path / "run").code == 0
    assert (False, has_tf32, False) in seen
    assert has_tf32 or (False, True, False) not in seen
