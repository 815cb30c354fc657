"""Test which images share a label, and the pooling of outputs over them."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.data.bags import Bags, Pooling, group_rows
from p2pftl.data.cohort import Catalogue
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.images import Images
from tests.support.data.hospital import draw_slice, make_slice, save

TOP = Pooling(0.05, negative=0)


def make_bags(keys: Sequence[int], pooling: Pooling, series: Sequence[int] = ()) -> Bags:
    return Bags("study", np.array(keys), np.array(series or keys), pooling)


def as_logits(margins: Sequence[float]) -> np.ndarray:
    return np.stack([np.zeros(len(margins)), margins], 1)


def test_bag_pooling_averages_top_five_percent_of_slices_and_at_least_one() -> None:
    bags = make_bags([7] * 100 + [3] * 4, TOP)
    pooled = bags.pool(as_logits([*range(100), -1, 2, 0, 1]))
    assert pooled.tolist() == [[0, 97], [0, 2]]


def test_study_pooling_uses_highest_scoring_series_regardless_of_length() -> None:
    bags = make_bags([0] * 220, TOP, series=[0] * 200 + [1] * 20)
    assert bags.pool(as_logits([-3] * 219 + [5])).tolist() == [[0, 5]]


def test_bag_pooling_ranks_slices_against_negative_class_then_applies_offsets() -> None:
    bags = make_bags([0, 0, 0], Pooling(0.05, negative=1, offsets=(1, 0, 2)))
    assert bags.pool(np.array([[0.0, 9, 0], [0, 1, 4], [2, 1, 0]])).tolist() == [[-1, 1, 2]]


def test_multilabel_bag_pooling_takes_top_slices_per_label_or_mean_by_default() -> None:
    outputs = np.array([[4.0, -2], [0, 6]])
    assert make_bags([0, 0], Pooling(0.05)).pool(outputs).tolist() == [[4, 6]]
    assert make_bags([0, 0], Pooling(), series=[0, 1]).pool(outputs).tolist() == [[2, 2]]


def test_bag_pooling_propagates_nan_slice_output() -> None:
    assert np.isnan(make_bags([0] * 3, TOP).pool(as_logits([1, np.nan, 0]))[0, 1])


@pytest.fixture(scope="module")
def archive(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Patients A and B with two studies each, of two series of two slices."""
    root = tmp_path_factory.mktemp("archive")
    for seed, (study, series, number) in enumerate(np.ndindex(4, 2, 2)):
        patient = "AB"[study // 2]
        data = make_slice(draw_slice(seed), study, series, number, PatientID=patient)
        save(data, root / "all" / patient / str(study) / str(series) / f"{number}.dcm")
    return root


def measure_bags(catalogue: Catalogue) -> tuple[str, list[int]]:
    keys = [sample.place.bag for sample in catalogue.samples if sample.place]
    return catalogue.label_unit, sorted(map(len, group_rows(keys)))


FILES = [f"all/{'AB'[s // 2]}/{s}/0/{n}.dcm" for s in (0, 2) for n in (0, 1)]


@pytest.mark.parametrize(
    ("table", "unit", "sizes"),
    [
        ("PatientID,label A,x B,y", "patient", [8, 8]),
        ("StudyInstanceUID,label 1.2.0,x 1.2.1,x 1.2.2,y", "study", [4, 4, 4]),
        ("SeriesInstanceUID,label 1.2.0.0,x 1.2.0.1,y", "series", [2, 2]),
        ("file,label all/A/0/0,x all/B/2/1,y", "series", [2, 2]),
        ("file,label all/A/0,x all/B/2,y", "study", [4, 4]),
        ("file,label all,x all/A/0,y", "patient", [4, 4, 8]),  # a class folder has many patients
        ("file,label,study all/A/0/0,x,1 all/A/0/1,x,1 all/B/2/0,y,1", "study", [2, 4]),
        ("file,label,study {},x,1 {},x,1 {},y,2 {},y,2".format(*FILES), "study", [2, 2]),
        ("file,label,study {},x,1 {},y,1 {},y,2 {},y,2".format(*FILES), "image", []),
        ("file,label {},x {},x {},y {},y".format(*FILES), "image", []),
    ],
)
def test_dicom_manifest_determines_label_granularity(
    archive: Path, tmp_path: Path, table: str, unit: str, sizes: list[int]
) -> None:
    (tmp_path / "t.csv").write_text(table.replace(" ", "\n"))
    source = Dicom(str(archive), size=16, manifest=str(tmp_path / "t.csv"))
    assert measure_bags(source.list_samples({}, 0)) == (unit, sizes)


@pytest.mark.parametrize(
    ("table", "unit", "sizes"),
    [
        ("file,label a,x b,y", "folder", [2, 2]),
        ("file,label,patient a,x,p b,y,p", "folder", [2, 2]),
        ("file,label,patient,study a/0.png,x,p,1 a/1.png,x,p,1 b/0.png,y,q,2", "study", [1, 2]),
        ("file,label,study a/0.png,x,1 a/1.png,x,1 b/0.png,y,2", "study", [1, 2]),
        ("file,label,patient a/0.png,x,p a/1.png,x,p b/0.png,y,q", "image", []),
    ],
)
def test_image_manifest_determines_label_granularity(
    tmp_path: Path, table: str, unit: str, sizes: list[int]
) -> None:
    for seed, name in enumerate(("a/0.png", "a/1.png", "b/0.png", "b/1.png")):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        Image.fromarray(draw_slice(seed).astype(np.uint8)).save(tmp_path / name)
    (tmp_path / "t.csv").write_text(table.replace(" ", "\n"))
    catalogue = Images(manifest=str(tmp_path / "t.csv"), size=16).list_samples({}, 0)
    assert measure_bags(catalogue) == (unit, sizes)
    patients = {(sample.place and sample.place.bag, sample.patient) for sample in catalogue.samples}
    assert not sizes or len(patients) == len(sizes)  # no split divides a bag


def test_block_option_falls_back_to_per_image_labels_with_warning(
    archive: Path, tmp_path: Path
) -> None:
    (tmp_path / "t.csv").write_text("PatientID,label\nA,x\nB,y")
    source = Dicom(str(archive), size=16, manifest=str(tmp_path / "t.csv"), block=1)
    catalogue = source.list_samples({}, 0)
    assert measure_bags(catalogue) == ("image", [])
    assert any("remove data.block" in note for note in catalogue.notes)
