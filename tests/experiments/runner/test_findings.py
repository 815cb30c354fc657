"""Test that one check reaches every output, and that a private model card stays private."""

import io
from pathlib import Path

import pytest
from typer.testing import CliRunner

import p2pftl
from p2pftl.core import codes
from p2pftl.core.events import RunPlanned
from p2pftl.core.findings import Finding, Level
from p2pftl.experiments.comparison.compare import ComparisonOptions, run_comparison
from p2pftl.experiments.comparison.output.progress_view import ComparisonProgress
from p2pftl.experiments.runner.model_card import add_privacy_and_caveats_to_cards
from p2pftl.reporting.report.terminal.console import TerminalConsole
from p2pftl.reporting.report.terminal.live import LiveDisplay
from p2pftl.reporting.results import checks
from p2pftl.reporting.results.run_state import RunState
from tests.support.cli.app import app
from tests.support.runs import run_locally, write_scenario

CODE = "E899"
TEXT = "2 twins are an even number"
LATE_TEXT = "the test has a result"
SCENARIO = {
    "seed": 1,
    "rounds": 1,
    "topology": {"use": "line", "twins": 2},
    "data": {"use": "synthetic_ct", "patients": 16, "slices": 1},
    "training": {"steps": 1},
}


@pytest.mark.slow
def test_one_added_check_appears_in_every_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rule = checks.Rule(
        CODE, Level.WARNING, TEXT, when=lambda run: len(run.facts.twins) == 2, in_card=True
    )
    late = checks.Rule(CODE, Level.WARNING, LATE_TEXT, when=lambda run: run.headline.score)
    monkeypatch.setattr(checks, "CHECKS", [*checks.CHECKS, rule, late])
    file = write_scenario(tmp_path, SCENARIO)
    line = f"warning {CODE} {TEXT}"

    assert line in CliRunner().invoke(app, ["validate", str(file)]).stdout
    plan = CliRunner().invoke(app, ["plan", str(file)]).stdout
    assert plan.index(line) < plan.index("graph")
    ran = run_locally(file, out=tmp_path / "run")
    assert ran.out.index(line) < ran.out.index("round 1/1")
    assert ran.out.count(line) == 1
    assert ran.out.index("result on") < ran.out.index(LATE_TEXT) < ran.out.index("\nnote ")
    assert CODE in ran.out.partition("see also")[2].splitlines()[0]
    screen = io.StringIO()
    for show in ("__call__", "replay"):  # a resumed run replays its plan
        getattr(LiveDisplay(TerminalConsole(file=screen)), show)(ran.of(RunPlanned)[0])
    assert screen.getvalue().count(line) == 2
    assert TEXT in ran.page.partition("</header>")[0]
    assert CODE in [entry["code"] for entry in ran.summary["findings"]]
    options = ComparisonOptions(
        file, seeds="1", methods="gossip,local", out=tmp_path / "both", in_process=True
    )
    lines = run_comparison(options, ComparisonProgress).lines
    assert any(text.startswith(line) for text in lines)
    for name in ("compare.html", "summary.md", "summary.tex"):
        assert TEXT in (tmp_path / "both" / name).read_text()

    monkeypatch.undo()  # from here on, the finding can come only from the stored list
    run = p2pftl.open(ran.folder)
    assert Finding(CODE, Level.WARNING, TEXT, in_card=True) in run.findings
    assert TEXT in run._repr_html_()
    for name in ("ct-01.safetensors", "best/ct-01.safetensors"):
        caveats = "\n".join(p2pftl.load_model(ran.folder / "models" / name).card["caveats"])
        assert (caveats.count(TEXT), caveats.count(LATE_TEXT)) == (1, 1)
    (ran.folder / "report.html").unlink()
    CliRunner().invoke(app, ["report", str(ran.folder)])
    assert TEXT in (ran.folder / "report.html").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [None, {"noise": 1}])
def test_added_problem_degrades_the_run_but_enters_no_private_model_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, privacy: dict[str, int] | None
) -> None:
    rules = [checks.Rule(CODE, level, f"secret {level}") for level in Level]
    monkeypatch.setattr(checks, "CHECKS", [*checks.CHECKS, *rules])
    file = write_scenario(tmp_path, SCENARIO, privacy=privacy)
    run = p2pftl.run(file, out=tmp_path / "run", executor="local", quiet=True, report=False)
    assert run.summary["status"] == "degraded"
    model = (run.path / "models/ct-01.safetensors").read_bytes()
    told = [level for level in Level if f"secret {level}".encode() in model]
    assert told == ([] if privacy else [Level.PROBLEM, Level.WARNING])


@pytest.mark.slow
def test_ignored_setting_is_a_finding_in_every_command(tmp_path: Path) -> None:
    file = write_scenario(tmp_path, SCENARIO, method="local", links={"latency": 0.5})
    ran = run_locally(file, "--no-report", out=tmp_path / "run")
    [finding] = [one for one in p2pftl.open(ran.folder).findings if one.code == codes.SETTING_NOTE]
    assert "links" in finding.text
    assert ran.out.index(str(finding)) < ran.out.index("round 1/1")
    for command in ("plan", "validate"):
        assert str(finding) in CliRunner().invoke(app, [command, str(file)]).stdout
    options = ComparisonOptions(
        file, seeds="1", methods="gossip,local", out=tmp_path / "both", in_process=True
    )
    assert f"{finding} (local)" in run_comparison(options, ComparisonProgress).lines


def test_card_of_a_live_site_states_only_findings_that_may_leave_it() -> None:
    state = RunState()
    state.is_live = True
    findings = [Finding(CODE, level, "secret") for level in Level]
    findings.append(Finding(CODE, Level.NOTE, TEXT, in_card=True))
    cards = add_privacy_and_caveats_to_cards({"a": {"caveats": []}}, state, findings)
    assert cards["a"]["caveats"] == [TEXT]
