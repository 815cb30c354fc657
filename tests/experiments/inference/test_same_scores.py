"""Test that a run, a comparison, `evaluate` and a site's model check give the same scores."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.experiments.comparison.analysis.run_results import TwinSelection, collect_run_result
from p2pftl.experiments.inference.scoring import score_model
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.experiments.validation.evaluation import evaluate_model
from p2pftl.reporting.results.finished_run import load_run
from tests.support.cases import slow
from tests.support.runs import run_locally, write_scenario


def write_patients(folder: Path, classes: int) -> Path:
    """Write a table of 48 patients with two images each, whose classes overlap in brightness."""
    generator = np.random.default_rng(1)
    lines = ["file,label,patient,site"]
    for image in range(96):
        patient = image // 2
        label = patient % classes
        pixels = generator.normal(generator.normal(90 + 20 * label, 15), 10, (16, 16))
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(folder / f"{image}.png")
        lines.append(f"{image}.png,{'abc'[label]},p{patient},{('east', 'west')[patient // 24]}")
    (folder / "table.csv").write_text("\n".join(lines), "utf-8")
    return folder / "table.csv"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("classes", "evaluate"),
    [(2, {"threshold": 0.8, "positive_class": "a"}), slow(3, {})],
    ids=["two classes with a threshold", "three classes"],
)
def test_all_users_give_same_scores_for_one_model_on_its_site(tmp_path, classes, evaluate):
    table = write_patients(tmp_path, classes)
    settings = {
        "seed": 1,
        "rounds": 1,
        "method": "gossip_lda",
        "topology": {"use": "complete", "names": ["east", "west"]},
        "data": {"use": "images", "manifest": str(table), "size": 16, "split": "site", "test": 0.4},
        "evaluate": evaluate,
        "save_predictions": True,
    }
    ran = run_locally(write_scenario(tmp_path, settings), "--no-report", out=tmp_path / "run")
    run = load_run(ran.folder)
    expected = run.classifier["subgroups"]["site"]["west"]
    accuracy = expected["accuracy"][0]
    assert 0 < accuracy < 1
    without_threshold = run.summary["twins"]["west"]["test"]["own_accuracy"]
    assert (accuracy == pytest.approx(without_threshold, abs=1e-5)) == (not evaluate)

    model = load_model(ran.folder / "models/west.safetensors")
    plan = restore_plan(ran.folder)
    samples = plan.shards["west"].own_test
    checked = score_model(model, plan.scenario.data.source.read(samples), samples)[0]
    assert checked == pytest.approx(accuracy, abs=1e-6)

    compared = collect_run_result("base", 1, run, TwinSelection(("west",)))
    subgroups = evaluate_model(model, ran.folder)["evaluation"]["classifier"]["subgroups"]
    for metric in ("accuracy", "auroc"):
        interval = pytest.approx(expected[metric], abs=2e-6)
        assert compared.estimate_metric(f"site_{metric}").interval == interval
        assert subgroups["site"]["west"][metric] == interval
