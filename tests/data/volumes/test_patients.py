"""A volume counts as a known patient only if the data say so."""

from pathlib import Path

import pytest

from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.data.sources.volumes import Volumes
from p2pftl.hospital.privacy.patients import group_files_into_patients
from tests.support.data.ct_volume import make_volume, write_nifti


def write_table(root: Path, image: str, patients: str) -> str:
    """Write four volumes, and a table for both sources with a patient for each letter."""
    lines = ["file,label,image,mask" + (",patient" if patients else "")]
    for k in range(4):
        hu, mask = make_volume(k)
        name = image.format(k)
        write_nifti(root / (name if name.endswith(".nii") else f"{name}/ct.nii"), hu)
        write_nifti(root / f"masks/{k}.nii", mask)
        patient = f",{patients[k].strip()}" if patients else ""
        lines.append(f"{name},{k % 2},{name},masks/{k}.nii{patient}")
    (root / "table.csv").write_text("\n".join(lines))
    return str(root / "table.csv")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.parametrize("has_masks", [False, True])
@pytest.mark.parametrize(
    ("image", "patients", "group"),
    [("{}.nii", "", "image"), ("{}.nii", "aabc", "patient"), ("{}", "", "image")],
)
def test_only_a_table_makes_a_volume_a_patient(
    tmp_path: Path, image: str, patients: str, group: str, has_masks: bool, is_private: bool
) -> None:
    table = write_table(tmp_path, image, patients)
    source: Volumes | LabelledVolumes = LabelledVolumes(table, independent_patients=is_private)
    if has_masks:
        source = Volumes(table, structures={"liver": "1"}, independent_patients=is_private)
    catalogue = source.list_samples({}, 0)
    assert (catalogue.group, catalogue.objection) == (group, None)
    is_noted = any(note.startswith("E306") and "volumes" in note for note in catalogue.notes)
    assert is_noted == (group == "image")


def test_table_with_empty_patient_cells_does_not_claim_patients(tmp_path: Path) -> None:
    source = Volumes(write_table(tmp_path, "{}.nii", "a   "), structures={"liver": "1"})
    assert source.list_samples({}, 0).group == "image"


def test_site_groups_volumes_by_files_per_patient(tmp_path: Path) -> None:
    source = LabelledVolumes(write_table(tmp_path, "{}.nii", ""))
    catalogue = group_files_into_patients(source.list_samples({}, 0), 2)
    assert [sample.patient for sample in catalogue.samples] == ["p0001", "p0001", "p0002", "p0002"]
    assert not catalogue.notes
