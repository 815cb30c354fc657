"""Test out-of-distribution flags, series- and study-level predictions, and case reports."""

import re
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image
from torch import Tensor, nn
from typer.testing import CliRunner

import p2pftl
from p2pftl.core.errors import P2pftlError
from p2pftl.experiments.inference.card_checks import (
    validate_model_card,
    validate_model_card_for_task,
)
from p2pftl.experiments.inference.prediction import MAX_EXAMPLES, predict_files
from p2pftl.experiments.inference.series import (
    KEY_SLICES,
    OUTPUTS,
    UNFAMILIAR,
    pool_predictions_by_group,
)
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.experiments.runner.run_folder import RunFolder
from p2pftl.learning.tasks.out_of_distribution import (
    compute_histogram,
    fit_ood_reference,
    measure_distances,
)
from tests.support.cases import slow
from tests.support.cli.app import app
from tests.support.data.hospital import write_studies
from tests.support.experiments.trained_models import describe_pictures, list_test_files, train

ALONE = {"topology.twins": 1}  # so that it has enough patients


@pytest.fixture(scope="module")
def run(pictures: Path, tmp_path_factory: pytest.TempPathFactory) -> p2pftl.Run:
    return train(tmp_path_factory.mktemp("run"), describe_pictures(pictures), **ALONE)


def test_ood_threshold_generalizes_to_new_patients_despite_correlated_images() -> None:
    generator, patients = np.random.default_rng(0), np.repeat(np.arange(12), 20)
    embeddings = generator.normal(size=(12, 50))[patients] + generator.normal(0, 0.01, (240, 50))
    reference = fit_ood_reference(embeddings, patients)
    assert reference is not None
    new = generator.normal(size=(500, 50))
    assert (measure_distances(reference, new) > reference["limit"]).mean() < 0.05
    assert (measure_distances(reference, new + 2) > reference["limit"]).mean() > 0.95


def test_ood_reference_mean_weights_patients_equally() -> None:
    patients = np.array([0] * 91 + [*range(1, 10)])
    reference = fit_ood_reference(patients[:, None] ** 2.0, patients)
    assert reference is not None
    assert reference["mean"] == [28.5]
    assert fit_ood_reference(np.ones((100, 3)), patients) is None


def test_volume_histogram_applies_window_and_excludes_surrounding_air() -> None:
    volume = np.array([[[45, -1000, 45, 3000]]], np.int16)
    shares = compute_histogram(np.pad(volume, 3, constant_values=-1000), (40, 320)) ** 2
    assert shares[[0, 16, 31]] == pytest.approx([0.25, 0.5, 0.25])


def test_volume_histogram_ignores_stray_voxels_outside_body() -> None:
    volume = np.pad(np.full((10, 10, 10), 45, np.int16), 5, constant_values=-1000)
    volume[0, 0, 0] = volume[-1, -1, -1] = 0
    assert compute_histogram(volume, (40, 320))[16] == 1
    assert compute_histogram(np.full_like(volume, -1000), (40, 320))[0] == 1


class TwoViews(nn.Module):
    """Answers for an image and for its negative, so that its head runs twice."""

    def __init__(self, classes: int) -> None:
        super().__init__()
        self.features, self.head = nn.Conv2d(1, 8, 3), nn.Linear(8, classes)

    def forward(self, images: Tensor) -> Any:
        views = (self.features(view).relu().mean((2, 3)) for view in (-images, images))
        return sum(map(self.head, views))


def test_ood_check_accepts_in_distribution_images_when_head_is_called_twice(
    pictures: Path, tmp_path: Path
) -> None:
    run = train(
        tmp_path / "run",
        describe_pictures(pictures),
        model=f"{__name__}:TwoViews",
        trust=True,
        **ALONE,
    )
    table = run.twin("ct-01").predict(list_test_files(pictures))
    assert table[UNFAMILIAR].tolist() == [False] * 8


def test_predict_flags_out_of_distribution_image_with_single_warning(
    run: p2pftl.Run, pictures: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    stripes = np.tile(np.arange(48) // 4 % 2 * 255, (40, 1)).astype(np.uint8)
    Image.fromarray(stripes).save(tmp_path / "stripes.png")
    table = run.twin("ct-01").predict(list_test_files(pictures), tmp_path)
    assert table[UNFAMILIAR].tolist() == [False] * 8 + [True]
    assert capsys.readouterr().out.count("warning 1 of 9") == 1


@pytest.mark.parametrize(
    "settings",
    [
        {},
        slow(ALONE | {"method": "gossip_lda", "knowledge": {"min_patients": 20}}),
        slow(ALONE | {"privacy": {"epsilon": 8, "randomness": "seed"}}),
    ],
    ids=["few patients", "min_patients", "privacy"],
)
def test_ood_check_is_skipped_with_notice_for_small_cohorts_or_dp_models(
    settings: dict[str, Any], pictures: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    model = train(tmp_path, describe_pictures(pictures), **settings).twin("ct-01")
    assert not model.card.get("familiar")
    assert UNFAMILIAR not in model.predict(pictures)
    assert "could not check" in capsys.readouterr().out


@pytest.mark.parametrize("change", [{"std": [1.0]}, {"limit": 0.0}, {"mean": "x"}], ids=str)
def test_model_card_with_invalid_ood_reference_is_rejected(
    run: p2pftl.Run, change: dict[str, Any]
) -> None:
    card = run.twin("ct-01").card
    with pytest.raises(P2pftlError, match=r"E502.*familiar"):
        validate_model_card({**card, "familiar": card["familiar"] | change}, "file")


def test_series_prediction_pools_top_slices_and_takes_majority_ood_flag(run: p2pftl.Run) -> None:
    model = load_model(run.path / "models/ct-01.safetensors")
    slices = [("a", 0.4, True), ("a", 0.4, True), ("b", 0.1, False), ("a", 0.9, False)]
    rows = [
        {"study": "s", "series": series, OUTPUTS: np.log([1 - p, p]), UNFAMILIAR: flag}
        for series, p, flag in slices
    ]
    columns = ("images", "prediction", "p(lesion)", UNFAMILIAR)
    # Nothing says which of the classes is a finding, so the mean of the logits counts.
    assert pool_predictions_by_group(model, rows, "series")[0]["p(lesion)"] == pytest.approx(
        0.6135, abs=1e-4
    )
    pooling = {"unit": "image", "share": 0.05, "negative": 0, "offsets": []}
    model = replace(model, card={**model.card, "pooling": pooling})
    found = [
        *pool_predictions_by_group(model, rows, "series"),
        *pool_predictions_by_group(model, rows, "study"),
    ]
    assert [[row[key] for key in columns] for row in found] == [
        [3, "lesion", pytest.approx(0.9), True],
        [1, "clear", pytest.approx(0.1), False],
        [4, "lesion", pytest.approx(0.9), False],
    ]
    assert found[2][KEY_SLICES] == rows[3:]


@pytest.mark.parametrize(
    "change", [{"share": 0.0}, {"negative": 2}, {"offsets": [1.0]}, {"averaged": [2]}], ids=str
)
def test_model_card_with_invalid_pooling_settings_is_rejected(
    run: p2pftl.Run, change: dict[str, Any]
) -> None:
    model = load_model(run.path / "models/ct-01.safetensors")
    card = {**model.card, "pooling": model.card["pooling"] | change}
    with pytest.raises(P2pftlError, match=r"E502.*pooling"):  # noqa: PT012
        validate_model_card(card, "file")
        validate_model_card_for_task(card, model.task, "file")


@pytest.mark.slow
def test_predict_groups_by_study_or_series_only_for_dicom_input(
    run: p2pftl.Run, pictures: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    root = write_studies(tmp_path / "d", 10)
    (root / "t.csv").write_text("\n".join(["file,label", *(f"{k},{k % 2}" for k in range(1, 11))]))
    data = {"use": "dicom", "path": root, "manifest": root / "t.csv", "size": 32}
    model = train(tmp_path / "run", data).twin("ct-01")
    slices, studies = model.predict(root), model.predict(root, by="study").set_index("study")
    assert len(studies) == slices["series"].nunique() == 10
    means = slices.groupby("study", sort=False)["p(1)"].mean()
    assert studies["p(1)"].tolist() == pytest.approx(means.tolist())
    assert slices["study prediction"].tolist() == studies["prediction"][slices["study"]].tolist()
    assert slices["study"][0] not in capsys.readouterr().out
    with pytest.raises(P2pftlError, match="E613"):
        run.twin("ct-01").predict(pictures, by="series")


def test_prediction_examples_are_sampled_evenly_from_all_images(
    run: p2pftl.Run, pictures: Path
) -> None:
    model = load_model(run.path / "models/ct-01.safetensors")
    found = predict_files(model, [pictures] * 3, Path(), with_examples=True)
    assert found.images == 72 > MAX_EXAMPLES
    assert [example.number for example in found.examples] == [*range(1, 73, 2)]
    assert all(example.row is found.slices[example.number - 1] for example in found.examples)


@pytest.mark.slow
def test_predict_explain_writes_saliency_report_with_owner_only_permissions(
    run: p2pftl.Run, pictures: Path, tmp_path: Path
) -> None:
    files = [run.path / "models/ct-01.safetensors", *list_test_files(pictures)]
    arguments = ["predict", *map(str, files), "--explain", "--out", str(tmp_path / "a.csv")]
    assert CliRunner().invoke(app, arguments).exit_code == 0
    page = tmp_path / "a-cases.html"
    assert page.stat().st_mode & 0o777 == 0o600
    assert page.read_text().count("Saliency map of") == 8


@pytest.mark.slow
def test_case_report_lists_misclassified_images_first_and_is_deleted_on_rerun(
    run: p2pftl.Run, tmp_path: Path
) -> None:
    copy = shutil.copytree(run.path, tmp_path / "run")
    page = copy / "cases.html"
    assert not page.exists()
    assert CliRunner().invoke(app, ["report", str(copy), "--images"]).exit_code == 0
    assert page.stat().st_mode & 0o777 == 0o600
    shown = re.findall(r"true class <b>(\w+)</b><br>\s*Prediction <b>(\w+)", page.read_text())
    errors = round(8 * (1 - run.summary["twins"]["ct-01"]["test"]["accuracy"]))
    assert errors
    assert [a != b for a, b in shown] == [True] * errors + [False] * (8 - errors)
    folder = RunFolder(copy, "run", force=True)
    folder.remove_derived_files()
    assert not page.exists()
    page.touch()
    folder.write_scenario("")
    folder.close()
    assert not page.exists()
