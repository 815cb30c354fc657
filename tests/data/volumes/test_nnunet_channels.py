"""Of the channels of an nnU-Net data set, the CT is read."""

import json
from pathlib import Path

import nibabel
import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.experiments.inference.prediction import predict_files
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.recognition import import_folder
from tests.support.data.ct_volume import PIXEL_MM, SECRET, SLICE_MM, make_volume, write_nifti
from tests.support.data.imports import import_source
from tests.support.experiments.trained_models import train

HU, MASK = make_volume()
PET = (HU + 200) * 20


def write_set(root: Path, names: list[str], key: str = "channel_names") -> Path:
    """Write one case whose last channel is the CT."""
    for number, image in enumerate([PET] * (len(names) - 1) + [HU]):
        write_nifti(root / "imagesTr" / f"{SECRET}_{number:04d}.nii.gz", image)
    write_nifti(root / "labelsTr" / f"{SECRET}.nii.gz", MASK)
    content = {key: dict(enumerate(names)), "labels": {"background": 0, "liver": 1, "tumour": 2}}
    (root / "dataset.json").write_text(json.dumps(content))
    return root


def check_ct(root: Path, code: str) -> None:
    source = import_source(root, spacing=(SLICE_MM, PIXEL_MM, PIXEL_MM))
    catalogue = source.list_samples({}, 0)
    np.testing.assert_array_equal(source.read(catalogue.samples).volumes[0], HU)
    notes = import_folder(root, ImportOptions()).notes
    assert [note.code for note in notes if "channel" in note.problem] == [code]


@pytest.mark.parametrize(
    "names",
    [["PET", "CT"], ["SUV", "CTres"], ["SPECT", "T2", "ct_venous"], ["PET of PET/CT", "CT"]],
)
def test_nnunet_reader_selects_ct_channel_by_name(tmp_path: Path, names: list[str]) -> None:
    check_ct(write_set(tmp_path, names), "E319")


def test_nnunet_reader_extracts_ct_channel_from_4d_file(tmp_path: Path) -> None:
    write_set(tmp_path, ["PET", "CT"], "modality")
    files = sorted((tmp_path / "imagesTr").iterdir())
    nibabel.save(nibabel.concat_images(files), tmp_path / "imagesTr" / f"{SECRET}.nii.gz")
    for file in files:
        file.unlink()
    check_ct(tmp_path, "E319")


def test_4d_files_without_a_description_are_refused_until_a_table_names_the_channel(
    tmp_path: Path,
) -> None:
    write_set(tmp_path, ["PET", "CT"])
    files = sorted((tmp_path / "imagesTr").iterdir())
    name = f"{SECRET}.nii.gz"
    nibabel.save(nibabel.concat_images(files), tmp_path / "imagesTr" / name)
    for file in (*files, tmp_path / "dataset.json"):
        file.unlink()
    with pytest.raises(DataError) as raised:
        import_source(tmp_path, broken="skip").list_samples({}, 0)
    assert raised.value.code == "E301"
    assert "channel" in raised.value.fix

    (tmp_path / "cases.csv").write_text(f"file,mask,channel\nimagesTr/{name},labelsTr/{name},1")
    source = import_source(tmp_path, spacing=(SLICE_MM, PIXEL_MM, PIXEL_MM))
    np.testing.assert_array_equal(source.read(source.list_samples({}, 0).samples).volumes[0], HU)


@pytest.mark.parametrize(("names", "notes"), [(["nonCT"], []), (["T2", "ADC"], ["E319"])])
def test_nnunet_data_without_ct_have_their_first_channel_normalised(
    tmp_path: Path, names: list[str], notes: list[str]
) -> None:
    data = import_folder(write_set(tmp_path, names), ImportOptions())
    assert data.keys["window"] == "per_image"
    assert [row["file"] for row in data.rows] == [f"imagesTr/{SECRET}_0000.nii.gz"]
    assert [note.code for note in data.notes if "channel" in note.problem] == notes


def test_nnunet_case_with_missing_ct_file_is_rejected(tmp_path: Path) -> None:
    write_set(tmp_path, ["PET", "CT"])
    (tmp_path / "imagesTr" / f"{SECRET}_0001.nii.gz").unlink()
    with pytest.raises(DataError, match=r"E301 .*csv:2"):
        import_source(tmp_path).list_samples({}, 0)


@pytest.mark.slow
def test_prediction_reads_the_trained_channel_of_a_4d_file(tmp_path: Path) -> None:
    rows = ["file,mask,channel"]
    for seed in range(6):
        hu, mask = make_volume(seed)
        write_nifti(tmp_path / f"{seed}.nii", hu)
        write_nifti(tmp_path / f"mask{seed}.nii", mask)
        rows.append(f"{seed}.nii,mask{seed}.nii,1")
    (tmp_path / "cases.csv").write_text("\n".join(rows))
    data = {"use": "volumes", "path": tmp_path / "cases.csv", "structures": {"liver": "1|2"}}
    task = {"use": "segmentation", "patch": [16, 16]}
    run = train(
        tmp_path / "run", data, task=task, training={"optimizer": "adam", "lr": 0.05, "steps": 25}
    )
    files = [tmp_path / "pet.nii", tmp_path / "new/ct.nii"]
    for file, image in zip(files, (PET, HU), strict=True):
        write_nifti(file, image)
    nibabel.save(nibabel.concat_images(files), tmp_path / "new/both.nii")
    model = load_model(run.path / "models/ct-01.safetensors")
    paths = [tmp_path / "new/ct.nii", tmp_path / "new/both.nii"]
    result = predict_files(model, paths, tmp_path / "masks")
    alone, of_both = (nibabel.load(row["mask"]).get_fdata() for row in result.rows)
    np.testing.assert_array_equal(of_both, alone)
    assert np.ptp(alone)
