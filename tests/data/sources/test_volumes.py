import csv
import json
import mmap
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.holdout.shards import split_into_shards
from p2pftl.data.sources.volumes import Volumes
from p2pftl.data.split import BySite
from p2pftl.data.volumes import grid
from p2pftl.data.volumes.cohort import VolumeCohort
from tests.support.data.ct_volume import (
    SECRET,
    write_nifti,
    write_rtstruct,
    write_seg,
    write_series,
)
from tests.support.data.example_volume import HU, MASK, SPACING
from tests.support.data.imports import import_source, list_patient_folders

NAMES = {"liver": "(?i)liver.*", "tumour": "GTV.*"}
NUMBERS = {"liver": "1", "tumour": "2"}


def read(folder: Path, structures: dict[str, str] = NAMES, **keys: Any) -> VolumeCohort:
    keys = {"structures": structures, "spacing": SPACING, **keys}
    source = (
        list_patient_folders(folder, **keys) if folder.is_dir() else Volumes(str(folder), **keys)
    )
    return source.read(source.list_samples({}, 0).samples)


def write_dicom(folder: Path, write_mask: Callable[..., None]) -> None:
    series = write_series(folder / SECRET, HU)
    write_mask(folder / SECRET / "mask.dcm", series, MASK, ["Liver", "GTV 1"])


def write_files(folder: Path) -> None:
    write_nifti(folder / SECRET / "ct.nii.gz", HU)
    write_nifti(folder / SECRET / "masks" / "liver.nii.gz", (MASK == 1).astype(np.uint8), "RAS")
    write_nifti(folder / SECRET / "masks" / "GTV.nii", (MASK == 2).astype(np.float32), "PIR")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "write",
    [
        lambda folder: write_dicom(folder, write_rtstruct),
        lambda folder: write_dicom(folder, write_seg),
        write_files,
    ],
    ids=["RTSTRUCT", "SEG", "NIfTI"],
)
def test_rtstruct_seg_and_nifti_give_same_volume_and_mask(
    tmp_path: Path, write: Callable[[Path], None]
) -> None:
    write(tmp_path)
    cohort = read(tmp_path)
    assert np.array_equal(cohort.volumes[0], HU)
    assert np.array_equal(cohort.masks[0], MASK)
    assert cohort.contoured.all()
    assert (cohort.structures, cohort.spacing_mm) == (("liver", "tumour"), SPACING)


def test_volumes_source_picks_series_referenced_by_mask(tmp_path: Path) -> None:
    write_dicom(tmp_path, write_seg)
    write_series(tmp_path / SECRET / "other", HU[:3] + 500, "other reconstruction")
    assert np.array_equal(read(tmp_path).volumes[0], HU)


@pytest.mark.parametrize("axes", ["LPS", "RAS", "AIR", "SLP"])
def test_nifti_volumes_are_reoriented_to_canonical_axes(tmp_path: Path, axes: str) -> None:
    write_nifti(tmp_path / "a" / "image.nii", HU, axes)
    write_nifti(tmp_path / "a" / "labels.nii.gz", MASK)
    cohort = read(tmp_path, NUMBERS)
    assert np.array_equal(cohort.volumes[0], HU)
    assert np.array_equal(cohort.masks[0], MASK)


def test_volume_resampling_preserves_physical_size_of_structures(tmp_path: Path) -> None:
    write_nifti(tmp_path / "a" / "ct.nii.gz", HU, "RAS")
    write_nifti(tmp_path / "a" / "labels.nii.gz", MASK)
    cohort = read(tmp_path, NUMBERS, spacing=(2.5, 1, 1))
    assert cohort.volumes[0].shape == (12, 40, 40)
    for number in (1, 2):
        assert np.count_nonzero(cohort.masks[0] == number) == 8 * np.count_nonzero(number == MASK)
    assert abs(np.median(cohort.volumes[0][cohort.masks[0] == 2]) - 130) < 25
    coarse = read(tmp_path, NUMBERS, spacing=(30, 40, 40))
    assert coarse.volumes[0].shape == (1, 1, 1)


def test_volumes_source_crops_borders_below_intensity_window(tmp_path: Path) -> None:
    write_nifti(tmp_path / "a" / "ct.nii.gz", HU, "RAS")
    write_nifti(tmp_path / "a" / "labels.nii.gz", MASK)
    cohort = read(tmp_path, NUMBERS, window=(100, 100))
    organs = np.s_[2:5, 3:12, 2:9]
    assert np.array_equal(cohort.volumes[0], HU[organs])
    assert np.array_equal(cohort.masks[0], MASK[organs])


def test_structure_without_mask_is_unlabelled_unless_declared_complete(tmp_path: Path) -> None:
    write_nifti(tmp_path / "a" / "ct.nii.gz", HU)
    write_nifti(tmp_path / "a" / "labels.nii.gz", np.minimum(MASK, 1))
    assert read(tmp_path, NUMBERS).contoured.tolist() == [[True, False]]
    assert read(tmp_path, NUMBERS, complete=("tumour",)).contoured.all()
    assert read(tmp_path, {"spleen": "7"}, complete=("spleen",)).masks[0].max() == 0
    with pytest.raises(DataError, match=r"E333 .*folders\.csv:2"):
        read(tmp_path, {"spleen": "7"})


@pytest.mark.slow
def test_imported_nnunet_folder_keeps_its_split_and_label_names(tmp_path: Path) -> None:
    def read_imported(**keys: Any) -> Any:
        source = import_source(tmp_path, spacing=SPACING, complete=(), **keys)
        return source.read(source.list_samples({}, 0).samples)

    for part, numbers in (("Tr", (0, 1, 2)), ("Ts", (3,))):
        for k in numbers:
            write_nifti(tmp_path / f"images{part}" / f"{SECRET}_{k}_0000.nii.gz", HU + k)
            write_nifti(tmp_path / f"labels{part}" / f"{SECRET}_{k}.nii.gz", MASK)
    file = tmp_path / "dataset.json"
    file.write_text(json.dumps({"labels": {"background": 0, "tumour": 2, "liver": 1}}))
    samples = import_source(tmp_path).list_samples({}, 0).samples
    assert [sample.split for sample in samples] == ["", "", "", "test"]
    cohort = read_imported()
    assert cohort.structures == ("tumour", "liver")
    assert np.array_equal(cohort.masks[3], np.choose(MASK, (0, 2, 1)))
    write_nifti(tmp_path / "imagesTr" / f"{SECRET}_0_0001.nii.gz", HU)  # another channel
    write_nifti(tmp_path / "imagesTr" / "decathlon_7.nii.gz", HU)
    write_nifti(tmp_path / "labelsTr" / "decathlon_7.nii.gz", MASK)
    assert len(read_imported()) == 5
    file.write_text(json.dumps({"labels": {"0": "background", "1": "liver", "2": "cancer"}}))
    assert read_imported(structures={"organ": "liver|cancer"}).masks[0].max() == 1
    file.write_text(json.dumps({"labels": {"background": 0, "all": [1, 2], "core": "2"}}))
    assert read_imported().nested == {"all": ["core"]}
    file.write_text(json.dumps({"labels": {"background": 0, "all": [1, 2], "ignore": 3}}))
    assert read_imported().structures == ("all",)


def write_table(folder: Path) -> Path:
    """Two sites with four patients each."""
    lines = ["image,mask,patient,site"]
    for k in range(8):
        write_nifti(folder / "ct" / f"{k}.nii.gz", HU + k)
        write_nifti(folder / "mask" / f"{k}.nii.gz", MASK)
        lines.append(f"ct/{k}.nii.gz,mask/{k}.nii.gz,{SECRET} {k},clinic {'AB'[k % 2]}")
    table = folder / "cases.csv"
    table.write_text("\n".join(lines))
    return table


@pytest.mark.slow
def test_volume_manifest_site_column_assigns_patients_to_twins(tmp_path: Path) -> None:
    table = write_table(tmp_path)
    catalogue = Volumes(str(table), structures=NUMBERS).list_samples({}, 0)
    shards = split_into_shards(catalogue, ["north", "south"], BySite(), 0.25, 0, 0)
    for name, site in (("north", "clinic A"), ("south", "clinic B")):
        assert {sample.scanner for sample in shards[name].train} == {site}
    assert len(shards["north"].test) == 2
    elsewhere = tmp_path / "tables" / "cases.csv"
    elsewhere.parent.mkdir()
    table.rename(elsewhere)
    source = Volumes(str(tmp_path), manifest=str(elsewhere), structures=NUMBERS, spacing=SPACING)
    assert source.list_samples({}, 0).samples == catalogue.samples
    assert np.array_equal(source.read(catalogue.samples[5:6]).masks[0], MASK)


def test_volume_manifest_structures_column_selects_annotated_structures(tmp_path: Path) -> None:
    table = write_table(tmp_path)
    first, second, *others = table.read_text().splitlines()[1:]
    lines = ["image,mask,patient,site,structures", f"{first},tumour", f"{second},tumour; liver"]
    table.write_text("\n".join([*lines, *(f"{line}," for line in others)]))
    source = Volumes(str(table), structures=NUMBERS, spacing=SPACING)
    cohort = source.read(source.list_samples({}, 0).samples)
    assert cohort.contoured.tolist() == [[False, True]] + [[True, True]] * 7
    assert np.array_equal(cohort.masks[0], np.where(MASK == 2, 2, 0))
    table.write_text("\n".join([*lines[:2], f"{second},spleen"]))
    with pytest.raises(DataError, match=r"E333 .*cases\.csv:3: spleen"):
        source.list_samples({}, 0)


def test_large_volumes_are_memory_mapped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_dicom(tmp_path, write_rtstruct)
    monkeypatch.setattr(grid, "MEMORY_CAP", 1000)
    cohort = read(tmp_path)
    assert np.array_equal(cohort.volumes[0], HU)
    assert np.array_equal(cohort.masks[0], MASK)
    fine = read(tmp_path, spacing=(1, 0.5, 0.5))
    for array in (fine.volumes[0], fine.masks[0], fine.originals[0].regions[1].bits):
        assert isinstance(array.base, mmap.mmap)


def spoil_reference(folder: Path) -> None:
    write_dicom(folder, write_rtstruct)
    for file in (folder / SECRET).glob("??.dcm"):
        file.unlink()
    write_series(folder / SECRET, HU, "another patient")


def lose_slices(folder: Path) -> None:
    write_dicom(folder, write_seg)
    for name in ("03.dcm", "10.dcm"):  # the two in the middle
        (folder / SECRET / name).unlink()


def shift_mask(folder: Path) -> None:
    write_files(folder)
    write_nifti(folder / SECRET / "masks" / "liver.nii.gz", MASK[1:])


def add_volume(folder: Path) -> None:
    write_files(folder)
    write_series(folder / SECRET, HU)


def leave_mask_out(folder: Path) -> None:
    write_nifti(folder / SECRET / "ct.nii.gz", HU)


def damage_volume(folder: Path) -> None:
    write_files(folder)
    file = folder / SECRET / "ct.nii.gz"
    file.write_bytes(file.read_bytes()[:1500])


@pytest.mark.parametrize(
    ("write", "code"),
    [
        (spoil_reference, "E342"),
        (lose_slices, "E341"),
        (shift_mask, "E342"),
        (add_volume, "E341"),
        (leave_mask_out, "E343"),
        (damage_volume, "E330"),
        (lambda folder: None, "E334"),
    ],
)
def test_invalid_volume_or_mask_is_rejected_without_leaking_patient_name(
    tmp_path: Path, write: Callable[[Path], None], code: str
) -> None:
    write(tmp_path)
    with pytest.raises(DataError) as refused:
        read(tmp_path)
    assert refused.value.code == code
    error: BaseException | None = refused.value
    while error:
        assert SECRET not in str(error)
        error = error.__context__


def test_mask_folder_symlink_loop_is_rejected_without_leaking_patient_name(tmp_path: Path) -> None:
    write_files(tmp_path)
    (tmp_path / SECRET / "masks" / "again").symlink_to(tmp_path / SECRET)
    table = tmp_path / "cases.csv"
    table.write_text(f"image,mask\n{SECRET}/ct.nii.gz,{SECRET}/masks")
    with pytest.raises(DataError, match=r"E308 .*cases\.csv:2:") as found:
        Volumes(str(table), structures=NAMES).list_samples({}, 0)
    assert SECRET not in str(found.value)


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ({"structures": {}}, "named"),
        ({"structures": {"liver": "("}}, "structure liver is not a regular expression"),
        ({"complete": ("liwer",)}, "liver?"),
    ],
)
def test_volumes_source_rejects_invalid_structures_setting(
    tmp_path: Path, keys: dict[str, Any], problem: str
) -> None:
    write_files(tmp_path)
    with pytest.raises(DataError, match=r"E333 data\.structures") as refused:
        list_patient_folders(tmp_path, **{"structures": NAMES, **keys}).list_samples({}, 0)
    assert problem in str(refused.value)


def test_volumes_source_suggests_pip_install_when_nibabel_is_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "nibabel", None)
    with pytest.raises(DataError, match=r"E344 .*pip install nibabel"):
        Volumes("nowhere").list_samples({}, 0)


@pytest.mark.slow
def test_real_head_and_neck_volumes_load_with_expected_structures(
    real_data: Path, tmp_path: Path
) -> None:
    root = real_data / "volumes" / "openkbp"
    if not root.is_dir():
        pytest.skip("no volumes/openkbp in the real data")
    with (root / "manifest.csv").open() as table:
        rows = list(csv.DictReader(table))[:2]
    names = "Brainstem SpinalCord RightParotid LeftParotid Esophagus Larynx Mandible"
    structures = {name: str(number) for number, name in enumerate(names.split(), 1)}
    manifest = tmp_path / "cases.csv"
    lines = (f"ct/{row['patient']}.nii.gz,mask/{row['patient']}.nii.gz\n" for row in rows)
    manifest.write_text("image,mask\n" + "".join(lines))
    cohort = read(root, structures, manifest=str(manifest), spacing=(6, 6, 6))
    for row, contoured, mask in zip(rows, cohort.contoured, cohort.masks, strict=True):
        known = {name for name, found in zip(structures, contoured, strict=True) if found}
        assert known == set(row["structures"].split())
        brainstem, spinal_cord = (np.nonzero(mask == number)[0].mean() for number in (1, 2))
        assert brainstem > spinal_cord  # from feet to head


@pytest.mark.parametrize(
    ("folder", "name", "spacing", "voxels"),
    [
        ("rtstruct", "ROI-1", (5, 0.488281, 0.488281), 1443),
        ("dicom_seg", "Liver", (1, 0.810547, 0.810547), 107_098),
    ],
)
def test_real_rtstruct_and_seg_masks_have_expected_voxel_counts(
    real_data: Path, tmp_path: Path, folder: str, name: str, spacing: Any, voxels: int
) -> None:
    root = real_data / "volumes" / folder
    if not root.is_dir():
        pytest.skip(f"no volumes/{folder} in the real data")
    (tmp_path / "patient").mkdir()
    for file in root.glob("*.dcm"):
        if file.name.startswith(("ct_", "rt.", "liver")):
            (tmp_path / "patient" / file.name).symlink_to(file.resolve())
    (mask,) = read(tmp_path, {"structure": name}, spacing=spacing).masks
    assert np.count_nonzero(mask) == voxels


@pytest.mark.slow
def test_real_dicom_series_aligns_with_nifti_liver_mask(real_data: Path, tmp_path: Path) -> None:
    root = real_data / "volumes" / "totalseg_example"
    if not root.is_dir():
        pytest.skip("no volumes/totalseg_example in the real data")
    table = tmp_path / "cases.csv"
    table.write_text("image,mask\ndicom,example_seg_dicom.nii.gz\n")
    cohort = read(root, {"liver": "5"}, manifest=str(table), spacing=(5, 3, 3))
    liver = cohort.volumes[0][cohort.masks[0] == 1]
    assert liver.size > 1000
    assert 40 < np.median(liver) < 130
