"""Test that a loaded or exported model predicts as it did in its run."""

import csv
import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torchvision
from PIL import Image
from pydicom import dcmread
from safetensors.torch import load_file, save_file
from typer.testing import CliRunner

import p2pftl
from p2pftl.core.errors import P2pftlError
from p2pftl.data.volumes.dicom_masks import closing_segmentation
from p2pftl.experiments.inference.prediction import predict_files
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.scenario.load import load_scenario
from tests.support.cases import slow
from tests.support.cli.app import app
from tests.support.data.ct_volume import PIXEL_MM, SLICE_MM, make_volume, write_nifti, write_series
from tests.support.data.dicom_folders import lay_patient
from tests.support.data.hospital import make_slice, save, write_studies
from tests.support.data.imports import write_folder_table
from tests.support.experiments.trained_models import describe_pictures, list_test_files, train

ROOT = Path(__file__).parents[3]


def extract_training_config() -> str:
    """Return the lines of docs/how-to/predict.md that use a model without p2pftl."""
    return (
        (ROOT / "docs/how-to/predict.md").read_text().split("```python alone\n")[1].split("```")[0]
    )


def measure_loss(table: Any, truth: list[str]) -> float:
    return float(-np.mean([np.log(table[f"p({name})"][k]) for k, name in enumerate(truth)]))


@pytest.fixture(scope="module")
def run(pictures: Path, tmp_path_factory: pytest.TempPathFactory) -> p2pftl.Run:
    return train(tmp_path_factory.mktemp("run"), describe_pictures(pictures))


@pytest.mark.parametrize(
    "settings",
    [
        {"data.stretch": False},
        slow(
            {
                "model": {"embedding": "all"},
                "method": "fedavg",
                "transfer": "head",
                "knowledge": "lda",
            }
        ),
        slow({"model": "torchvision.models:squeezenet1_0"}),
        slow({"data.permuted_labels": ["ct-01"]}),
    ],
    ids=str,
)
def test_saved_model_predictions_reproduce_test_loss_of_run(
    pictures: Path, tmp_path: Path, settings: dict[str, Any]
) -> None:
    run = train(tmp_path, describe_pictures(pictures), **settings)
    files = list_test_files(pictures)
    loss = measure_loss(run.twin("ct-01").predict(files), [file.parent.name for file in files])
    assert loss == pytest.approx(run.summary["twins"]["ct-01"]["test"]["loss"], rel=1e-3)


@pytest.mark.slow
def test_unread_stage_is_not_sent_or_computed_by_an_export_but_kept_for_a_later_run(
    pictures: Path, tmp_path: Path
) -> None:
    data = describe_pictures(pictures)
    model = {"use": "resnet34", "weights": None, "size": 32}
    first = train(tmp_path / "first", data, model=model)
    assert first.summary["bytes_sent"] / 2 == pytest.approx(32.7e6, rel=0.01)
    program = torch.export.load(first.twin("ct-01").export("torch"))
    convolutions = [node for node in program.graph.nodes if "conv2d" in str(node.target)]
    assert len(convolutions) == 29  # of 36
    # A later run reads the fourth stage.
    file = first.path / "models/ct-01.safetensors"
    model |= {"weights": str(file), "embedding": "last"}
    later = train(tmp_path / "later", data, model=model, transfer="head")
    name = "backbone.layer4.2.conv2.weight"
    assert name not in load_file(file)
    np.testing.assert_array_equal(
        load_model(later.path / "models/ct-01.safetensors").tensors[name],
        load_model(file).tensors[name],
    )


@pytest.mark.slow
def test_model_saved_without_its_unread_stage_predicts_but_cannot_start_a_run(
    pictures: Path, tmp_path: Path
) -> None:
    data = describe_pictures(pictures)
    model = {"use": "regnet_y_400mf", "weights": None, "size": 32}
    first = train(tmp_path / "first", data, model=model, models="trained")
    assert len(first.twin("ct-01").predict(list_test_files(pictures))) == 8
    model["weights"] = str(first.path / "models/ct-01.safetensors")
    with pytest.raises(P2pftlError, match=r"E127.*missing backbone.trunk_output.block4"):
        train(tmp_path / "later", data, model=model)


def test_regression_predictions_are_in_original_target_units(
    pictures: Path, tmp_path: Path
) -> None:
    run = train(tmp_path, describe_pictures(pictures, targets=["mm"]), task="regression")
    estimates = run.twin("ct-02").predict(*list_test_files(pictures))["mm"]
    error = np.abs(estimates - np.arange(100, 108)).mean()
    assert error == pytest.approx(run.summary["twins"]["ct-02"]["test"]["mae"], abs=1e-3)


def test_dicom_prediction_uses_training_window_and_reports_skipped_scouts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    root = write_studies(tmp_path / "d", 10)
    lines = [f"{k},{'ab'[k % 2]},{'test' * (k < 5)}" for k in range(1, 11)]
    (root / "t.csv").write_text("\n".join(["file,label,split", *lines]))
    data = {"use": "dicom", "path": root, "manifest": root / "t.csv", "size": 32, "window": [0, 99]}
    run = train(tmp_path / "run", data)
    save(make_slice(np.eye(16), 1, 9, ImageType=["ORIGINAL", "PRIMARY", "LOCALIZER"]), root / "1/s")
    table = run.twin("ct-01").predict(*(root / str(k) for k in range(1, 5)))
    expected = run.summary["twins"]["ct-01"]["test"]["loss"]
    assert measure_loss(table, list("baba")) == pytest.approx(expected, abs=1e-4)
    assert "scouts" in capsys.readouterr().out


@pytest.mark.slow
def test_volume_prediction_uses_same_preprocessing_as_training(tmp_path: Path) -> None:
    pytest.importorskip("nibabel")
    lines = ["file,a,b,split"]
    for k in range(10):
        write_nifti(tmp_path / "d" / f"{k}.nii", make_volume(k)[0] + 30 * k)
        lines.append(f"d/{k}.nii,{k % 2},{int(k % 4 > 1)},{'test' * (k < 4)}")
    (tmp_path / "t.csv").write_text("\n".join(lines))
    box = {"spacing": [4, 3, 3], "slices": 8, "size": 32, "window": [40, 400]}
    data = {"use": "labelled_volumes", "manifest": tmp_path / "t.csv", "targets": ["a", "b"], **box}
    run = train(tmp_path / "run", data, task="multilabel")
    twin, source = run.twin("ct-01"), load_scenario(run.path / "scenario.yaml").data.source
    images = torch.from_numpy(source.read(source.list_samples({}, 0).samples).images())
    expected = twin.model()(images).sigmoid().detach()
    np.testing.assert_allclose(twin.predict(tmp_path / "d")[["p(a)", "p(b)"]], expected, atol=1e-5)


@pytest.mark.slow
def test_predict_skips_volumes_with_wrong_intensity_scale_and_writes_no_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for k in range(8):
        write_nifti(tmp_path / "d" / f"{k}.nii", make_volume(k)[0] + 1024)
    (tmp_path / "t.csv").write_text(
        "file,label" + "".join(f"\nd/{k}.nii,{k % 2}" for k in range(8))
    )
    box = {"slices": 8, "size": 16, "window": [474, 1500]}  # which could be for HU as well
    data = {"use": "labelled_volumes", "manifest": tmp_path / "t.csv", **box}
    model = load_model(train(tmp_path / "run", data).path / "models" / "ct-01.safetensors")
    hu = make_volume()[0]
    write_series(tmp_path / "new" / "series", hu)
    write_nifti(tmp_path / "new" / "ct 1.nii", (hu + 1024) / 4096)
    write_nifti(tmp_path / "new" / "ct 2.nii", hu + 1024)
    monkeypatch.setenv("P2PFTL_CACHE", str(tmp_path / "empty"))
    answers = predict_files(model, [tmp_path / "new"], tmp_path / "masks")
    assert [Path(row["file"]).name for row in answers.rows] == ["ct 2.nii"]
    about_files = [note for note in answers.notes[:-1] if note not in model.card["caveats"]]
    assert [note[:11] for note in about_files] == ["E320 1 of 8", "E320 6 of 6"]
    assert not (tmp_path / "empty").exists()


@pytest.mark.slow
def test_model_for_large_patches_reproduces_the_outputs_of_its_run(tmp_path: Path) -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (6, 32, 32), np.uint8)
    np.savez(tmp_path / "set.npz", images=pixels, masks=(pixels > 128).astype(np.uint8))
    data = {"use": "volumes", "pictures": True, "path": tmp_path / "set.npz"}
    task = {"use": "segmentation", "patch": [512, 512], "width": 4}
    training = {"steps": 1, "batch": 1}
    run = train(tmp_path / "run", data | {"structures": {"a": "1"}}, task=task, training=training)
    model = load_model(run.path / "models/ct-01.safetensors")
    assert model.self_check_difference == pytest.approx(0, abs=1e-5)


@pytest.mark.slow
def test_predicted_masks_align_with_nifti_and_dicom_input(tmp_path: Path) -> None:
    highdicom, nibabel = pytest.importorskip("highdicom"), pytest.importorskip("nibabel")
    for seed in range(6):
        hu, mask = make_volume(seed)
        write_nifti(tmp_path / f"d/{seed}/ct.nii", hu)
        write_nifti(tmp_path / f"d/{seed}/liver.nii", np.minimum(mask, 1))
    data = {"use": "volumes", "path": tmp_path / "d", "structures": {"liver": "liver"}}
    data["manifest"] = write_folder_table(tmp_path / "d")
    training = {"optimizer": "adam", "lr": 0.05, "steps": 25}
    task = {"use": "segmentation", "patch": [16, 16]}
    run = train(
        tmp_path / "run",
        data | {"spacing": [SLICE_MM, PIXEL_MM, PIXEL_MM]},
        task=task,
        training=training,
    )
    write_nifti(tmp_path / "new.nii.gz", hu, "PIR")
    write_nifti(tmp_path / "truth.nii.gz", np.minimum(mask, 1), "PIR")
    for k, image in enumerate(hu):
        turned, tags = lay_patient(image, 1, False)
        tags["ImagePositionPatient"][2] = k * SLICE_MM
        tags["SpecificCharacterSet"] = ""  # as anonymizers leave it
        save(make_slice(turned, 1, 1, k, **tags), tmp_path / "series" / f"{9 - k}.dcm")
    table = run.twin("ct-01").predict(
        tmp_path / "new.nii.gz", tmp_path / "series", masks=tmp_path / "m"
    )
    assert [Path(path).name for path in table["mask"]] == ["new.nii.gz", "series.nii.gz"]
    first, second, truth = map(nibabel.load, (*table["mask"], tmp_path / "truth.nii.gz"))
    np.testing.assert_allclose(first.affine, truth.affine)
    assert (first.get_fdata() != truth.get_fdata()).sum() < 0.1 * truth.get_fdata().sum()
    answer, from_dicom = map(nibabel.as_closest_canonical, (first, second))
    np.testing.assert_array_equal(from_dicom.get_fdata(), answer.get_fdata())
    np.testing.assert_allclose(from_dicom.affine, answer.affine)
    assert list(table["liver ml"]) == [pytest.approx(answer.get_fdata().sum() * 0.02)] * 2
    uids = [dcmread(tmp_path / "series" / f"{9 - k}.dcm").SOPInstanceUID for k in range(len(hu))]
    with closing_segmentation(highdicom.seg.segread(table["dicom_seg"][1])) as segmentation:
        frames = segmentation.get_pixels_by_source_instance(
            uids, combine_segments=True, assert_missing_frames_are_empty=True
        )
    np.testing.assert_array_equal(np.rot90(frames, -1, (1, 2)), second.get_fdata().T)


@pytest.mark.parametrize(
    "backbone",
    ["squeezenet1_1", "mobilenet_v3_small", slow("resnet18")],
)
@pytest.mark.slow
def test_saved_weights_give_same_outputs_in_stock_torchvision_model(
    pictures: Path, tmp_path: Path, backbone: str
) -> None:
    twin = train(
        tmp_path, describe_pictures(pictures), model=backbone, **{"training.steps": 1}
    ).twin("ct-01")
    theirs = torchvision.models.get_model(**twin.card["torchvision"]).eval()
    theirs.load_state_dict(load_file(tmp_path / "models/ct-01.safetensors"))
    mean, std = (torch.tensor(twin.card["input"][key]).view(3, 1, 1) for key in ("mean", "std"))
    images = torch.rand(4, 1, 32, 32, generator=torch.Generator().manual_seed(0))
    with torch.no_grad():
        torch.testing.assert_close(
            twin.model()(images), theirs((images - mean) / std), atol=1e-5, rtol=0
        )


@pytest.mark.slow
def test_documented_inference_snippet_works_without_p2pftl_installed(
    pictures: Path, tmp_path: Path
) -> None:
    data = describe_pictures(pictures)
    twin = train(tmp_path / "runs/first", data, model="squeezenet1_1").twin("ct-01")
    shutil.copy(pictures / "clear/0.png", tmp_path / "slice.png")
    program = f"import sys; sys.modules['p2pftl'] = None\n{extract_training_config()}"
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    ours = twin.predict(tmp_path / "slice.png")
    theirs = json.loads(done.stdout.replace("'", '"'))
    assert theirs == {n: pytest.approx(ours[f"p({n})"][0], abs=1e-5) for n in ("clear", "lesion")}


@pytest.mark.slow
@pytest.mark.filterwarnings(
    "ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::UserWarning"
)
@pytest.mark.parametrize("format", ["torch", slow("onnx")])
def test_exported_model_matches_original_outputs_and_includes_class_names(
    run: p2pftl.Run, tmp_path: Path, format: str
) -> None:
    arguments = ["export", str(run.path), "--format", format, "--twin", "ct-02", "--out", tmp_path]
    result = CliRunner().invoke(app, list(map(str, arguments)))
    assert result.exit_code == 0, result.output
    (file,), images, extra = tmp_path.iterdir(), torch.rand(5, 1, 32, 32), {"p2pftl.json": ""}
    if format == "onnx":
        session = pytest.importorskip("onnxruntime").InferenceSession(file)
        answers = torch.from_numpy(session.run(["outputs"], {"images": images.numpy()})[0])
        extra["p2pftl.json"] = session.get_modelmeta().custom_metadata_map["p2pftl"]
    else:
        answers = torch.export.load(file, extra_files=extra).module()(images)
    torch.testing.assert_close(answers, run.twin("ct-02").model()(images), atol=1e-5, rtol=0)
    assert json.loads(extra["p2pftl.json"])["classes"] == ["clear", "lesion"]


class Moody(torch.nn.Module):
    """A network that tracing gets wrong: it takes another branch while it is traced."""

    def __init__(self, classes: int) -> None:
        super().__init__()
        self.head = torch.nn.Linear(32 * 32, classes)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return self.head(images.flatten(1)) * (2 if torch.compiler.is_exporting() else 1)


def test_export_writes_no_file_when_traced_outputs_differ(pictures: Path, tmp_path: Path) -> None:
    run = train(tmp_path, describe_pictures(pictures), model=Moody)
    with pytest.raises(P2pftlError, match=r"E620.*would change the model's predictions"):
        run.twin("ct-01").export("torch")
    assert not list(tmp_path.rglob("*.pt2"))
    alone = shutil.copy(
        tmp_path / "models/ct-01.safetensors", tmp_path.parent / "alone.safetensors"
    )
    with pytest.raises(P2pftlError, match=r"E139.*alone.safetensors.*Moody"):
        p2pftl.load_model(alone)


def test_predict_command_writes_csv_and_overwrites_only_with_force(
    run: p2pftl.Run, pictures: Path, tmp_path: Path
) -> None:
    model, table = run.path / "models/best/ct-01.safetensors", tmp_path / "answers.csv"
    arguments = ["predict", str(model), str(pictures), "--out", str(table)]
    check, result, *notes = CliRunner().invoke(app, arguments).output.splitlines()
    assert any("could not check" in note for note in notes)
    assert "3 probe images" in check
    assert result == f"table {table} (24 lines)"
    assert table.read_text().startswith("file,prediction,p(clear),p(lesion)\n")
    assert CliRunner().invoke(app, arguments).exit_code == 2
    (masks := tmp_path / "answers-masks").mkdir()
    for name in ("a.dcm", "a.nii.gz", "mine.dcm"):
        (masks / name).touch()
    table.write_text(f"mask,dicom_seg\n{masks}/a.nii.gz,answers-masks/a.dcm\n")
    assert CliRunner().invoke(app, [*arguments, "--force"]).exit_code == 0
    assert [file.name for file in masks.iterdir()] == ["mine.dcm"]


def test_predict_command_escapes_names_that_a_spreadsheet_would_run(
    pictures: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(shutil.copytree(pictures, tmp_path / "pictures"))
    table = Path("table.csv")
    table.write_text(table.read_text().replace(",mm,", ",=1+1,"))
    data = describe_pictures(Path.cwd(), targets=["=1+1"])
    model = train(tmp_path / "run", data, task="regression").path / "models/ct-01.safetensors"
    shutil.copy("clear/0.png", "@a.png")
    assert CliRunner().invoke(app, ["predict", str(model), "@a.png"]).exit_code == 0
    (row,) = csv.DictReader(Path("predictions.csv").read_text().splitlines())
    assert row["file"] == "'@a.png"
    assert float(row["'=1+1"]) > 0


def test_predict_command_deletes_earlier_mask_whose_name_was_escaped(
    run: p2pftl.Run, pictures: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    mask = Path("@out-masks/a.png")
    mask.parent.mkdir()
    mask.touch()
    Path("@out.csv").write_text(f"mask\n'{mask}\n")
    files = map(str, (run.path / "models/ct-01.safetensors", pictures / "clear/0.png"))
    assert CliRunner().invoke(app, ["predict", *files, "--out=@out.csv", "--force"]).exit_code == 0
    assert not mask.exists()


@pytest.mark.parametrize("given", ["out-masks/a.png", "out-masks", ".", "links", "out.csv"])
def test_predict_command_refuses_to_overwrite_an_input(
    run: p2pftl.Run, pictures: Path, tmp_path: Path, given: str
) -> None:
    for folder in ("out-masks", "links"):
        (tmp_path / folder).mkdir()
    for name in ("out-masks/a.png", "out.csv"):
        shutil.copy(min(pictures.rglob("*.png")), tmp_path / name)
    (tmp_path / "links/a.png").symlink_to(tmp_path / "out-masks/a.png")
    arguments = [run.path / "models/ct-01.safetensors", tmp_path / given, "--force", "--out"]
    result = CliRunner().invoke(app, ["predict", *map(str, arguments), str(tmp_path / "out.csv")])
    assert result.exit_code == 2
    assert "E601" in result.output


@pytest.mark.slow
def test_classifier_predicts_same_for_zipped_and_unzipped_images(
    run: p2pftl.Run, pictures: Path, tmp_path: Path
) -> None:
    model, packed = run.twin("ct-01"), shutil.make_archive(str(tmp_path / "a"), "zip", pictures)
    for place in (packed, tmp_path):
        assert model.predict(place)["p(clear)"].equals(model.predict(pictures)["p(clear)"])


def test_inference_api_rejects_corrupt_model_unknown_twin_and_wrong_input(
    run: p2pftl.Run, pictures: Path, tmp_path: Path
) -> None:
    content = (run.path / "models/ct-01.safetensors").read_bytes()
    (tmp_path / "flipped").write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    partial = train(tmp_path / "r", describe_pictures(pictures), transfer="head", models="trained")
    for attempt, says in [
        (lambda: p2pftl.load_model(tmp_path / "flipped"), "E502.*digest"),
        (lambda: p2pftl.load_model(pictures / "table.csv"), "E501"),
        (lambda: run.twin("ct-1"), "E501.*did you mean ct-01"),
        (lambda: run.twin(1), "E501.*no model of a twin named 1"),
        (lambda: partial.twin("ct-01").model(), "E502.*models: all"),
        (lambda: run.twin("ct-01").predict(write_studies(tmp_path / "d")), "E301.*trained on"),
    ]:
        with pytest.raises(P2pftlError, match=says):
            attempt()


def forge_card(run: p2pftl.Run, file: Path, **changes: Any) -> Path:
    card = json.dumps({**run.twin("ct-01").card, **changes})
    save_file(load_file(run.path / "models/ct-01.safetensors"), file, {"p2pftl": card})
    return file


def test_load_model_rejects_malformed_model_card(run: p2pftl.Run, tmp_path: Path) -> None:
    images = run.twin("ct-01").card["input"]
    damages = [{"size": "32"}, {"size": None}, {"size": 10**6}, {"unit": "HU"}, {"slices": 4}]
    for changes in [
        *({key: None} for key in ("input", "classes", "seed", "caveats", "task")),
        *({"input": images | damage} for damage in damages),
        {"task": {"use": "regression"}},
    ]:
        with pytest.raises(P2pftlError, match=r"E502.*card"):
            p2pftl.load_model(forge_card(run, tmp_path / "m", **changes))


def test_load_model_requires_trust_and_prints_notice_before_running_custom_code(
    run: p2pftl.Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    hostile = {"use": "numpy.testing:runstring", "astr": "print('ran')", "dict": {}}
    with pytest.raises(P2pftlError, match=r"E139.*numpy.testing:runstring.*--trust"):
        p2pftl.load_model(forge_card(run, tmp_path / "m", model=hostile, answers=None))
    assert p2pftl.load_model(tmp_path / "m", trust=True)
    (tmp_path / "code").mkdir()  # of someone else: the model is not in a run
    (tmp_path / "here").mkdir()
    (tmp_path / "here/own.py").write_text("print('ran'); raise SystemExit")
    with pytest.raises(P2pftlError, match="E139"):
        p2pftl.load_model(forge_card(run, tmp_path / "here/m", task={"use": "own:Task"}))
    assert not capsys.readouterr().out
    with pytest.raises(P2pftlError, match="E139"):
        p2pftl.load_model(tmp_path / "here/m", trust=True)
    first, second = capsys.readouterr().out.splitlines()
    assert (first.startswith("this model runs code"), second) == (True, "ran")


def make_frozen_body(classes: int) -> torch.nn.Module:
    body = torch.nn.Linear(32 * 32, 4).requires_grad_(False)
    return torch.nn.Sequential(torch.nn.Flatten(), body, torch.nn.Linear(4, classes))


def test_saved_model_includes_frozen_pretrained_backbone_weights(
    pictures: Path, tmp_path: Path
) -> None:
    weights, files = tmp_path / "w.safetensors", list_test_files(pictures)
    save_file({k: 5 * v for k, v in make_frozen_body(2).state_dict().items()}, weights)
    settings = {"model": {"use": make_frozen_body, "weights": weights}}
    run = train(tmp_path / "run", describe_pictures(pictures), **settings)
    weights.unlink()
    loss = measure_loss(run.twin("ct-01").predict(*files), [file.parent.name for file in files])
    assert loss == pytest.approx(run.summary["twins"]["ct-01"]["test"]["loss"], rel=1e-3)


def test_predict_warns_about_low_contrast_16_bit_image(
    run: p2pftl.Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    Image.fromarray(np.arange(1600, dtype=np.uint16).reshape(40, 40)).save(tmp_path / "deep.png")
    run.twin("ct-01").predict(tmp_path)
    assert "E330 1 of 1" in capsys.readouterr().out
