"""Colours reach the network, the model file, predictions and exports."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import save_file
from torch import nn

import p2pftl
from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.networks.build import build_model
from tests.support.data.colour_images import CLASSES, make_colour_images, write_class_folders


def run_on_colour_folder(folder: Path, **settings: Any) -> Any:
    """Run two twins on red and green images, and return the model of the first."""
    path = write_class_folders(folder / "images", make_colour_images(80))
    scenario = {
        "seed": 1,
        "rounds": 1,
        "topology": {"use": "complete", "twins": 2},
        "data": {"use": "images", "path": path, "size": 32},
    }
    p2pftl.run(scenario, out=folder / "run", quiet=True, report=False, **settings)
    return p2pftl.load_model(folder / "run/models/ct-01.safetensors")


@pytest.mark.slow
@pytest.mark.parametrize("weights", [None, "SYNTHETIC_CT_V1"])
def test_colour_model_predicts_alike_from_files_arrays_and_its_export(
    tmp_path: Path, weights: str | None
) -> None:
    network = {"use": "compact", "embedding": "all", "weights": weights}
    model = run_on_colour_folder(tmp_path, model=network, method="gossip_lda", previews=True)
    images = make_colour_images(2, seed=1)
    folder = write_class_folders(tmp_path / "new", images)
    assert tuple(model.predict(folder)["prediction"]) == CLASSES
    assert tuple(model.predict(images)["prediction"]) == CLASSES
    exported = torch.export.load(model.export()).module()
    assert exported(torch.tensor(images).permute(0, 3, 1, 2) / 255).argmax(1).tolist() == [0, 1]
    grey = images[..., :1]
    assert model.predict(grey).equals(model.predict(grey.repeat(3, 3)))
    with Image.open(tmp_path / "run/previews/ct-01.png") as preview:
        assert np.asarray(preview)[:, :32].mean((0, 1)) == pytest.approx([60, 163, 100], abs=3)


@pytest.mark.slow
def test_grey_model_converts_colour_arrays_as_it_converts_files(tmp_path: Path) -> None:
    model = run_on_colour_folder(tmp_path, **{"data.colour": False})
    images = make_colour_images(2, seed=1)
    from_files = model.predict(write_class_folders(tmp_path / "new", images))
    np.testing.assert_allclose(model.predict(images)["p(red)"], from_files["p(red)"], atol=1e-3)


@pytest.mark.slow
def test_user_supplied_network_gets_normalised_colour_tensors_unchanged(tmp_path: Path) -> None:
    mean = torch.tensor([0.6, 0.5, 0.3])[:, None, None]
    images = (torch.tensor(make_colour_images(80)).permute(0, 3, 1, 2) / 255 - mean) / 0.2
    labels = torch.arange(80) % 2
    network = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(3, 2))
    data = {"a": (images[:40], labels[:40]), "b": (images[40:], labels[40:])}
    out = tmp_path / "run"
    p2pftl.run(model=network, data=data, out=out, seed=1, training={"lr": 0.2}, report=False)
    model = p2pftl.load_model(out / "models/a.safetensors", model=network)
    weight, bias = model.model().parameters()
    expected = images.mean((2, 3)) @ weight.T + bias
    torch.testing.assert_close(model.model()(images), expected, atol=1e-4, rtol=0)
    assert model.predict(images)["prediction"].tolist() == ["0", "1"] * 40


@pytest.mark.slow
def test_detector_on_colour_images_takes_three_channels(tmp_path: Path) -> None:
    files = [f"{CLASSES[k % 2]}/{k}.png" for k in range(20)]
    coco = {
        "images": [
            {"id": k, "file_name": file, "width": 32, "height": 32} for k, file in enumerate(files)
        ],
        "annotations": [
            {"id": k, "image_id": k, "category_id": 1, "bbox": [8, 8, 9, 9]} for k in range(14)
        ],
        "categories": [{"id": 1, "name": "spot"}],
    }
    table = tmp_path / "coco.json"
    table.write_text(json.dumps(coco))
    data = {"use": "coco_boxes", "path": tmp_path / "images", "annotations": table, "size": 64}
    model = run_on_colour_folder(
        tmp_path, data=data, task="detection", training={"steps": 1}, previews=True
    )
    assert model.card["input"]["channels"] == 3
    assert len(model.predict(tmp_path / "images" / files[0]))


@pytest.mark.slow
def test_masked_image_modelling_restores_three_channels(tmp_path: Path) -> None:
    network = run_on_colour_folder(tmp_path, task="masked_images").model()
    assert network(torch.zeros(2, 3, 32, 32)).shape == (2, 3, 32, 32)


@pytest.mark.slow
def test_network_with_one_input_channel_is_refused_for_colour_images(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError) as raised:
        run_on_colour_folder(tmp_path, model=nn.Sequential(nn.Conv2d(1, 2, 32), nn.Flatten()))
    assert raised.value.code == codes.CONFLICTING_SETTINGS
    assert "data.colour" in raised.value.fix


@pytest.mark.slow
def test_dp_run_on_colour_images_requires_explicit_colour_setting(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError) as raised:
        run_on_colour_folder(tmp_path, method="gossip_lda", privacy={"epsilon": 8})
    assert raised.value.where == "data.colour"


@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 1)])
def test_converting_weights_between_grey_and_rgb_keeps_outputs_for_grey_images(
    tmp_path: Path, before: int, after: int
) -> None:
    source = build_model(ModelSpec(image_channels=before), 2, seed=1).to_module()
    file = str(tmp_path / "weights.safetensors")
    save_file(source.state_dict(), file)
    spec = ModelSpec(weights=file, head=True, image_channels=after)
    target = build_model(spec, 2, seed=2).to_module()
    grey = torch.rand(2, 1, 32, 32, generator=torch.Generator().manual_seed(0))
    expected = source(grey.repeat(1, before, 1, 1))
    torch.testing.assert_close(target(grey.repeat(1, after, 1, 1)), expected)
