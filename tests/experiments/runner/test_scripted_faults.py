"""The findings and curves of a run follow from what happened, and not from its script."""

from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import codes
from p2pftl.experiments.comparison.analysis.run_results import collect_run_result
from p2pftl.reporting.results.finished_run import load_run
from tests.support.cases import slow
from tests.support.textbook import run_scenario, write_textbook_scenario

EARLY = {"kind": "outage", "twin": "ct-02", "at": 0.1, "until": 0.2}
LATE = {"kind": "outage", "twin": "ct-03", "at": 1e5, "until": 2e5}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"incidents": [LATE]}, [("warning", "1 of 1 scripted outage")]),
        slow({"incidents": [EARLY]}, []),
        slow({"incidents": [EARLY, LATE]}, [("note", "1 of 2 scripted outage")]),
        slow(
            {"incidents": [LATE | {"at": 50, "until": 60, "unit": "rounds"}]},
            [("warning", "was due in round 50")],
        ),
        slow(
            {"attacks": [{"use": "sign_flip", "twins": ["ct-01"], "at": 1e5}]},
            [("warning", "sign_flip of ct-01 never took place")],
        ),
    ],
)
def test_run_reports_what_was_scripted_but_never_took_place(
    keys: dict[str, Any], expected: list[tuple[str, str]], tmp_path: Path
) -> None:
    findings = run_scenario(write_textbook_scenario(tmp_path, **keys)).summary["findings"]
    found = [one for one in findings if one["code"] == codes.AFTER_END_OF_RUN]
    for one, (level, text) in zip(found, expected, strict=True):
        assert one["level"] == level
        assert text in one["text"]


@pytest.mark.slow
@pytest.mark.parametrize("leaving", [["ct-01"], ["ct-01", "ct-02", "ct-03"]])
def test_curve_of_a_comparison_ends_at_the_value_in_its_table(
    leaving: list[str], tmp_path: Path
) -> None:
    incidents = [{"kind": "leave", "twin": name, "at": 3, "unit": "rounds"} for name in leaving]
    keys = {"method": "gossip", "rounds": 6, "incidents": incidents, "evaluate": {"every": 1}}
    for name, changes in {"rounds": {}, "seconds": {"unit": "seconds", "at": 5}}.items():
        keys["incidents"] = [one | changes for one in incidents]
        folder = run_scenario(write_textbook_scenario(tmp_path / name, **keys)).folder
        result = collect_run_result("gossip", 1, load_run(folder))
        last = result.evaluations["loss"][-1]
        assert (last.round, last.value) == (6, pytest.approx(result.values["loss"]))
