"""The pages of the studies show their results files, and their commands run."""

import json
import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import yaml
from PIL import Image

from benchmarks.guard import list_hub_models
from p2pftl.core.errors import UsageError
from p2pftl.experiments.comparison.analysis.predictions import tabulate_own_sites
from p2pftl.experiments.comparison.analysis.run_results import RoundScore
from p2pftl.reporting.results.evaluation.prediction_set import (
    HeldOutSet,
    RunPredictionSet,
    TwinPredictions,
)
from studies import pages
from studies.__main__ import main
from studies.grid import LEARNING_RATES, SHRINKAGES, Grid
from studies.joining.countries import summarize_gains
from studies.layout import format_difference
from studies.measure import copy_scenarios, run_experiment, run_variant, summarize_experiment
from studies.privacy.folds import estimate_site_auroc
from studies.privacy.heads import Nodules
from studies.scanner_twins.measurement import compare_predictions, find_convergence
from studies.study import NAMES, Experiment, Results, get_folder, load_study, read_results
from tests.support.experiments.compared_predictions import cell
from tests.support.hospital.nodes import SCENARIO, write_pictures
from tests.support.hub import require_hub_model

each_study = pytest.mark.parametrize("name", NAMES)


@each_study
def test_experiment_docs_and_plots_match_results_file(name: str) -> None:
    """If this fails, run `python -m studies NAME --pages-only`."""
    study, results = load_study(name), read_results(name)
    text = (pages.PAGES / f"{name}.md").read_text("utf-8")
    assert pages.fill_page(text, name) == text
    assert {*re.findall(rf"study:{name}/(.+)-->", text)} == {*study.build_tables(results)}
    assert f"python -m studies {name}\n" in text
    with Image.open(pages.PAGES / f"{name}.png") as picture:
        assert picture.info["Source"] == pages.hash_panels(study.build_panels(results))


@each_study
def test_stored_results_cover_all_configured_variants_and_seeds(name: str) -> None:
    for key, experiment in load_study(name).experiments.items():
        scenario = yaml.safe_load((get_folder(name) / experiment.file).read_text("utf-8"))
        variants = read_results(name)[key]
        assert {*variants} == {*scenario["variants"], *["local", "pooled"] * experiment.bounds}
        counts = {len(each[m]["seeds"]) for each in variants.values() for m in experiment.metrics}
        assert counts == {len(scenario["seeds"])}


@pytest.mark.slow
def test_regenerating_results_page_restores_edited_number(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    true = (pages.PAGES / "faults.md").read_text("utf-8")
    changed, count = re.subn(r"\| \d\d\.\d", "| 99.9", true, count=1)
    assert count == 1
    (tmp_path / "faults.md").write_text(changed, "utf-8")
    monkeypatch.setattr(pages, "PAGES", tmp_path)
    assert main(["faults", "--pages-only"]) == 0
    assert (tmp_path / "faults.md").read_text("utf-8") == true
    assert (tmp_path / "faults.png").is_file()


def test_experiment_command_reports_missing_data_in_one_error_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["detection", "--data", str(tmp_path), "--out", str(tmp_path / "out")]) == 2
    assert re.fullmatch(r"E\d{3} .*\n", capsys.readouterr().err)


@pytest.mark.parametrize(
    ("name", "table", "has_patients"),
    [
        ("scanner-twins", "nodules", True),
        ("scanner-twins", "slices", False),
        ("radiographs", "methods", False),
        ("radiographs", "infection", False),
    ],
)
def test_tables_give_verdicts_only_for_data_with_patients(
    name: str, table: str, has_patients: bool
) -> None:
    text = load_study(name).build_tables(read_results(name))[table].to_markdown()
    assert ("worse" in text) == has_patients


def test_score_difference_is_formatted_in_percentage_points_with_verdict() -> None:
    estimate = {"difference": [-0.0512, -0.1, -0.0001], "verdict": "worse"}
    assert format_difference(estimate) == "-5.1 (-10.0 to +0.0), worse"


@pytest.mark.slow
def test_experiment_summary_matches_runs_and_rejects_missing_run(tmp_path: Path) -> None:
    write_pictures(tmp_path / "pictures", 1, learnable=True, count=20)
    more = {"variants": {"gossip": {}, "local": {"method": "local"}}, "seeds": [4, 2]}
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(SCENARIO | more))
    settings, out = [f"data.path={tmp_path / 'pictures'}", "rounds=2"], tmp_path / "out"
    experiment = Experiment("s.yaml", ["accuracy", "loss"], "local", settings, target=0.0)
    variants = run_experiment(experiment, tmp_path, out)
    losses = {
        name: [
            json.loads((out / name / f"seed-{seed}/summary.json").read_text())["mean"]["loss"]
            for seed in (4, 2)
        ]
        for name in variants
    }
    loss = variants["gossip"]["loss"]
    assert loss["seeds"] == pytest.approx(losses["gossip"], abs=1e-5)
    difference = (sum(losses["gossip"]) - sum(losses["local"])) / 2
    assert loss["difference"][0] == pytest.approx(difference, abs=1e-5)
    assert all(variants["gossip"]["reached"])

    table = out / "compare.csv"
    table.write_text(re.sub(r"local,2,.*\n", "", table.read_text()))
    with pytest.raises(UsageError, match="E618"):
        summarize_experiment(experiment, out)


@pytest.mark.slow
def test_finished_variant_is_run_again_only_if_its_scenario_changed(tmp_path: Path) -> None:
    write_pictures(tmp_path / "pictures", 1, learnable=True, count=20)
    scenario = SCENARIO | {"variants": {"local": {"method": "local"}}}
    scenario["data"] = scenario["data"] | {"path": str(tmp_path / "pictures")}
    file = tmp_path / "s.yaml"
    summary = tmp_path / "out" / "summary.json"

    def run(rounds: int) -> int:
        file.write_text(yaml.safe_dump(scenario | {"rounds": rounds}))
        run_variant(file, "local", 3, summary.parent, **{"training.lr": 1e-5})
        return summary.stat().st_mtime_ns

    first = run(rounds=1)
    assert run(rounds=1) == first
    assert run(rounds=2) != first


def check_rescan_results(results: Results) -> None:
    assert len(results["kernels"]) == 4
    for name, one in results["kernels"].items():
        assert one["error"] <= (10 if name.endswith(("to B", "to B40f")) else 20)
        assert one["correlation"] >= 0.9
        assert one["real_flips"] > 0.03
        assert one["predicted_flips"] == pytest.approx(one["real_flips"], abs=0.03)
    for one in results["dose"].values():
        assert one["ratios"][1] == pytest.approx(2, rel=0.2)


def test_one_adaptive_forger_costs_at_most_one_point_only_with_the_cap() -> None:
    forged = read_results("forgers")["forged"]
    assert forged["knows the guard and the cap"]["guarded"]["difference"][0] >= -0.01
    assert forged["knows the guard, cap switched off"]["guarded"]["difference"][0] < -0.01


def test_stored_rescan_results_match_real_reconstructions() -> None:
    check_rescan_results(read_results("rescan"))


@pytest.mark.slow
def test_what_if_predicts_the_flips_of_real_reconstructions(
    real_data: Path, tmp_path: Path
) -> None:
    require_hub_model("timm/resnet18.a1_in1k")
    scenarios = copy_scenarios("rescan", real_data, tmp_path)
    check_rescan_results(load_study("rescan").measure(scenarios, tmp_path, 1))


@pytest.mark.slow
@each_study
def test_shortened_experiment_produces_all_result_tables(
    name: str, real_data: Path, tmp_path: Path
) -> None:
    study, scenarios = load_study(name), copy_scenarios(name, real_data, tmp_path)
    for file in scenarios.glob("*.yaml"):
        for model in list_hub_models(file.read_text()):
            require_hub_model(model)
        file.write_text(_shorten(file.read_text()))
    if name == "segmentation":  # `new` writes its scenarios
        pytest.importorskip("monai")
        require_hub_model("timm/resnet18.a1_in1k")
    results = dict(study.measure(scenarios, tmp_path, 1)) | {
        key: run_experiment(
            replace(experiment, settings=[*experiment.settings, "seeds=[1]", "tune=null"]),
            scenarios,
            tmp_path / key,
        )
        for key, experiment in study.experiments.items()
    }
    if name == "privacy":  # it is as large as the whole study, with one repetition
        _check_privacy_figures(results)
    assert all(table.to_markdown() for table in study.build_tables(results).values())
    pages.save_picture(study.build_panels(results), tmp_path / "picture.png")


def test_privacy_experiment_results_support_documented_conclusions() -> None:
    results = read_results("privacy")
    _check_privacy_figures(results)
    assert results["27 sites"]["blend, epsilon 3"]["auroc"]["difference"][1] > 0


def test_universal_encoder_results_support_documented_conclusions() -> None:
    small, member = (read_results("universal")[place] for place in ("small site", "member"))
    assert len(small["merged"]["splits"]) == 2
    assert small["merged"]["minus"]["frozen"][0] >= 0.015
    assert all(small["merged"]["minus"][other][1] > 0 for other in ("frozen", "masked"))
    assert member["merged"]["minus"]["local"][0] >= -0.025
    assert member["merged"]["minus"]["frozen"][2] < 0
    assert small["unseen"]["minus"]["frozen"][2] < 0


def test_stratified_auroc_compares_only_images_of_same_site_and_fold() -> None:
    scores, folds = np.array([[0.0, 1, 5, 6, 9, 8]]), np.array([[0, 0, 1, 1, 0, 0]])
    labels, sites = np.array([0, 1, 0, 1, 0, 1]), np.array([0, 0, 0, 0, 1, 1])
    nodules = Nodules(scores.T, labels, np.arange(6))
    assert estimate_site_auroc(scores[0], folds[0], nodules, sites).value == 4 / 6


def test_scanner_experiment_scores_each_image_with_model_of_its_site() -> None:
    labels, sites = np.array([0, 0, 1, 0, 1, 1]), np.array([*"aaabbb"])
    classes = np.array([[0, 1, 1, 1, 0, 0], [1, 1, 0, 0, 1, 1]])  # wrong at the other site
    run = RunPredictionSet(HeldOutSet({}, np.arange(6), {}, sites=sites.tolist()))
    for name, own in zip("ab", classes, strict=True):
        run.add_twin_predictions(name, TwinPredictions(np.eye(2)[own], labels, None))
    twins = replace(
        cell(1, np.ones(6, bool), np.arange(6)),
        predictions=run.tabulate(),
        site_predictions=tabulate_own_sites(run, {}, run.twins),
    )
    found = compare_predictions({"gossip": [twins]})["gossip"]
    assert found["sites"] == {"a": [0.75, 3], "b": [1.0, 3]}
    scores = [found[metric]["mean"][0] for metric in ("accuracy", "precision", "recall")]
    assert scores == pytest.approx([5 / 6, 7 / 8, 5 / 6])


@pytest.mark.parametrize(
    ("optimum", "tried"), [(4, [3, 4, 5]), (6, [3, 4, 5, 6, 7]), (0, [1, 2, 3, 4])]
)
def test_grid_grows_until_best_value_has_no_untried_neighbour(
    optimum: int, tried: list[int]
) -> None:
    scores = Grid("key", range(1, 10), 4).search(lambda value: -abs(value - optimum))
    assert sorted(scores) == tried


@pytest.mark.parametrize(
    ("name", "count"),
    [
        ("scanner-twins", 8),
        ("two-stage", 5),
        ("universal", 2),
        ("joining", 5),
        ("faults", 25),
        ("defences", 3),
        ("radiographs", 4),
    ],
)
def test_best_setting_of_each_tuned_baseline_is_inside_its_grid(name: str, count: int) -> None:
    entries = [entry for group in read_results(name).values() for entry in group.values()]
    searches = [entry for entry in entries if "tried" in entry]
    assert len(searches) == count
    limits = LEARNING_RATES[0], SHRINKAGES[-1]  # practically no training, and full shrinkage
    for search in searches:
        tried = dict(search["tried"])
        assert min(tried) < search["best"] < max(tried) or search["best"] in limits


def test_tuned_learning_rates_of_dp_sgd_study_are_inside_their_grid() -> None:
    scenario = yaml.safe_load((get_folder("defences") / "privacy.yaml").read_text("utf-8"))
    rates = scenario["tune"]["values"]["training.lr"]
    for variant in read_results("defences")["privacy"].values():
        assert min(rates) < float(variant["tuned"]["training.lr"]) < max(rates)


def test_convergence_round_is_first_round_after_last_score_drop() -> None:
    curve = [RoundScore(k, 0, 0, x) for k, x in enumerate([0.9, 0.7, 0.895, 0.92, 0.9], 1)]
    assert (find_convergence(curve).round, find_convergence(curve[:1]).round) == (3, 1)


def read_site_aurocs(study: str, experiment: str) -> dict[str, float]:
    variants = read_results(study)[experiment]
    return {name: one["site_auroc"]["mean"][0] for name, one in variants.items()}


def test_scanner_experiment_results_support_documented_conclusions() -> None:
    nodules, slices = (read_site_aurocs("scanner-twins", key) for key in ("nodules", "slices"))
    assert nodules["gossip"] >= max(0.88, nodules["local"] + 0.015, nodules["pooled"] - 0.01)
    local = read_results("scanner-twins")["nodules"]["local"]["site_auroc"]
    assert len(local["seeds"]) == 3
    assert local["difference"][2] < 0
    assert slices["gossip"] >= max(slices["local"] + 0.04, slices["scratch"] + 0.06)
    assert slices["fedavg"] >= slices["gossip"] - 0.03


def test_kernel_experiment_results_support_documented_conclusions() -> None:
    def read(setting: str, method: str, metric: str = "auroc") -> float:
        return read_results("kernels")[setting][method][metric]["mean"][0]

    assert read("confounded", "gossip-1") >= max(0.91, read("confounded", "gossip-0") + 0.035)
    assert read("confounded", "gossip-1") >= read("confounded", "shared-1") - 0.01
    assert read("plain", "gossip-1") >= read("plain", "gossip-0") - 0.005
    assert all(read("slices", name, "balanced_accuracy") >= 0.75 for name in ("gossip-1", "blur-0"))


def test_new_site_experiment_results_support_documented_conclusions() -> None:
    results = read_results("joining")
    unlike, left_out = (read_site_aurocs("joining", key) for key in ("unlike", "left-out"))
    members = read_site_aurocs("scanner-twins", "nodules")
    assert left_out["shared"] >= members["gossip"] - 0.02
    assert left_out["shared"] >= left_out["local-0.9"] + 0.06
    for aurocs in (unlike, left_out):
        assert aurocs["local-0.9"] > max(aurocs["local-0.6"], aurocs["local-0.97"])
    assert unlike["chosen"] >= max(unlike["shared"], unlike["local-0.9"]) - 0.01
    assert [case["warns"] for case in results["confounded"].values()] == [False] + [True] * 5


def test_three_countries_results_support_documented_conclusions() -> None:
    results = read_results("joining")
    assert results["10 patients"]["gossip"]["gain"][1] > 0
    assert results["10 patients"]["private"]["gain"][1] < 0
    assert results["members"]["gossip"]["site_auroc"]["verdict"] == "undecided"
    assert results["unseen"]["private"]["site_auroc"]["verdict"] == "worse"


def test_gain_of_small_site_is_paired_by_site_and_draw() -> None:
    local = {("b", 1): 0.5, ("a", 2): 0.6, ("a", 1): 0.7}
    found = summarize_gains({("a", 1): 0.6, ("a", 2): 0.9, ("b", 1): 0.9}, local)
    assert found["trials"] == pytest.approx([-0.1, 0.3, 0.4])
    assert found["sites"] == pytest.approx({"a": 0.1, "b": 0.4})
    assert found["gain"][0] == pytest.approx(0.2)


def _check_privacy_figures(results: Results) -> None:
    assert results["9 sites"]["shared, epsilon 3"]["auroc"]["mean"][0] >= 0.84
    assert results["27 sites"]["blend, epsilon 3"]["auroc"]["difference"][0] >= 0.01
    assert results["exact audit"]["record"]["auc"] >= 0.99
    assert results["private audit"]["knows_all_others"]["auc"] <= 0.72
    for change in results["changes"].values():
        assert change["largest"] < 0.001 * min(1, change["spread"])


def _shorten(scenario: str) -> str:
    scenario = re.sub(r"\b(rounds|epochs|steps): \d+", r"\1: 1", scenario)
    scenario = scenario.replace("warmup: 1, ", "")
    smallest = 64 if "task: detection" in scenario else 32
    scenario = re.sub(r"size: (352|224|96)", f"size: {smallest}", scenario)
    return scenario.replace("patients: 120", "patients: 24").replace("slices: 2", "slices: 1")
