"""Summary, report and terminal views of live runs, from hand-made events."""

import io
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from p2pftl.core import events
from p2pftl.core.events import Event
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.experiments.runner.finalize import finish_run
from p2pftl.experiments.runner.run_pass import ExecutionOutcome
from p2pftl.learning.config import CLASSIFICATION_METRICS
from p2pftl.reporting.report.pages.run_report import write_run_report
from p2pftl.reporting.report.terminal.console_log import PlainDisplay
from p2pftl.reporting.report.terminal.live import LiveDisplay
from p2pftl.reporting.results import event_log
from p2pftl.reporting.results.history import build_history
from p2pftl.reporting.results.summary import RunSummary

NORTH = {"site": "north", "twins": ["ct-01"], "fingerprint": "76dd-4f17"}
OWN = {"accuracy": 0.9, "auroc": 1.0, "recall": 0.75, "confusion": [[8, 0], [1, 1]]}
SOUTH = {"accuracy": 0.5, "auroc": 0.6, "recall": 0.5, "confusion": [[5, 5], [10, 10]]}
SIMULATOR_WORDS = ("virtual", "script", "simulated", "switched off", "delivered", " lost")


def plan(live: dict[str, Any], metrics: MetricSet = CLASSIFICATION_METRICS) -> Event:
    twins: dict[str, Any] = {f"ct-0{i}": {} for i in range(1, 6 if live else 2)}
    return events.RunPlanned(
        t=0.0, name="lung", seed=1, rounds=2, classes=("clear", "covid"), synthetic=False,
        facts={"twins": twins, "live": live}, metrics=tuple(metrics.to_list()),
    )  # fmt: skip


def run_own_twin() -> Iterator[Event]:
    twin = "ct-01"
    yield events.TwinReady(
        t=0.0, twin=twin, incarnation=1, train=70, validation=5, test=10, patients=9,
        labels=(40, 30), scanner={},
    )  # fmt: skip
    for round in range(2):
        t = 2.0 * round
        yield events.TrainingStarted(t=t, twin=twin, round=round, until=t)
        yield events.TrainingFinished(
            t=t + 1, twin=twin, round=round, loss=0.5, samples=8, steps=1, trained=1.0
        )
        yield events.MessageSent(
            t=t + 1, twin=twin, to="ct-02", round=round, bytes=100, arrives=t if round else None
        )
        yield events.Scored(t=t + 2, twin=twin, round=round, split="test", metrics=OWN)
        yield events.RoundDone(t=t + 2, twin=twin, round=round, bytes_sent=100, heard=1)
    yield events.TwinDone(t=4.0, twin=twin, rounds=2, model="")


def report(twin: str, site: str, rounds: int, scores: dict[str, Any] | None) -> Iterator[Event]:
    if scores:
        yield events.Scored(t=4.0, twin=twin, round=rounds - 1, split="test", metrics=scores)
    yield events.TwinReported(
        t=4.0, twin=twin, site=site, state="done" if rounds == 2 else "waiting", round=rounds,
        train=200, test=30 if scores else 0, bytes_sent=5000,
    )  # fmt: skip


def run_north(metrics: MetricSet = CLASSIFICATION_METRICS) -> list[Event]:
    """South shares, west does not, east stops after a round, and one seat is vacant."""
    return [
        plan(NORTH, metrics),
        events.TwinReported(t=0.0, twin="ct-05", site="", state="vacant"),
        *run_own_twin(),
        *report("ct-02", "south", 2, SOUTH),
        *report("ct-03", "west", 2, None),
        *report("ct-04", "east", 1, SOUTH),
        events.IncidentBegan(t=4.0, twin="ct-04", kind="outage", text="ct-04 at east is absent"),
        events.Notice(t=4.0, text="the disk is full"),
        events.Revived(t=4.0, twin="ct-01", incarnation=2, round=2),
        events.RunFinished(t=4.0, status="done"),
    ]


def collect(run: Sequence[Event]) -> RunSummary:
    summary = RunSummary()
    for event in run:
        summary(event)
    return summary


def summarize(run: Sequence[Event]) -> dict[str, Any]:
    return collect(run).to_dict(digest="", executor="local", wall_seconds=1.0)


def render(run: Sequence[Event], folder: Path) -> str:
    entries = (event_log.add_wall_time(events.pack_event(event), event.t) for event in run)
    (folder / event_log.EVENTS_FILE).write_bytes(b"".join(entries))
    return write_run_report(folder).read_text(encoding="utf-8").partition("<body>")[2]


def test_cross_site_total_pools_only_final_scores() -> None:
    total = summarize(run_north())["sites"]["total"]
    assert (total["twins"], total["missing"]) == (["ct-01", "ct-02"], ["ct-03", "ct-04"])
    assert (total["train_images"], total["test_images"]) == (270, 40)
    assert total["test"].pop("confusion") == [[13, 5], [11, 11]]
    assert total["weighted"] == ["auroc", "loss"]
    assert total["test"] == pytest.approx({
        "accuracy": 24 / 40,
        "balanced_accuracy": (13 / 18 + 11 / 22) / 2,
        "recall": (13 / 18 + 11 / 22) / 2,
        "precision": (13 / 24 + 11 / 16) / 2,
        "f1": (26 / 42 + 22 / 38) / 2,
        "auroc": (10 * 1.0 + 30 * 0.6) / 40,
        "loss": None,
    })  # fmt: skip


def test_cross_site_detection_recall_is_weighted_by_test_set_size() -> None:
    total = summarize(run_north(MetricSet((Metric("recall"), Metric("accuracy")))))["sites"][
        "total"
    ]
    assert "accuracy" not in total["weighted"]
    assert total["test"]["recall"] == pytest.approx((10 * 0.75 + 30 * 0.5) / 40)


def test_live_summary_totals_cover_only_local_twins() -> None:
    document = summarize(run_north())
    assert list(document["twins"]) == ["ct-01"]
    assert (document["mean"]["accuracy"], document["bytes_sent"]) == (0.9, 200)
    assert (document["messages"]["queued"], document["messages"]["lost"]) == (1, None)
    states = [twin["state"] for twin in document["sites"]["twins"].values()]
    assert states == ["done", "done", "done", "absent", "vacant"]


def test_live_summary_drops_scores_of_removed_twin() -> None:
    removal = events.TwinReported(t=5.0, twin="ct-02", site="", state="vacant", round=2, test=30)
    sites = summarize([*run_north(), removal])["sites"]
    assert (sites["twins"]["ct-02"]["test"], sites["total"]) == (None, None)


def test_live_site_report_shows_sites_and_incidents_without_simulation_terms(
    tmp_path: Path,
) -> None:
    page = render(run_north(), tmp_path)
    true = ("lung at site north", "76dd-4f17", "not shared", "after round 1", "2 of 4 twins")
    happened = ("had not come back", "the disk is full", "ct-01 was started again")
    for phrase in (*true, *happened, "0.700*", "not comparable"):
        assert phrase in page
    for phrase in (*SIMULATOR_WORDS, "common test set", "all sites", "p2pftl run", "digest"):
        assert phrase not in page


def test_report_of_site_without_twins_shows_pooled_remote_scores(tmp_path: Path) -> None:
    run = [plan({**NORTH, "twins": []}), *report("ct-01", "south", 2, SOUTH)]
    page = render([*run, *report("ct-02", "west", 2, SOUTH)], tmp_path)
    assert "This site has no twin" in page
    assert "0.500 on 60 images" in page
    assert "Too few rounds" not in page


def test_report_of_local_live_run_omits_sites_section_and_simulation_terms(tmp_path: Path) -> None:
    page = render([plan({}), *run_own_twin()], tmp_path)
    assert "scenario.yaml --live" in page
    assert "test patients of all sites" in page
    for phrase in (*SIMULATOR_WORDS, "same digest", "<h2>Sites"):
        assert phrase not in page


def test_live_history_takes_training_end_time_from_finish_event() -> None:
    history = build_history((0.0, event) for event in run_north())
    assert history.training_times["ct-01"] == [(0.0, 1.0), (2.0, 3.0)]


def test_live_run_final_output_shows_local_and_pooled_scores(tmp_path: Path) -> None:
    render(run_north(), tmp_path)
    outcome = ExecutionOutcome(collect(run_north()), "abc", "done")
    scope, own, total, *_, page = finish_run(tmp_path, outcome, None, "local", 1.0, "").lines
    assert "at this site" in scope
    assert "accuracy 90.0 %" in own
    assert "2 of 4 twins: 0.600 on 40 images" in total
    assert page.startswith("report")


def test_terminal_views_of_live_run_show_site_and_remote_twin_states() -> None:
    log, screen = io.StringIO(), io.StringIO()
    plain, live = PlainDisplay(log), LiveDisplay(Console(file=screen, width=120))
    for event in run_north():
        plain(event)
        live(event)
    live.console.print(live.draw(120, 30))
    rows = {words[0]: words for line in screen.getvalue().splitlines() if (words := line.split())}
    assert rows["ct-04"][:5] == ["ct-04", "east", "▼", "absent", "1/2"]
    assert "vacant" in rows["ct-05"]
    assert "round 1/2: test accuracy at this site 0.900" in log.getvalue()
    for text in (log.getvalue(), screen.getvalue()):
        assert "live at site north" in text
        assert not any(word in text for word in SIMULATOR_WORDS)
