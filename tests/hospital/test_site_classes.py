"""Declared classes of a site that sees only its own data."""

import json
import pickle
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.data.cohort import DataSource
from p2pftl.data.sources.boxes import CocoBoxes, DicomBoxes
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.data.sources.npz import Npz
from p2pftl.data.sources.volumes import Volumes
from p2pftl.data.sources.whole_study import list_whole_study
from p2pftl.hospital.holdout import get_declared_classes, list_site_samples
from p2pftl.scanner.synthetic.sources.thorax import SyntheticCT
from tests.support.data.ct_volume import make_volume, write_nifti, write_series
from tests.support.data.image_folders import folder
from tests.support.data.imports import import_source

CLASSES = ("well", "ill")


@pytest.mark.parametrize(
    ("source", "code", "where"),
    [
        (Images("x"), "E128", "data.classes"),
        (Dicom("x", manifest="x"), "E128", "data.classes"),
        (Npz("x", classes=("a",)), "E128", "data.classes"),
        (LabelledVolumes("x", classes=("a", "a")), "E124", "data.classes"),
        (CocoBoxes("x", "x"), "E128", "data.classes"),
        (Volumes("x"), "E128", "data.structures"),
        (SyntheticCT(), "E128", "data.use"),
    ],
)
def test_site_data_source_requires_valid_declared_classes(
    source: DataSource, code: str, where: str
) -> None:
    with pytest.raises(ScenarioError) as caught:
        get_declared_classes(source)
    assert (caught.value.code, caught.value.where) == (code, where)


def test_dicom_boxes_and_target_columns_provide_implicit_classes() -> None:
    assert get_declared_classes(DicomBoxes("x", "x")) == ("no lesion", "lesion")
    assert get_declared_classes(Images(manifest="x", targets=("age",))) == ("age",)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("kind", [Images, Dicom, LabelledVolumes])
def test_site_may_lack_declared_class_but_rejects_undeclared_class(
    kind: type[Images | Dicom | LabelledVolumes], tmp_path: Path
) -> None:
    if kind is Images:
        folder(tmp_path, 1, ("a",))
    else:
        write_series(tmp_path / "a", make_volume()[0])
    table = tmp_path / "labels.csv"
    table.write_text("file,label,x,y\na,Ill,,1")
    source = kind(path=str(tmp_path), manifest=str(table), classes=CLASSES)
    catalogue = list_site_samples(source, 0)
    assert (catalogue.classes, {s.label for s in catalogue.samples}) == (CLASSES, {1})
    assert catalogue.notes[-1] == "E302 this site has no example of well"
    with pytest.raises(DataError, match="E302"):
        list_whole_study(source, {}, 0)
    with pytest.raises(DataError, match="E333"):
        list_site_samples(replace(source, classes=("well", "other")), 0)
    source = replace(source, targets=("x", "y"))
    catalogue = list_site_samples(source, 0)
    assert catalogue.notes[-1].endswith("of x")
    assert source.read(catalogue.samples[:1]).targets[0, 1] == 1
    with pytest.raises(DataError, match=r"E333 .*column x"):
        list_whole_study(source, {}, 0)


def test_skipped_file_is_named_in_a_list_by_a_simulation_but_not_by_a_site(tmp_path: Path) -> None:
    data = folder(tmp_path / "data", 2, CLASSES)
    (data / "ill/Smith.png").write_bytes(b"broken")
    cache = tmp_path / "cache"
    source = Images(str(data), classes=CLASSES, broken="skip", cache_folder=str(cache))
    assert b"Smith" not in pickle.dumps(list_site_samples(source, 0))
    assert not [*cache.rglob("*.csv")]
    list_whole_study(source, {}, 0)
    (saved,) = cache.rglob("*.csv")
    assert "Smith" in saved.read_text()


def test_single_class_npz_is_accepted_at_site_with_warning(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", train_images=np.zeros((2, 8, 8), np.uint8), train_labels=[1, 1])
    catalogue = list_site_samples(Npz(str(tmp_path / "a.npz"), classes=CLASSES), 0)
    assert catalogue.notes[-1].endswith("of well")


def test_nnunet_labels_map_to_declared_structures_by_name(tmp_path: Path) -> None:
    hu, mask = make_volume()
    write_nifti(tmp_path / "imagesTr/a_0000.nii", hu)
    write_nifti(tmp_path / "labelsTr/a.nii", mask)
    (tmp_path / "dataset.json").write_text('{"labels": {"liver": 1, "tumour": 2}}')
    source = import_source(
        tmp_path, complete=(), structures={n: n for n in ("tumour", "spleen", "liver")}
    )
    catalogue = list_site_samples(source, 0)
    assert catalogue.notes[-1].endswith("of spleen")
    counts = np.bincount(source.read(catalogue.samples).masks[0].ravel())
    assert counts[3] > counts[1] > counts[2] == 0
    renamed = replace(source, structures={"liver": "liver", "tumor": "tumor"})
    catalogue = list_site_samples(renamed, 0)
    assert catalogue.notes[-1].endswith("of tumor")
    assert renamed.read(catalogue.samples).contoured.tolist() == [[True, False]]


def test_coco_categories_map_to_declared_classes_by_name(tmp_path: Path) -> None:
    folder(tmp_path, 1, ("a",))
    document = {
        "categories": [{"id": 1, "name": "mass"}],
        "images": [{"id": 1, "file_name": "a/case (1).png", "width": 24, "height": 24}],
        "annotations": [{"image_id": 1, "category_id": 1, "bbox": [1, 1, 5, 5]}],
    }
    (tmp_path / "coco.json").write_text(json.dumps(document))
    source = CocoBoxes(str(tmp_path), str(tmp_path / "coco.json"), ("nodule", "mass"))
    catalogue = list_site_samples(source, 0)
    assert catalogue.notes[-1].endswith("of nodule")
    assert source.read(catalogue.samples).kinds[0].tolist() == [2]
    with pytest.raises(DataError, match="E333"):
        list_site_samples(replace(source, classes=("nodule",)), 0)
