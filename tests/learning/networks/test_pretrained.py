"""Test backbones of timm, transformers and torchvision against the libraries themselves."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torchvision
from safetensors.torch import load_file, save_file
from torch import Tensor

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import PretrainedSpec
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.networks.pretrained.blocks import has_channels_last, is_channels_first
from p2pftl.learning.networks.pretrained.hub import pin_model
from p2pftl.learning.transfer import Full, Head, LastBlocks
from tests.support import hub
from tests.support.cases import keep_fast

IMAGES = torch.rand(3, 1, hub.SIDE, hub.SIDE, generator=torch.Generator().manual_seed(0))


def normalise(images: Tensor, mean: Any = hub.MEAN, std: Any = hub.STD) -> Tensor:
    return torchvision.transforms.functional.normalize(images.expand(-1, 3, -1, -1), mean, std)


def scale(features: Tensor) -> Tensor:
    return features / features.square().mean(1, keepdim=True).sqrt()


@torch.no_grad()
def embed(spec: PretrainedSpec, images: Tensor = IMAGES) -> Tensor:
    model = build_model(spec, 2, 0)
    return model.forward_until(images, model.layout.depth - 1)


def assert_close(found: Tensor, expected: Tensor) -> None:
    torch.testing.assert_close(found, expected.detach(), atol=2e-3, rtol=1e-3)


def refusal(spec: PretrainedSpec) -> ScenarioError:
    with pytest.raises(ScenarioError) as caught:
        build_model(spec, 2, 0)
    return caught.value


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "architecture",
    keep_fast(["test_resnet", "test_vit", "caformer_s18"], "test_resnet", "test_vit"),
)
def test_last_layer_embedding_matches_timm(tmp_path: Path, architecture: str) -> None:
    plain = hub.save_timm_model(tmp_path / "m", architecture)
    expected = plain.forward_head(plain.forward_features(normalise(IMAGES)), pre_logits=True)
    assert_close(embed(hub.pin_folder(tmp_path / "m", embedding="last")), scale(expected))


@pytest.mark.slow
def test_embedding_with_fewer_levels_is_prefix_of_full_embedding(tmp_path: Path) -> None:
    hub.save_timm_model(tmp_path / "m")
    spec = hub.pin_folder(tmp_path / "m")
    whole, first = embed(spec), embed(replace(spec, levels=2))
    assert 0 < first.shape[1] < whole.shape[1]
    assert_close(first, whole[:, : first.shape[1]])
    assert refusal(replace(spec, levels=99)).where == "model.levels"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("architecture", ["test_resnet", "test_vit", "test_efficientnet"])
def test_last_blocks_of_truncated_backbone_train_from_cached_features(
    tmp_path: Path, architecture: str
) -> None:
    hub.save_timm_model(tmp_path / "m", architecture)
    model = build_model(hub.pin_folder(tmp_path / "m", levels=3), 2, 0, transfer=LastBlocks(2))
    depth = model.layout.depth - 3
    assert model.round_to_layer_boundary(depth) == depth > 0
    features = model.forward_until(IMAGES, depth)
    torch.testing.assert_close(model.forward_from(features, depth), model(IMAGES))
    model.set_trainable(model.layout.names)
    model.forward_from(features, depth).square().sum().backward()
    assert all(one.grad.any() for one in model.parameters.values() if one.dim() > 1)  # type: ignore[union-attr]


def pool_three_ways(features: Tensor, first_cell: float) -> list[Tensor]:
    """Return the scaled mean, standard deviation and centre mean of features [B, C, H, H]."""
    side = features.shape[2]
    bell = torch.exp(-0.5 * (16 * (first_cell + torch.arange(side) / side - 0.5)) ** 2)
    bell /= bell.sum()
    parts = features.mean((2, 3)), features.std((2, 3), correction=0), features @ bell @ bell
    return [scale(part) for part in parts]


def test_default_resnet_embedding_pools_four_stages_three_ways(tmp_path: Path) -> None:
    plain = hub.save_timm_model(tmp_path / "m")
    stem, *stages = plain.forward_intermediates(normalise(IMAGES), intermediates_only=True)
    maps = (plain.maxpool(stem), *stages[:3])
    blocks = [block for part in maps for block in pool_three_ways(part, 0.5 / hub.SIDE)]
    spec = hub.pin_folder(tmp_path / "m")
    assert_close(embed(spec), torch.cat(blocks, 1))
    assert_close(embed(replace(spec, embedding="centre")), torch.cat(blocks[2::3], 1))


def test_default_transformer_embedding_pools_patch_tokens_three_ways(tmp_path: Path) -> None:
    plain = hub.save_timm_model(tmp_path / "m", "test_vit")
    last = plain.forward_intermediates(normalise(IMAGES), intermediates_only=True)[-1]
    last = (last - last.mean(1, keepdim=True)) / last.std(1, correction=0, keepdim=True)
    expected = torch.cat(pool_three_ways(last, 0.5 / last.shape[2]), 1)
    assert_close(embed(hub.pin_folder(tmp_path / "m"))[:, -expected.shape[1] :], expected)


def test_resnet_embedding_concatenates_stem_and_all_stages(tmp_path: Path) -> None:
    plain = hub.save_timm_model(tmp_path / "m")
    stem, *stages = plain.forward_intermediates(normalise(IMAGES), intermediates_only=True)
    expected = [scale(part.mean((2, 3))) for part in (plain.maxpool(stem), *stages)]
    assert_close(embed(hub.pin_folder(tmp_path / "m", embedding="all")), torch.cat(expected, 1))


@pytest.mark.slow
def test_transformer_embedding_concatenates_four_blocks_and_class_token(tmp_path: Path) -> None:
    plain, spec = hub.save_transformers_model(tmp_path), hub.pin_folder(tmp_path)
    assert (spec.size, spec.mean, spec.std) == (hub.SIDE, hub.MEAN, hub.STD)
    outputs = plain(normalise(IMAGES), output_hidden_states=True)
    tokens = [torch.layer_norm(outputs.hidden_states[k], (16,)).mean(1) for k in (2, 4, 6, 8)]
    assert_close(
        embed(replace(spec, embedding="all")),
        torch.cat([*map(scale, (*tokens, outputs.pooler_output))], 1),
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ViT", "EfficientNet", "MobileViT"])
def test_input_normalisation_matches_transformers_image_processor(
    tmp_path: Path, name: str
) -> None:
    import transformers

    hub.save_transformers_model(tmp_path)
    processor = getattr(transformers, f"{name}ImageProcessor")()
    processor.save_pretrained(tmp_path)
    spec, grey = hub.pin_folder(tmp_path), np.full((300, 300, 3), 204, np.uint8)
    expected = processor(grey, return_tensors="pt")["pixel_values"]
    assert (spec.mean and spec.std and spec.size) == expected.shape[-1]
    found = (0.8 - torch.tensor(spec.mean)) / torch.tensor(spec.std)
    assert_close(found.expand(3), expected[0, :, 100, 100])


@pytest.mark.parametrize(("side", "channels"), [(8, 8), (8, 5)])
def test_feature_channel_axis_is_inferred_from_backbone_output_shapes(
    side: int, channels: int
) -> None:
    last, first = torch.Size((1, side, side, channels)), torch.Size((1, channels, side, side))
    assert not is_channels_first(last, has_channels_last([last, torch.Size((1, 4, 4, 16))]))
    assert is_channels_first(first, has_channels_last([first, torch.Size((1, 16, 4, 4))]))


def test_pretrained_vit_resizes_position_embedding_for_other_image_size(tmp_path: Path) -> None:
    hub.save_timm_model(tmp_path / "m", "test_vit")
    model = build_model(hub.pin_folder(tmp_path / "m", size=48), 2, 0)
    assert model.module.get_parameter("backbone.pos_embed").shape[1] == 1 + 3 * 3
    assert model(IMAGES).shape == (3, 2)


def test_pretrained_model_gets_one_input_channel_per_ct_window(tmp_path: Path) -> None:
    plain = hub.save_timm_model(tmp_path / "m")
    windows = ("lung", "soft_tissue", (300.0, 1000.0))
    spec = hub.pin_folder(tmp_path / "m", windows=windows, embedding="last")
    hu = np.random.default_rng(0).integers(-1500, 1500, (3, hub.SIDE, hub.SIDE), np.int16)
    cohort = Cohort(hu, np.zeros(3, np.int64), "HU", spec.covering_window)
    channels = [((hu - low) / (high - low)).clip(0, 1) for low, high in RANGES]
    inputs = normalise(torch.tensor(np.stack(channels, 1), dtype=torch.float32))
    expected = plain.forward_head(plain.forward_features(inputs), pre_logits=True)
    assert_close(embed(spec, torch.from_numpy(cohort.images())), scale(expected))
    assert refusal(replace(spec, windows=windows[:2])).code == codes.CONFLICTING_SETTINGS


RANGES = ((-1350, 150), (-160, 240), (-200, 800))


@pytest.mark.slow
def test_volume_embedding_concatenates_mean_and_max_over_slices(tmp_path: Path) -> None:
    hub.save_timm_model(tmp_path / "m")
    spec = hub.pin_folder(tmp_path / "m")
    volumes = torch.stack((IMAGES.transpose(0, 1), 1 - IMAGES.transpose(0, 1)))
    slices = torch.stack((embed(spec), embed(spec, 1 - IMAGES)))
    expected = torch.cat((slices.mean(1), slices.amax(1)), 1)
    assert_close(embed(replace(spec, volume_slices=3), volumes), expected)


@pytest.mark.slow
def test_pretrained_model_parameter_vector_excludes_frozen_layers(tmp_path: Path) -> None:
    hub.save_timm_model(tmp_path / "m")
    spec = hub.pin_folder(tmp_path / "m")
    whole, head, last = (
        build_model(spec, 2, 0, transfer=transfer) for transfer in (Full(), Head(), LastBlocks(2))
    )
    assert head.layout.names == ("head.weight", "head.bias")
    assert {name.split(".")[1] for name in last.layout.names[:-2]} == {"layer2", "layer3"}
    assert len({part.layout.size + part.layout.frozen for part in (whole, head, last)}) == 1
    assert torch.equal(head(IMAGES), whole(IMAGES))


def test_pretrained_model_instances_share_memory_of_frozen_layers(tmp_path: Path) -> None:
    hub.save_timm_model(tmp_path / "m")
    first, second = (
        build_model(hub.pin_folder(tmp_path / "m"), 2, 0, transfer=Head()) for _ in range(2)
    )

    def list_addresses(model: FlatModule) -> list[int]:
        return [tensor.data_ptr() for tensor in model.list_constants().values()]

    assert list_addresses(second.share_frozen_tensors(first)) == list_addresses(first) != []
    assert first.flat.data_ptr() != second.flat.data_ptr()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("damage", ["missing", "not finite", "extra"])
@pytest.mark.parametrize("library", keep_fast(["timm", "transformers"], "timm"))
def test_pretrained_model_rejects_missing_extra_or_non_finite_weights(
    tmp_path: Path, library: str, damage: str
) -> None:
    if (library, damage) == ("transformers", "extra"):
        pytest.skip("a checkpoint of transformers may have any head")
    getattr(hub, f"save_{library}_model")(tmp_path / "m")
    tensors = load_file(file := tmp_path / "m/model.safetensors")
    name = next(name for name in sorted(tensors) if name.endswith("weight"))
    if damage == "missing":
        del tensors[name]
    else:
        tensors[name if damage == "not finite" else "more.weight"] = tensors[name] / 0
    save_file({name: tensor.clone() for name, tensor in tensors.items()}, file)
    assert refusal(hub.pin_folder(tmp_path / "m")).code == codes.INVALID_WEIGHTS


@pytest.mark.parametrize(
    "config",
    [
        {"model_args": {"checkpoint_path": "/some/pickle.pth"}},
        {"model_args": {"pretrained": True}},
        {"architecture": "hf-hub:timm/resnet18.a1_in1k"},
    ],
)
def test_timm_config_cannot_load_external_checkpoints(tmp_path: Path, config: Any) -> None:
    hub.save_timm_model(tmp_path / "m")
    file = tmp_path / "m/config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | config))
    assert refusal(hub.pin_folder(tmp_path / "m")).code == codes.INVALID_WEIGHTS


@pytest.mark.slow
def test_transformers_config_cannot_execute_custom_code(tmp_path: Path) -> None:
    hub.save_transformers_model(tmp_path)
    expected, file = embed(hub.pin_folder(tmp_path)), tmp_path / "config.json"
    (tmp_path / "evil.py").write_text("raise SystemExit")
    remote = dict.fromkeys(("_attn_implementation", "attn_implementation"), "someone/kernel")
    config = json.loads(file.read_text()) | remote | {"auto_map": {"AutoModel": "evil.Model"}}
    file.write_text(json.dumps(config))
    assert torch.equal(embed(hub.pin_folder(tmp_path)), expected)
    inner = {"vision_config": {"model_type": "timm_wrapper", "architecture": "hf-hub:a/b"}}
    for kind in ("evil", "timm_backbone", "bert", "llava", "clip"):
        file.write_text(json.dumps(config | {"model_type": kind} | (inner if "l" in kind else {})))
        assert refusal(hub.pin_folder(tmp_path)).code == codes.INVALID_WEIGHTS


TORCHVISION = {
    "shufflenet_v2_x0_5": "fc",
    "resnet50": "fc",
    "densenet121": "classifier",
    "efficientnet_b0": "classifier",
    "swin_t": "head",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", keep_fast(TORCHVISION, "shufflenet_v2_x0_5"))
def test_last_layer_embedding_matches_torchvision(tmp_path: Path, name: str) -> None:
    plain = torchvision.models.get_model(name)
    images = torch.rand(4, 1, 64, 64)
    inputs = normalise(images, (0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
    for layer in plain.modules():  # or its activations would vanish
        layer.momentum = 1.0
    plain(inputs)
    save_file(plain.eval().state_dict(), file := tmp_path / "w.safetensors")
    spec: Any = pin_model(PretrainedSpec(name, str(file), embedding="last", size=64))
    plain.set_submodule(TORCHVISION[name], torch.nn.Identity())
    assert_close(embed(spec, images), scale(plain(inputs)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "blocks", "width", "mean"),
    [
        ("timm/resnet18.a1_in1k", 8, 1024, 0.485),
        ("timm/resnet50.a1_in1k", 16, 3904, 0.485),
        ("microsoft/resnet-50", 16, 3904, 0.485),
        ("facebook/dinov2-small", 12, 1920, 0.485),
        ("google/vit-base-patch16-224", 12, 3840, 0.5),
    ],
)
def test_hugging_face_hub_model_embedding_matches_source_library(
    name: str, blocks: int, width: int, mean: float
) -> None:
    spec = hub.require_hub_model(name)
    assert spec.mean is not None
    assert (spec.size, spec.mean[0]) == (224, mean)
    layout = build_model(replace(spec, embedding="all"), 2, 0, transfer=Head()).layout
    assert (layout.depth, layout.shapes[0]) == (blocks + 2, (2, width))
    images = torch.rand(2, 1, 224, 224)
    inputs = normalise(images, spec.mean, spec.std)
    if name.startswith("timm/"):
        import timm

        expected = timm.create_model(f"hf-hub:{name}", pretrained=True, num_classes=0).eval()(
            inputs
        )
    else:
        from transformers import AutoModel

        outputs = AutoModel.from_pretrained(name).eval()(inputs)
        is_resnet = "resnet" in name
        expected = outputs.pooler_output.flatten(1) if is_resnet else outputs[0][:, 0]
    assert_close(embed(replace(spec, embedding="last"), images), scale(expected))


@pytest.mark.slow
def test_truncated_backbone_skips_unused_layers_and_can_be_exported(tmp_path: Path) -> None:
    hub.save_timm_model(tmp_path / "m")
    network = build_model(hub.pin_folder(tmp_path / "m", levels=3), 2, 0).module.eval()
    calls = []
    last_stage = network.get_submodule("backbone.layer4")
    with last_stage.register_forward_hook(lambda *_: calls.append(1)):
        expected = network(IMAGES)
    assert not calls
    assert_close(torch.export.export(network, (IMAGES,)).module()(IMAGES), expected)
