"""Test a detector's findings in a series: in the table, on the page, and in the SR."""

from dataclasses import replace
from io import BytesIO
from pathlib import Path

import highdicom
import numpy as np
import pytest
import torch

import p2pftl
from p2pftl.data.boxes import convert_slices_to_boxes, find_bounding_slices
from p2pftl.data.dicom.derived_object import DerivedObjectIdentity
from p2pftl.data.sources.boxes import DicomBoxes
from p2pftl.experiments.inference.cases import DetectionPageWriter, write_example_predictions
from p2pftl.experiments.inference.prediction import predict_files
from p2pftl.experiments.inference.trained_model import TrainedModel, load_model
from p2pftl.hospital.pacs.answers import compose
from tests.support.cases import slow
from tests.support.data.nodules import PIXEL_MM, PLANTED, save_series, scan_spheres, write_annotated
from tests.support.experiments.report_regions import read_regions

MEASURES = ("x mm", "y mm", "z mm", "diameter mm")


def find_bright_spots(images: torch.Tensor) -> torch.Tensor:
    table = torch.zeros(1, 100, 6)
    for k, box in enumerate(
        convert_slices_to_boxes(find_bounding_slices(images[0, 0].numpy() > 0.7, 1))
    ):
        table[0, k] = torch.tensor([*box, 0.9, 1])
    return table


@pytest.fixture
def model(detector: p2pftl.Run) -> TrainedModel:
    """A detector for CT that makes no errors."""
    model = load_model(detector.path / "models/ct-01.safetensors")
    images = model.card["input"] | {"unit": "HU", "window": [-550, 1500], "stretch": False}
    model = replace(model, card={**model.card, "input": images})
    vars(model)["network"] = find_bright_spots
    return model


@pytest.mark.slow
@pytest.mark.parametrize("on_side", [False, True])
def test_3d_detections_match_position_and_diameter_of_synthetic_spheres(
    model: TrainedModel, tmp_path: Path, on_side: bool
) -> None:
    series = scan_spheres(1, PLANTED)
    for data in series if on_side else ():
        data.PixelData = data.pixel_array.T.tobytes()
        data.ImageOrientationPatient = [0, 1, 0, 1, 0, 0]
    save_series(series, tmp_path / "a")
    save_series(scan_spheres(2, []), tmp_path / "b")
    result = predict_files(model, [tmp_path / "a", tmp_path / "b"], tmp_path, with_examples=True)
    *rows, empty = result.rows
    rows.sort(key=lambda row: row["z mm"])
    measured = np.array([[row[key] for key in MEASURES] for row in rows])
    assert measured[:, :3] == pytest.approx(np.array(PLANTED)[:, :3], abs=0.1)
    assert measured[:, 3] == pytest.approx(np.array(PLANTED)[:, 3], abs=PIXEL_MM)
    assert [row["slices"] for row in rows] == [3, 5, 3]
    assert (empty["finding"], result.images) == (None, 20)
    DetectionPageWriter(model).write(
        tmp_path / "page.html", {"answers": result.examples}, images=20
    )
    assert (tmp_path / "page.html").read_text().count('class="found"') == 11


def test_detections_are_not_merged_across_slices_without_position(
    model: TrainedModel, tmp_path: Path
) -> None:
    for data in (series := scan_spheres(1, PLANTED[:1])):
        del data.ImagePositionPatient
    save_series(series, tmp_path)
    assert [row["x mm"] for row in predict_files(model, [tmp_path], tmp_path).rows] == [None] * 3


@pytest.mark.slow
@pytest.mark.parametrize("spheres", [PLANTED, slow(())])
def test_dicom_structured_report_has_roi_per_detection_and_quarantine_label(
    model: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, spheres: tuple
) -> None:
    monkeypatch.setattr(compose, "load_serving_model", lambda *_: model)
    save_series(series := scan_spheres(1, spheres), tmp_path)
    order = compose.PacsResultRequest(
        "ct-01", model.path, tmp_path, DerivedObjectIdentity(model="a"), quarantine="Yes."
    )
    result = compose.create_pacs_result(order)
    assert result.kind == "boxes"
    assert (result.prediction["score"] > 0) == bool(spheres)
    report = highdicom.sr.srread(BytesIO(result.content))
    assert "QUARANTINE" in report.SeriesDescription
    assert read_regions(report, series) == pytest.approx(np.array(spheres), abs=PIXEL_MM)
    assert len(report.get_evidence()) == len(series)


def test_detection_report_distinguishes_hits_misses_and_false_positives(
    model: TrainedModel, tmp_path: Path
) -> None:
    source = DicomBoxes(**write_annotated(tmp_path, 4), size=64)
    cohort = source.read([one for one in source.list_samples({}, 0).samples if one.label][:2])
    assert cohort.spacings == (PIXEL_MM,) * 2
    moved = replace(cohort, boxes=(cohort.boxes[0], cohort.boxes[1] + 20))
    outcomes = [
        [mark.outcome for mark in own]
        for own in DetectionPageWriter(model).classify_detections(moved)
    ]
    assert outcomes == [["hit"], ["false positive", "miss"]]


def test_detection_case_report_draws_all_test_lesions(detector: p2pftl.Run) -> None:
    page = write_example_predictions(detector.path, pytest.fail).read_text()
    drawn = page.count('class="hit"') + page.count('class="miss"')
    assert drawn >= detector.summary["evaluation"]["detector"]["all"]["findings"] > 0


@pytest.mark.parametrize(
    ("heights", "slices", "has_gaps"),
    [((0, 1, 2), [3], False), ((0, 10, 20), [3], True), ((0, 1, 40), [1, 2], True)],
)
def test_slice_gap_warns_and_splits_only_detections_smaller_than_gap(
    model: TrainedModel, tmp_path: Path, heights: tuple, slices: list, has_gaps: bool
) -> None:
    for data, z in zip(series := scan_spheres(1, PLANTED[:1], 3), heights, strict=True):
        data.ImagePositionPatient, data.SliceThickness = [0, 0, z], 1
    save_series(series, tmp_path)
    result = predict_files(model, [tmp_path], tmp_path)
    assert sorted(row["slices"] for row in result.rows) == slices
    assert any("gaps" in note for note in result.notes) == has_gaps


@pytest.mark.parametrize("on_side", [False, True])
def test_detection_position_and_diameter_are_correct_for_non_square_pixels(
    model: TrainedModel, tmp_path: Path, on_side: bool
) -> None:
    for data in (series := scan_spheres(1, PLANTED[:1], 3)):
        pixels = (data.pixel_array.T if on_side else data.pixel_array).repeat(2, axis=1)
        data.PixelData, data.Columns = pixels.tobytes(), pixels.shape[1]
        data.PixelSpacing = [PIXEL_MM, PIXEL_MM / 2]
        data.ImagePositionPatient[on_side] -= PIXEL_MM / 4
        data.ImageOrientationPatient = [0, 1, 0, 1, 0, 0] if on_side else [1, 0, 0, 0, 1, 0]
    save_series(series, tmp_path)
    (row,) = predict_files(model, [tmp_path], tmp_path).rows
    assert [row[key] for key in MEASURES[:3]] == pytest.approx(PLANTED[0][:3], abs=0.1)
    assert row["diameter mm"] == pytest.approx(PLANTED[0][3], abs=PIXEL_MM)
