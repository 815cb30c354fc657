"""Predictions are stored as the training masks were."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from p2pftl.data.volumes.formats import read_volume_file
from p2pftl.data.volumes.mask_style import declare_mask_style
from p2pftl.data.volumes.mask_writer import delete_earlier_masks, write_masks
from tests.support.cases import slow
from tests.support.data.ct_volume import make_volume
from tests.support.data.mask_pictures import (
    COLOURS,
    start_source,
    with_palette,
    write_pictures,
    write_volume,
)


def write_perfect_prediction(data: Path) -> dict[str, str]:
    source = start_source(data)
    catalogue = source.list_samples({}, 0)
    sample = catalogue.samples[0]
    truth = source.read([sample]).originals[0]
    structures = {name: [number] for number, name in enumerate(catalogue.classes, 1)}
    style = catalogue.input_facts["masks"]
    stem = data.parent / "out/0001"
    return write_masks(truth.to_label_map(), truth.geometry, sample.files, structures, stem, style)[
        0
    ]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("suffix", ["png", "tif"])
@pytest.mark.parametrize(
    "encode",
    [
        np.array([0, 255, 255], np.uint8).take,
        slow(np.array([0, 900, 5], np.uint16).take),
        COLOURS.__getitem__,
        slow(with_palette),
    ],
)
def test_perfect_prediction_equals_the_mask_picture(
    tmp_path: Path, suffix: str, encode: Any
) -> None:
    data = write_pictures(tmp_path / "data", "images/{}.jpg", "masks/{}." + suffix, encode)
    with (
        Image.open(write_perfect_prediction(data)["mask"]) as found,
        Image.open(data / f"masks/0.{suffix}") as given,
    ):
        assert (found.format, found.mode) == (given.format, given.mode)
        np.testing.assert_array_equal(found, given)
        np.testing.assert_array_equal(found.convert("RGB"), given.convert("RGB"))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("encode", [np.array([0, 255, 255], np.uint8).take, with_palette])
def test_perfect_prediction_has_the_colours_of_a_gif_mask(tmp_path: Path, encode: Any) -> None:
    data = write_pictures(tmp_path / "data", "images/{}.jpg", "masks/{}.gif", encode)
    with (
        Image.open(write_perfect_prediction(data)["mask"]) as found,
        Image.open(data / "masks/0.gif") as given,
    ):
        np.testing.assert_array_equal(found.convert("RGB"), given.convert("RGB"))


def test_structures_from_separate_files_get_separate_files(tmp_path: Path) -> None:
    data = write_pictures(tmp_path / "data", mask="masks/{name}/{}.png")
    with (
        Image.open(write_perfect_prediction(data)["liver mask"]) as found,
        Image.open(data / "masks/liver/0.png") as given,
    ):
        np.testing.assert_array_equal(found, given.convert("L"))


@pytest.mark.parametrize(
    ("image", "mask"),
    [("nii", "nii"), slow("mhd", "mhd"), slow("nii.gz", "nrrd"), slow("mha", "nii.gz")],
)
def test_perfect_prediction_equals_the_mask_volume(tmp_path: Path, image: str, mask: str) -> None:
    for k in range(2):
        hu, labels = make_volume(k)
        write_volume(tmp_path / f"data/p{k}/ct.{image}", hu)
        write_volume(tmp_path / f"data/p{k}/mask.{mask}", np.array([0, 420, 5], np.int16)[labels])
    written = Path(write_perfect_prediction(tmp_path / "data")["mask"])
    delete_earlier_masks(written.parent, [str(written)], [written])
    assert written.name == f"0001.{mask}"
    found = read_volume_file(written, "")
    given = read_volume_file(tmp_path / f"data/p0/mask.{mask}", "")
    np.testing.assert_array_equal(found[0], given[0])
    np.testing.assert_allclose(found[1], given[1], atol=1e-4)
    delete_earlier_masks(written.parent, [str(written)], [])
    assert not [*written.parent.iterdir()]


def test_nested_nnunet_regions_get_their_own_values() -> None:
    style = declare_mask_style({"whole": "9|5|2", "core": "9|5", "enhancing": "9"})
    assert style["labels"] == {"whole": 2, "core": 5, "enhancing": 9}
