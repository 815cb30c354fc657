"""The `labelled_volumes` source: reading and training."""

import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydicom import dcmread
from typer.testing import CliRunner

from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.cases import slow
from tests.support.cli.app import app
from tests.support.data.ct_volume import (
    SECRET,
    make_volume,
    write_nifti,
    write_rtstruct,
    write_series,
)
from tests.support.data.example_volume import HU, MASK, SPACING
from tests.support.runs import run_locally, write_scenario


def make_source(folder: Path, table: str, **keys: Any) -> LabelledVolumes:
    (folder / "labels.csv").write_text(table)
    return LabelledVolumes(str(folder / "labels.csv"), spacing=SPACING, **keys)


def test_dicom_and_reoriented_nifti_give_same_cropped_volume(tmp_path: Path) -> None:
    write_series(tmp_path / "a", HU)
    write_nifti(tmp_path / "b.nii.gz", HU, "PIR")
    depth, height, width = HU.shape
    write_nifti(tmp_path / "c.nii", HU + 1)
    table = "file,label\na,ill\nb.nii.gz,ill\nc.nii,well"
    source = make_source(tmp_path, table, slices=depth - 2, size=32)
    cohort = source.read(source.list_samples({}, 0).samples[:2])
    expected = np.full((depth - 2, 32, 32), -1000)
    top, left = (32 - height) // 2, (32 - width) // 2
    expected[:, top : top + height, left : left + width] = HU[1:-1]
    np.testing.assert_array_equal(cohort.pixels, [expected, expected])


def test_volumes_in_one_folder_share_label_and_patient(tmp_path: Path) -> None:
    write_series(tmp_path / "a/2025", HU)
    for number, name in enumerate(("a/2026/ct.nii", "a/2026/liver.nii", "b/ct.nii")):
        write_nifti(tmp_path / name, make_volume(number)[0])
    samples = make_source(tmp_path, "file,label\na,ill\nb,well").list_samples({}, 0).samples
    assert [(s.label, s.patient) for s in samples] == [(0, "p0001"), (0, "p0001"), (1, "p0002")]


def test_duplicate_nifti_files_count_as_one_patient(tmp_path: Path) -> None:
    for name, seed in zip("abc", (0, 1, 0), strict=True):
        write_nifti(tmp_path / f"{name}.nii", make_volume(seed)[0])
    source = make_source(tmp_path, "file,label\na.nii,ill\nb.nii,well\nc.nii,ill")
    assert [s.patient for s in source.list_samples({}, 0).samples] == ["p0001", "p0002", "p0001"]


def test_cached_volumes_are_listed_and_read_without_opening_image_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    series = write_series(tmp_path / "a", HU)
    write_rtstruct(tmp_path / "a" / "contours", series, MASK, ["liver"])
    series[0].rename(series[0].with_suffix(""))
    write_nifti(tmp_path / "b.nii.gz", HU + 1)
    source = make_source(tmp_path, "file,label\na,ill\nb.nii.gz,well")
    first = source.list_samples({}, 0)
    expected = replace(source, cache_folder=None).read(first.samples).pixels
    opened, open_path = [], Path.open
    monkeypatch.setattr(Path, "open", lambda p, *a, **k: opened.append(p) or open_path(p, *a, **k))
    monkeypatch.delattr("nibabel.load")
    assert source.list_samples({}, 0) == first
    np.testing.assert_array_equal(source.read(first.samples).pixels, expected)
    assert {path.name for path in opened if path.is_relative_to(tmp_path)} == {"labels.csv"}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("change", ["voxel", "position", "slice"])
def test_volume_modified_after_listing_raises_and_changes_checksum(
    tmp_path: Path, change: str
) -> None:
    series, other = write_series(tmp_path / "a", HU), HU + 1
    write_nifti(tmp_path / "b.nii", other)
    source = make_source(tmp_path, "file,label\na,ill\nb.nii,well")
    before = source.list_samples({}, 0)
    if change == "voxel":
        other[0, 0, 0] += 1
        write_nifti(tmp_path / "b.nii", other)
    else:
        data = dcmread(series[-1])
        data.ImagePositionPatient[2] += change == "position"
        data.RescaleIntercept += change == "slice"
        data.save_as(series[-1])
    with pytest.raises(DataError, match=r"E341 .*changed"):
        source.read(before.samples)
    assert source.list_samples({}, 0).checksum != before.checksum


@pytest.mark.parametrize("change", ["size", "no position"])
def test_volume_read_raises_when_series_geometry_breaks_after_listing(
    tmp_path: Path, change: str
) -> None:
    series = write_series(tmp_path / "a", HU)
    write_nifti(tmp_path / "b.nii", HU + 1)
    source = make_source(tmp_path, "file,label\na,ill\nb.nii,well")
    samples, data = source.list_samples({}, 0).samples, dcmread(series[1])
    if change == "size":
        data.set_pixel_data(np.tile(data.pixel_array, 2), "MONOCHROME2", 16)
    else:
        del data.ImagePositionPatient
    data.save_as(series[1])
    with pytest.raises(DataError, match=r"E341 .*changed"):
        source.read(samples)


def test_volume_samples_contain_no_dicom_ids_and_load_without_cache(tmp_path: Path) -> None:
    header = dcmread(write_series(tmp_path / "a", HU)[0])
    write_nifti(tmp_path / "b.nii", HU + 1)
    source = make_source(tmp_path, "file,label\na,ill\nb.nii,well")
    samples = source.list_samples({}, 0).samples
    sent = pickle.dumps(samples)
    assert header.PatientID.encode() not in sent
    assert header.SeriesInstanceUID.encode() not in sent
    rebuilt = replace(source, cache_folder=None).read(samples)
    np.testing.assert_array_equal(rebuilt.pixels, source.read(samples).pixels)


def test_scenario_rejects_zero_width_intensity_window(
    scenario: dict[str, Any], tmp_path: Path
) -> None:
    with pytest.raises(ScenarioError, match="window"):
        load_scenario(write_scenario(tmp_path, scenario), ["data.window=[40, 0]"])


def test_labelled_volumes_source_rejects_or_skips_single_slice_series(tmp_path: Path) -> None:
    write_series(tmp_path / SECRET / "scan", HU)
    write_series(tmp_path / SECRET / "scout", HU[:1], "scout")
    write_nifti(tmp_path / "b.nii", make_volume(1)[0])
    table = f"file,label\n{SECRET},ill\nb.nii,well"
    with pytest.raises(DataError, match=r"E341.*labels.csv:2.*broken: skip") as refusal:
        make_source(tmp_path, table).list_samples({}, 0)
    assert SECRET not in str(refusal.value)
    note, _ = make_source(tmp_path, table, broken="skip").list_samples({}, 0).notes
    assert note.startswith("E341 1 of 7 slices ")


def test_manifest_rejects_volume_listed_twice(tmp_path: Path) -> None:
    write_series(tmp_path / "a" / "scan", HU)
    with pytest.raises(DataError, match=r"E334.*csv:3.* already in .*csv:2"):
        make_source(tmp_path, "file,label\na,ill\na/scan,well").list_samples({}, 0)


@pytest.fixture(scope="module")
def scenario(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """Every other patient has a bright cube somewhere."""
    folder, generator = tmp_path_factory.mktemp("volumes"), np.random.default_rng(0)
    lines = ["file,label,cube"]
    for number in range(32):
        hu = generator.integers(-50, 0, (8, 16, 16), np.int16)
        z, y, x = generator.integers(0, 4, 3)
        hu[z : z + 4, y : y + 10, x : x + 10] += 250 * (number % 2)
        write_nifti(folder / f"{number}.nii", hu)
        lines.append(f"{number}.nii,{'ab'[number % 2]},{number % 2}")
    manifest = make_source(folder, "\n".join(lines)).manifest
    box = {"spacing": list(SPACING), "slices": 8, "size": 16, "window": [40, 400]}
    return {
        "seed": 1,
        "rounds": 3,
        "topology": {"use": "complete", "twins": 2},
        "data": {"use": "labelled_volumes", "manifest": manifest, "test": 0.3, **box},
        "training": {"optimizer": "adam", "lr": 0.003, "epochs": 5, "shift": 1, "flip": True},
        "previews": True,
    }


# At the scenario's rate, the regression oscillates, and rounding alone moves R² from 0.95 to 0.77.
STEADY_TRAINING = {"optimizer": "adam", "lr": 0.001, "epochs": 5, "shift": 1, "flip": True}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "metric"),
    [
        ({}, "accuracy"),
        slow({"method": "gossip_lda"}, "auroc"),
        slow({"task": "multilabel"}, "auroc"),
        slow({"task": "regression", "rounds": 8, "training": STEADY_TRAINING}, "r2"),
    ],
)
def test_federated_training_on_3d_volumes_reaches_target_score(
    changes: dict[str, Any], metric: str, scenario: dict[str, Any], tmp_path: Path
) -> None:
    data = scenario["data"] | ({"targets": ["cube"]} if "task" in changes else {})
    ran = run_locally(
        write_scenario(tmp_path, scenario, data=data, **changes), out=tmp_path / "run"
    )
    assert ran.code == 0, ran.err
    assert ran.summary["mean"][metric] > 0.8


@pytest.mark.slow
def test_torchvision_video_model_is_accepted_for_3d_volumes(
    scenario: dict[str, Any], tmp_path: Path
) -> None:
    file = write_scenario(tmp_path, scenario, model="torchvision.models.video:r3d_18")
    assert compile_plan(load_scenario(file)).layout.shapes[-2] == (2, 512)


@pytest.mark.parametrize(
    "changes",
    [
        {"model": "resnet18"},
        {"model": {"embedding": "all"}},
        {"arrivals": {}},
        {"task": "masked_images"},
        {"task": "segmentation"},
    ],
    ids=str,
)
def test_labelled_volumes_scenario_rejects_incompatible_models_and_tasks(
    changes: dict[str, Any], scenario: dict[str, Any], tmp_path: Path
) -> None:
    with pytest.raises(ScenarioError, match=r"E128.* volumes"):
        load_scenario(write_scenario(tmp_path, scenario, **changes))


@pytest.mark.slow
def test_run_and_evaluation_say_that_each_volume_counted_as_a_patient(
    scenario: dict[str, Any], tmp_path: Path
) -> None:
    file = write_scenario(tmp_path, scenario, rounds=1)
    ran = run_locally(file, out=tmp_path / "run")
    assert "not split by patient" in " ".join(ran.out.split())
    assert "a patient with several volumes" in (tmp_path / "run/report.html").read_text()
    model = tmp_path / "run/models/ct-01.safetensors"
    page = tmp_path / "evaluation.html"
    CliRunner().invoke(app, ["evaluate", str(model), str(file), "--out", str(page)])
    assert "each volume counts as one" in page.read_text()
    declared = compile_plan(load_scenario(file, ["data.one_image_per_patient=true"]))
    assert (declared.catalogue.group, declared.catalogue.notes) == ("patient", ())
