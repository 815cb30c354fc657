"""Test that a run does nothing twice, and does not keep its result back for the report."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core.utils.logs import notices
from p2pftl.learning.tasks.classification.policy import Classification
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.participant_factory import ParticipantFactory
from tests.support.runs import run_locally
from tests.support.textbook import run_scenario, write_textbook_scenario


@pytest.mark.parametrize("method", ["gossip", "gossip_lda"])
@pytest.mark.slow
def test_local_baseline_reuses_images_and_network_without_changing_its_events(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    calls: Counter[str] = Counter()

    def count_calls(owner: type, name: str) -> None:
        original = getattr(owner, name)

        def counted(*arguments: Any) -> Any:
            calls[name] += 1
            return original(*arguments)

        monkeypatch.setattr(owner, name, counted)

    def run(name: str) -> tuple[str, Counter[str]]:
        calls.clear()
        ran = run_scenario(
            write_textbook_scenario(tmp_path / name, method=method, local_baseline=True)
        )
        log = read_events(ran.folder / "local_baseline" / EVENTS_FILE)
        return repr([event for _, event in log][1:]), calls.copy()

    count_calls(type(load_scenario(write_textbook_scenario(tmp_path / "a")).data.source), "read")
    count_calls(Classification, "build_flat_network")
    events, work = run("reusing")
    monkeypatch.delattr(ParticipantFactory, "inherit_from")
    fresh_events, fresh_work = run("fresh")
    assert events == fresh_events
    assert set(fresh_work - work) == {"read", "build_flat_network"}


@pytest.mark.slow
def test_scores_are_printed_once_before_the_report_is_drawn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    drawing = "p2pftl.reporting.report.pages.run_report.write_run_report"
    monkeypatch.setattr(drawing, lambda _: notices.info("DRAWING"))
    ran = run_locally(write_textbook_scenario(tmp_path), out=tmp_path / "run")
    before, after = ran.out.split("DRAWING")
    assert "digest " in before
    assert "digest " not in after
