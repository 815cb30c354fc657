"""Masks, stray files and uneven spellings do not silently change a data set."""

from collections.abc import Iterable
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError
from p2pftl.data.sources.images import Images
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.update import import_data
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.data.imports import import_source

CLASSES = ("ill", "well")


def write_noise(folder: Path, names: Iterable[str], levels: int = 256) -> None:
    generator = np.random.default_rng(levels)
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(generator.integers(0, levels, (16, 16), np.uint8)).save(folder / name)


def test_segmentation_masks_with_unpaired_names_are_recognised_by_their_pixels(
    tmp_path: Path,
) -> None:
    write_noise(tmp_path, (f"{name}/{k}_ct.png" for name in CLASSES for k in range(5)))
    write_noise(tmp_path, (f"{name}/{k}_mask.png" for name in CLASSES for k in range(5)), 2)
    with pytest.raises(DataError, match="E335"):
        Images(str(tmp_path)).list_samples({}, 0)
    assert len(import_source(tmp_path).list_samples({}, 0).samples) == 10


def test_class_folder_with_mask_like_name_is_not_mistaken_for_segmentation_masks(
    tmp_path: Path,
) -> None:
    classes = ("band_neutrophil", "lymphocyte", "seg_neutrophil")
    write_noise(tmp_path, (f"{name}/{k}.png" for name in classes for k in range(5)))
    assert Images(str(tmp_path)).list_samples({}, 0).classes == classes


def test_stray_image_beside_patient_folders_does_not_break_grouping_by_patient(
    tmp_path: Path,
) -> None:
    names = [f"{CLASSES[k % 2]}/patient{k}/{n}.png" for k in range(10) for n in range(3)]
    write_noise(tmp_path, [*names, "ill/overview.png"])
    assert len({one.patient for one in import_source(tmp_path).list_samples({}, 0).samples}) == 11


def test_patient_ids_that_differ_in_case_are_imported_as_written(tmp_path: Path) -> None:
    write_noise(tmp_path, (f"{k}.png" for k in range(8)))
    lines = [f"{k}.png,{CLASSES[k // 4]},{'pP'[k % 2]}{k // 2}" for k in range(8)]
    (tmp_path / "labels.csv").write_text("\n".join(["file,label,patient", *lines]))
    catalogue = import_source(tmp_path).list_samples({}, 0)
    assert len({one.patient for one in catalogue.samples}) == 8
    assert any(note.startswith("E306") for note in catalogue.notes)


def test_site_without_test_images_lets_the_whole_test_set_lead(tmp_path: Path) -> None:
    parts = ("site_a/train", "site_a/test", "site_b/train")
    write_noise(
        tmp_path / "data", (f"{part}/{CLASSES[k % 2]}/{k}.png" for part in parts for k in range(8))
    )
    file = tmp_path / "scenario.yaml"
    file.write_text(
        "rounds: 1\ntopology: {use: line, twins: 2}\ndata: {use: images, path: data, split: site}"
    )
    list(import_data(file, ImportOptions()))
    assert build_federation(load_scenario(file)).scenario.evaluate.lead == "all"
