"""Test LoRA on pretrained, built-in and other networks."""

from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.learning.config import CustomModelSpec, ModelSpec, TrainingConfig
from p2pftl.learning.lora import Lora
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.model_file import merge_lora
from tests.support import hub
from tests.support.cases import slow
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import fit_model

# importorskip would cost every process of the suite seconds
pytestmark = pytest.mark.skipif(not find_spec("peft"), reason="needs the extra `data`")
COHORT = blobs(8)
IMAGES = torch.from_numpy(COHORT.images())


class Attention(nn.Module):
    """Has linear layers that are never called as modules, and two with tied weights."""

    def __init__(self, classes: int, twice: bool = False) -> None:
        super().__init__()
        self.first, self.a, self.b = nn.Linear(32, 8), nn.Linear(8, 8), nn.Linear(8, 8)
        self.b.weight = self.a.weight
        self.attention, self.mix = nn.MultiheadAttention(8, 2, batch_first=True), nn.Linear(8, 8)
        self.encoder = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True)
        self.head, self.twice = nn.Linear(8, classes), twice

    def forward(self, images: torch.Tensor) -> Any:
        rows = self.b(self.a(self.first(images[:, 0])))
        rows = self.encoder(rows) + self.twice * rows @ self.mix.weight
        return self.head(self.mix(self.attention(rows, rows, rows)[0]).mean(1))


def make_spec(kind: str, folder: Path) -> ModelSpec:
    if kind == "built-in":
        return ModelSpec(image_size=32)
    if kind == "own":
        return CustomModelSpec(f"{__name__}:Attention", image_size=32)
    hub.save_timm_model(folder / "m", kind)
    return hub.pin_folder(folder / "m")


@pytest.mark.parametrize("kind", ["test_resnet", slow("test_vit"), slow("built-in"), slow("own")])
def test_lora_trains_only_adapters_and_head_and_merges_into_base_weights(
    tmp_path: Path, kind: str
) -> None:
    spec, policy = make_spec(kind, tmp_path), Lora(rank=2, alpha=3)
    plain, model = build_model(spec, 2, 1), build_model(spec, 2, 1, transfer=policy)
    torch.testing.assert_close(model(IMAGES), plain(IMAGES))
    assert all("lora_" in name for name in model.layout.names[:-2])
    frozen = {name: tensor.clone() for name, tensor in model.list_constants().items()}
    start, plan = model.to_vector(), policy.plan(0, model.layout)
    training_config = TrainingConfig("adam", lr=0.02, batch=4, epochs=2)
    end = fit_model(
        model, start, COHORT, training_config, plan, policy, seed=1, twin="a", round=0
    ).vector
    before, after = model.layout.unflatten(start), model.layout.unflatten(end)
    assert not [name for name in before if (before[name] == after[name]).all()]
    assert all(map(torch.equal, frozen.values(), model.list_constants().values(), strict=True))
    merged = merge_lora(after | {name: tensor.numpy() for name, tensor in frozen.items()})
    plain.load(plain.layout.flatten(merged))
    with torch.no_grad():  # as in scoring, where torch may take a fast path
        torch.testing.assert_close(plain(IMAGES), model(IMAGES), atol=1e-4, rtol=1e-4)


def test_lora_rejects_layer_whose_weight_is_accessed_directly() -> None:
    spec = CustomModelSpec(f"{__name__}:Attention", arguments='{"twice": true}', image_size=32)
    with pytest.raises(ScenarioError, match="without calling"):
        build_model(spec, 2, 1, transfer=Lora())


def test_lora_targets_select_layers_by_name_suffix(tmp_path: Path) -> None:
    spec = make_spec("test_vit", tmp_path)
    layout = build_model(spec, 2, 1, transfer=Lora(targets=("attn.proj",))).layout
    assert {name.split(".", 3)[3] for name in layout.names[:-2]} == {
        f"attn.proj.lora_{part}.default.weight" for part in "AB"
    }
    with pytest.raises(ScenarioError) as caught:
        build_model(spec, 2, 1, transfer=Lora(targets=("qkv", "qvk")))
    assert caught.value.code == codes.OUT_OF_RANGE


@pytest.mark.slow
def test_lora_initialisation_is_deterministic_per_seed(tmp_path: Path) -> None:
    spec, transfer = make_spec("test_resnet", tmp_path), Lora()
    first, second, other = (build_model(spec, 2, k, transfer=transfer) for k in (1, 1, 2))
    assert first.to_vector().tobytes() == second.to_vector().tobytes()
    assert (first.to_vector()[:8] != other.to_vector()[:8]).all()


@pytest.mark.slow
def test_lora_dropout_is_active_after_a_frozen_layer_group() -> None:
    spec = CustomModelSpec("tests.support.textbook:build_network", image_size=16)
    model = build_model(spec, 2, 1, transfer=Lora(dropout=0.5))
    model.set_trainable(model.layout.names)
    dropouts = [part for part in model.module.modules() if isinstance(part, nn.Dropout)]
    assert [part.training for part in dropouts] == [True]
