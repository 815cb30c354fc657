"""Test the U-Net whose encoder is a pretrained backbone."""

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from p2pftl.core.errors import ScenarioError
from p2pftl.experiments.inference.export import export_model
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.learning.config import ModelSpec, PretrainedSpec
from p2pftl.learning.networks.pretrained.hub import pin_model
from p2pftl.learning.tasks.interfaces import DataShape
from p2pftl.learning.tasks.segmentation.policy import Segmentation
from tests.support import hub
from tests.support.cases import keep_fast, slow
from tests.support.data.imports import import_source
from tests.support.data.mask_pictures import write_pictures
from tests.support.experiments.task_cases import VOLUMES
from tests.support.runs import CliResult, run_locally, write_scenario

MODEL = "run/models/ct-01.safetensors"


def run_with_encoder(folder: Path, **changes: Any) -> CliResult:
    hub.save_timm_model(folder / "encoder")
    source = import_source(write_pictures(folder / "data"))
    data = {"use": "volumes", "pictures": True, "path": source.path, "manifest": source.manifest}
    scenario = {
        "seed": 1,
        "rounds": 1,
        "topology": {"use": "complete", "twins": 2},
        "data": data | {"structures": {"first": "1", "second": "2"}},
        "model": str(folder / "encoder"),
        "task": {"use": "segmentation", "patch": [16, 24], "context": 2, "rotation": 30},
        "training": {"optimizer": "adam", "steps": 2, "batch": 2},
    }
    return run_locally(write_scenario(folder, scenario | changes), out=folder / "run")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", ["resnet18", "squeezenet1_1", slow("mobilenet_v3_small")])
@pytest.mark.parametrize("context", [0, 2])
def test_built_in_backbone_gives_logits_for_each_pixel(name: Any, context: int) -> None:
    network = Segmentation(context=context).build_network(DataShape(("a",), 0, ModelSpec(name)))
    assert network(torch.rand(2, 1 + 2 * context, 24, 40)).shape == (2, 2, 24, 40)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["convnext_tiny", "densenet121", "efficientnet_b0", "vgg11"])
def test_other_architectures_give_logits_for_each_pixel(name: str) -> None:
    model = pin_model(PretrainedSpec(backbone=name))
    network = Segmentation().build_network(DataShape(("a",), 0, model))
    assert network(torch.rand(2, 1, 24, 40)).shape == (2, 2, 24, 40)


@pytest.mark.parametrize(("levels", "strides"), [(None, [2, 4, 8]), (4, [2, 4, 8, 16])])
def test_encoder_computes_the_pretrained_feature_maps(
    tmp_path: Path, levels: int | None, strides: list[int]
) -> None:
    original = hub.save_timm_model(tmp_path / "m").eval()
    data = DataShape(("a",), 0, hub.pin_folder(tmp_path / "m", levels=levels))
    network: Any = Segmentation().build_inference_network(data, 0).module.eval()
    images = torch.rand(2, 1, 32, 32)
    _, expected = original.forward_intermediates(network.body.normalise(images))
    assert [*network.body.levels] == strides
    torch.testing.assert_close(network.body(images), expected[: len(strides)], atol=1e-4, rtol=1e-3)


@pytest.mark.slow
def test_source_task_with_another_context_gives_only_its_encoder(tmp_path: Path) -> None:
    (tmp_path / "first").mkdir()
    first = {
        "rounds": 1,
        "topology": {"use": "complete", "twins": 2},
        "method": "fedavg",
        "data": VOLUMES,
        "model": "resnet18",
        "task": {"use": "segmentation", "patch": [16, 16]},
        "training": {"steps": 1, "batch": 2},
    }
    source = {"scenario": str(write_scenario(tmp_path / "first", first))}
    refused = run_with_encoder(tmp_path / "head", model="resnet18", source=source | {"head": True})
    assert "E128" in refused.err
    result = run_with_encoder(tmp_path, model="resnet18", source=source, transfer="head")
    assert result.code == 0, result.err
    before = load_file(tmp_path / "run/source/models/ct-01.safetensors")
    name = "body.backbone.conv1.weight"
    trained = load_model(tmp_path / MODEL).network.state_dict()
    (after,) = (value for key, value in trained.items() if key.endswith(name))
    torch.testing.assert_close(after, before[name])


def test_transformer_is_refused_as_encoder(tmp_path: Path) -> None:
    hub.save_timm_model(tmp_path / "m", "test_vit")
    with pytest.raises(ScenarioError, match="E128"):
        Segmentation().get_layout(DataShape(("a",), 0, hub.pin_folder(tmp_path / "m")))


def test_encoder_is_refused_in_three_dimensions(tmp_path: Path) -> None:
    result = run_with_encoder(tmp_path, task={"use": "segmentation", "dimensions": 3})
    assert result.code == 2
    assert "task.dimensions" in result.err


@pytest.mark.slow
@pytest.mark.parametrize(
    "transfer", keep_fast(["head", "full", "last_blocks", "lora", "fedbn"], "head")
)
def test_transfer_policy_decides_which_encoder_layers_change(tmp_path: Path, transfer: str) -> None:
    result = run_with_encoder(tmp_path, transfer=transfer)
    assert result.code == 0, result.err
    start = load_file(tmp_path / "encoder/model.safetensors")
    trained = load_model(tmp_path / MODEL).network.state_dict()

    def has_changed(name: str) -> bool:
        (tensor,) = (value for key, value in trained.items() if key.endswith(f"backbone.{name}"))
        return not torch.equal(tensor, start[name])

    assert has_changed("conv1.0.weight") == (transfer in ("full", "fedbn"))
    assert has_changed("layer2.0.conv1.weight") == (transfer != "head")


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"knowledge": "mutual", "rounds": 2},
        {"method": "scaffold", "training": {"steps": 2}},
        {"transfer_baseline": True},
        {"privacy": {"epsilon": 8}, "data": VOLUMES},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_encoder_combines_with_other_features(tmp_path: Path, changes: dict[str, Any]) -> None:
    result = run_with_encoder(tmp_path, **changes)
    assert result.code == 0, result.err


@pytest.mark.slow
def test_model_is_exported_without_the_encoder_files(tmp_path: Path) -> None:
    run_with_encoder(tmp_path)
    (tmp_path / "encoder").rename(tmp_path / "gone")
    model = load_model(tmp_path / MODEL)
    files = [export_model(model, kind, tmp_path)[0] for kind in ("torch", "onnx")]
    images = torch.rand(5, 5, 16, 24)
    torch.testing.assert_close(torch.export.load(files[0]).module()(images), model.network(images))
