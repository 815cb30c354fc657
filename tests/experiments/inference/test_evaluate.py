"""Test `p2pftl evaluate` against the metrics of the run that trained the model."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml
from scipy import stats
from typer.testing import CliRunner, Result

import p2pftl
from p2pftl.core.intervals import estimate_by_jackknife
from tests.support.cases import keep_fast
from tests.support.cli.app import app
from tests.support.data.ct_volume import make_volume, write_nifti
from tests.support.data.hospital import draw_slice, make_slice, save
from tests.support.experiments.task_scenarios import describe_task
from tests.support.experiments.trained_models import describe_pictures, list_test_files, train

ALONE = {"use": "line", "twins": 1}


def invoke(run: p2pftl.Run, data: Path, folder: Path, *options: str) -> Result:
    arguments = [max(run.path.glob("models/ct-*")), data, "--out", folder / "e.html", *options]
    return CliRunner().invoke(app, ["evaluate", *map(str, arguments)])


def evaluate(run: p2pftl.Run, data: Path, folder: Path, *options: str) -> Any:
    """Evaluate the model of the last twin."""
    result = invoke(run, data, folder, "--force", *options)
    assert result.exit_code == 0, result.output
    return json.loads((folder / "e.json").read_text())["evaluation"]


def assert_same_classifier(found: Any, run: p2pftl.Run) -> None:
    own, expected = found["classifier"], run.summary["evaluation"]["classifier"]
    assert (own["confusion"], own["thresholds"]) == (expected["confusion"], expected["thresholds"])
    for key, value in expected["by_image"].items():
        assert own["by_image"][key] == pytest.approx(value, abs=1e-4), key


def copy_test_files(pictures: Path, folder: Path, **names: str) -> Path:
    for file in list_test_files(pictures):
        (target := folder / names[file.parent.name]).mkdir(parents=True, exist_ok=True)
        shutil.copy(file, target)
    return folder


@pytest.fixture(scope="module")
def run(pictures: Path, tmp_path_factory: pytest.TempPathFactory) -> p2pftl.Run:
    """A classifier in which no setting is what `evaluate` would guess."""
    data = describe_pictures(pictures, classes=["lesion", "clear"], stretch=False)
    rule = {"positive_class": "lesion", "threshold": 0.2}
    return train(tmp_path_factory.mktemp("run"), data, topology=ALONE, evaluate=rule)


@pytest.mark.slow
def test_evaluate_reproduces_classifier_metrics_for_every_data_input_form(
    run: p2pftl.Run, pictures: Path, tmp_path: Path
) -> None:
    folders = copy_test_files(pictures, tmp_path / "new", clear="Clear", lesion="LESION")
    data = {"use": "images", "path": str(folders), "size": 48, "classes": ["Clear", "LESION"]}
    (scenario := tmp_path / "s.yaml").write_text(
        yaml.safe_dump({"data": data, "topology": ALONE, "rounds": 1})
    )
    for path in (run.path, pictures, pictures / "table.csv", folders, scenario):
        assert_same_classifier(evaluate(run, path, tmp_path), run)


def test_evaluate_leaves_out_and_counts_damaged_files_but_refuses_unknown_class(
    run: p2pftl.Run, pictures: Path, tmp_path: Path
) -> None:
    folder = copy_test_files(pictures, tmp_path / "new", clear="clear", lesion="lesion")
    for name in ("clear", "lesion"):
        (folder / name / "damaged.png").write_bytes(b"damaged")
    assert "note E330 2 of " in invoke(run, folder, tmp_path).output
    assert_same_classifier(evaluate(run, folder, tmp_path), run)
    (folder / "lesion").rename(folder / "tumour")
    result = invoke(run, folder, tmp_path, "--force")
    assert (result.exit_code, "E333" in result.output) == (2, True)


def test_evaluate_on_single_class_data_reports_sensitivity_but_no_auroc(
    run: p2pftl.Run, pictures: Path, tmp_path: Path
) -> None:
    shutil.copytree(pictures / "lesion", tmp_path / "d")
    (tmp_path / "t.csv").write_text("file,label\nd/1.png,lesion\nd/3.png,lesion")
    scores = evaluate(run, tmp_path / "t.csv", tmp_path)["classifier"]["by_image"]
    assert (scores["labels"], scores["auroc"], scores["specificity"]) == ([2, 0], None, None)
    assert scores["sensitivity"]


def test_evaluate_rejects_incompatible_data_and_existing_output(
    run: p2pftl.Run, pictures: Path, tmp_path: Path
) -> None:
    copy_test_files(pictures, tmp_path / "renamed", clear="clear", lesion="tumour")
    write_studies(tmp_path / "dicom", 2)
    cases = {"renamed": "E333", "renamed/clear": "E333", "dicom": "E346", "nothing": "E301"}
    for name, code in cases.items():
        result = invoke(run, tmp_path / name, tmp_path)
        assert (result.exit_code, code in result.output) == (2, True), result.output
    assert not [*tmp_path.glob("e.*")]
    (tmp_path / "e.json").touch()
    assert "E601" in invoke(run, pictures, tmp_path).output


@pytest.mark.slow
def test_evaluate_reproduces_run_metrics_with_crop_covariates_and_subgroups(
    pictures: Path, tmp_path: Path
) -> None:
    model = {"use": "compact", "crop": 0.5, "covariates": {"mm": {"range": [100, 124]}}}
    settings = {"model": model, "evaluate": {"subgroups": ["late"]}, "method": "gossip_lda"}
    run = train(tmp_path / "run", describe_pictures(pictures), topology=ALONE, **settings)
    for path in (pictures, run.path):
        assert_same_classifier(found := evaluate(run, path, tmp_path, "--subgroup=late"), run)
        assert found["classifier"]["columns"] == run.summary["evaluation"]["classifier"]["columns"]
    folders = copy_test_files(pictures, tmp_path / "new", clear="clear", lesion="lesion")
    assert invoke(run, folders, tmp_path, "--force").exit_code == 2


def write_studies(root: Path, count: int) -> Path:
    """Write a study of four slices for each patient, and return their table."""
    lines = ["file,label,split"]
    for k in range(count):
        for number in range(4):
            data = make_slice(draw_slice(4 * k + number), k, 1, number, PatientID=f"Miller{k}")
            save(data, root / f"Miller{k}" / f"{number}.dcm")
        lines.append(f"Miller{k},{('clear', 'lesion')[k % 2]},{'test' * (k < 6)}")
    (root / "labels.csv").write_text("\n".join(lines))
    return root / "labels.csv"


@pytest.mark.slow
def test_evaluate_reproduces_study_level_metrics_without_leaking_patient_ids(
    tmp_path: Path,
) -> None:
    table = write_studies(tmp_path / "d", 16)
    data = {"use": "dicom", "path": table.parent, "manifest": table, "window": [0, 700], "size": 32}
    task = {"use": "classification", "key_slices": 0.5}
    run = train(tmp_path / "run", data, topology=ALONE, task=task, method="gossip_lda")
    found = evaluate(run, table.parent, tmp_path)
    assert_same_classifier(found, run)
    assert [one["images"] for one in found["classifier"]["subgroups"]["kernel"].values()] == [3, 3]
    assert not any("Miller" in file.read_text() for file in tmp_path.glob("e.*"))


TASKS = ("multilabel", "regression", "segmentation", "detection")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("task", keep_fast(TASKS, *TASKS[:2]))
def test_evaluate_reproduces_run_metrics_for_each_task_type(
    task: str, pictures: Path, tmp_path: Path
) -> None:
    run = train(tmp_path / "run", **describe_task(task, pictures, tmp_path))
    found = evaluate(run, pictures if task in TASKS[:2] else run.path, tmp_path)
    expected = run.summary["twins"]["ct-02"]["test"]
    scores = found["detector"]["all"] if task == "detection" else found["scores"]
    keys = expected.keys() & scores.keys() & {metric["key"] for metric in found["metrics"]}
    assert len(keys) >= 3
    for key in keys:
        value, low, high = scores[key]
        assert value == pytest.approx(expected[key], abs=1e-4), key
        assert low is None or low <= value <= high


@pytest.mark.slow
def test_evaluate_fallback_interval_matches_task_specific_interval(
    pictures: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = train(tmp_path / "run", **describe_task("regression", pictures, tmp_path))
    expected = evaluate(run, pictures, tmp_path)["scores"]["mae"]
    monkeypatch.delattr("p2pftl.learning.tasks.regression.policy.Regression.estimate_scores")
    assert evaluate(run, pictures, tmp_path)["scores"]["mae"] == pytest.approx(expected, abs=1e-4)
    assert expected[1] < expected[0] < expected[2]


@pytest.mark.slow
def test_evaluate_scores_shared_encoder_with_local_head_as_classifier(
    pictures: Path, tmp_path: Path
) -> None:
    run = train(tmp_path / "run", **describe_task("universal", pictures, tmp_path))
    found = evaluate(run, pictures, tmp_path)["classifier"]
    assert found["confusion"] == run.summary["twins"]["ct-02"]["test"]["confusion"]


@pytest.mark.slow
def test_evaluate_matches_structures_by_name_and_reports_dice_per_site(tmp_path: Path) -> None:
    lines = ["image,mask,site,split"]
    for k in range(8):
        hu, mask = make_volume(k)
        for root, name in (("d", "liver"), ("new", "LIVER"))[: 2 if k < 4 else 1]:
            write_nifti(tmp_path / f"{root}/{k}/ct.nii", hu)
            write_nifti(tmp_path / f"{root}/{k}/{name}.nii", np.minimum(mask, 1))
        lines.append(f"d/{k},d/{k},{'ab'[k % 2]},{'test' * (k < 4)}")
    (table := tmp_path / "t.csv").write_text("\n".join(lines))
    data = {"use": "volumes", "path": table, "structures": {"liver": "liver"}, "spacing": [4] * 3}
    task, training = (
        {"use": "segmentation", "patch": [16, 16]},
        {"optimizer": "adam", "lr": 0.05, "steps": 25},
    )
    run = train(tmp_path / "run", data, topology=ALONE, task=task, training=training)
    expected = run.summary["headline"]["score"]
    assert expected[0] > 0
    for path in (tmp_path / "new", table):
        found = evaluate(run, path, tmp_path)
        assert found["parts"]["liver"]["dice"] == pytest.approx(expected, abs=1e-3)
    (sites,) = found["subgroups"].values()
    assert (sites["a"]["dice"][0] + sites["b"]["dice"][0]) / 2 == pytest.approx(expected[0], 1e-3)


def test_jackknife_interval_of_mean_equals_patient_level_t_interval() -> None:
    values, patients = np.random.default_rng(0).normal(size=12), np.repeat(np.arange(12), 5)
    found = estimate_by_jackknife(lambda kept: {"": values[patients][kept].mean()}, patients)[""]
    assert found is not None
    expected = stats.t.interval(0.95, 11, values.mean(), stats.sem(values))
    assert found.interval[1:] == pytest.approx(expected, abs=1e-5)
