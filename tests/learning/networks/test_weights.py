from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from p2pftl.core.errors import ScenarioError
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.torch_setup import prepare_torch
from tests.support.real_data import REAL_DATA

prepare_torch()
IMAGENET = REAL_DATA / "weights" / "squeezenet1_1-imagenet1k.safetensors"


def saved(
    path: Path,
    change: dict[str, torch.Tensor | None] | None = None,
    dtype: torch.dtype = torch.float32,
) -> str:
    """A weights file of the compact backbone, drawn from seed 9.

    `change` replaces or drops (None) entries.
    """
    state: dict[str, torch.Tensor | None] = dict(build_model(ModelSpec(), 7, 9).module.state_dict())
    state |= change or {}
    kept = {name: t.contiguous() for name, t in state.items() if t is not None}
    save_file({name: t.to(dtype) if t.is_floating_point() else t for name, t in kept.items()}, path)
    return str(path)


def refusal(spec: ModelSpec) -> str:
    with pytest.raises(ScenarioError) as caught:
        build_model(spec, 2, 0).to_vector()
    assert caught.value.code == "E127"
    return str(caught.value)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
def test_backbone_loads_from_weights_file_while_head_initialises_from_seed(
    tmp_path: Path, dtype: torch.dtype
) -> None:
    spec = ModelSpec(weights=saved(tmp_path / "stage-1.safetensors", dtype=dtype))
    model = build_model(spec, 2, 0)
    fresh, source = (
        build_model(ModelSpec(), 2, 0).to_vector(),
        build_model(ModelSpec(), 7, 9).to_vector(),
    )
    (body,) = model.layout.ranges(model.layout.names_in_groups(0, model.layout.depth - 2))
    assert np.array_equal(
        model.to_vector()[: body[1]], torch.from_numpy(source[: body[1]]).to(dtype).float().numpy()
    )
    assert np.array_equal(model.to_vector()[body[1] :], fresh[body[1] :])


def test_weights_file_without_head_is_accepted(tmp_path: Path) -> None:
    path = saved(tmp_path / "body.safetensors", {"head.weight": None, "head.bias": None})
    assert len(build_model(ModelSpec(weights=path), 2, 0).to_vector())


@pytest.mark.slow
def test_mismatched_weights_file_error_names_differing_keys(tmp_path: Path) -> None:
    assert "missing stem.0.weight" in refusal(
        ModelSpec(weights=saved(tmp_path / "a.safetensors", {"stem.0.weight": None}))
    )
    assert "extra stem.9.weight" in refusal(
        ModelSpec(weights=saved(tmp_path / "b.safetensors", {"stem.9.weight": torch.zeros(2)}))
    )
    wrong = refusal(
        ModelSpec(
            weights=saved(tmp_path / "c.safetensors", {"stem.0.weight": torch.zeros(16, 1, 3, 3)})
        )
    )
    assert "stem.0.weight [16, 1, 3, 3] instead of [16, 1, 5, 5]" in wrong
    assert "do not fit resnet18" in refusal(ModelSpec("resnet18", str(tmp_path / "a.safetensors")))
    integers = {"stem.0.weight": torch.zeros((16, 1, 5, 5), dtype=torch.int32)}
    assert "floating point stem.0.weight" in refusal(
        ModelSpec(weights=saved(tmp_path / "d.safetensors", {**integers}))
    )


def test_weights_file_with_nan_is_rejected(tmp_path: Path) -> None:
    broken = torch.full((16, 1, 5, 5), float("nan"))
    assert "not finite: stem.0.weight" in refusal(
        ModelSpec(weights=saved(tmp_path / "nan.safetensors", {"stem.0.weight": broken}))
    )


def test_missing_weights_file_error_suggests_similar_file_name(tmp_path: Path) -> None:
    saved(tmp_path / "stage-1.safetensors")
    assert "stage-1.safetensors?" in refusal(
        ModelSpec(weights=str(tmp_path / "stage1.safetensors"))
    )
    assert "the weights file does not exist" in refusal(
        ModelSpec(weights="nowhere/at/all.safetensors")
    )


@pytest.mark.parametrize(
    "content",
    [b"", b"\x80\x04K\x00.", b"\xff" * 64, b'\x10\x00\x00\x00\x00\x00\x00\x00{"a":{"dtype":1}}'],
)
def test_malformed_safetensors_file_is_rejected(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "odd.safetensors"
    path.write_bytes(content)
    assert "readable" in refusal(ModelSpec(weights=str(path)))


@pytest.mark.slow
def test_unknown_pretrained_weights_name_is_rejected() -> None:
    assert "IMAGENET1K_V1?" in refusal(ModelSpec("resnet18", "IMAGENET1K_V9"))
    assert "backbone compact" in refusal(ModelSpec("compact", "IMAGENET1K_V1"))


@pytest.mark.skipif(not IMAGENET.exists(), reason=f"{IMAGENET} is not here")
def test_imagenet_squeezenet_loads_from_half_precision() -> None:
    model = build_model(ModelSpec("squeezenet1_1", str(IMAGENET)), 2, 0)
    source = load_file(IMAGENET)["features.12.expand3x3.weight"].float()
    assert torch.equal(model.parameters["features.12.expand3x3.weight"].detach(), source)
    assert model.parameters["classifier.1.weight"].shape == (2, 512, 1, 1)
