"""Covariates, subgroups and the centre crop, from the table to an exported model."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image
from sklearn.metrics import roc_auc_score
from typer.testing import CliRunner

from p2pftl.core.errors import P2pftlError
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.learning.config import FeatureCache, ModelSpec
from p2pftl.learning.feature_cache import CachedFeatures
from p2pftl.learning.networks.build import build_model
from tests.support.cli.app import app
from tests.support.experiments import whole_studies as studies

COVARIATES = {"sex": {"categories": ["F", "M"]}, "age": {"range": [20, 90]}}
MODEL = {"backbone": "compact", "embedding": "all", "crop": 0.5, "covariates": COVARIATES}
TRAINED = {"method": "fedavg", "rounds": 12, "training": {"optimizer": "adam", "lr": 0.02}}


@pytest.fixture(scope="module")
def table(tmp_path_factory):
    """Pictures that say nothing; the age nearly tells the class."""
    folder, generator = tmp_path_factory.mktemp("columns"), np.random.default_rng(0)
    lines = ["file,label,patient,name,age,sex,ill"]
    for k in range(160):
        pixels = generator.integers(0, 255, (16, 16), np.uint8)
        pixels[4:12, 4:12] = 40 * (k // 2 % 5)
        Image.fromarray(pixels).save(folder / f"{k}.png")
        age = 23 + 28 * (k % 2) + generator.uniform(0, 35)
        lines.append(f"{k}.png,{k % 2},p{k},Jane Doe {k},{age},{'FM'[k // 2 % 2]},{k % 2}")
    (folder / "t.csv").write_text("\n".join(lines))
    return folder / "t.csv"


def train(table, out, targets=(), **settings):
    data = {"use": "images", "manifest": table, "size": 16, "test": 0.3, "targets": [*targets]}
    return studies.train(out, data, **{"model": MODEL, "save_predictions": None, **settings})


@pytest.fixture(scope="module")
def run(table, tmp_path_factory):
    return train(table, tmp_path_factory.mktemp("run"), evaluate={"subgroups": ["sex", "name"]})


@pytest.mark.slow
def test_model_learns_from_covariates_and_summary_has_covariate_only_baselines(run):
    classifier = studies.read_summary(run)["evaluation"]["classifier"]
    test, own = restore_plan(run.path).test_samples, classifier["by_image"]["auroc"][0]
    by_age = roc_auc_score([s.label for s in test], [s.covariates[0] for s in test])
    alone = classifier["covariates"]
    assert own > 0.9
    assert alone.keys() == {"age", "sex", "age + sex"}
    assert alone["age"]["auroc"][0] == pytest.approx(by_age, abs=1e-3)
    assert alone["age"]["difference"][0] == pytest.approx(own - by_age, abs=1e-3)
    assert alone["sex"]["difference"][1] > 0


def test_subgroup_evaluation_leaks_no_patient_names(run):
    groups = studies.read_summary(run)["evaluation"]["classifier"]["subgroups"]["sex"]
    assert groups["F"]["images"] + groups["M"]["images"] == 48
    assert not any(b"Jane Doe" in f.read_bytes() for f in run.path.rglob("*") if f.is_file())


def test_predict_with_covariates_matches_run_and_requires_table_row_per_image(run, table, tmp_path):
    test, model = restore_plan(run.path).test_samples, run.twin("ct-01")
    answers = model.predict([s.file for s in test], table=table)["p(1)"]
    brier = np.mean((answers - [s.label for s in test]) ** 2)
    assert brier == pytest.approx(studies.read_scores(run)["brier"][0], abs=1e-3)
    (tmp_path / "t.csv").write_text("file,age,sex\nother.png,50,F")
    for given, code in ((None, "E620"), (tmp_path / "t.csv", "E353")):
        with pytest.raises(P2pftlError, match=code):
            model.predict(test[0].file, table=given)


@pytest.mark.slow
def test_exported_model_uses_covariates_and_applies_center_crop(run, tmp_path):
    network = torch.export.load(run.twin("ct-01").export(out=tmp_path)).module()
    images = torch.rand(3, 1, 16, 16)
    images[..., 4:12, 4:12] = 0
    logits = network(images, torch.tensor([[age, 0.0, 1, 0] for age in (-1, -1, 1)]))
    assert logits.argmax(1).tolist() == [0, 0, 1]
    torch.testing.assert_close(logits[0], logits[1])


@pytest.mark.parametrize("slices", [0, 4])
def test_feature_cache_is_keyed_by_crop_fraction(tmp_path, slices):
    spec, found = ModelSpec(image_size=16, volume_slices=slices), []
    images = torch.rand(2, *spec.get_input_shape(16))
    for crop in (1, 0.5):
        network = build_model(replace(spec, crop=crop), 2, 0)
        cache = CachedFeatures(network, FeatureCache(), tmp_path / "features")
        found.append(
            cache.wrap_frozen_layers(network.layout.depth - 1).get_or_compute_features(images)
        )
    assert not torch.allclose(*found)


@pytest.mark.slow
def test_generated_scenario_suggests_covariates_and_subgroups_from_manifest(table, tmp_path):
    text = write_starter_scenario(str(tmp_path / "s"), data=table.parent).path.read_text()
    assert "covariates: {age: {range: [20, 90]}}" in text
    assert "subgroups: [age, sex, ill]" in text


@pytest.mark.parametrize(
    ("settings", "code"),
    [
        ({"evaluate": {"subgroups": ["Patient ID"]}}, "E128"),
        ({"evaluate": {"subgroups": ["weight"]}}, "E334"),
        ({"model": {"covariates": {"label": {"range": [0, 1]}}}}, "E128"),
        ({"model": {"covariates": {"age": {}}}}, "E118"),
    ],
)
def test_invalid_covariate_or_subgroup_column_is_rejected(table, tmp_path, settings, code):
    with pytest.raises(P2pftlError, match=code):
        train(table, tmp_path, **settings)


@pytest.mark.slow
def test_covariate_model_supports_export_and_saliency_report(run, tmp_path):
    assert CliRunner().invoke(app, ["report", str(run.path), "--images"]).exit_code == 0
    for format in ("torch", "safetensors", "onnx"):  # each is checked against the run
        run.twin("ct-01").export(format, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {"privacy": {"epsilon": 8, "randomness": "seed"}},
        {**TRAINED, "transfer": "head", "privacy": {"epsilon": 50, "randomness": "seed"}},
        {**TRAINED, "transfer": "last_blocks", "training": {"flip": True, "lr": 0.01}},
        {**TRAINED, "transfer": "lora"},
        {**TRAINED, "method": "def_kt"},
        {
            **TRAINED,
            "task": "multilabel",
            "targets": ["ill"],
            "transfer": "head",
            "model": MODEL | {"embedding": "last"},
        },
    ],
    ids=json.dumps,
)
def test_covariates_are_learned_with_each_training_method(table, tmp_path, settings):
    run = train(table, tmp_path, **settings)
    model = run.twin("ct-01")
    assert model.card["answers"]
    young, old, male = model.model()(
        torch.zeros(3, 1, 16, 16), torch.tensor([[-1.0, 0, 1, 0], [1, 0, 1, 0], [-1, 0, 0, 1]])
    )[:, -1]
    assert old - young > 3 * abs(male - young)


@pytest.mark.slow
def test_covariates_are_matched_to_studies_by_study_uid(tmp_path):
    data = studies.write_archive(tmp_path, ("normal", "finding"))
    model = {"embedding": "all", "covariates": {"slices": {"range": [0, 1]}}}
    run = studies.train(tmp_path / "run", data, model=model, evaluate={"subgroups": ["slices"]})
    classifier = studies.read_summary(run)["evaluation"]["classifier"]
    assert classifier["covariates"]["slices"]["auroc"][0] == 1
    assert classifier["subgroups"]["slices"]["1"]["labels"] == [6, 0]
    answers = run.twin("ct-01").predict(data["path"], table=data["manifest"])
    assert list(answers["prediction"] == "finding") == [
        int(uid[-1]) % 2 for uid in answers["study"]
    ]
