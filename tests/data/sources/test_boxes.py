import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError
from p2pftl.core.utils import workers
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.boxes import (
    BoxCohort,
    convert_slices_to_boxes,
    draw_box_frames,
    find_bounding_slices,
)
from p2pftl.data.cohort import Sample, Shard
from p2pftl.data.sources.boxes import CocoBoxes, DicomBoxes
from p2pftl.scanner.synthetic.anatomy.patient import SyntheticPatient
from p2pftl.scanner.synthetic.sources.boxes import MIN_FINDING_MM2, SyntheticBoxes, View
from tests.support.data.ct_file import SECRET, elements, encode
from tests.support.data.voc import VOC

SMALL = SyntheticBoxes(patients=4, slices=2, size=64)
ILL = Sample("", 0, 1, "p0001")


def test_mask_to_boxes_joins_diagonal_pixels_and_drops_small_components() -> None:
    mask = np.zeros((6, 8), bool)
    mask[1, 1] = mask[2, 2] = mask[3, 3] = mask[0, 6] = True
    assert convert_slices_to_boxes(find_bounding_slices(mask, 2)).tolist() == [[1, 1, 4, 4]]
    assert convert_slices_to_boxes(find_bounding_slices(mask, 1), (2, 10)).tolist() == [
        [12, 0, 14, 10],
        [2, 10, 8, 40],
    ]
    assert convert_slices_to_boxes(find_bounding_slices(np.zeros((3, 3), bool), 1)).shape == (0, 4)
    volume = np.zeros((4, 5, 6), bool)
    volume[1:3, 0:5, 2:4] = True
    # depth is projected away
    assert convert_slices_to_boxes(find_bounding_slices(volume, 1)).tolist() == [[2, 1, 4, 3]]


def test_synthetic_boxes_tightly_bound_lesions() -> None:
    case = SMALL.build_render_spec(ILL, AcquisitionSettings(), seed=3)
    done, patient = case.render(), SyntheticPatient(case.seed, "nodule", 64)
    for level, boxes in zip(patient.choose_slice_positions(2), done.facts["boxes"], strict=True):
        lesion = patient.render_slice(level, AcquisitionSettings().slice_mm)[2]
        assert len(boxes)
        boxed = np.zeros_like(lesion)
        for left, top, right, bottom in boxes.astype(int):
            part = lesion[top:bottom, left:right]
            assert part[0].any()
            assert part[-1].any()
            assert part[:, 0].any()
            assert part[:, -1].any()
            boxed[top:bottom, left:right] = True
        assert (lesion & ~boxed).sum() < MIN_FINDING_MM2 / patient.pixel_mm**2 * 7


@pytest.mark.slow
def test_synthetic_radiograph_is_denser_inside_lesion_boxes() -> None:
    source = replace(SMALL, view="radiograph", task="consolidation")
    case = source.build_render_spec(ILL, AcquisitionSettings(), seed=2)
    ill, sound = case.render(), replace(case, pathology="normal").render()
    denser = ill.arrays["pixels"][0].astype(int) - sound.arrays["pixels"][0]
    inside = np.zeros((64, 64), bool)
    for left, top, right, bottom in np.rint(ill.facts["boxes"][0]).astype(int):
        inside[top:bottom, left:right] = True
    assert ill.arrays["pixels"].shape == (1, 64, 64)
    assert 0 < inside.mean() < 0.6
    assert denser[inside].mean() > 10 > abs(denser[~inside].mean())
    assert [len(boxes) for boxes in sound.facts["boxes"]] == [0]


@pytest.mark.parametrize("view", ["ct", "radiograph"])
@pytest.mark.slow
def test_cached_synthetic_box_data_matches_direct_rendering(
    view: View, synthetic_cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if view == "ct":  # each renderer imports torch; the slow case has one for each core
        monkeypatch.setattr(workers, "count_usable_cores", lambda: 1)
    source = replace(SMALL, view=view, cache=str(synthetic_cache))
    samples = source.list_samples({}, 7).samples
    assert len(samples) == (8 if view == "ct" else 4)
    scanners = {
        "ct-01": AcquisitionSettings(),
        "ct-02": AcquisitionSettings(kernel="bone", dose=0.5),
    }
    test = tuple(sample for sample in samples if sample.patient == samples[0].patient)
    rest = tuple(sample for sample in samples if sample.patient != samples[0].patient)
    shards = {"ct-01": Shard(rest, (), test), "ct-02": Shard(rest, (), test)}
    told: list[tuple[int, int]] = []
    ready = source.prepare(shards, scanners, 7, lambda done, of: told.append((done, of)))
    assert told == [(done, 7) for done in range(8)]
    assert source.prepare(shards, scanners, 7, lambda done, of: told.append((done, of))) == ready
    assert told[-1] == (7, 7)
    assert ready["ct-01"].test == ready["ct-02"].test
    cohort = source.read(ready["ct-02"].train)
    here = [source.build_render_spec(sample, scanners["ct-02"], 7).render() for sample in rest]
    assert cohort.labels.tolist() == [sample.label for sample in rest]
    for row, (sample, done) in enumerate(zip(rest, here, strict=True)):
        assert np.array_equal(cohort.pixels[row], done.arrays["pixels"][sample.index])
        assert np.array_equal(cohort.boxes[row], done.facts["boxes"][sample.index])
        assert len(cohort.boxes[row]) == len(cohort.kinds[row])
        assert bool(len(cohort.boxes[row])) == bool(sample.label)
    other = source.read(ready["ct-01"].train)
    assert not np.array_equal(other.pixels, cohort.pixels)
    assert all(np.array_equal(*pair) for pair in zip(other.boxes, cohort.boxes, strict=True))


def test_synthetic_boxes_reject_missing_or_corrupt_cache_and_unsupported_task(
    tmp_path: Path,
) -> None:
    assert catch_boxes_error(lambda: SMALL.read(SMALL.list_samples({}, 1).samples), "E301")
    (tmp_path / "x.npz").write_bytes(b"PK\3\4 not really")
    assert catch_boxes_error(
        lambda: SMALL.read([replace(ILL, file=str(tmp_path / "x.npz"))]), "E330"
    )
    assert catch_boxes_error(lambda: replace(SMALL, task="lesion_type").list_samples({}, 1), "E304")
    assert len(SMALL.read([])) == 0


def test_synthetic_boxes_raise_when_cache_is_unwritable(tmp_path: Path) -> None:
    (tmp_path / "synthetic").write_text("a file where a folder should be")
    source = replace(SMALL, cache=str(tmp_path))
    shards = {"ct-01": Shard(source.list_samples({}, 1).samples[:1], (), ())}
    with pytest.raises(DataError, match="E307"):
        source.prepare(shards, {"ct-01": AcquisitionSettings()}, 1, lambda done, of: None)


def test_box_cohort_rejects_images_without_box_lists() -> None:
    with pytest.raises(AssertionError):
        BoxCohort(np.zeros((1, 4, 4), np.uint8), np.zeros(1, np.int64), "grey")


def test_box_overlay_draws_colored_outline_and_keeps_interior_grey() -> None:
    red = (255, 0, 0)
    shown = draw_box_frames(
        np.full((6, 8), 0.2, np.float32),
        [(np.array([[1, 1, 4, 5], [6, -3, 20, 2]], np.float32), red)],
    )
    framed = (shown == red).all(2)
    assert framed[1, 1:4].all()
    assert framed[1:5, 3].all()
    assert framed[:2, 7].all()
    assert framed.sum() == 10 + 4
    assert (shown[2, 2] == 51).all()


def coco(folder: Path, **changes: Any) -> CocoBoxes:
    """Two pictures of 40 x 20 pixels; the first with a box of each of two categories."""
    folder.mkdir(exist_ok=True)
    for k, name in enumerate(("a.png", "b.png")):
        Image.fromarray(np.arange(800, dtype=np.uint8).reshape(20, 40) + k).save(folder / name)
    document = {
        "categories": [{"id": 3, "name": "lung"}, {"id": 5, "name": "opacity"}],
        "images": [
            {"id": i, "file_name": f"{name}.png", "width": 40, "height": 20, "patient": SECRET}
            for i, name in ((7, "a"), (8, "b"))
        ],
        "annotations": [
            {"image_id": 7, "category_id": 5, "bbox": [4, 2, 10, 5]},
            {"image_id": 7, "category_id": 3, "bbox": [0, 0, 60, 20]},
        ],
    }
    (folder / "boxes.json").write_text(json.dumps(document | changes))
    return CocoBoxes(str(folder), str(folder / "boxes.json"), size=80)


def test_coco_boxes_are_rescaled_with_resized_image(tmp_path: Path) -> None:
    source = coco(tmp_path)
    catalogue = source.list_samples({}, 0)
    assert catalogue.classes == ("nothing", "lung", "opacity")
    assert [(sample.label, sample.patient) for sample in catalogue.samples] == [
        (1, "p0001"),
        (0, "p0001"),
    ]
    cohort = source.read(catalogue.samples)
    # the second reached out of its image
    assert cohort.boxes[0].tolist() == [[8, 8, 28, 28], [0, 0, 80, 80]]
    assert cohort.kinds[0].tolist() == [2, 1]
    assert cohort.boxes[1].shape == (0, 4)
    assert cohort.pixels.shape == (2, 80, 80)
    only = replace(source, classes=("opacity",))
    assert only.list_samples({}, 0).classes == ("nothing", "opacity")
    assert only.read(only.list_samples({}, 0).samples).kinds[0].tolist() == [1]


@pytest.mark.parametrize(
    "changes",
    [
        {"images": [{"id": 7, "file_name": "../a.png", "width": 40, "height": 20}]},
        {"images": [{"id": 7, "file_name": "a.png", "width": "wide", "height": 20}]},
        {"annotations": [{"image_id": 9, "category_id": 5, "bbox": [0, 0, 1, 1]}]},
        {"annotations": [{"image_id": 7, "category_id": 5, "bbox": [0, 0, 1]}]},
        {"images": [{"id": 7, "file_name": "a.png", "width": 40, "height": 20}] * 2},
        {"annotations": "none"},
        {"categories": [3]},
    ],
)
def test_coco_source_rejects_malformed_annotation_file(
    tmp_path: Path, changes: dict[str, Any]
) -> None:
    catch_boxes_error(lambda: coco(tmp_path, **changes).list_samples({}, 0), "E333")


def test_coco_source_suggests_closest_name_for_unknown_category(tmp_path: Path) -> None:
    assert "opacity" in catch_boxes_error(
        lambda: replace(coco(tmp_path), classes=("opacities",)).list_samples({}, 0), "E333"
    )
    (tmp_path / "boxes.json").write_text("{")
    catch_boxes_error(
        lambda: CocoBoxes(str(tmp_path), str(tmp_path / "boxes.json")).list_samples({}, 0), "E333"
    )
    catch_boxes_error(
        lambda: CocoBoxes(str(tmp_path), str(tmp_path / "none.json")).list_samples({}, 0), "E301"
    )


def test_coco_source_rejects_box_outside_image(tmp_path: Path) -> None:
    source = coco(tmp_path, annotations=[{"image_id": 7, "category_id": 5, "bbox": [50, 0, 5, 5]}])
    catch_boxes_error(lambda: source.read(source.list_samples({}, 0).samples), "E333")


def test_pascal_voc_boxes_are_rescaled_with_resized_slice(tmp_path: Path) -> None:
    slices, voc = tmp_path / "slices", tmp_path / "voc"
    slices.mkdir()
    voc.mkdir()
    for k in range(2):
        (slices / f"{k}.dcm").write_bytes(encode(elements(32, instance=f"1.2.3.{k}", z=float(k))))
    (voc / "1.2.3.1.xml").write_text(VOC.format(9))
    source = DicomBoxes(str(slices), str(voc), size=64)
    catalogue = source.list_samples({}, 0)
    cohort = source.read(catalogue.samples)
    assert catalogue.classes == ("no lesion", "lesion")
    assert cohort.labels.tolist() == [sample.label for sample in catalogue.samples] == [0, 1]
    # pixels 9 to 16, counted from 1, at twice the size
    assert cohort.boxes[1].tolist() == [[16, 8, 32, 24]]
    assert cohort.boxes[0].shape == (0, 4)
    for wrong in (
        VOC.format("nine"),
        VOC.format(30),
        "<!DOCTYPE a>" + VOC.format(9),
        "<annotation>",
    ):
        (voc / "1.2.3.1.xml").write_text(wrong)
        catch_boxes_error(lambda: source.list_samples({}, 0), "E333")
    assert source.read(catalogue.samples).boxes[1].tolist() == [[16, 8, 32, 24]]  # as listed


def test_dicom_boxes_follow_stated_image_size_and_difficult_flag(tmp_path: Path) -> None:
    halved = "<annotation><size><width>16</width><height>16</height></size>"
    annotations = [
        "<annotation/>",
        VOC.format(9).replace("<annotation>", halved),
        VOC.format(9).replace("<name>", "<difficult>1</difficult><name>"),
    ]
    for k, annotation in enumerate(annotations):
        (tmp_path / f"{k}.dcm").write_bytes(encode(elements(32, instance=f"1.2.{k}", z=float(k))))
        (tmp_path / f"1.2.{k}.xml").write_text(annotation)
    source = DicomBoxes(str(tmp_path), str(tmp_path), size=64)
    catalogue = source.list_samples({}, 0)
    cohort = source.read(catalogue.samples)
    assert [boxes.tolist() for boxes in cohort.boxes] == [[], [[32, 16, 64, 48]], []]
    assert cohort.ignored[2].tolist() == [[16, 8, 32, 24, 1]]
    assert sum(note.startswith("E333 1 of 3 ") for note in catalogue.notes) == 2


@pytest.mark.slow
def test_dicom_boxes_source_reads_real_pascal_voc_annotations(real_data: Path) -> None:
    folder = real_data / "dicom_ct"
    source = DicomBoxes(str(folder), str(folder / "annotations_voc"), size=128)
    samples = source.list_samples({}, 0).samples
    cohort = source.read(samples)
    assert sum(map(len, cohort.boxes)) == cohort.labels.sum() == 37
    assert len({sample.patient for sample in samples if sample.label}) == 2
    assert cohort.boxes[int(np.argmax(cohort.labels))].max() < 128


@pytest.mark.slow
def test_coco_source_reads_real_radiograph_annotations(real_data: Path) -> None:
    folder = real_data / "xray_boxes"
    opacities = ("Ground Glass Opacities", "Consolidation")
    radiographs = CocoBoxes(
        str(folder / "images"), str(folder / "annotations_coco.json"), opacities, size=64
    )
    listed = radiographs.list_samples({}, 0).samples
    assert (len(listed), len({sample.patient for sample in listed})) == (36, 29)
    assert np.bincount(np.concatenate(radiographs.read(listed[:3]).kinds)).shape == (3,)


def catch_boxes_error(act: Any, code: str) -> str:
    """The message with which `act` is refused.

    It leads back to nothing that could name a patient.
    """
    try:
        act()
    except DataError as problem:
        refusal = problem
    else:
        raise AssertionError("not refused")
    assert (refusal.code, refusal.__context__) == (code, None)
    assert SECRET not in str(refusal)
    return str(refusal)
