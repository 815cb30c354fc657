"""Check that every output shows the same headline, and that scikit-learn confirms its value."""

import re
from pathlib import Path

import numpy as np
import pytest
from sklearn.metrics import roc_auc_score

import p2pftl
from p2pftl.experiments.comparison.analysis.run_results import TwinSelection, collect_run_result
from p2pftl.reporting.report.pages.benefit import tabulate_site_results
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.policies.striped_sites import describe_scenario, write_sites
from tests.support.runs import run_locally, write_scenario

pytestmark = pytest.mark.slow
METHODS = {
    "shared head": {"exchange": {"head": "shared"}},
    "site-specific heads": {"save_predictions": True},  # so that compare scores each patient
    "gossip": {"method": "gossip", "training": {"steps": 4, "batch": 8}},
}


def score_model_files(scenario, models):
    """Return AUROC and accuracy of each site's model file on its site, averaged over the sites."""
    scores = []
    sizes = []
    for site, shard in build_federation(load_scenario(scenario)).shards.items():
        files = [Path(sample.file) for sample in shard.own_test]
        is_ill = np.array([int(file.stem.split("-")[1]) % 2 for file in files], bool)
        table = p2pftl.load_model(models / f"{site}.safetensors").predict(files)
        accuracy = np.mean((table["prediction"] == "ill") == is_ill)
        scores.append((roc_auc_score(is_ill, table["p(ill)"]), accuracy))
        sizes.append(len(files))
    return np.average(scores, axis=0, weights=sizes)


@pytest.mark.parametrize("method", METHODS)
def test_terminal_summary_report_api_and_comparison_show_same_main_score(tmp_path, method):
    table = write_sites(tmp_path, signal=9, flipped="west", patients=70)
    table.write_text("\n".join(table.read_text().splitlines()[:-14]))  # sites of unequal size
    settings = describe_scenario(table) | METHODS[method] | {"evaluate": {"threshold": 0.4}}
    variants = {"alone": {"method": "local"}, "together": {}}
    scenario = write_scenario(tmp_path, settings, variants=variants)
    ran = run_locally(scenario, "--set", "local_baseline=true", out=tmp_path / "run")
    auroc, accuracy = score_model_files(scenario, ran.folder / "models")
    gain = auroc - score_model_files(scenario, ran.folder / "local_baseline/models")[0]
    # Scoring every model at every site gives a different value, so the test tells them apart.
    assert auroc != pytest.approx(ran.summary["mean"]["auroc"], abs=1e-4)
    models = {twin["model"] for twin in ran.summary["twins"].values()}
    assert (len(models) == 1) == (method == "shared head")

    headline = ran.summary["headline"]
    assert headline["score"][0] == pytest.approx(auroc, abs=1e-5)
    assert headline["gains"]["local"]["difference"][0] == pytest.approx(gain, abs=1e-5)
    assert p2pftl.open(ran.folder).headline.value == headline["score"][0]

    assert re.findall(r"AUROC within sites (\S+)", ran.out) == [f"{auroc:.3f}"]
    assert re.findall(r"local training ([+-]\S+)", ran.out) == [f"{gain:+.3f}"]
    assert f"accuracy {100 * accuracy:.1f} %" in ran.out

    tiles = dict(re.findall("<dt>(.*?)</dt><dd>(.*?)<", ran.page.replace("−", "-")))
    assert tiles["AUROC within sites"] == f"{auroc:.3f}"
    assert tiles["gain over local training"] == f"{gain:+.3f}"
    assert tiles["accuracy"] == f"{100 * accuracy:.1f} %"
    assert re.search(r'class="lead">\D*(\d\.\d+)', ran.page)[1] == f"{auroc:.3f}"
    assert ("spectral gap" in ran.page) == (method == "gossip")

    evaluation = ran.summary["evaluation"]
    false_rates, true_rates = evaluation["classifier"]["classes"]["ill"]["roc"]
    assert np.trapezoid(true_rates, false_rates) == pytest.approx(auroc, abs=1e-5)
    for site, scores in evaluation["classifier"]["subgroups"]["site"].items():
        assert scores["auroc"] == evaluation["benefit"]["sites"][site]["used"]

    comparison = p2pftl.compare(scenario, seeds=[1], out=tmp_path / "compare", quiet=True)
    rows = comparison.table.query("variant == 'together'")
    assert list(rows["mean"][:2]) == pytest.approx([auroc, accuracy], abs=1e-5)
    assert rows["difference"].iloc[0] == pytest.approx(gain, abs=1e-5)
    compared = collect_run_result("together", 1, load_run(ran.folder))
    if compared.predictions:  # without saved predictions, compare has no interval over patients
        interval = compared.estimate_metric("site_accuracy").interval
        assert interval == pytest.approx(evaluation["classifier"]["by_image"]["accuracy"], abs=1e-5)
    assert f"<dt>together</dt><dd>{auroc:.3f}<" in comparison.report.read_text()


def test_site_with_one_class_is_explained_and_left_out_of_overall_patients(tmp_path):
    table = write_sites(tmp_path, signal=9, flipped="west", patients=40)
    lines = table.read_text().splitlines()
    table.write_text("\n".join(line for line in lines if not {"west", "ill"} <= {*line.split(",")}))
    settings = describe_scenario(table) | METHODS["shared head"]
    run = load_run(run_locally(write_scenario(tmp_path, settings), out=tmp_path / "run").folder)
    by_site = tabulate_site_results(run)
    patients = {row[0].text: int(row[1].text) for row in by_site.iterate_cells()}
    overall = patients.pop("overall")
    assert overall == sum(patients.values()) - patients["west"]
    assert "one class" in by_site.caption


@pytest.mark.parametrize(("task", "metric"), [("regression", "mae"), ("multilabel", "auroc")])
def test_main_regression_or_multilabel_score_is_weighted_mean_of_site_scores(
    tmp_path, task, metric
):
    table = write_sites(tmp_path, signal=6, flipped="west", patients=40)
    text = table.read_text().replace(",ill,", ",1,").replace(",normal,", ",0,")
    table.write_text("\n".join(text.replace("label", "ill").splitlines()[:-10]))
    settings = describe_scenario(table) | METHODS["gossip"] | {"task": task, "local_baseline": True}
    settings["data"]["targets"] = ["ill"]
    run = load_run(run_locally(write_scenario(tmp_path, settings), out=tmp_path / "run").folder)
    sizes = run.facts.data["tests"]["own"]
    scores = {site: run.summary["twins"][site]["test"][f"own_{metric}"] for site in sizes}
    scores = {site: score for site, score in scores.items() if score is not None}
    expected = np.average([*scores.values()], weights=[sizes[site] for site in scores])
    value, low, high = run.headline.score
    assert low < value < high
    assert value == pytest.approx(expected, abs=1e-5)
    assert collect_run_result("gossip", 1, run).values[f"site_{metric}"] == value
    selected = collect_run_result("gossip", 1, run, TwinSelection((min(scores),)))
    assert selected.values[f"site_{metric}"] == pytest.approx(scores[min(scores)], abs=1e-5)
