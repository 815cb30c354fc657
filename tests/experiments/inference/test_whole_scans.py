"""Test training, prediction and evaluation of detectors on whole CT scans."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

import p2pftl
from p2pftl.core.errors import DataError
from p2pftl.data.boxes import convert_slices_to_boxes, find_bounding_slices
from p2pftl.experiments.inference.prediction import predict_files
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.experiments.validation.evaluation import evaluate_model
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.reporting.report.pages.evaluation_report import (
    describe_evaluation,
    render_evaluation_report,
)
from tests.support.data.nodules import PLANTED, save_series, scan_spheres, write_box_table
from tests.support.experiments.trained_models import SMALL_DETECTOR, train, write_coco


@pytest.mark.slow
def test_detector_trained_on_2d_images_with_hu_window_handles_whole_ct_scans(
    tmp_path: Path,
) -> None:
    data = write_coco(tmp_path) | {"hu_window": [-300, 1400]}
    run = train(tmp_path / "run", data, task=SMALL_DETECTOR)
    model = load_model(run.path / "models/ct-01.safetensors")
    assert "z mm" not in predict_files(model, [tmp_path / "0.png"], tmp_path).rows[0]

    def find_spheres(images: torch.Tensor) -> torch.Tensor:
        assert images.median().item() == pytest.approx(150 / 1400, abs=0.01)  # lung of -850 HU
        boxes = convert_slices_to_boxes(find_bounding_slices(images[0, 0].numpy() > 0.5, 1))
        return torch.tensor([[*box, 0.9, 1] for box in boxes]).reshape(1, -1, 6)

    model = replace(model)  # without its cached network
    vars(model)["network"] = find_spheres
    folder = tmp_path / "ct"
    table = write_box_table(folder, [scan_spheres(1, PLANTED, 12)])
    save_series(scan_spheres(2, PLANTED[:1]), folder / "not annotated")
    predictions = predict_files(model, [folder], tmp_path)
    assert sorted(row["z mm"] for row in predictions.rows) == [-96, -96, -84, -68]
    (folder / "found.csv").write_text(predictions.format_csv())  # must not be taken for labels
    document = evaluate_model(model, folder)
    assert evaluate_model(model, table) == document
    scans = document["evaluation"]["detector"]["by_scan"]
    assert (scans["findings"], scans["found"][0], scans["false_positives"][0]) == (3, 1, 0.5)
    assert scans["mean_sensitivity"][0] == pytest.approx(5 / 7)
    assert "LUNA16" in "".join(describe_evaluation(document))
    assert "Whole scans" in render_evaluation_report(document)


def test_evaluating_png_trained_detector_on_ct_scans_asks_for_hu_window(
    detector: p2pftl.Run, tmp_path: Path
) -> None:
    table = write_box_table(tmp_path, [scan_spheres(1, PLANTED[:1], 4)])
    with pytest.raises(DataError, match=r"(?s)E346.*hu_window"):
        evaluate_model(load_model(detector.path / "models/ct-01.safetensors"), table)


@pytest.mark.slow
def test_generated_detection_config_learns_from_ct_scans_and_sets_per_scan_threshold(
    tmp_path: Path,
) -> None:
    spheres = np.random.default_rng(0).uniform((-18, 22, -90, 12), (52, 92, -50, 18), (10, 4))
    write_box_table(tmp_path / "ct", [scan_spheres(k, [one], 16) for k, one in enumerate(spheres)])
    starter = write_starter_scenario(str(tmp_path / "scans"), data=tmp_path / "ct")
    settings = {
        "rounds": 4,
        "model": {"use": "compact"},
        "task": SMALL_DETECTOR,
        "data.size": 64,
        "data.validation": 0.25,
        "training.lr": 0.01,
        "evaluate.sensitivity": 0.9,
        "local_baseline": False,
    }
    run = p2pftl.run(starter.path, out=tmp_path / "run", quiet=True, **settings)
    scans = run.summary["evaluation"]["detector"]["by_scan"]
    assert (scans["scans"], scans["images"], scans["findings"]) == (2, 32, 2)
    assert scans["mean_sensitivity"][0] > 0.8
    model = load_model(run.path / "models/ct-01.safetensors")
    assert model.card["threshold"]["rule"] == "scan_sensitivity"
    evaluated = evaluate_model(model, run.path)["evaluation"]["detector"]["by_scan"]
    assert evaluated["mean_sensitivity"][0] == scans["mean_sensitivity"][0]
