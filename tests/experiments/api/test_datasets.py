"""Test `p2pftl.run(data=...)` with PyTorch datasets, and `predict` on tensors."""

from __future__ import annotations

import csv
import stat
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler, TensorDataset
from torchvision import transforms
from torchvision.datasets import ImageFolder

import p2pftl
from p2pftl.core.errors import P2pftlError
from p2pftl.core.utils.logs import show_notices
from p2pftl.experiments.api.datasets import copy_datasets
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.experiments.api import Net, draw, make_sites, train

IMAGES, LABELS = draw(0)
BYTES = (IMAGES[:, 0] * 255).round().byte().numpy()
NORMALISE = transforms.Normalize([0.485, 0.456, 0.406], [0.229, 0.224, 0.225])


def write_folder(root: Path, seed: int, classes: tuple[str, ...] = ("clear", "lesion")) -> Path:
    for number, (image, label) in enumerate(zip(*draw(seed), strict=True)):
        (root / classes[label]).mkdir(parents=True, exist_ok=True)
        transforms.ToPILImage()(image).save(root / classes[label] / f"{number}.png")
    return root


def read_copy(data: dict[Any, Any]) -> tuple[list[dict[str, str]], np.ndarray]:
    table = copy_datasets(data)[0]["manifest"]
    rows = list(csv.DictReader(table.read_text().splitlines()))
    return rows, np.stack([np.asarray(Image.open(table.parent / row["file"])) for row in rows])


def test_run_api_preserves_image_folder_normalization_in_training_and_prediction(
    tmp_path: Path, cache: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    transform = transforms.Compose([transforms.ToTensor(), NORMALISE])
    north, south = (ImageFolder(write_folder(tmp_path / f"{k}", k), transform) for k in (0, 1))
    batches, module = [], Net(channels=3)
    module.register_forward_pre_hook(lambda _, inputs: batches.append(inputs[0].detach()))
    run = train(model=module, data={"north": north, "St. Mary's": Subset(south, range(12))})
    images = torch.stack([image for image, _ in north])
    seen = torch.cat([batch for batch in batches if len(batch) == 4])
    known = torch.cat([images, torch.stack([image for image, _ in south])])
    assert len(seen) >= 8
    assert (seen[:, None] - known).abs().amax((2, 3, 4)).amin(1).max() < 1e-5
    assert run.twins == ["St.-Mary-s", "north"]
    assert "E306" in capsys.readouterr().out
    assert stat.S_IMODE(cache.stat().st_mode) == 0o700
    assert not list(run.path.rglob("*.png"))

    twin = run.twin("north")
    module.load_state_dict(load_file(run.path / "models/north.safetensors"))
    expected, table = module(images).detach(), twin.predict(images)
    assert list(table.columns) == ["image", "prediction", "p(clear)", "p(lesion)"]
    assert table["p(lesion)"].tolist() == pytest.approx(expected.softmax(1)[:, 1], abs=1e-5)
    assert torch.allclose(twin.model()(images), expected, atol=1e-5)
    assert twin.predict(images[3])["p(lesion)"][0] == pytest.approx(table["p(lesion)"][3], abs=1e-6)
    for wrong in (IMAGES, images * 3, images[..., :8], images[None], images[:0]):
        with pytest.raises(P2pftlError, match="E331"):
            twin.predict(wrong)
    with pytest.raises(P2pftlError, match="E620"):
        twin.predict(tmp_path / "0")


def test_run_api_gives_each_twin_its_dataset_and_predicts_same_for_tensors_and_files(
    tmp_path: Path,
) -> None:
    scenario = {"rounds": 1, "data": {"test": 0.34}, "topology": {"use": "line", "twins": 2}}
    data = {"site1": TensorDataset(*draw(1, count=24)), "site10": make_sites()["south"]}
    run = train(scenario=scenario, model="compact", data=data)
    shards = build_federation(load_scenario(run.path / "scenario.yaml")).shards
    counts = {name: len(shard.train) for name, shard in shards.items()}
    assert counts == {"site1": 13, "site10": 6}
    twin, files = run.twin("site1"), [tmp_path / f"{k}.png" for k in range(4)]
    for file, pixels in zip(files, BYTES, strict=False):
        Image.fromarray(pixels).save(file)
    expected = twin.predict(files)["p(1)"].tolist()
    for images in (IMAGES[:4], BYTES[:4], [Image.fromarray(pixels) for pixels in BYTES[:4]]):
        assert twin.predict(images)["p(1)"].tolist() == pytest.approx(expected, abs=1e-6)
    with pytest.raises(P2pftlError, match="E331"):
        twin.predict(IMAGES * 2 - 1)


@pytest.mark.parametrize(
    "dataset",
    [
        (BYTES, LABELS.numpy()[:, None]),
        (BYTES.astype(np.int64), LABELS.tolist()),
        (BYTES[..., None].repeat(3, 3), LABELS.float()),
        (IMAGES.double() * 2 - 1, LABELS),
        [(Image.fromarray(pixels), int(k)) for pixels, k in zip(BYTES, LABELS, strict=True)],
        DataLoader(TensorDataset(IMAGES, LABELS), batch_size=5, shuffle=True),
    ],
)
def test_arrays_tensors_pil_lists_and_dataloaders_yield_same_images(dataset: Any) -> None:
    rows, pixels = read_copy({"north": dataset})
    assert np.array_equal(pixels, BYTES)
    assert [int(row["label"]) for row in rows] == LABELS.tolist()


@show_notices()
def test_dataset_patient_ids_are_scoped_per_site_and_pseudonymized(
    capsys: pytest.CaptureFixture[str],
) -> None:
    names = [f"Doe {k // 2}" for k in range(12)]
    rows, _ = read_copy({"north": (*draw(0), names), "south": (*draw(1), names)})
    assert [row["patient"] for row in rows] == [str(k // 2) for k in range(24)]
    assert "warning E306 6 " in capsys.readouterr().out


@show_notices()
def test_dataset_copy_is_cached_and_warns_on_random_transforms_and_quantization(
    tmp_path: Path, cache: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    flipped = ImageFolder(write_folder(tmp_path / "a", 0), transforms.RandomHorizontalFlip())
    state = torch.get_rng_state()
    assert copy_datasets({"north": flipped}) == copy_datasets({"north": flipped})
    assert torch.equal(state, torch.get_rng_state())
    assert len(list(cache.iterdir())) == 1
    assert "warning E328" in capsys.readouterr().out
    copy_datasets({"north": (IMAGES, LABELS)})
    assert "E328" not in capsys.readouterr().out
    copy_datasets({"north": (IMAGES**2, LABELS)})
    assert "note E328" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("south", "error"),
    [
        ((IMAGES * 2000 - 1000, LABELS), "E331 data: .*window"),
        ((IMAGES * 255, LABELS), r"E331 data\['north'\]"),
        ((IMAGES[..., :8], LABELS), r"E331 data\['south'\]\[0\]"),
        ((IMAGES / 0, LABELS), "E331"),
        ((IMAGES, LABELS + 0.5), "E333"),
        ((IMAGES, torch.eye(2)[LABELS]), "E333"),
        ((IMAGES, LABELS[:5]), "E333"),
        (TensorDataset(IMAGES), "E333"),
        ((IMAGES, LABELS, LABELS), "E306"),
        ((draw(1)[0], 1 - LABELS), r"E305 data\['south'\]\[0\].*data\['north'\]\[0\]"),
        (DataLoader(TensorDataset(IMAGES, LABELS), sampler=SubsetRandomSampler([0, 1])), "E301"),
        (iter([]), "E301"),
        ([], "E301"),
    ],
)
def test_run_api_rejects_invalid_dataset_and_leaves_no_cached_copy(
    south: Any, error: str, cache: Path
) -> None:
    with pytest.raises(P2pftlError, match=error):
        p2pftl.run(data={"north": draw(1), "south": south})
    assert not list(cache.glob("*"))


def test_run_api_rejects_outlier_pixels_and_mismatched_classes(tmp_path: Path) -> None:
    outlier = IMAGES.clone()
    outlier[0, 0, 0, 0] = 100
    with pytest.raises(P2pftlError, match="E331"):
        p2pftl.run(data={"north": (outlier, LABELS)})
    north = ImageFolder(write_folder(tmp_path / "a", 0))
    south = ImageFolder(write_folder(tmp_path / "b", 1, ("lesion", "normal")))
    with pytest.raises(P2pftlError, match="E333"):
        p2pftl.run(data={"north": north, "south": Subset(south, range(8))})
