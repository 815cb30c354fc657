"""Pretrained models for tests: real ones from the hub, and tiny ones that are made here."""

import json
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core.errors import P2pftlError
from p2pftl.learning.config import PretrainedSpec
from p2pftl.learning.networks.pretrained.hub import pin_model

SIDE = 32
MEAN, STD = (0.3, 0.4, 0.5), (0.2, 0.25, 0.3)


def require_hub_model(name: str) -> PretrainedSpec:
    """Return the pinned model, downloaded if need be; skip the test if it cannot be had."""
    try:
        return pin_model(PretrainedSpec(backbone=name))  # type: ignore[return-value]
    except P2pftlError as error:
        pytest.skip(f"needs {name} from the Hugging Face Hub: {error.problem}")


def save_timm_model(folder: Path, architecture: str = "test_resnet", **config: Any) -> Any:
    """Write a random model of timm as the hub holds one, and return it."""
    timm = pytest.importorskip("timm")
    import torch
    from safetensors.torch import save_model

    arguments = {"img_size": SIDE} if "vit" in architecture else {}
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = timm.create_model(architecture, num_classes=7, **arguments)
        for name, tensor in model.state_dict().items():  # a new residual block adds nothing
            if tensor.is_floating_point() and tensor.dim() == 1 and "var" not in name:
                tensor.add_(0.3 * torch.randn_like(tensor))
    preset = {"input_size": [3, SIDE, SIDE], "fixed_input_size": bool(arguments)}
    values = {"architecture": architecture, "pretrained_cfg": preset | {"mean": MEAN, "std": STD}}
    folder.mkdir(parents=True)
    (folder / "config.json").write_text(json.dumps(values | config))
    save_model(model, str(folder / "model.safetensors"))
    return model.eval()


def save_transformers_model(folder: Path) -> Any:
    """Write a tiny, random DINOv2 with `save_pretrained`, and return it."""
    transformers = pytest.importorskip("transformers")
    import torch

    sizes = {"hidden_size": 16, "num_attention_heads": 2, "num_hidden_layers": 8, "patch_size": 8}
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = transformers.Dinov2Model(transformers.Dinov2Config(image_size=64, **sizes))
    model.save_pretrained(folder)
    preset = {"crop_size": {"height": SIDE, "width": SIDE}, "size": {"shortest_edge": 40}}
    preset |= {"image_mean": MEAN, "image_std": STD}
    (folder / "preprocessor_config.json").write_text(json.dumps(preset))
    return model.eval()


def pin_folder(folder: Path, **settings: Any) -> PretrainedSpec:
    """Return the pinned model in a folder, for images of its own size."""
    files = {"weights": folder / "model.safetensors", "config_file": folder / "config.json"}
    settings = {key: str(path) for key, path in files.items()} | {"image_size": SIDE} | settings
    return pin_model(PretrainedSpec(backbone="local/tiny", **settings))  # type: ignore[return-value]
