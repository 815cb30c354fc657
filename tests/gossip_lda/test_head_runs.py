"""A twin of gossip LDA ends with the head that serves its own patients."""

import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

import p2pftl
from p2pftl.core.errors import ScenarioError
from p2pftl.core.events import PeersWeighted
from p2pftl.data.holdout.partition_table import format_partition
from p2pftl.experiments.runner.model_card import (
    BEST_STAYS_AT_SITE,
    add_privacy_and_caveats_to_cards,
)
from p2pftl.reporting.report.pages.verdict import assess_run
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.reporting.results.run_state import RunState
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.cases import keep_fast
from tests.support.hospital.nodes import p2pftl as run_command
from tests.support.policies.striped_sites import describe_scenario, run_sites, write_sites

MODES = {
    "records": {},
    "secure sum": {"secure_aggregation": {}},
    "private": {"privacy": {"epsilon": 1000, "randomness": "seed"}},
    "private secure sum": {
        "privacy": {"epsilon": 1000, "randomness": "seed"},
        "secure_aggregation": {},
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("mode", keep_fast(MODES, "records"))
def test_site_with_flipped_labels_ignores_its_peers_and_saves_its_own_head(
    tmp_path: Path, mode: str
) -> None:
    table = write_sites(tmp_path, flipped="west")
    # All modes get the stratified split. A private one could leave west a single ill test patient.
    (tmp_path / "plain.yaml").write_text(yaml.safe_dump(describe_scenario(table)))
    plain = build_federation(load_scenario(tmp_path / "plain.yaml"))
    partition = tmp_path / "partition.csv"
    partition.write_text(format_partition(plain.catalogue, plain.shards))
    data = describe_scenario(table)["data"] | {"split": {"use": "table", "path": str(partition)}}
    summary = run_sites(table, data=data, **MODES[mode])
    benefit = summary["evaluation"]["benefit"]
    limit = 0.01 if "privacy" in MODES[mode] else 0  # a posterior mean is never exactly 0
    assert max(summary["peer_weights"]["west"]["weights"].values()) <= limit
    west = benefit["sites"]["west"]
    assert west["shared"][0] < 0.2 < 0.9 < west["own"][0] == west["used"][0]
    assert west["difference"][0] == 0
    assert float(assess_run(load_run(tmp_path / "run")).figures[0].value) > 0.9
    assert summary["status"] == "done"
    for site, expected in (("west", True), ("east", False)):
        model = p2pftl.load_model(tmp_path / "run" / "models" / f"{site}.safetensors")
        assert (model.predict(tmp_path / "west-1.png")["p(ill)"][0] > 0.5) == expected


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.slow
def test_peers_get_low_weights_when_images_carry_no_class_signal(tmp_path: Path, mode: str) -> None:
    sites = run_sites(write_sites(tmp_path, signal=0), **MODES[mode])["peer_weights"]
    assert np.mean([[*site["weights"].values()] for site in sites.values()]) < 0.5


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.slow
def test_sites_with_similar_data_give_each_other_high_peer_weights(
    tmp_path: Path, mode: str
) -> None:
    sites = run_sites(write_sites(tmp_path), **MODES[mode])["peer_weights"]
    assert np.min([[*site["weights"].values()] for site in sites.values()]) > 0.7


@pytest.mark.parametrize("mode", ["records", "secure sum"])
@pytest.mark.parametrize("task", ["multilabel", "regression"])
@pytest.mark.slow
def test_multilabel_and_regression_learn_despite_missing_targets_and_flipped_site(
    tmp_path: Path, task: str, mode: str
) -> None:
    table = write_sites(tmp_path, flipped="west")
    settings = add_targets(table, task) | MODES[mode]
    summary = run_sites(table, **settings, knowledge={"min_patients": 5})
    assert summary["status"] == "done"
    limit = 0.01 if "privacy" in MODES[mode] else 0  # a posterior mean is never exactly 0
    assert max(summary["peer_weights"]["west"]["weights"].values()) <= limit
    model = p2pftl.load_model(tmp_path / "run/models/east.safetensors")
    normal, ill = (model.predict(tmp_path / f"north-{k}.png") for k in (0, 1))
    score = summary["evaluation"]["benefit"]["sites"]["west"]["used"][0]
    if task == "multilabel":
        assert ill["p(ill)"][0] > 0.5 > normal["p(ill)"][0]
        assert ill["p(well)"][0] < 0.5 < normal["p(well)"][0]  # east never gives this label
        assert score > 0.9
    else:
        assert (normal["size"][0], ill["size"][0]) == pytest.approx((100, 120), abs=8)
        assert score < 6  # the absolute error of the mean is 10


@pytest.mark.parametrize(
    ("task", "mode"), [("multilabel", "records"), ("regression", "secure sum")]
)
@pytest.mark.slow
def test_networked_multilabel_or_regression_run_matches_simulation(
    tmp_path: Path, task: str, mode: str
) -> None:
    table = write_sites(tmp_path, flipped="west", patients=30)
    settings = add_targets(table, task) | MODES[mode] | {"knowledge": {"min_patients": 5}}
    simulated = run_sites(table, **settings, local_baseline=True)
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(describe_scenario(table) | settings))
    result = run_command(tmp_path, "run", "s.yaml", "--live", "--executor=local", "--out=live")
    assert result.exit_code == 0, result.output
    live = json.loads((tmp_path / "live/summary.json").read_text("utf-8"))
    assert live["peer_weights"] == simulated["peer_weights"]
    expected = simulated["evaluation"]["benefit"]
    found = live["evaluation"]["benefit"]
    if mode == "records":
        assert found == expected
    for name, site in expected["sites"].items():
        assert found["sites"][name]["used"] == site["used"]
        # The simulated baseline has no secure sum, so it keeps its statistics in half precision.
        assert found["sites"][name]["own"] == pytest.approx(site["own"], abs=5e-3)


def add_targets(table: Path, task: str) -> dict[str, Any]:
    """Replace the class by two labels and a value, with gaps. Return the scenario's changes."""
    lines = ["file,patient,scanner,ill,well,size"]
    for number, line in enumerate(table.read_text("utf-8").splitlines()[1:]):
        file, label, patient, site = line.split(",")
        ill = int(label == "ill")
        well = "" if site == "east" else 1 - ill
        size = 100 + 20 * ill if number % 7 else ""
        lines.append(f"{file},{patient},{site},{ill},{well},{size}")
    table.write_text("\n".join(lines), "utf-8")
    targets = ["size"] if task == "regression" else ["ill", "well"]
    return {"task": task, "data": describe_scenario(table)["data"] | {"targets": targets}}


@pytest.mark.parametrize("task", ["multilabel", "regression"])
def test_dp_with_lda_is_refused_for_multilabel_and_regression(tmp_path: Path, task: str) -> None:
    table = write_sites(tmp_path, patients=4)
    with pytest.raises(ScenarioError, match="only for classification"):
        run_sites(table, **add_targets(table, task), privacy={"epsilon": 3})


@pytest.mark.slow
def test_averaging_and_summing_lda_statistics_give_same_predictions(tmp_path: Path) -> None:
    methods: dict[str, dict[str, Any]] = {
        "gossip_lda": {"exchange": {"head": "shared"}},
        "gossip_exact": {"transfer": "head", "knowledge": "lda"},
        "fedavg": {"transfer": "head", "knowledge": "lda"},
    }
    sizes = []
    for method, settings in methods.items():
        (folder := tmp_path / method).mkdir()
        table = write_sites(folder, signal=8)
        run_sites(table, method=method, **add_targets(table, "regression"), **settings)
        model = p2pftl.load_model(folder / "run/models/east.safetensors")
        sizes.append(model.predict(folder / "east-1.png")["size"][0])
    assert sizes == pytest.approx([sizes[0]] * 3, abs=0.02)


@pytest.mark.slow
def test_disabling_lda_personalisation_gives_all_twins_same_model(tmp_path: Path) -> None:
    summary = run_sites(write_sites(tmp_path, flipped="west"), exchange={"head": "shared"})
    assert len({twin["model"] for twin in summary["twins"].values()}) == 1
    assert summary["evaluation"]["benefit"]["sites"]["west"]["used"][0] < 0.2


@pytest.mark.slow
def test_local_lda_head_is_calibrated_despite_few_validation_patients(tmp_path: Path) -> None:
    table = write_sites(tmp_path, flipped="west", patients=30)
    run_sites(table)
    model = p2pftl.load_model(tmp_path / "run/models/west.safetensors")
    normal, ill = (model.predict(tmp_path / f"west-{k}.png")["p(ill)"][0] for k in (0, 1))
    assert ill - normal > 0.3


def test_model_card_warns_if_classifier_was_personalised_in_an_earlier_round() -> None:
    state = RunState()
    for twin, is_own in (("west", True), ("west", False), ("east", False)):
        state.apply_event(
            PeersWeighted(t=0, twin=twin, round=0, weights={}, patients=10, is_personalised=is_own)
        )
    cards = add_privacy_and_caveats_to_cards(
        {name: {"caveats": []} for name in ("east", "west")}, state, []
    )
    assert [card["caveats"] for card in cards.values()] == [[], [BEST_STAYS_AT_SITE]]


@pytest.mark.slow
def test_reported_local_and_shared_classifier_scores_match_separate_runs(tmp_path: Path) -> None:
    table = write_sites(tmp_path, signal=10, patients=36)
    header, *lines = table.read_text().splitlines()
    lines[::3] = [re.sub(",(ill|normal),", ",other,", line) for line in lines[::3]]
    table.write_text("\n".join([header, *lines]))
    data = describe_scenario(table)["data"] | {"test": 0.4}

    def score_sites(name: str, **changes: Any) -> dict[str, Any]:
        scenario = describe_scenario(table) | {"data": data, "rounds": 1} | changes
        run = p2pftl.run(scenario, out=tmp_path / name, executor="local", quiet=True, report=False)
        sites: dict[str, Any] = run.summary["evaluation"]["benefit"]["sites"]
        return sites

    compared = score_sites("default")
    separate = score_sites("separate", local_baseline=True, exchange={"head": "shared"})
    for site, scores in separate.items():
        assert compared[site]["own"] == scores["own"]
        assert compared[site]["shared"] == scores["used"]
