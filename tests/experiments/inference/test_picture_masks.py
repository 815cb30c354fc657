"""A model that was trained on pictures with masks, in `predict` and `evaluate`."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import p2pftl
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.experiments.validation.labelled_data import list_labelled_data
from tests.support.data.imports import import_source
from tests.support.data.mask_pictures import COUNT, make_picture, write_pictures
from tests.support.runs import run_locally, write_scenario


@pytest.mark.slow
def test_pictures_and_arrays_get_the_same_masks_with_the_training_labels(tmp_path: Path) -> None:
    values = np.array([0, 9, 200], np.uint8)
    data = write_pictures(tmp_path / "data", encode=values.take)
    source = {"use": "volumes", "pictures": True, "path": str(data), "spacing": [1, 2, 2]}
    source["manifest"] = import_source(data).manifest
    scenario = {
        "rounds": 4,
        "topology": {"use": "complete", "twins": 2},
        "data": {**source, "structures": {"bright": "200", "dim": "9"}},
        "task": {"use": "segmentation", "patch": [24, 24]},
        "training": {"optimizer": "adam", "lr": 0.01, "steps": 20, "batch": 2},
    }
    run_locally(write_scenario(tmp_path, scenario), out=tmp_path / "run")
    file = min((tmp_path / "run/models").rglob("*.safetensors"))
    pixels, truth = map(np.stack, zip(*map(make_picture, range(COUNT)), strict=True))
    np.savez(tmp_path / "new.npz", test_images=[0 * pixels[0], *pixels])
    table = p2pftl.load_model(file).predict(data, tmp_path / "new.npz", masks=tmp_path / "masks")
    masks = np.stack([np.asarray(Image.open(path)) for path in table["mask"][:COUNT]])
    names = [*(f"data/images/{k}.png" for k in range(COUNT)), *["new.npz"] * COUNT]
    assert [*table["mask"]] == [str(tmp_path / "masks" / name) for name in names]
    assert (tmp_path / "masks").stat().st_mode & 0o777 == 0o700
    assert np.mean(masks == values[truth]) > 0.85
    assert table["dim pixels"][0] == np.sum(masks[0] == 9)
    with np.load(table["mask"][COUNT]) as archive:
        np.testing.assert_array_equal(archive["test_masks"], [0 * masks[0], *masks])
    labelled = list_labelled_data(load_model(file), data, tmp_path, ())
    scored = labelled.read(labelled.samples).originals[0].to_label_map()[0]
    np.testing.assert_array_equal(scored, np.array([0, 2, 1])[truth[0]])
