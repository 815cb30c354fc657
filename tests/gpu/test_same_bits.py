"""On a real GPU, Ray, one process and a resume give the same bits."""

import pytest

from tests.support.experiments.task_cases import ADAM, BASE, CASES, PICTURES
from tests.support.runs import CliResult, run_in_new_process, run_locally, write_scenario

pytestmark = pytest.mark.gpu

# With 1,025 tokens, fused attention sums its gradient in parts, in any order.
TRANSFORMER = """
import torch
from torchvision.models import VisionTransformer

def build(classes=2):
    network = VisionTransformer(32, 1, 2, 2, 64, 64, dropout=0.1, num_classes=classes)
    torch.nn.init.normal_(network.heads.head.weight, std=0.1)
    return network

def train(network, loader, round):
    optimizer = torch.optim.Adam(network.parameters(), 0.001)
    round.keep(optimizer)
    for images, labels in loader:
        optimizer.zero_grad()
        logits = network(images.to(round.device))
        torch.nn.functional.cross_entropy(logits, labels.to(round.device)).backward()
        optimizer.step()
"""
VIT = {"model": {"use": "vit.py:build"}, "data": PICTURES}
RUNS = {
    "resnet": {"model": "resnet18", "training": ADAM | {"steps": 4, "shift": 2}},
    "bf16": {"compute": {"device": "cuda", "precision": "bf16"}},
    "transformer": VIT | {"training": ADAM | {"steps": 4}},
    "own-loop": VIT | {"training": {"function": "vit:train", "batch": 4, "steps": 4}},
    **{name: CASES[name] for name in ("head", "gossip_lda", "segmentation", "detection")},
}


@pytest.mark.parametrize("case", RUNS)
def test_ray_one_process_and_a_resume_give_the_same_models(folder, case):
    (folder / "vit.py").write_text(TRANSFORMER)
    file = write_scenario(folder, BASE | {"rounds": 4, "compute": {"device": "cuda"}}, **RUNS[case])
    whole = run_locally(file, "--no-report", out=folder / "whole")
    assert whole.code == 0, whole.err
    half = run_locally(file, "--no-report", "--set", "rounds=2", out=folder / "half").folder
    resumed = run_locally(half, "--no-report", "--resume", "--set", "rounds=4", out=half)
    assert resumed.parameters == whole.parameters != {}
    ended = run_in_new_process("run", file, "--no-report", "--out", folder / "ray")
    on_ray = CliResult(ended.returncode, ended.stdout, ended.stderr, folder / "ray")
    assert on_ray.code == 0, on_ray.err
    assert on_ray.summary["twins"]["ct-01"]["compute_device"] == "cuda"
    assert on_ray.digest == whole.digest
