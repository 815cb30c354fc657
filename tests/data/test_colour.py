"""Data sources keep colour images in colour, and grey images grey."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.sources.domains import Domain, Domains
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.npz import Npz
from tests.support.data.colour_images import make_colour_images, write_class_folders


def test_colour_folder_is_detected_and_read_exactly(tmp_path: Path) -> None:
    images = make_colour_images(4)
    source = Images(write_class_folders(tmp_path, images), size=32)
    catalogue = source.list_samples({}, 0)
    assert catalogue.is_colour
    found = replace(source, colour=True).read(catalogue.samples).images()
    np.testing.assert_allclose(found * 255, images[[0, 2, 1, 3]].transpose(0, 3, 1, 2), atol=1e-4)


def test_colour_npz_file_is_detected_and_resized_per_channel(tmp_path: Path) -> None:
    images = make_colour_images(4)
    np.savez(tmp_path / "a.npz", train_images=images, train_labels=np.arange(4) % 2)
    source = Npz(str(tmp_path / "a.npz"), size=16)
    catalogue = source.list_samples({}, 0)
    assert catalogue.is_colour
    expected = images.reshape(4, 16, 2, 16, 2, 3).mean((2, 4)).transpose(0, 3, 1, 2)
    found = replace(source, colour=True).read(catalogue.samples).pixels
    np.testing.assert_allclose(found, expected, atol=0.5)


@pytest.mark.parametrize("flaw", ["none", "faint tint", "some tinted", "annotation", "noise"])
def test_grey_images_stored_as_rgb_stay_grey(tmp_path: Path, flaw: str) -> None:
    generator = np.random.default_rng(0)
    images = generator.integers(40, 180, (10, 32, 32, 1), np.uint8).repeat(3, 3)
    if flaw == "faint tint":
        images[..., 2] += 10
    elif flaw == "some tinted":
        images[:3, ..., 2] += 60
    elif flaw == "annotation":
        images[:, :4, :16] = (255, 0, 0)
    elif flaw == "noise":
        images += generator.integers(0, 30, images.shape, np.uint8)
    np.savez(tmp_path / "a.npz", train_images=images, train_labels=np.arange(10) % 2)
    assert not Npz(str(tmp_path / "a.npz")).list_samples({}, 0).is_colour
    folder = write_class_folders(tmp_path / "files", images, "jpg")
    assert not Images(folder).list_samples({}, 0).is_colour


def test_small_coloured_objects_on_black_count_as_colour(tmp_path: Path) -> None:
    images = np.pad(make_colour_images(4, size=8), ((0, 0), (12, 12), (12, 12), (0, 0)))
    assert Images(write_class_folders(tmp_path, images)).list_samples({}, 0).is_colour


def test_reading_colour_images_as_grey_warns_and_keeps_image_identities(tmp_path: Path) -> None:
    folder = write_class_folders(tmp_path, make_colour_images(4))
    grey = Images(folder, colour=False).list_samples({}, 0)
    colour = Images(folder, colour=True).list_samples({}, 0)
    assert not grey.is_colour
    assert "data.colour" in " ".join(grey.notes)
    assert grey.identities == colour.identities
    assert grey.checksum != colour.checksum


def test_grey_data_set_combined_with_colour_data_set_gets_three_equal_channels(
    tmp_path: Path,
) -> None:
    images = make_colour_images(4)
    skin = Images(write_class_folders(tmp_path / "skin", images))
    chest = Images(write_class_folders(tmp_path / "chest", images[..., 0]))
    source = Domains({"chest": Domain(chest), "skin": Domain(skin)}, size=16)
    catalogue = source.list_samples(dict.fromkeys(source.domains, AcquisitionSettings()), 0)
    assert catalogue.is_colour
    pixels = replace(source, colour=True).read(catalogue.samples).pixels
    assert np.ptp(pixels, axis=1).any((1, 2)).tolist() == [False] * 4 + [True] * 4
