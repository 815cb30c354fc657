"""Test the content of summary.json."""

import json
import math
from statistics import fmean

import pytest
from scipy import stats

from p2pftl.core import events
from p2pftl.core.intervals import compute_confidence_interval
from p2pftl.learning.config import CLASSIFICATION_METRICS
from p2pftl.reporting.results.evaluation.headline import read_headline_score
from p2pftl.reporting.results.summary import (
    RunSummary,
    average_metrics,
    find_worst_twin,
    serialize_summary,
    write_summary,
)
from tests.support.reporting.devices import watched
from tests.support.reporting.staged import MESSAGE, staged


def summed(**options):
    sink = RunSummary()
    for event in staged(**options):
        sink(event)
    return sink


def document(local_baseline=None, **options):
    return summed(**options).to_dict(
        digest="ab" * 16,
        executor="local",
        wall_seconds=12.5,
        consensus_distance=0.01,
        versions={"p2pftl": "0"},
        local_baseline=local_baseline,
    )


def test_run_summary_contains_all_required_keys():
    content = document()
    promised = (
        "name seed digest executor rounds virtual_seconds wall_seconds bytes_sent messages degraded"
        " status twins mean worst"
    )
    promised += " consensus_distance versions"
    assert set(promised.split()) <= content.keys()
    assert content["messages"].keys() == {"sent", "delivered", "lost", "refused"}
    assert set(content["twins"]) == {f"ct-0{i}" for i in range(1, 9)}
    for twin in content["twins"].values():
        assert {"test", "validation", "rounds", "bytes_sent", "incarnation", "model"} <= twin.keys()
        assert {*CLASSIFICATION_METRICS.keys, "confusion"} <= twin["test"].keys()
        assert sum(map(sum, twin["test"]["confusion"])) >= 100
    assert "local_baseline" not in content


def test_run_summary_message_and_byte_totals_are_consistent():
    content = document()
    messages = content["messages"]
    assert messages["sent"] == messages["delivered"] + messages["lost"]
    assert content["bytes_sent"] == messages["sent"] * MESSAGE
    assert (
        content["bytes_sent"]
        == sum(twin["bytes_sent"] for twin in content["twins"].values())
        + content["cloud"]["bytes_sent"]
    )


def test_run_summary_reports_mean_accuracy_and_worst_twin():
    content = document()
    accuracies = {name: twin["test"]["accuracy"] for name, twin in content["twins"].items()}
    assert content["mean"]["accuracy"] == pytest.approx(fmean(accuracies.values()))
    assert accuracies[content["worst"]] == min(accuracies.values())


def test_average_metrics_skips_undefined_values_and_is_none_if_all_are_undefined():
    tests = [{"accuracy": 0.5, "auroc": None}, {"accuracy": 0.7, "auroc": 0.9}, {}]
    found = average_metrics(tests, CLASSIFICATION_METRICS)
    assert found["accuracy"] == pytest.approx(0.6)
    assert found["auroc"] == 0.9
    assert found["f1"] is None
    assert find_worst_twin({"a": {"test": {}}}, CLASSIFICATION_METRICS.leading) is None


def test_run_summary_compares_each_twin_with_its_local_baseline():
    content = document(local_baseline=summed(exchange=False))
    other = {
        name: twin["test"]["accuracy"] for name, twin in document(exchange=False)["twins"].items()
    }
    gains = [content["twins"][name]["test"]["accuracy"] - other[name] for name in other]
    local_baseline = content["local_baseline"]
    gain = read_headline_score(content).gains["local"]
    assert gain.difference[0] == pytest.approx(fmean(gains), abs=1e-6)
    assert local_baseline["mean"]["accuracy"] == pytest.approx(fmean(other.values()))


def test_confidence_interval_matches_students_t():
    values = [0.1, 0.4, 0.2]
    expected = stats.t.interval(0.95, 2, loc=fmean(values), scale=stats.sem(values))
    assert compute_confidence_interval(values) == pytest.approx(expected)
    assert compute_confidence_interval([0.1]) is None
    assert compute_confidence_interval([0.1, 0.1]) == pytest.approx((0.1, 0.1))


def test_summary_json_is_canonical_and_contains_no_nan(tmp_path):
    sink = summed()
    sink(
        events.Scored(
            t=400.0,
            twin="ct-01",
            round=12,
            split="test",
            metrics={"accuracy": 0.5, "auroc": math.nan, "confusion": ((1, 2), (3, 4))},
        )
    )
    content = sink.to_dict(digest="", executor="ray", wall_seconds=math.inf)
    text = serialize_summary(content)
    assert json.loads(text) == content
    assert text == serialize_summary(json.loads(text))
    assert content["twins"]["ct-01"]["test"]["auroc"] is None
    assert "NaN" not in text
    assert "[1, 2]" in text
    write_summary(content, tmp_path / "summary.json")
    assert (tmp_path / "summary.json").read_text() == text
    assert len(list(tmp_path.iterdir())) == 1


def test_summary_status_is_interrupted_if_unfinished_and_degraded_if_twin_is_lost():
    sink = RunSummary()
    for event in staged()[:200]:
        sink(event)
    assert sink.to_dict(digest="", executor="local", wall_seconds=0.0)["status"] == "interrupted"
    assert document(lost=True)["degraded"] is True
    assert document(lost=True)["status"] == "degraded"
    assert document()["degraded"] is False


def test_run_summary_handles_empty_event_stream():
    content = RunSummary().to_dict(digest="", executor="local", wall_seconds=0.0)
    assert (content["mean"], content["metrics"], content["worst"]) == ({}, [], None)


@pytest.mark.slow
def test_run_summary_reports_scanner_state_excluded_images_and_withheld_updates():
    sink = RunSummary()
    for event in watched(twins=3, rounds=4, exchange=True):
        sink(event)
    twins = sink.to_dict(digest="ab" * 16, executor="local", wall_seconds=1.0)["twins"]
    for name, twin in twins.items():
        known = sink.last_state.fleet.find_scanner(name)
        device = twin["device"]
        assert (device["lifecycle"], device["quality"], device["status"]) == (
            known.lifecycle,
            known.quality,
            known.status,
        )
        assert (device["left_out"], device["withheld"]) == (
            known.images_left_out,
            known.updates_withheld,
        )
        assert (device["left_out"] > 0) == (name == "ct-02"), "the one that drifts"
        assert device["images"] > 0
    assert {twin["device"] for twin in document()["twins"].values()} == {None}
