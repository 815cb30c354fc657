"""The network that docs/privacy.md recommends for few patients."""

from __future__ import annotations

import runpy
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file, save_file
from torchvision.models import squeezenet1_1

from p2pftl.learning.config import ModelSpec
from p2pftl.learning.networks.build import build_model
from p2pftl.scenario.load import load_scenario
from tests.runs import ROOT, write_scenario

SCRIPT = ROOT / "docs" / "centered_probe.py"


@pytest.mark.slow
def test_its_features_are_those_of_embedding_all_less_their_public_mean(tmp_path: Path) -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (4, 64, 64), np.uint8)
    for number, image in enumerate(pixels):
        (tmp_path / "public" / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(tmp_path / "public" / "ab"[number % 2] / f"{number}.png")
    pretrained, out = tmp_path / "in.safetensors", tmp_path / "out.safetensors"
    save_file(squeezenet1_1().state_dict(), pretrained)
    arguments = [pretrained, tmp_path / "public", out, "--size", 64]
    runpy.run_path(str(SCRIPT))["main"](list(map(str, arguments)))
    (tmp_path / SCRIPT.name).write_text(SCRIPT.read_text())
    model = {"use": "centered_probe:CenteredProbe", "weights": out.name, "layers": ["body", "head"]}
    file = write_scenario(tmp_path, model=model, data={"use": "synthetic_ct", "size": 128})
    images = torch.from_numpy(pixels)[:, None] / 255
    built_in = build_model(ModelSpec("squeezenet1_1", str(pretrained), embedding="all"), 2, 0)
    probe = build_model(load_scenario(file).model, 2, 0)
    with torch.no_grad():
        features = built_in.forward_until(images, 5)
        torch.testing.assert_close(load_file(out)["body.center"], features.mean(0))
        torch.testing.assert_close(probe.forward_until(images, 1), features - features.mean(0))
        assert not probe(images).any()
