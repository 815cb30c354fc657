"""Test exchange gains in summary.json, the report and the log lines.

And on a real network.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl import events as facts
from p2pftl.learning.config import CLASSIFICATION_METRICS, FeatureCache, ModelSpec, Recipe
from p2pftl.learning.feature_cache import CachedFeatures
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Full, Head, Transfer
from p2pftl.protocol.settings import CloudSettings
from p2pftl.report.figures import list_figures
from p2pftl.report.pages import run_report
from p2pftl.report.terminal.console_log import describe_run_progress
from p2pftl.results import record
from p2pftl.results.exchange_gains import ExchangeGains, compute_merge_gain, sum_exchange_stats
from p2pftl.results.run_state import RunState
from p2pftl.results.summary import RunSummary
from p2pftl.strategies.gates import GainGate, MeasuringGate
from p2pftl.tasks.classification.task import ClassificationTask
from p2pftl.world.topologies import Complete
from tests.learning.blobs import blobs
from tests.learning.classifiers import build_classifier
from tests.report.figures.test_figures import assert_every_chart_is_a_figure
from tests.report.pages.test_run_report import sound
from tests.runner.end_to_end.test_exchange_gains import BAD, FIVE, run
from tests.toys import Outcome, play, toy

prepare_torch()
MODEL = build_model(ModelSpec(), 2, 1)
START = MODEL.to_vector()
NAMES = ("ct-01", "ct-02", "ct-03")


def make_planned_event(gate: str | None) -> facts.RunPlanned:
    twins = {name: {} for name in FIVE.names}
    policies = {"gate": gate} if gate else {}
    return facts.RunPlanned(
        t=0.0,
        name="toy",
        seed=1,
        rounds=6,
        classes=("a", "b"),
        synthetic=True,
        facts={"twins": twins, "policies": policies},
        metrics=tuple(CLASSIFICATION_METRICS.to_list()),
    )


@pytest.fixture(scope="module")
def gated(tmp_path_factory: pytest.TempPathFactory) -> Outcome:
    outcome = play(
        run(GainGate(), cloud=CloudSettings(every=3, wait=2.0, deadline=1.0)),
        tmp_path_factory.mktemp("gated"),
    )
    outcome.events = [make_planned_event("gain"), *outcome.events]
    return outcome


def summarize_outcome(outcome: Outcome) -> dict[str, Any]:
    summary = RunSummary()
    for event in outcome.events:
        summary(event)
    return summary.to_dict(digest="", executor="local", wall_seconds=0.0)


def test_the_totals_are_the_sums_of_the_edges_and_of_what_was_told(gated: Outcome) -> None:
    gains = summarize_outcome(gated)["exchange_gains"]
    entries = [entry for event in gated.of(facts.ExchangeMeasured) for entry in event.decisions]
    edges = [edge for by_sender in gains["edges"].values() for edge in by_sender.values()]
    for key in ("offered", "accepted", "refused", "measured", "negative", "messages", "bytes"):
        assert gains[key] == sum(edge[key] for edge in edges)
    assert gains["offered"] == gains["accepted"] + gains["refused"] == len(entries)
    assert gains["negative"] == sum(entry["gain"] < 0 for entry in entries) == gains["refused"]
    assert gains["mean_gain"] == pytest.approx(np.mean([entry["gain"] for entry in entries]))
    assert gains["merges"] == len(gated.of(facts.ExchangeMeasured))
    assert gains["worse"] == sum(
        (compute_merge_gain(event, CLASSIFICATION_METRICS["loss"]) or 0.0) < 0
        for event in gated.of(facts.ExchangeMeasured)
    )
    received = [event for event in gated.of(facts.MessageReceived) if event.twin != "cloud"]
    assert gains["messages"] == len(received) == gains["offered"], "nothing was lost or late here"
    assert gains["bytes"] == sum(event.bytes for event in received)
    assert json.dumps(gains)


def test_without_a_gate_there_are_no_exchange_gains_and_no_section(tmp_path: Path) -> None:
    plain = play(run(None), tmp_path / "run")
    plain.events = [make_planned_event(None), *plain.events]
    assert "exchange_gains" not in summarize_outcome(plain)
    assert "exchanges gained" not in section(plain, tmp_path)


def section(outcome: Outcome, folder: Path) -> str:
    with record.EventRecorder(folder / "events.msgpack") as sink:
        for event in outcome.events:
            sink(event)
    return sound(run_report.write_run_report(folder).read_text(encoding="utf-8"))


def test_the_report_shows_who_gained_by_whom_and_names_the_worst(
    gated: Outcome, tmp_path: Path
) -> None:
    gains = summarize_outcome(gated)["exchange_gains"]
    text = (
        section(gated, tmp_path)
        .partition("Exchange gains and negative transfer</h2>")[2]
        .partition("<section>")[0]
    )
    assert f"{gains['offered']} updates offered, {gains['refused']} of {gains['offered']} (" in text
    assert "Gain by receiver and sender" in text
    assert_every_chart_is_a_figure(text, list_figures(tmp_path))
    assert "Gain of whole merges in cross-entropy" in text
    _, *rows = list_figures(tmp_path)["exchange_gains"].chart.list_rows()
    assert sum(gain is not None for row in rows for gain in row[1:]) == 5 * 4 + 5, (
        "an edge each, and the cloud's answers; nobody hears itself"
    )
    worst = min(
        (edge["mean_gain"], twin, sender)
        for twin, row in gains["edges"].items()
        for sender, edge in row.items()
    )
    assert f"{worst[1]} lost most by {'the cloud' if worst[2] == 'cloud' else worst[2]}" in text


def test_a_gate_to_which_nothing_came_says_so(tmp_path: Path) -> None:
    events = [make_planned_event("watch"), facts.RunFinished(t=1.0, status="done")]
    assert "nothing was offered" in section(Outcome(events, {}, []), tmp_path)


def test_many_twins_get_a_table_and_no_map(tmp_path: Path) -> None:
    names = [f"ct-{at:02d}" for at in range(1, 41)]
    entry = {
        "sender": "ct-02",
        "round": 0,
        "weight": 0.1,
        "accepted": True,
        "reason": "",
        "gain": None,
    }
    events = [
        facts.TwinReady(
            t=0.0, twin=name, incarnation=1, train=1, validation=0, test=0, patients=1, labels=()
        )
        for name in names
    ] + [
        facts.ExchangeMeasured(
            t=1.0,
            twin="ct-01",
            round=0,
            metric="accuracy",
            decisions=(entry,),
            before=None,
            after=None,
        )
    ]
    text = section(Outcome(events, {}, []), tmp_path)
    assert "Gain by receiver and sender" not in text
    assert "No twin had validation data" in text


def test_the_plain_lines_count_what_was_kept_out(gated: Outcome) -> None:
    board = RunState()
    for event in gated.events:
        board.feed(event)
    assert (
        f"{summarize_outcome(gated)['exchange_gains']['refused']} kept out by the gate"
        in describe_run_progress(board)
    )
    assert any(note.kind == "gate" for note in board.notes)


def test_an_empty_account_has_no_mean() -> None:
    assert sum_exchange_stats(ExchangeGains().edges.values()).mean_gain is None
    assert ExchangeGains().to_dict()["merge_gain"] is None


# ---------------------------------------------------------------------- on a real network


def clinics(gate: Any, transfer: Transfer, features: CachedFeatures, rounds: int) -> Any:
    """Three twins with 32 blobs each.

    The labels of `BAD` are swapped, in training and validation.
    """

    def task(name: str, seed: int, rate: float) -> ClassificationTask:
        cohorts = {
            "train": blobs(32, seed=int(name[-1])),
            "validation": blobs(24, seed=10 + int(name[-1])),
            "test": blobs(40, seed=99),
        }
        if name == BAD:
            for split in ("train", "validation"):
                np.subtract(1, cohorts[split].labels, out=cohorts[split].labels)
        return build_classifier(
            name,
            MODEL,
            START,
            cohorts,
            Recipe(lr=0.05, batch=8, epochs=2),
            transfer,
            seed,
            2,
            features,
        )

    return toy(Complete(names=NAMES).build(1), task=task, rounds=rounds, gate=gate)


@pytest.mark.parametrize("transfer", [Full(), Head()], ids=repr)
def test_watching_leaves_real_models_and_scores_as_they_are_whatever_is_kept_of_features(
    transfer: Transfer, tmp_path: Path
) -> None:
    kept, nothing = FeatureCache(), FeatureCache(cache=False)
    outcomes = [
        play(clinics(gate, transfer, CachedFeatures(MODEL, cache), 2), tmp_path / f"{at}")
        for at, (gate, cache) in enumerate(
            [(MeasuringGate(), kept), (MeasuringGate(), nothing), (None, kept)]
        )
    ]
    assert outcomes[0].digest == outcomes[1].digest
    assert all(
        outcomes[0].vectors[name].tobytes() == outcomes[2].vectors[name].tobytes() for name in NAMES
    )
    assert outcomes[0].of(facts.Scored) == outcomes[2].of(facts.Scored)
    scored = {
        (event.twin, event.round): event.metrics["loss"]
        for event in outcomes[0].of(facts.Scored)
        if event.split == "validation"
    }
    assert scored == {
        (event.twin, event.round): event.after for event in outcomes[0].of(facts.ExchangeMeasured)
    }


def test_a_gate_protects_real_twins_from_one_with_swapped_labels(tmp_path: Path) -> None:
    features = CachedFeatures(MODEL, FeatureCache())
    gated, open_ = (
        play(clinics(gate, Full(), features, 6), tmp_path / repr(gate))
        for gate in (GainGate(), None)
    )

    def accuracy(outcome: Outcome) -> dict[str, float]:
        return {
            event.twin: event.metrics["accuracy"]
            for event in outcome.of(facts.Scored)
            if event.split == "test"
        }

    honest = [name for name in NAMES if name != BAD]
    assert all(accuracy(gated)[name] > accuracy(open_)[name] for name in honest)
    late = [
        entry
        for event in gated.of(facts.ExchangeMeasured)
        if event.twin != BAD and event.round >= 3
        for entry in event.decisions
    ]
    assert not any(entry["accepted"] for entry in late if entry["sender"] == BAD)
