"""With many sites, a fixed panel of them draws the test curves, and all give the final scores."""

from collections import Counter
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
import torch
from torch import nn

import p2pftl
from p2pftl.experiments.comparison.analysis.run_results import collect_run_result
from p2pftl.reporting.results.finished_run import load_run

SITES = 32
ROUNDS = 3
MEAN_SITE = (SITES - 1) / 2
calls = Counter[int]()  # of `evaluate` on test items, by site


def train(network: nn.Module, loader: Any, round: Any) -> None:
    network.weight.data += 1


def evaluate(network: nn.Module, loader: Any) -> dict[str, float]:
    """Return the mean site of the items. The inputs of test items are positive."""
    inputs, sites = (torch.cat(column) for column in zip(*loader, strict=True))
    if inputs.min() > 0:
        calls.update(sites.unique().long().tolist())
    return {"site": float(sites.mean())}


def make_sites(count: int, offset: float) -> dict[str, Any]:
    inputs = torch.rand(SITES, count, 4, generator=torch.Generator().manual_seed(count)) + offset
    return {f"s{k:02}": (inputs[k], torch.full([count], float(k))) for k in range(SITES)}


def make_arguments(**settings: Any) -> dict[str, Any]:
    calls.clear()
    network = nn.Linear(4, 1, bias=False)
    nn.init.zeros_(network.weight)
    data = {"data": make_sites(2, -2), "validation": make_sites(1, -2), "test": make_sites(64, 1)}
    code = {"model": network, "train": train, "evaluate": evaluate, "monitor": {"site": "max"}}
    return data | code | {"rounds": ROUNDS, "quiet": True} | settings


def run_sites(*folder: Path, **settings: Any) -> p2pftl.Run:
    defaults = {"method": "fedavg", "seed": 1, "report": False}
    return p2pftl.run(*folder, **make_arguments(**defaults | settings))


def list_test_scores(run: p2pftl.Run) -> list[float]:
    return [twin["test"]["site"] for twin in run.summary["twins"].values()]


@pytest.mark.slow
@pytest.mark.parametrize("fraction", [1, 0.1])
def test_panel_draws_the_whole_curve_and_all_sites_give_the_final_scores(fraction: float) -> None:
    run = run_sites(cloud={"fraction": fraction})
    panel = load_run(run.path).facts.panel_sites
    assert len(panel) == 16
    assert list_test_scores(run) == pytest.approx([MEAN_SITE] * SITES)
    assert run.summary["cloud"]["test"]["site"] == pytest.approx(MEAN_SITE)
    on_panel = fmean(int(site[1:]) for site in panel)
    assert on_panel != MEAN_SITE
    for name in ("site", "site_by_bytes"):
        figure = run.figures[name]
        means = [band.mean for band in figure.chart.bands]
        assert means == pytest.approx([on_panel] * max(ROUNDS, len(means)))
        assert f"16 of the {SITES} sites" in figure.title
        assert "all sites" not in figure.title
    assert {*run.curves[run.curves.split == "test"]["round"]} == {ROUNDS}
    assert "site" in collect_run_result("fedavg", 1, load_run(run.path)).panel_metrics


@pytest.mark.slow
def test_site_outside_the_panel_that_is_never_sampled_is_tested_once() -> None:
    run = run_sites(cloud={"fraction": 0.1})
    panel = {int(site[1:]) for site in load_run(run.path).facts.panel_sites}
    early = run.curves[(run.curves.split == "validation") & (run.curves["round"] < ROUNDS)]
    others = {*range(SITES)} - panel - {int(twin[1:]) for twin in early.twin}
    assert {calls[site] for site in panel} == {ROUNDS}
    assert {calls[site] for site in others} == {1}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["small", "common"])
def test_small_or_common_test_set_is_scored_whole_in_every_round(kind: str) -> None:
    parts = zip(*make_sites(64, 1).values(), strict=True)
    run = run_sites(test=make_sites(32, 1) if kind == "small" else (*map(torch.cat, parts),))
    assert {*run.curves.split} == {"validation", "test"}
    bands = run.figures["site"].chart.bands
    assert [band.mean for band in bands] == pytest.approx([MEAN_SITE] * ROUNDS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "ending",
    [
        {"stop": {"metric": "site", "patience": 1}},
        {"duration": 2.5, "live": {"round_seconds": 1}},
    ],
)
def test_run_that_ends_early_has_final_scores_on_all_sites(ending: dict[str, Any]) -> None:
    run = run_sites(rounds=8, **ending)
    assert run.curves["round"].max() < 8
    assert list_test_scores(run) == pytest.approx([MEAN_SITE] * SITES)
    assert run.summary["cloud"]["test"]["site"] == pytest.approx(MEAN_SITE)


@pytest.mark.slow
def test_twins_that_leave_are_tested_on_all_sites() -> None:
    incidents = [{"kind": "leave", "twin": f"s{k:02}", "at": 1.5} for k in range(17)]
    run = run_sites(incidents=incidents, live={"round_seconds": 1})
    assert run.summary["twins"]["s00"]["rounds"] < ROUNDS
    assert list_test_scores(run) == pytest.approx([MEAN_SITE] * SITES)


@pytest.mark.slow
def test_classifier_on_a_panel_has_the_final_scores_of_one_without(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def make_classes(count: int) -> dict[str, Any]:
        sites = make_sites(count, -0.5).items()
        return {name: (inputs, (inputs[:, 0] > 0).long()) for name, (inputs, _) in sites}

    settings = {"data": make_classes(8), "validation": make_classes(4), "test": make_classes(64)}
    settings |= {"model": nn.Linear(4, 2), "train": None, "evaluate": None, "monitor": None}
    with_panel = run_sites(**settings, out="panel", report=True)
    monkeypatch.setattr("p2pftl.scenario.federation.MIN_PANEL_CASES", 10_000)
    without = run_sites(**settings, out="whole")
    assert f"16 of the {SITES} sites" in (with_panel.path / "report.html").read_text("utf-8")
    assert "panel_test" not in {*without.curves.split}
    assert with_panel.summary["evaluation"] == without.summary["evaluation"]
    for name, twin in with_panel.summary["twins"].items():
        other = without.summary["twins"][name]
        assert twin["model"] == other["model"]
        assert twin["test"] == other["test"]
        assert twin["best"]["round"] == other["best"]["round"]


@pytest.mark.slow
def test_comparison_says_that_a_target_is_measured_on_the_panel() -> None:
    comparison = p2pftl.compare(**make_arguments(methods=["fedavg", "pooled"], seeds=1))
    assert "best, on a panel of sites" in comparison.report.read_text("utf-8")
    assert "curves on a panel of sites" in (comparison.path / "charts.json").read_text("utf-8")
