"""Run every task on a real GPU, and compare with the CPU."""

import warnings

import numpy as np
import pytest
import torch
from safetensors.numpy import load

from p2pftl.core import codes
from p2pftl.learning import device_memory
from p2pftl.learning.math_settings import FULL_FLOAT32
from p2pftl.learning.networks.flat_module import FlatModule
from tests.support.experiments.device_runs import run_on
from tests.support.experiments.task_cases import BASE, CASES, SGD, predict, write_new_image
from tests.support.hub import save_timm_model
from tests.support.runs import run_locally, write_scenario

pytestmark = pytest.mark.gpu

# A GPU draws other dropout masks and other samples of boxes. Adam's first steps have the size of
# the learning rate even where a gradient is only rounding.
ROUGH = ("own-network", "mobilenet", "fedmd", "detection", "adam", "lora", "segmentation")


def lengthen(changes, steps=5):
    return changes | {"rounds": 3, "training": changes.get("training", SGD) | {"steps": steps}}


@pytest.mark.parametrize("case", CASES)
def test_gpu_gives_the_results_of_the_cpu(folder, monkeypatch, case):
    save_timm_model(folder / "tiny")
    monkeypatch.setattr(FlatModule, "math", FULL_FLOAT32)
    expected = run_on("cpu", folder, CASES[case])
    found = run_on("cuda", folder, CASES[case])
    image = write_new_image(folder, (BASE | CASES[case])["data"])
    on_cpu = predict(expected, image, "--device", "cpu")
    assert on_cpu
    assert predict(expected, image, "--force") == pytest.approx(on_cpu, abs=1e-3, rel=1e-3)
    assert found.models.keys() == expected.models.keys() != set()
    tolerance = 5e-2 if any(word in case for word in ROUGH) else 1e-3
    for name in filter(lambda name: "best" not in name, expected.models):
        tensors = load(found.models[name])
        for key, values in load(expected.models[name]).items():
            np.testing.assert_allclose(tensors[key], values, tolerance, tolerance, err_msg=key)


@pytest.mark.parametrize("case", CASES)
def test_data_that_stay_on_the_gpu_change_no_bit(folder, monkeypatch, case):
    save_timm_model(folder / "tiny")
    fast = run_on("cuda", folder, lengthen(CASES[case]))
    monkeypatch.setattr(device_memory, "MAX_SHARE", 0)
    plain = run_locally(folder / "device.yaml", "-q", out=folder / "plain")
    assert fast.parameters == plain.parameters != {}
    assert fast.summary["mean"] == plain.summary["mean"]


@pytest.mark.parametrize("case", ["full", "head", "balanced", "multilabel", "segmentation"])
def test_further_steps_add_no_wait_for_the_gpu(folder, case):
    def count_waits(steps):
        with warnings.catch_warnings(record=True, action="always") as caught:
            torch.cuda.set_sync_debug_mode("warn")
            try:
                run_on("cuda", folder / str(steps), lengthen(CASES[case], steps))
            finally:
                torch.cuda.set_sync_debug_mode("default")
        return sum("synchronizing CUDA operation" in str(one.message) for one in caught)

    for steps in (10, 20):
        (folder / str(steps)).mkdir()
        (folder / str(steps) / "a.npz").symlink_to(folder / "a.npz")
    assert count_waits(10) >= count_waits(20) > 0


def test_run_out_of_gpu_memory_says_so_and_leaves_the_gpu_usable(folder):
    (folder / "greedy.py").write_text(
        "import torch\n"
        "def loss(outputs, labels):\n"
        "    size = 2**45 if outputs.is_cuda else 1\n"
        "    return outputs.sum() + outputs.new_zeros(size).sum()\n"
    )
    changes = {"training": SGD | {"loss": "greedy:loss"}, "compute": {"device": "cuda"}}
    failed = run_locally(write_scenario(folder, BASE, **changes), out=folder / "failed")
    assert failed.code == 2
    assert codes.OUT_OF_MEMORY in failed.err
    run_on("cuda", folder, {})
