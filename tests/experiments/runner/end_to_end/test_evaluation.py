"""Check the evaluation of a run against `predict` and scikit-learn."""

import csv
import json
import re

import numpy as np
import pytest
from PIL import Image
from sklearn import metrics
from typer.testing import CliRunner

from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.cli.app import app
from tests.support.runs import run_locally, write_scenario

SCENARIO = {
    "name": "lungs",
    "seed": 2,
    "rounds": 3,
    "topology": {"use": "complete", "twins": 2},
    "data": {"use": "images", "manifest": "table.csv", "size": 16, "test": 0.3, "validation": 0.3},
    "model": {"backbone": "compact"},
    "training": {"steps": 6, "batch": 8, "optimizer": "adam", "lr": 0.01},
    "evaluate": {"sensitivity": 0.9, "lead": "all"},
    "local_baseline": True,
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Two slices of each of 60 patients; those with covid are brighter, with overlap."""
    folder, generator = tmp_path_factory.mktemp("lungs"), np.random.default_rng(0)
    rows = ["file,label,patient,scanner"]
    for number in range(120):
        patient = number // 2
        level = 90 + 25 * (patient % 2) + generator.normal(0, 14)
        pixels = generator.normal(level, 10, (16, 16)).clip(0, 255).astype(np.uint8)
        Image.fromarray(pixels).save(folder / f"{number}.png")
        label = ("normal", "covid")[patient % 2]
        rows.append(f"{number}.png,{label},secret-{patient},ward {patient % 3}")
    (folder / "table.csv").write_text("\n".join(rows))
    return folder


@pytest.fixture(scope="module")
def ran(folder):
    ran = run_locally(write_scenario(folder, SCENARIO), "--quiet", out=folder / "run")
    assert ran.code == 0, ran.err
    return ran


def test_summary_metrics_match_scikit_learn_on_predict_output(folder, ran):
    samples = build_federation(load_scenario(folder / "lungs.yaml")).test_samples
    true, said, areas = np.array([sample.label == 0 for sample in samples]), [], []
    classifier = ran.summary["evaluation"]["classifier"]
    for twin, threshold in classifier["thresholds"].items():
        model, table = ran.folder / f"models/{twin}.safetensors", folder / f"{twin}.csv"
        files = [str(sample.file) for sample in samples]
        result = CliRunner().invoke(app, ["predict", str(model), *files, "--out", str(table)])
        assert result.exit_code == 0, result.output
        rows = list(csv.DictReader(table.read_text().splitlines()))
        scores = np.array([float(row["p(covid)"]) for row in rows])
        said.append(np.array([row["prediction"] == "covid" for row in rows]))
        assert threshold["rule"] == "sensitivity"
        assert f"above {threshold['value']:.3g}" in result.output
        assert (said[-1] == (scores > threshold["value"])).all()
        areas.append(metrics.roc_auc_score(true, scores))
    scores = classifier["by_image"]
    assert classifier["positive_class"] == "covid"
    assert scores["sensitivity"][0] == pytest.approx(np.mean(said, 0)[true].mean(), abs=1e-6)
    assert scores["specificity"][0] == pytest.approx(1 - np.mean(said, 0)[~true].mean(), abs=1e-6)
    assert scores["auroc"][0] == pytest.approx(np.mean(areas), abs=0.01)  # the table is rounded
    assert scores["auroc"][0] == pytest.approx(ran.summary["mean"]["auroc"], abs=1e-6)
    assert classifier["at_half"]["accuracy"][0] == pytest.approx(
        ran.summary["mean"]["accuracy"], 1e-5
    )
    assert np.sum(classifier["confusion"]) == scores["images"] == len(samples)
    assert classifier["by_patient"]["images"] == scores["patients"] == len(samples) / 2
    margin = ran.summary["mean"]["auroc"] - ran.summary["local_baseline"]["mean"]["auroc"]
    assert ran.summary["headline"]["gains"]["local"]["difference"][0] == pytest.approx(
        margin, abs=1e-5
    )


def test_subgroup_and_split_counts_add_up_to_dataset_totals(ran):
    flow, classifier = (ran.summary["evaluation"][key] for key in ("flow", "classifier"))
    assert flow["usable"] == {"images": 120, "patients": 60, "labels": [60, 60]}
    assert sum(flow[part]["patients"] for part in ("train", "validation", "test")) == 60
    assert [*classifier["subgroups"]["scanner"]] == ["ward 0", "ward 1", "ward 2"]
    for groups in classifier["subgroups"].values():
        assert sum(group["images"] for group in groups.values()) == flow["test"]["images"]


@pytest.mark.charts
@pytest.mark.slow
def test_report_header_shows_diagnostic_metrics_and_network_chart(ran):
    assert CliRunner().invoke(app, ["report", str(ran.folder)]).exit_code == 0
    first = ran.page.partition("</style>")[2].partition("<h2")[0]
    names = re.findall("<dt>(.*?)</dt>", first)
    assert names == ["AUROC", "gain over local training", "accuracy", "sensitivity", "specificity"]
    value = ran.summary["evaluation"]["classifier"]["by_image"]["sensitivity"][0]
    assert f"<dd>{100 * value:.1f} %<small>95 % CI" in first
    assert first.count("<svg") == 2  # the replay, and the still picture that it replaces
    assert 'class="replay" hidden' in first
    assert "Network of twins" in first
    assert "not a medical device" in first
    assert not re.search("virtual|spectral|<dfn>", first)
    assert "secret" not in ran.page + json.dumps(ran.summary)


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"evaluate": {"positive_class": "kovid"}}, "E118"),
        ({"evaluate": {"threshold": 0.3, "sensitivity": 0.9}}, "E128"),
        ({"data": {"use": "synthetic_ct", "task": "lesion_type", "patients": 12}}, "E128"),
    ],
)
def test_run_rejects_invalid_operating_point_settings(folder, tmp_path, changes, code):
    scenario = write_scenario(folder, SCENARIO, name="wrong", **changes)
    ran = run_locally(scenario, out=tmp_path / "run")
    assert (ran.code, code in ran.err, "evaluate" in ran.err) == (2, True, True), ran.err
