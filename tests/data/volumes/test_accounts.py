"""Test how unusual segmentation masks are read, reported or rejected."""

import json
import os
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import nibabel
import numpy as np
import pytest
from pydicom import dcmread

from p2pftl.core.errors import DataError
from p2pftl.data.volumes import case_reader
from p2pftl.data.volumes.accounts import VoxelOutcome
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.recognition import import_folder
from p2pftl.learning.tasks.segmentation.metrics import compute_segmentation_metrics
from tests.support.data.drawn_case import (
    Contour,
    Layout,
    outline,
    outline_mask,
    write_contours,
    write_image,
    write_segments,
    write_slices,
)
from tests.support.data.imports import import_source, list_patient_folders, write_folder_table

SHAPE = (8, 16, 16)
LABELS = np.zeros(SHAPE, np.uint8)
LABELS[1:7, 2:10, 2:10] = 1
LABELS[3:5, 4:7, 4:7] = 2
ORGAN, LESION = LABELS > 0, LABELS == 2  # 384 and 18 voxels
NAMES = {"organ": "organ", "lesion": "lesion"}
NUMBERS = {"organ": "1", "lesion": "2"}
SQUARE = (2, 6), (2, 6)


def make_hu(seed: int = 0) -> np.ndarray:
    return np.random.default_rng(seed).integers(-100, 100, SHAPE, np.int16)


class Read:
    """The notes and the volumes of a folder."""

    def __init__(self, folder: Path, structures: dict[str, str], **keys: Any) -> None:
        if (folder / "dataset.json").exists():
            source = import_source(folder, complete=(), **keys)
            source = replace(source, structures=structures or source.structures)
        else:
            source = list_patient_folders(folder, structures=structures, **keys)
        self.catalogue = source.list_samples({}, 0)
        self.cohort = source.read(self.catalogue.samples)

    def note(self, fate: VoxelOutcome) -> str:
        """Return the counts in the note on a fate, "" if there is none."""
        return "".join(note.partition(f"{fate}: ")[2] for note in self.catalogue.notes)

    def size(self, number: int = 1) -> int:
        return self.cohort.get_original_masks(0).regions[number].size

    def score(self, *answers: np.ndarray) -> dict[str, Any]:
        return compute_segmentation_metrics(self.cohort, answers)


def write_case(folder: Path, seed: int = 0, **masks: np.ndarray) -> None:
    write_image(folder / str(seed) / "ct.nii.gz", make_hu(seed))
    for name, mask in masks.items():
        write_image(folder / str(seed) / f"{name}.nii.gz", mask + np.uint8(0))


def write_nnunet(folder: Path, *maps: np.ndarray, **labels: int) -> None:
    for k, labels_map in enumerate(maps):
        write_image(folder / f"imagesTr/a{k}_0000.nii.gz", make_hu(k))
        write_image(folder / f"labelsTr/a{k}.nii.gz", labels_map)
    names = {"background": 0, "organ": 1, "lesion": 2} | labels
    (folder / "dataset.json").write_text(json.dumps({"labels": names}))


def read_contours(folder: Path, *contours: Contour) -> Read:
    write_slices(folder / "a", make_hu())
    write_contours(folder / "a/rs.dcm", {"lesion": contours, "organ": outline_mask(ORGAN)[:1]})
    return Read(folder, {"lesion": "lesion", "organ": "organ"})


def read_segments(folder: Path, mask: np.ndarray, *options: Any) -> Read:
    series = write_slices(folder / "a", make_hu())[0].SeriesInstanceUID
    write_segments(folder / "a/seg.dcm", series, {"lesion": mask}, *options)
    return Read(folder, {"lesion": "lesion"})


def test_valid_masks_produce_no_warnings(tmp_path: Path) -> None:
    write_case(tmp_path, labels=LABELS)
    assert [note[:4] for note in Read(tmp_path, NUMBERS).catalogue.notes] == ["E306"]  # no patients


def test_structure_missing_from_nnunet_label_map_counts_as_absent(tmp_path: Path) -> None:
    write_nnunet(tmp_path, LABELS, np.minimum(LABELS, 1), LABELS * 0)
    read = Read(tmp_path, {})
    assert [note[:4] for note in read.catalogue.notes] == ["E306"]  # nnU-Net names no patients
    scores = read.score(LABELS, LABELS, LABELS * 0)
    assert scores["dice_by_patient"]["lesion"] == [1, 0, None]
    assert scores["false_positives_by_structure"]["lesion"] == pytest.approx(1 / 3)
    other = Read(tmp_path, NAMES | {"spleen": "spleen"})  # the data set says nothing of it
    assert other.cohort.contoured.tolist() == [[True, True, False]] * 3


def test_nnunet_label_value_missing_from_dataset_json_is_rejected(tmp_path: Path) -> None:
    write_nnunet(tmp_path, LABELS, np.where(LESION, 17, LABELS))
    with pytest.raises(DataError, match=r"E333 .*\b17\b.*mask_values"):
        Read(tmp_path, {})
    read = Read(tmp_path, {}, broken="skip")
    assert len(read.cohort) == 1
    assert any("17" in note for note in read.catalogue.notes)


@pytest.mark.parametrize(("value", "dtype"), [(17, "u1"), (258, "u2"), (-1, "i2"), (70_000, "f4")])
def test_unmapped_label_map_value_is_reported_with_voxel_count(
    tmp_path: Path, value: int, dtype: str
) -> None:
    write_case(tmp_path, labels=np.where(LESION, value, LABELS.astype(int)).astype(dtype))
    read = Read(tmp_path, NUMBERS)
    assert read.note(VoxelOutcome.UNLISTED) == f"value {value} (18)"
    assert any(note.startswith("E333") and "lesion" in note for note in read.catalogue.notes)
    assert np.array_equal(Read(tmp_path, NUMBERS | {"lesion": str(value)}).cohort.masks[0], LABELS)


def test_structure_missing_in_some_cases_warns_unless_declared_complete(tmp_path: Path) -> None:
    write_case(tmp_path, 0, organ=ORGAN & ~LESION, lesion=LESION)
    write_case(tmp_path, 1, organ=ORGAN, Laesion=LESION)
    read = Read(tmp_path, NAMES)
    assert read.note(VoxelOutcome.UNMATCHED) == "1"
    (note,) = (note for note in read.catalogue.notes if note.startswith("E345 1 of 2 volumes"))
    assert note.endswith("lesion (1)")
    assert "E345" not in str(Read(tmp_path, NAMES, complete=("lesion",)).catalogue.notes)


def test_near_integer_label_map_values_are_rounded(tmp_path: Path) -> None:
    write_case(tmp_path, labels=LABELS * np.float32(0.99998) + 1e-5)
    assert np.array_equal(Read(tmp_path, NUMBERS).cohort.masks[0], LABELS)


@pytest.mark.parametrize(
    "values", [LABELS * 0.7, np.where(LESION, np.nan, 1), np.arange(2048.0).reshape(SHAPE)]
)
def test_label_map_with_fractional_nan_or_too_many_values_is_rejected(
    tmp_path: Path, values: np.ndarray
) -> None:
    write_case(tmp_path, labels=values)
    with pytest.raises(DataError, match="E330") as refused:
        Read(tmp_path, NUMBERS)
    assert refused.value.fix


def test_multi_valued_structure_mask_is_binarized_with_warning(tmp_path: Path) -> None:
    write_case(tmp_path, organ=np.where(ORGAN, LABELS, np.int16(-1)))
    read = Read(tmp_path, {"organ": "organ"})
    assert (read.size(), read.note(VoxelOutcome.MANY_VALUES)) == (384, "organ (1)")
    assert read.note(VoxelOutcome.UNLISTED) == "value -1 (1,664)"


def test_masks_matching_same_structure_are_merged(tmp_path: Path) -> None:
    write_case(tmp_path, organ=ORGAN, lesion=LESION)
    read = Read(tmp_path, {"both": "organ|lesion"})
    assert (read.size(), read.note(VoxelOutcome.JOINED)) == (384, "both (1)")
    assert read.note(VoxelOutcome.REPEATED) == "both 18 of 402"


@pytest.mark.parametrize("order", [("organ", "lesion"), ("lesion", "organ")])
@pytest.mark.parametrize("patterns", [NAMES, {"organ": "1|2", "lesion": "2"}])
def test_lesion_nested_in_organ_mask_keeps_its_label_in_any_order(
    tmp_path: Path, order: tuple[str, str], patterns: dict[str, str]
) -> None:
    masks = {"organ": ORGAN, "lesion": LESION} if patterns is NAMES else {"labels": LABELS}
    write_case(tmp_path, 0, **masks)
    read = Read(tmp_path, {name: patterns[name] for name in order})
    assert read.note(VoxelOutcome.COVERED) == "organ 18 of 384"
    organ, lesion = (np.uint8(order.index(name) + 1) for name in NAMES)
    perfect = np.where(LESION, lesion, ORGAN * organ)
    assert np.array_equal(read.cohort.masks[0], perfect)
    assert read.score(perfect)["dice_by_structure"] == {"organ": 1, "lesion": 1}
    assert read.score(ORGAN * organ)["dice_by_structure"] == {"organ": 1, "lesion": 0}
    everywhere = read.score(np.full(SHAPE, lesion))["dice_by_structure"]
    assert everywhere["organ"] == pytest.approx(2 * 384 / (384 + 2048))


def test_structure_nesting_is_inferred_per_dataset_not_per_patient(tmp_path: Path) -> None:
    sticking_out = LESION.copy()
    sticking_out[0, 0, 0] = True
    write_case(tmp_path, 0, organ=ORGAN, lesion=sticking_out)
    write_case(tmp_path, 1, organ=ORGAN)  # nobody has looked for a lesion
    read = Read(tmp_path, NAMES)
    assert read.catalogue.input_facts["nested"] == {"organ": ["lesion"]}
    assert read.score(LABELS, LABELS)["dice_by_patient"]["organ"] == [1, 1]


def test_private_nesting_follows_only_the_settings(tmp_path: Path) -> None:
    write_case(tmp_path, 0, organ=ORGAN)
    source = list_patient_folders(tmp_path, structures=NAMES, independent_patients=True)
    without = source.list_samples({}, 0).input_facts
    write_case(tmp_path, 1, organ=ORGAN, lesion=LESION)
    write_folder_table(tmp_path)
    catalogue = source.list_samples({}, 0)
    assert catalogue.input_facts == without
    assert any("data.nested" in note for note in catalogue.notes)
    declared = replace(source, nested={"organ": ("lesion",)})
    assert declared.read(declared.list_samples({}, 0).samples).nested == {"organ": ["lesion"]}
    with pytest.raises(DataError, match="E333"):
        replace(source, nested={"organ": ("lesoin",)}).list_samples({}, 0)


def test_nnunet_reader_accepts_numbered_case_names_and_reports_orphan_labels(
    tmp_path: Path,
) -> None:
    write_nnunet(tmp_path)
    for k in range(3):
        write_image(tmp_path / f"imagesTr/amos_{k:04d}.nii.gz", make_hu(k))
    for k in range(4):
        write_image(tmp_path / f"labelsTr/amos_{k:04d}.nii.gz", LABELS)
    (tmp_path / "imagesTr/Thumbs.db").touch()
    read = Read(tmp_path, {})
    assert len(read.cohort) == 3
    assert [*import_folder(tmp_path, ImportOptions()).left_out] == [
        tmp_path / "labelsTr/amos_0003.nii.gz"
    ]


def test_reoriented_duplicate_volume_counts_as_same_patient(tmp_path: Path) -> None:
    for k, layout in enumerate([Layout(), Layout(order=(2, 0, 1), flips=(True, False, True))]):
        write_image(tmp_path / f"{k}/ct.nii.gz", make_hu(), layout)
        write_image(tmp_path / f"{k}/labels.nii.gz", LABELS, layout)
    assert len({sample.patient for sample in Read(tmp_path, NUMBERS).catalogue.samples}) == 1


def test_nifti_mask_with_conflicting_qform_and_sform_is_rejected(tmp_path: Path) -> None:
    write_case(tmp_path, labels=LABELS)
    mask = nibabel.load(file := tmp_path / "0/labels.nii.gz")
    mirrored = mask.slicer[::-1].affine
    doubtful = nibabel.Nifti1Image(np.asarray(mask.dataobj), mirrored)
    doubtful.set_qform(mask.affine, 1, update_affine=False)
    nibabel.save(doubtful, file)
    with pytest.raises(DataError, match="E342"):
        Read(tmp_path, NUMBERS)


def test_rtstruct_with_different_frame_of_reference_is_rejected(tmp_path: Path) -> None:
    assert read_contours(tmp_path, outline(2, *SQUARE)).size() == 16
    contours = dcmread(tmp_path / "a/rs.dcm")
    for region in contours.StructureSetROISequence:
        region.ReferencedFrameOfReferenceUID = contours.FrameOfReferenceUID = "1.2.99"
    contours.save_as(tmp_path / "a/rs.dcm")
    with pytest.raises(DataError, match="E342"):
        Read(tmp_path, NAMES)


def test_nodule_lost_in_resampling_is_scored_as_missed(tmp_path: Path) -> None:
    nodule = np.zeros(SHAPE, bool)
    nodule[0, 0, 0] = True
    write_case(tmp_path, lesion=nodule)
    read = Read(tmp_path, {"lesion": "lesion"}, spacing=(12, 12, 12))
    assert (read.note(VoxelOutcome.VANISHED), read.note(VoxelOutcome.RESAMPLED)) == (
        "lesion (1)",
        "lesion 1 of 1",
    )
    scores = read.score(read.cohort.masks[0])
    assert (scores["dice"], scores["lesion_sensitivity"]) == (0, 0)


def test_structure_excluded_by_manifest_does_not_overwrite_other_labels(tmp_path: Path) -> None:
    write_case(tmp_path, organ=ORGAN, lesion=LESION)
    (tmp_path / "cases.csv").write_text("image,mask,structures\n0,0,organ")
    read = Read(tmp_path, NAMES, manifest=str(tmp_path / "cases.csv"))
    assert np.array_equal(read.cohort.masks[0], ORGAN)
    assert read.note(VoxelOutcome.UNCHECKED) == "lesion 18 of 18"


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("contours", "size", "fate", "counts"),
    [
        ([outline(2, *SQUARE), outline(2, (3, 5), (3, 5))], 12, VoxelOutcome.CROSSING, ""),
        ([outline(2, *SQUARE)] * 2, 16, VoxelOutcome.REPEATED, "lesion 16 of 32"),
        (
            [outline(2, *SQUARE), outline(2, (4, 8), (4, 8))],
            28,
            VoxelOutcome.CROSSING,
            "lesion (1)",
        ),
        (
            [outline(2, s, s, "CLOSEDPLANAR_XOR") for s in ((2, 6), (4, 8))],
            24,
            VoxelOutcome.CROSSING,
            "",
        ),
        ([outline(2, *SQUARE), ("POINT", [(2, 2, 2)])], 16, VoxelOutcome.NO_AREA, "lesion (1)"),
        (
            [outline(2, *SQUARE), outline(3, *SQUARE, "OPEN_PLANAR")],
            16,
            VoxelOutcome.NO_AREA,
            "lesion (1)",
        ),
        ([outline(k, *SQUARE) for k in (1.5, 2.5, 3.5)], 48, VoxelOutcome.BETWEEN, "lesion (3)"),
        ([outline(k, *SQUARE) for k in (2, 2.3)], 16, VoxelOutcome.REPEATED, "lesion 16 of 32"),
        ([outline(k, *SQUARE) for k in (2, 4, 6)], 48, VoxelOutcome.SPARSE, "lesion (1)"),
        ([outline(k, *SQUARE) for k in (2, 3, 5)], 48, VoxelOutcome.SPARSE, "lesion (1)"),
        ([outline(2, (-2, 2), (14, 18))], 4, VoxelOutcome.OUTSIDE, "lesion 12 of 16"),
        ([outline(2, (3.6, 3.9), (3.6, 3.9))], 1, VoxelOutcome.TINY, "lesion (1)"),
    ],
    ids="hole twice crossing xor point open between thinner sparse gap outside tiny".split(),  # noqa: SIM905
)
def test_irregular_rtstruct_contours_give_expected_voxels_and_warnings(
    tmp_path: Path, contours: list[Contour], size: int, fate: VoxelOutcome, counts: str
) -> None:
    read = read_contours(tmp_path, *contours)
    assert (read.size(), read.note(fate)) == (size, counts)


def test_rtstruct_roi_without_in_plane_contour_counts_as_unannotated(tmp_path: Path) -> None:
    upright = "CLOSED_PLANAR", [(1, 2, 2), (5, 2, 2), (5, 2, 6), (1, 2, 6)]
    read = read_contours(tmp_path, upright, ("OPEN_NONPLANAR", upright[1]))
    assert read.cohort.contoured.tolist() == [[False, True]]
    assert read.note(VoxelOutcome.NO_AREA) == "lesion (2)"


@pytest.mark.parametrize("contour", [outline(8, *SQUARE), outline(2, (20, 24), (2, 6))])
def test_rtstruct_contours_outside_volume_are_rejected(tmp_path: Path, contour: Contour) -> None:
    with pytest.raises(DataError, match="E342"):
        read_contours(tmp_path, contour)


@pytest.mark.slow
def test_fractional_dicom_seg_is_thresholded_at_one_half(tmp_path: Path) -> None:
    read = read_segments(tmp_path, LABELS * 0.3, Layout(), "FRACTIONAL")
    assert (read.size(), read.note(VoxelOutcome.FAINT)) == (18, "lesion 366 of 384")


def test_labelmap_dicom_seg_is_read_without_warnings(tmp_path: Path) -> None:
    read = read_segments(tmp_path, LESION, Layout(), "LABELMAP")
    assert np.array_equal(read.cohort.masks[0], LESION)
    assert read.catalogue.notes == ()


def test_oversized_dicom_seg_frames_are_cropped_with_warning(tmp_path: Path) -> None:
    read = read_segments(tmp_path, np.ones((8, 16, 20), bool))
    assert read.note(VoxelOutcome.OUTSIDE) == "lesion 512 of 2,560"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("slices", "spacing"), [(9, (3, 3, 3)), (8, (1.5, 3, 3)), (8, (3, 1.5, 1.5))]
)
def test_dicom_seg_frames_misaligned_with_ct_slices_are_rejected(
    tmp_path: Path, slices: int, spacing: Any
) -> None:
    with pytest.raises(DataError, match="E342"):
        read_segments(tmp_path, np.ones((slices, 16, 16), bool), Layout(spacing))


def test_volumes_checksum_depends_on_labels_but_not_path_or_mtime(tmp_path: Path) -> None:
    def find_checksum(labels: np.ndarray = LABELS, **names: int) -> str:
        write_nnunet(tmp_path / "first", labels, **names)
        return Read(tmp_path / "first", {}).catalogue.checksum

    changed = [find_checksum(np.roll(LABELS, 1, 2)), find_checksum(organ=2, lesion=1)]
    changed += [find_checksum(spleen=3), find_checksum(np.minimum(LABELS, 1))]
    first = find_checksum()
    assert len({first, *changed}) == 5
    assert find_checksum(LABELS.astype(np.float32)) == first
    shutil.move(tmp_path / "first", tmp_path / "moved")
    os.utime(tmp_path / "moved/labelsTr/a0.nii.gz", (0, 0))
    assert Read(tmp_path / "moved", {}).catalogue.checksum == first


def test_cached_segmentation_case_is_not_decoded_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_case(tmp_path, labels=LABELS)
    first = Read(tmp_path, NUMBERS, spacing=(6, 6, 6))
    monkeypatch.setattr(case_reader.CaseDecoder, "decode", None)
    again = Read(tmp_path, NUMBERS, spacing=(6, 6, 6))
    assert again.catalogue == first.catalogue
    assert again.score(again.cohort.masks[0]) == first.score(first.cohort.masks[0])


def test_volumes_source_rejects_mask_changed_after_listing(tmp_path: Path) -> None:
    write_case(tmp_path, labels=LABELS)
    source = list_patient_folders(tmp_path, structures=NUMBERS)
    samples = source.list_samples({}, 0).samples
    write_case(tmp_path, labels=LABELS // 2)
    with pytest.raises(DataError, match="E341"):
        source.read(samples)
