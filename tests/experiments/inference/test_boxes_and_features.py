"""Test inference with detectors and encoders."""

import json
import shutil
from dataclasses import replace
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.numpy import save_file

import p2pftl
from p2pftl.core.errors import P2pftlError
from p2pftl.experiments.inference.findings import BOX_COLUMNS
from p2pftl.experiments.inference.prediction import predict_files
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.learning.networks.model_file import CARD_KEY, read_model_file
from tests.support.data.dicom_folders import lay_patient
from tests.support.data.hospital import make_slice, save, write_studies
from tests.support.experiments.trained_models import (
    SMALL_DETECTOR,
    describe_pictures,
    train,
    write_coco,
)

EDGES = list(BOX_COLUMNS[2:])


def find_bright_box(images: torch.Tensor) -> torch.Tensor:
    """Stand for a detector: return the box around what is bright, and one that scores too low."""
    table = torch.zeros(len(images), 100, 6)
    for rows, (image,) in zip(table, images, strict=True):
        rows[1] = torch.tensor([1, 1, 30, 30, 0.4, 1])
        if len(bright := torch.nonzero(image > 0.6).flip(1)):
            rows[0] = torch.tensor([*bright.amin(0), *bright.amax(0) + 1, 0.9, 1])
    return table


def predict_bright_boxes(run: p2pftl.Run, folder: Path, **images: object) -> list[dict]:
    model = load_model(run.path / "models/ct-01.safetensors")
    model = replace(model, card={**model.card, "input": model.card["input"] | images})
    vars(model)["network"] = find_bright_box
    return sorted(predict_files(model, [folder], folder, "image").rows, key=lambda row: row["file"])


@pytest.mark.slow
def test_predicted_boxes_use_pixel_coordinates_after_exif_rotation(
    detector: p2pftl.Run, tmp_path: Path
) -> None:
    pixels, exif = np.zeros((128, 256), np.uint8), Image.Exif()
    pixels[20:60, 160:200], exif[0x0112] = 255, 6  # to be turned a quarter clockwise
    Image.fromarray(pixels).save(tmp_path / "a.png")
    Image.fromarray(np.rot90(pixels)).save(tmp_path / "b.png", exif=exif)
    Image.fromarray(pixels // 4).save(tmp_path / "c.png")
    plain, turned, empty = predict_bright_boxes(detector, tmp_path)
    for row in (plain, turned):
        assert [row[key] for key in ("class", *EDGES)] == ["spot", 160, 20, 200, 60]
    assert empty == {"file": str(tmp_path / "c.png"), **dict.fromkeys(BOX_COLUMNS)}


@pytest.mark.slow
def test_detector_predicts_same_boxes_for_zipped_and_unzipped_images(
    detector: p2pftl.Run, tmp_path: Path
) -> None:
    pixels, plain, packed = np.zeros((128, 256), np.uint8), tmp_path / "plain", tmp_path / "packed"
    pixels[20:60, 160:200] = 255
    (plain / "day").mkdir(parents=True)
    Image.fromarray(pixels).save(plain / "day" / "a.png")
    archive = Path(shutil.make_archive(str(packed / "all"), "zip", plain))
    (packed / "cut.zip").write_bytes(archive.read_bytes()[:40])
    (expected,) = predict_bright_boxes(detector, plain)
    for path in (archive, archive / "day", packed):
        rows = predict_bright_boxes(detector, path)
        assert rows == [expected | {"file": str(archive / "day" / "a.png")}]
    notes = predict_files(load_model(detector.path / "models/ct-01.safetensors"), [packed], packed)
    assert any("1 of 2" in note and "zip file" in note for note in notes.notes)


def test_predicted_boxes_use_stored_dicom_coordinates_for_any_orientation(
    detector: p2pftl.Run, tmp_path: Path
) -> None:
    hu, expected = np.full((64, 128), -1000), []
    hu[8:20, 80:100] = 1000
    for number, (turns, mirrored) in enumerate(product(range(4), (False, True))):
        stored, tags = lay_patient(hu, turns, mirrored)
        save(make_slice(stored, number, 1, **tags), tmp_path / f"{number}.dcm")
        bright = np.argwhere(stored > 0)[:, ::-1]
        expected.append([*bright.min(0), *bright.max(0) + 1])
    rows = predict_bright_boxes(detector, tmp_path, unit="HU", window=[0, 2000])
    assert [[row[key] for key in EDGES] for row in rows] == expected


def test_detector_trained_on_png_rejects_dicom_input(detector: p2pftl.Run, tmp_path: Path) -> None:
    save(make_slice(np.zeros((64, 64)), 1), tmp_path / "1.dcm")
    with pytest.raises(P2pftlError, match=r"E301.*DICOM"):
        predict_bright_boxes(detector, tmp_path)


@pytest.mark.slow
def test_detector_saved_without_objectness_keeps_its_scores_and_threshold(
    detector: p2pftl.Run, tmp_path: Path
) -> None:
    assert load_model(detector.path / "models/ct-01.safetensors").task.objectness
    task = SMALL_DETECTOR | {"objectness": False}
    run = train(tmp_path / "run", write_coco(tmp_path), task=task, evaluate={"threshold": 0.7})
    card, tensors = read_model_file(run.path / "models/ct-01.safetensors")
    saved = load_model(run.path / "models/ct-01.safetensors")
    assert saved.self_check_difference < 1e-5
    assert saved.threshold == 0.7
    card["task"]["objectness"] = True
    save_file(tensors, file := tmp_path / "changed.safetensors", {CARD_KEY: json.dumps(card)})
    with pytest.raises(P2pftlError, match="E502"):
        load_model(file)


def test_load_model_rejects_detector_with_obsolete_config_keys(
    detector: p2pftl.Run, tmp_path: Path
) -> None:
    card, tensors = read_model_file(detector.path / "models/ct-01.safetensors")
    card["task"]["backbone"] = "resnet18"
    save_file(tensors, file := tmp_path / "old.safetensors", {CARD_KEY: json.dumps(card)})
    with pytest.raises(P2pftlError, match="E505"):
        load_model(file)


@pytest.mark.slow
def test_twins_with_shared_encoder_predict_with_own_input_format_and_classes(
    pictures: Path, tmp_path: Path
) -> None:
    root = write_studies(tmp_path / "d", 12)
    lines = [f"{k},{'abc'[k % 3]},{'test' * (k < 4)}" for k in range(1, 13)]
    (root / "t.csv").write_text("\n".join(["file,label,split", *lines]))
    dicom = {"use": "dicom", "path": root, "manifest": root / "t.csv", "size": 48}
    domains = {
        "ct-01": dicom | {"window": [0, 99]},
        "ct-02": describe_pictures(pictures, stretch=False),
        "ct-03": {"use": "synthetic_ct", "patients": 8},
    }
    data = {"use": "domains", "size": 24, "domains": domains, "left_out": "ct-03"}
    settings = {"task": "universal", "transfer": "fedper", "topology.twins": 3}
    run = train(tmp_path / "run", data, **settings)
    clear, lesion = (
        [pictures / name / f"{k + 2 * n}.png" for n in range(4)]
        for k, name in enumerate(("clear", "lesion"))
    )
    for twin, files, truth in [
        ("ct-01", [root / str(k) for k in (1, 2, 3)], "bca"),
        ("ct-02", clear + lesion, ["clear"] * 4 + ["lesion"] * 4),
    ]:
        table = run.twin(twin).predict(files)
        loss = -np.mean([np.log(table[f"p({name})"][k]) for k, name in enumerate(truth)])
        assert loss == pytest.approx(run.summary["twins"][twin]["test"]["loss"], abs=1e-5)
    assert "prediction" in run.twin("ct-03").predict(root / "1").columns
