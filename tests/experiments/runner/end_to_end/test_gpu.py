"""Run every task on a GPU, or on a stand-in for one, and compare with the CPU."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import nibabel
import numpy as np
import pytest
import torch
from PIL import Image
from pydicom.data import get_testdata_file
from safetensors.numpy import load
from typer.testing import CliRunner

from p2pftl.cli.main import app
from p2pftl.core import codes
from p2pftl.learning.config import Compute
from p2pftl.learning.networks.precision import choose_precision
from p2pftl.simulation.worker import convert_error
from tests.support.hub import save_timm_model
from tests.support.learning.shapes import stripes
from tests.support.runs import Ran, here, keep_fast, write_scenario
from tests.support.stand_in_gpu import use_gpu, use_stand_in_gpu

NETWORK = """
from torch import nn

def build(classes=2):
    return nn.Sequential(
        nn.Conv2d(1, 4, 3, 2), nn.BatchNorm2d(4), nn.ReLU(), nn.Conv2d(4, 4, 3, 2), nn.ReLU(),
        nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Dropout(0.2), nn.Linear(4, classes),
    )
"""
PICTURES = {"use": "npz", "path": "a.npz", "size": 32}
DOMAINS = {
    "use": "domains",
    "size": 32,
    "test": 0.3,
    "domains": {"ct-01": PICTURES, "ct-02": PICTURES | {"path": "b.npz"}},
}
SLICES = {"use": "synthetic_slices", "patients": 10, "slices": 8, "size": 32}
VOLUMES = SLICES | {"use": "synthetic_volumes"}
SGD = {"lr": 0.01, "batch": 4, "steps": 2}
ADAM = SGD | {"optimizer": "adam", "lr": 0.001, "reset_optimizer": False}
BASE = {
    "name": "device",
    "seed": 1,
    "rounds": 2,
    "topology": {"use": "complete", "twins": 2},
    "data": PICTURES,
    "training": SGD,
}
OWN = {"model": {"use": "network.py:build"}}
PRIVATE = {"privacy": {"epsilon": 8}}
MULTILABEL = {"task": "multilabel", "data": SLICES | {"contoured": 0.6}}
SEGMENTATION = {"task": {"use": "segmentation", "patch": [32, 32]}, "data": VOLUMES}
CASES: dict[str, dict[str, Any]] = {
    "full": {},
    "head": {"transfer": "head"},
    "head-of-all-depths": {"transfer": "head", "model": {"embedding": "all"}},
    "centre-crop": {"model": {"crop": 0.5}},
    "head-uncached": {"transfer": "head", "feature_cache": {"memory": 0}},
    "pretrained-head": {"model": "./tiny", "transfer": "head"},
    "pretrained-lora": {"model": "./tiny", "transfer": "lora", "training": ADAM},
    "pretrained-windows": MULTILABEL
    | {"model": {"use": "./tiny", "windows": ["lung", "brain", "bone"]}, "transfer": "last_blocks"},
    "fedprox": {"transfer": "fedprox"},
    "mobilenet": {"model": "mobilenet_v3_small", "transfer": "fedbn"},
    "adam": {"training": ADAM},
    "balanced": {"training": SGD | {"loss": "balanced", "flip": True}},
    "own-prior": {"training": SGD | {"loss": "balanced", "own_prior": True}},
    "own-network": OWN,
    "own-network-head": OWN | {"transfer": "head"},
    "dp-sgd": PRIVATE,
    "dp-sgd-head": PRIVATE | {"transfer": "head"},
    "dp-sgd-own-network": PRIVATE | OWN,
    **{name: {"knowledge": name} for name in ("mutual", "distil", "scaffold")},
    "lda": {"knowledge": "lda", "transfer": "head"},
    "gossip_lda": {"method": "gossip_lda"},
    "gossip_exact": {"method": "gossip_exact"},
    "multilabel": MULTILABEL,
    "multilabel-head": MULTILABEL | {"transfer": "head"},
    "multilabel-dp-sgd": MULTILABEL | PRIVATE,
    "regression": {"task": "regression", "data": SLICES | {"targets": ["affected_lung"]}},
    "segmentation": SEGMENTATION | {"training": ADAM},
    "segmentation-3d": SEGMENTATION
    | {"task": {"use": "segmentation", "dimensions": 3, "patch": [8, 32, 32]}},
    "segmentation-mutual": SEGMENTATION | {"knowledge": "mutual"},
    "segmentation-dp-sgd": SEGMENTATION | PRIVATE,
    "detection": {
        "task": {"use": "detection", "channels": 8, "hidden": 16},
        "data": {"use": "synthetic_boxes", "patients": 10, "slices": 1, "size": 64},
        "evaluate": {"threshold": 0.01},
    },
    "masked_images": {"task": "masked_images", "data": DOMAINS},
    "universal": {"task": "universal", "data": DOMAINS, "method": "universal"},
    "pretrained-levels": {"model": {"use": "./tiny", "levels": 3}, "method": "universal"},
}


@pytest.fixture
def folder(tmp_path: Path, synthetic_cache: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with the files that the cases name."""
    monkeypatch.setenv("P2PFTL_CACHE", str(synthetic_cache))
    for seed, name in enumerate("ab"):
        images = stripes(40, 2, size=32, seed=seed)
        np.savez(tmp_path / f"{name}.npz", train_images=images.pixels, train_labels=images.labels)
    (tmp_path / "network.py").write_text(NETWORK)
    return tmp_path


def run_on(device: str, folder: Path, changes: dict[str, Any]) -> Ran:
    file = write_scenario(folder, BASE, **changes, compute={"device": device})
    ran = here(file, "-q", out=folder / device)
    assert ran.code == 0, ran.out + ran.err
    assert ran.summary["twins"]["ct-01"]["compute_device"] == device
    return ran


def predict(ran: Ran, images: Path, *options: str) -> list[float]:
    """Return all numbers of the table that `p2pftl predict` writes."""
    model, table = ran.folder / "models" / "ct-01.safetensors", ran.folder / "table.csv"
    result = CliRunner().invoke(
        app, ["predict", str(model), str(images), "--out", str(table), *options]
    )
    assert result.exit_code == 0, result.output
    cells = re.split(r"[,\n]", table.read_text())
    return [float(cell) for cell in cells if re.fullmatch(r"-?\d+(\.\d+)?(e-?\d+)?", cell)]


def write_new_image(folder: Path, data: dict[str, Any]) -> Path:
    """Return a file of the kind that a model of these data takes."""
    if data["use"] in ("synthetic_slices", "synthetic_boxes"):
        return Path(get_testdata_file("CT_small.dcm"))
    pixels = stripes(8, 2, size=32, seed=9).pixels
    if data["use"] == "synthetic_volumes":
        volume = nibabel.Nifti1Image(pixels.T.astype(np.int16) * 5 - 1000, np.diag([9, 9, 9, 1]))
        nibabel.save(volume, folder / "new.nii.gz")
        return folder / "new.nii.gz"
    Image.fromarray(pixels[0]).save(folder / "new.png")
    return folder / "new.png"


@pytest.mark.parametrize("case", keep_fast(CASES, "own-network"))
def test_run_on_simulated_gpu_matches_cpu_results(folder: Path, case: str) -> None:
    if case.startswith("pretrained"):
        save_timm_model(folder / "tiny")
    expected = run_on("cpu", folder, CASES[case])
    image = write_new_image(folder, (BASE | CASES[case])["data"])
    # A real GPU rounds differently, and draws other dropout masks. The stand-in does neither.
    slack = 1e4 if torch.cuda.is_available() else 1
    with use_gpu() as gpu:
        found = run_on("cuda", folder, CASES[case])
        gpu.convolutions = 0
        on_cpu = predict(expected, image, "--device", "cpu")
        assert gpu.convolutions == 0
        on_gpu = predict(expected, image, "--force")
        assert gpu.convolutions > 0
        trained_on_gpu = predict(found, image)
    assert on_gpu
    assert on_gpu == pytest.approx(on_cpu, abs=1e-4)
    assert trained_on_gpu == pytest.approx(on_cpu, abs=1e-4 * slack)
    assert gpu.backward_passes or case in ("lda", "gossip_lda")
    assert found.models.keys() == expected.models.keys() != set()
    for name, file in expected.models.items():
        tensors = load(found.models[name])
        for key, values in load(file).items():
            np.testing.assert_allclose(
                tensors[key], values, atol=1e-6 * slack, err_msg=f"{name} {key}"
            )
    assert found.summary["mean"] == pytest.approx(expected.summary["mean"], abs=1e-5 * slack)


def test_evaluate_uses_requested_device(folder: Path) -> None:
    run = run_on("cpu", folder, {}).folder
    command = ["evaluate", f"{run}/models/ct-01.safetensors", str(run), f"--out={folder}/report"]
    with use_gpu() as gpu:
        for device in ("cpu", "cuda"):
            result = CliRunner().invoke(app, [*command, "--force", f"--device={device}"])
            assert result.exit_code == 0, result.output
            assert (gpu.convolutions > 0) == (device == "cuda")


def test_auto_precision_on_gpu_ignores_cpu_instructions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"avx512_bf16": True})
    with use_gpu():
        for device, precision in (("auto", "fp32"), ("cpu", "bf16")):
            compute = Compute(precision="auto", device=device)
            assert choose_precision(compute, "compact") == precision


@pytest.mark.slow
def test_gpu_run_can_be_resumed_and_audited(folder: Path) -> None:
    expected = run_on("cpu", folder, {"training": ADAM, "rounds": 3})
    with use_stand_in_gpu():
        out = run_on("cuda", folder, {"training": ADAM}).folder
        found = here(out, "--resume", "--set", "rounds=3", out=out)
        audit = CliRunner().invoke(app, ["audit", str(out), "--shadows", "4"])
    assert (found.code, audit.exit_code) == (0, 0), found.err + audit.output
    assert found.summary["mean"] == pytest.approx(expected.summary["mean"], abs=1e-5)


@pytest.mark.slow
def test_nondeterministic_gpu_layer_trains_with_warning(folder: Path) -> None:
    (folder / "network.py").write_text(NETWORK.replace("AdaptiveAvgPool2d", "AdaptiveMaxPool2d"))
    with use_stand_in_gpu(), pytest.warns(UserWarning, match="deterministic"):
        run_on("cuda", folder, OWN)


def test_gpu_out_of_memory_gives_actionable_error(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_out_of_memory(*_: object) -> None:
        raise torch.OutOfMemoryError

    monkeypatch.setattr(torch.Tensor, "backward", run_out_of_memory)
    result = here(write_scenario(folder, BASE), "-q", out=folder / "run")
    assert result.code == 2
    assert codes.GPU_OUT_OF_MEMORY in result.err
    assert convert_error("ct-01", torch.OutOfMemoryError()).code == codes.GPU_OUT_OF_MEMORY
