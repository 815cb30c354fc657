"""Runs, models and comparisons that released versions wrote open whole, and can be continued."""

import json
import math
import re
import struct
from pathlib import Path
from typing import Any

import msgpack
import pytest

import p2pftl
from p2pftl.core import events
from p2pftl.core.utils.originals import list_originals
from p2pftl.experiments.runner.run_identity import DataIdentity, list_differences
from p2pftl.reporting.results import event_log
from p2pftl.reporting.results.finished_run import load_run
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.cases import keep_fast
from tests.support.data.imports import read_rows
from tests.support.stored import RELEASES, call, read_tree, unpack_release

RESUMABLE = [release for release in RELEASES if release != "0.6.0"]
LOCAL = "--executor local --trust"
LATER = "99.0.0"
ROUNDING = 1e-3  # another processor rounds differently, over six rounds of a linear model


def list_losses(run: Path) -> dict[tuple[str, int], float | None]:
    stream = (event for _, event in event_log.read_events(run / event_log.EVENTS_FILE))
    return {(e.twin, e.round): e.loss for e in stream if isinstance(e, events.TrainingFinished)}


def read_summary(run: Path) -> Any:
    return json.loads((run / "summary.json").read_text())


@pytest.fixture
def later_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_log, "__version__", LATER)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("release", RELEASES)
def test_finished_run_opens_with_its_values_and_stays_unchanged(
    release: str, tmp_path: Path
) -> None:
    folder = unpack_release(release, tmp_path, "project") / "finished"
    before = read_tree(folder)
    stored = read_summary(folder)
    run = p2pftl.open(folder)
    assert {key: run.summary[key] for key in stored} == stored
    assert run.headline.value == stored["headline"]["score"][0]
    assert run.summary["releases"] == [{"release": release, "first_round": 1, "last_round": 6}]
    assert len(list_losses(folder)) == 18
    assert sum(profile.patients for profile in load_run(folder).profiles.values()) > 50
    stream = (event for _, event in event_log.read_events(folder / event_log.EVENTS_FILE))
    assert event_log.compute_event_digest(stream) == stored["digest"]
    assert read_tree(folder) == before
    call(folder, "report .")
    assert stored["digest"] in (folder / "report.html").read_text()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("release", RELEASES)
def test_model_gives_the_scores_of_its_release(release: str, tmp_path: Path) -> None:
    folder = unpack_release(release, tmp_path, "project")
    call(folder, "predict finished/models/ct-01.safetensors ct --trust --out now.csv")
    pairs = [*zip(read_rows(folder / "scores.csv"), read_rows(folder / "now.csv"), strict=True)]
    assert len(pairs) == 90
    for old, new in pairs:
        scores = [key for key, cell in old.items() if re.fullmatch(r"[01]\.\d+", cell)]
        assert scores
        assert [float(new[key]) for key in scores] == pytest.approx(
            [float(old[key]) for key in scores], abs=ROUNDING
        )


@pytest.mark.parametrize("suffix", keep_fast(["", "-private", "-skewed"], "", "-skewed"))
@pytest.mark.parametrize("release", RESUMABLE)
@pytest.mark.usefixtures("later_release")
def test_stopped_run_ends_as_its_release_would_have_ended_it(
    release: str, suffix: str, tmp_path: Path
) -> None:
    folder = unpack_release(release, tmp_path, "project")
    run = folder / f"stopped{suffix}"
    before = read_tree(run)
    assert "continuing after round" in call(folder, f"run --resume {run.name} {LOCAL}")
    assert list_losses(run) == pytest.approx(list_losses(folder / f"finished{suffix}"), ROUNDING)
    summary = read_summary(run)
    whole = read_summary(folder / f"finished{suffix}")
    assert summary["mean"] == pytest.approx(whole["mean"], abs=ROUNDING)
    assert summary.get("privacy", {}).get("epsilon") == pytest.approx(
        whole.get("privacy", {}).get("epsilon")
    )
    first, second = summary["releases"]
    assert (first["release"], first["first_round"]) == (release, 1)
    assert second == {"release": LATER, "first_round": first["last_round"] + 1, "last_round": 6}
    report = (run / "report.html").read_text()
    assert re.search(
        f"rounds {second['first_round']} to 6.{{0,40}}p2pftl {LATER}", report, re.DOTALL
    )
    originals = list_originals(run / event_log.EVENTS_FILE)
    assert all(file.read_bytes() == before[event_log.EVENTS_FILE] for file in originals)
    assert bool(originals) == ("format" not in json.loads(before["summary.json"]))


@pytest.mark.parametrize("release", RESUMABLE)
def test_finished_run_is_extended_twice_from_its_checkpoint(release: str, tmp_path: Path) -> None:
    folder = unpack_release(release, tmp_path, "project")
    losses = list_losses(folder / "finished")
    for rounds in (7, 8):
        # Without new checkpoints, the second extension needs the release's own too.
        options = f"--set rounds={rounds} --set checkpoint.seconds=null --no-report"
        assert "continuing after round" in call(folder, f"run --resume finished {LOCAL} {options}")
    now = list_losses(folder / "finished")
    assert len(now) == 24
    assert {key: now[key] for key in losses} == pytest.approx(losses, ROUNDING)


@pytest.mark.slow
@pytest.mark.parametrize("release", RESUMABLE)
def test_stopped_run_refuses_corrected_labels(release: str, tmp_path: Path) -> None:
    folder = unpack_release(release, tmp_path, "project")
    table = folder / "ct/manifest.csv"
    table.write_text(table.read_text().replace("\n0.png,healthy", "\n0.png,ill"))
    before = read_tree(folder)
    assert "the data have changed" in call(folder, f"run --resume stopped {LOCAL}", 2)
    assert read_tree(folder) == before


@pytest.mark.slow
def test_stopped_run_keeps_its_split_also_when_it_is_resumed_with_its_scenario(
    tmp_path: Path,
) -> None:
    folder = unpack_release("0.7.0", tmp_path, "project")
    options = "--set data.split=one_class --set topology.twins=4 --no-report"
    call(folder, f"run study.yaml --resume --out stopped-skewed {LOCAL} {options}")
    expected = list_losses(folder / "finished-skewed")
    assert list_losses(folder / "stopped-skewed") == pytest.approx(expected, ROUNDING)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("release", RELEASES)
def test_comparison_opens_and_its_runs_have_the_stored_scores(release: str, tmp_path: Path) -> None:
    folder = unpack_release(release, tmp_path, "project")
    call(folder, "figures both --format csv")
    rows = [row for row in read_rows(folder / "both/summary.csv") if row["metric"] == "auroc"]
    assert [row["variant"] for row in rows] == ["gossip", "local"]
    for row in rows:
        run = p2pftl.open(folder / "both" / row["variant"] / "seed-1")
        assert run.headline.value == pytest.approx(float(row["mean"]), abs=1e-5)  # six digits


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_comparison_is_repeated_without_losing_a_run(release: str, tmp_path: Path) -> None:
    folder = unpack_release(release, tmp_path, "project")
    runs = {name: read_tree(folder / f"both/{name}/seed-1") for name in ("gossip", "local")}
    scores = [row["mean"] for row in read_rows(folder / "both/summary.csv")]
    printed = call(folder, "compare study.yaml --methods gossip,local --seeds 1 --out both")
    for name, before in runs.items():
        after = read_tree(folder / f"both/{name}/seed-1")
        assert after.pop("report.html")  # the page that the comparison links to
        assert after == before
    assert (f"p2pftl {release} has computed" in printed) == (release != p2pftl.__version__)
    assert [row["mean"] for row in read_rows(folder / "both/summary.csv")][:2] == scores[:2]


@pytest.mark.slow
def test_comparison_takes_no_run_of_0_7_0_whose_split_has_changed(tmp_path: Path) -> None:
    folder = unpack_release("0.7.0", tmp_path, "project")
    scenario = load_scenario(folder / "study.yaml", ["data.split=one_class", "topology.twins=4"])
    data = DataIdentity.from_federation(build_federation(scenario))
    (difference,) = list_differences(folder / "finished-skewed", scenario, data)
    assert "divided" in difference.text


def test_probabilities_of_version_0_2_become_logits(tmp_path: Path) -> None:
    fields = {
        "t": 1.0,
        "twin": "a",
        "round": 0,
        "classes": b"\1",
        "probabilities": bytes([51, 204]),
    }
    file = tmp_path / event_log.EVENTS_FILE
    file.write_bytes(msgpack.packb([0.0, "PredictionsRecorded", fields]))
    ((_, event),) = event_log.read_events(file)
    assert isinstance(event, events.PredictionsRecorded)
    assert [*map(math.exp, struct.unpack("<2f", event.logits))] == pytest.approx([0.2, 0.8])
