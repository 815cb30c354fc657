"""Voxels that nobody drew count nowhere, and masks of other series or extents are understood."""

import json
from dataclasses import replace
from pathlib import Path

import highdicom
import nibabel
import numpy as np
import pytest
import torch
from pydicom import dcmread
from pydicom.sr.codedict import codes
from pydicom.uid import generate_uid

from p2pftl.core.errors import DataError
from p2pftl.data.volumes.dicom_masks import closing_segmentation
from p2pftl.data.volumes.undrawn import UNDRAWN
from p2pftl.importing.options import ImportOptions
from p2pftl.learning.tasks.segmentation.loss import compute_partial_label_loss
from p2pftl.learning.tasks.segmentation.metrics import compute_segmentation_metrics
from p2pftl.learning.tasks.segmentation.patches import PatchTargets, sample_patches
from tests.support.data.answers import ask
from tests.support.data.ct_volume import (
    PIXEL_MM,
    SLICE_MM,
    make_volume,
    write_nifti,
    write_seg,
    write_series,
)
from tests.support.data.imports import import_source
from tests.support.data.mask_pictures import make_picture, save

DATA = Path("data")
NATIVE = {"spacing": (SLICE_MM, PIXEL_MM, PIXEL_MM), "window": (0, 2000)}
IS_SKIPPED = np.arange(16) % 4 != 0


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_sparse(filler, count=2, image="images/p{}.nii", mask="labels/p{}.nii"):
    """Write volumes with a rod, which is drawn on every fourth slice, and return the whole rod."""
    rod = np.zeros((16, 20, 20), np.uint8)
    rod[3:14, 5:12, 6:14] = 1
    for k in range(count):
        texture = np.random.default_rng(k).integers(-40, 40, rod.shape[1:])
        write_nifti(DATA / image.format(k), np.int16(texture + 100 * rod))
        write_nifti(DATA / mask.format(k), np.where(IS_SKIPPED[:, None, None], filler, rod))
    return rod


def read_all(source):
    return source.read(source.list_samples({}, 0).samples)


@pytest.mark.parametrize(("filler", "undrawn"), [(255, "255"), (0, "skipped")])
def test_prediction_is_scored_only_on_the_drawn_slices(filler, undrawn):
    rod = write_sparse(filler)
    cohort = read_all(import_source(DATA, ImportOptions(undrawn=undrawn), **NATIVE))
    assert cohort.structures == ("label 1",)
    assert (cohort.masks[0][IS_SKIPPED] == UNDRAWN).all()
    wild = rod.copy()
    wild[IS_SKIPPED] = np.random.default_rng(0).integers(0, 2, wild[IS_SKIPPED].shape)
    scores = compute_segmentation_metrics(cohort, [rod, wild])
    keys = ("dice", "hd95", "lesion_sensitivity", "false_positives")
    assert [scores[key] for key in keys] == [1, 0, 1, 0]
    patches = sample_patches(cohort, [0], (8, 8), 30, 0, False, np.random.default_rng(0))
    assert patches.masks.max() <= 1


@pytest.mark.parametrize("balance", [0, 0.3])
def test_loss_is_that_of_the_drawn_voxels_alone(balance):
    generator = torch.Generator().manual_seed(0)
    logits = torch.randn(2, 3, 8, 8, generator=generator, requires_grad=True)
    masks = torch.randint(3, (2, 8, 8), generator=generator)
    masks[:, 5:] = UNDRAWN
    targets = PatchTargets(masks, torch.tensor([[True, True], [True, False]]))
    loss = compute_partial_label_loss(logits, targets, balance)
    cut = compute_partial_label_loss(
        logits[:, :, :5], replace(targets, masks=masks[:, :5]), balance
    )
    torch.testing.assert_close(loss, cut)
    loss.backward()
    assert not logits.grad[:, :, 5:].any()
    nothing = replace(targets, masks=torch.full_like(masks, UNDRAWN))
    assert compute_partial_label_loss(logits, nothing, balance) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("filler", "undrawn"), [(255, "255"), (0, "skipped")])
def test_new_asks_about_slices_that_nobody_drew(filler, undrawn):
    write_sparse(filler, 8)
    output, tables = ask()
    assert "slices" in output
    assert [rows[0]["undrawn"] for rows in tables] == [undrawn, ""]


def test_mask_that_is_drawn_throughout_skips_no_slice():
    for k in range(2):
        for folder, voxels in zip(("images", "labels"), make_volume(k), strict=True):
            write_nifti(DATA / f"{folder}/p{k}.nii", voxels)
    cohort = read_all(import_source(DATA, ImportOptions(undrawn="skipped"), **NATIVE))
    np.testing.assert_array_equal(cohort.masks[0], make_volume()[1])


def test_ignore_label_of_nnunet_is_undrawn():
    write_sparse(2, image="imagesTr/p{}_0000.nii", mask="labelsTr/p{}.nii")
    content = {"channel_names": {"0": "CT"}, "labels": {"background": 0, "rod": 1, "ignore": 2}}
    (DATA / "dataset.json").write_text(json.dumps(content))
    cohort = read_all(import_source(DATA, **NATIVE))
    assert cohort.structures == ("rod",)
    np.testing.assert_array_equal((cohort.masks[0] == UNDRAWN).all((1, 2)), IS_SKIPPED)


def test_value_of_a_picture_mask_can_be_undrawn():
    for k in range(4):
        pixels, labels = make_picture(k)
        save(DATA / f"images/{k}.png", pixels)
        save(DATA / f"masks/{k}.png", labels)
    cohort = read_all(import_source(DATA, ImportOptions(undrawn="2")))
    np.testing.assert_array_equal(
        cohort.masks[0][0], np.choose(make_picture(0)[1], (0, 1, UNDRAWN))
    )


@pytest.mark.slow
def test_mask_of_the_pet_is_left_out_with_the_pet():
    for k in range(2):
        hu, mask = make_volume(k)
        write_seg(DATA / f"p{k}/a.dcm", write_series(DATA / f"p{k}/CT", hu, f"p{k}"), mask, "ab")
        pet = write_series(DATA / f"p{k}/PT", hu + 1, f"p{k}")
        uid = generate_uid()
        for file in pet:
            header = dcmread(file)
            header.update({"Modality": "PT", "SeriesInstanceUID": uid})
            header.SOPClassUID = "1.2.840.10008.5.1.4.1.1.128"
            header.save_as(file)
        write_seg(DATA / f"p{k}/b.dcm", pet, mask[::-1], ["a", "uptake"])
    cohort = read_all(import_source(DATA, **NATIVE))
    assert (cohort.structures, len(cohort)) == (("a", "b"), 2)
    np.testing.assert_array_equal(cohort.masks[0], make_volume()[1])


@pytest.mark.slow
def test_background_of_a_labelmap_seg_is_no_structure():
    for k in range(2):
        hu, mask = make_volume(k)
        series = [*map(dcmread, write_series(DATA / f"p{k}", hu, f"p{k}"))]
        organ = (codes.SCT.Organ, codes.SCT.Liver, "MANUAL")
        segments = [highdicom.seg.SegmentDescription(n, "_ab"[n], *organ) for n in (1, 2)]
        identity = (generate_uid(), 9, generate_uid(), 1, "m", "m", "1", "1")
        made = highdicom.seg.Segmentation(series, np.uint8(mask), "LABELMAP", segments, *identity)
        with closing_segmentation(made):
            made.save_as(DATA / f"p{k}/seg.dcm")
    cohort = read_all(import_source(DATA, **NATIVE))
    assert cohort.structures == ("a", "b")
    np.testing.assert_array_equal(cohort.masks[0], make_volume()[1])


@pytest.mark.parametrize("axes", ["LPS", "RAS"])
def test_cropped_mask_is_placed_unless_its_header_is_the_volumes(axes):
    hu, mask = make_volume()
    write_nifti(DATA / "ct.nii", hu)
    write_nifti(Path("whole.nii"), mask, axes)
    whole = nibabel.load("whole.nii")
    voxels = np.asarray(whole.dataobj)
    crop = whole.slicer[*(slice(at.min(), at.max() + 1) for at in np.nonzero(voxels))]
    nibabel.save(crop, DATA / "drawn.nii")
    (DATA / "cases.csv").write_text("file,mask\nct.nii,drawn.nii")
    source = import_source(DATA, **NATIVE, structures={"a": "1", "b": "2"})
    np.testing.assert_array_equal(read_all(source).masks[0], mask)
    nibabel.save(nibabel.Nifti1Image(np.asarray(crop.dataobj), whole.affine), DATA / "drawn.nii")
    with pytest.raises(DataError, match="E342"):
        read_all(source)
