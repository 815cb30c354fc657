"""Test that attackers are reported, and that a run they may have affected is degraded."""

import io
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console
from typer.testing import CliRunner

import p2pftl
from p2pftl.core import codes, events
from p2pftl.experiments.runner.attack_impact import AttackImpactCheck
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.policies.attacks.interfaces import ScriptedAttack
from p2pftl.policies.attacks.model_poisoning import SignFlip
from p2pftl.policies.robust import CoordinateMedian, TrimmedMean
from p2pftl.reporting.report.terminal.live import LiveDisplay
from p2pftl.reporting.results.run_state import RunState
from p2pftl.twin.security.update_filter import OPPOSED, OUTLYING
from tests.support.cases import slow
from tests.support.cli.app import app
from tests.support.policies.protocol_attacks import FalseRound
from tests.support.runs import run_locally

SCENARIO = Path(__file__).parents[3] / "scenarios" / "attack.yaml"
ATTACKERS = ["ct-01", "ct-02", "ct-03"]
SCRIPT = [ScriptedAttack(SignFlip(), ("x", "y"), at=10.0)]
HONEST = dict.fromkeys("bcde", 0.1)


def check(
    history: Sequence[events.Event],
    attacks: Sequence[ScriptedAttack] = (),
    rule: object = WeightedMean(),
) -> list[str]:
    state = RunState()
    doubts = AttackImpactCheck(attacks, rule, rule, state.suspicion)
    for event in history:
        state.apply_event(event)
        doubts(event)
    return doubts.reasons


def filtered(round: int, by: str = "a", sender: str = "x") -> events.Event:
    return events.UpdateRefused(t=round, twin=by, sender=sender, round=round, reason="huge")


def refused(code: str) -> events.Event:
    return events.MessageRefused(t=1.0, twin="a", sender="x", round=0, code=code, reason="false")


def sent_by_attackers(t: float, receiver: str = "a") -> list[events.Event]:
    return [
        event
        for name in "xy"
        for event in (
            events.TrainingStarted(t=t, twin=name, round=4, until=t + 1),
            events.MessageReceived(
                t=t + 1, twin=receiver, sender=name, round=4, bytes=1, staleness=0
            ),
        )
    ]


def merged(**weights: float) -> events.Event:
    return events.Merged(t=20.0, twin="a", round=4, weights=HONEST | weights, staleness=0.0)


def test_suspected_attacker_degrades_run_unless_attack_was_scripted() -> None:
    history = [filtered(0), filtered(1, by="b"), filtered(2)]
    (reason,) = check(history)
    assert re.fullmatch("x .*a, b .*3 .*huge", reason)
    assert "because: false (E420)" in check([refused("E420")])[0]
    assert check([*history, refused("E420")], SCRIPT) == []


def test_two_filtered_rounds_or_link_errors_do_not_flag_peer_as_attacker() -> None:
    assert check([filtered(round, by) for round in (0, 1) for by in "abcd"]) == []
    assert check([refused(code) for code in ("E401", "E406", "E407", "E409")] * 5) == []


@pytest.mark.parametrize(("reason", "is_suspected"), [(OUTLYING, False), (OPPOSED, True)])
def test_opposing_updates_flag_attacker_but_mere_outliers_do_not(
    reason: str, is_suspected: bool
) -> None:
    history = [
        events.UpdateRefused(t=round, twin="a", sender="x", round=round, reason=reason)
        for round in range(9)
    ]
    assert bool(check(history)) == is_suspected


@pytest.mark.slow
def test_honest_twins_with_label_skew_are_not_flagged_as_attackers(tmp_path: Path) -> None:
    skewed = Path(__file__).with_name("label_skew") / "scenario.yaml"
    summary = p2pftl.run(skewed, aggregator="median", out=tmp_path / "run", quiet=True).summary
    assert summary["refusals"]
    assert summary["status"] == "done"


def test_run_is_degraded_when_merged_attackers_exceed_aggregator_tolerance() -> None:
    attacks = [*sent_by_attackers(12.0), merged(x=0.1, y=0.1)]
    assert re.match("a merged 2 .* x, y,", check(attacks, SCRIPT)[0])
    assert check(attacks, SCRIPT, TrimmedMean(attackers=1))
    assert check(attacks, SCRIPT, TrimmedMean(attackers=2)) == []
    assert check([*sent_by_attackers(12.0), merged(x=0.0, y=0.0)], SCRIPT) == []
    assert check([*sent_by_attackers(9.0), merged(x=0.1, y=0.1)], SCRIPT) == []  # before the attack


def test_filtered_attacker_counts_against_trimmed_mean_tolerance() -> None:
    history = [*sent_by_attackers(12.0), filtered(4), merged(y=0.1)]
    assert check(history, SCRIPT, TrimmedMean(attackers=1))
    assert check(history, SCRIPT, TrimmedMean(attackers=2)) == []


def test_poisoned_update_merged_by_server_degrades_run_unless_median_is_used() -> None:
    merge = events.CloudMerged(t=20.0, twin="cloud", round=4, twins=(*HONEST, "x"), samples=5)
    history = [*sent_by_attackers(12.0, "cloud"), merge]
    assert re.match("cloud merged 1 .* x,", check(history, SCRIPT, None)[0])
    assert check(history, SCRIPT, CoordinateMedian()) == []


def test_live_display_marks_suspected_attacker_and_shows_reason_once() -> None:
    console = Console(file=io.StringIO(), width=120, height=30, record=True)
    display = LiveDisplay(console)
    display(events.TrainingStarted(t=0.0, twin="x", round=0, until=1.0))
    for round in range(9):
        display(filtered(round))
    console.print(display.draw(120, 30))
    output = console.export_text()
    assert "! suspected" in output
    assert output.count("of x: huge") == output.count("x is a suspected") == 1


@pytest.mark.parametrize("width", [60, 80])
def test_narrow_live_display_still_shows_update_rejection_reason(width: int) -> None:
    console = Console(file=io.StringIO(), width=width, height=24, record=True)
    display = LiveDisplay(console)
    display(events.TrainingStarted(t=0.0, twin="x", round=0, until=1.0))
    for round in range(3):
        display(filtered(round, by=f"a-hospital-{round}"))
    console.print(display.draw(width, 24))
    assert "because: huge" in " ".join(console.export_text().split())


def test_rejected_message_summary_says_late_only_when_all_were_late() -> None:
    state = RunState()
    state.apply_event(refused("E409"))
    assert state.describe_refused_messages() == "1 refused as late"
    state.apply_event(filtered(0))
    state.apply_event(refused("E420"))
    assert state.describe_refused_messages() == "3 refused"


def run_attack(out: Path, **settings: Any) -> p2pftl.Run:
    small = {"rounds": 5, "data": {"images": 480}, "evaluate": {"every": 5}, "models": "none"}
    options: dict[str, Any] = {**small, "aggregator": "weighted_mean", **settings}
    return p2pftl.run(SCENARIO, out=out, quiet=True, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "exchange",
    [
        {"aggregator": {"use": "nnm", "attackers": 2}},
        slow({"aggregator": {"use": "krum", "attackers": 2}}),
        slow({"partners": "none", "cloud": {"use": "robust", "every": 1, "wait": 30}}),
    ],
    ids=["gossip", "krum", "cloud"],
)
def test_filter_of_a_robust_rule_identifies_attackers_and_training_succeeds(
    tmp_path: Path, exchange: dict[str, Any]
) -> None:
    run = run_attack(tmp_path / "run", **exchange)
    assert {entry["sender"] for entry in run.summary["refusals"]} == set(ATTACKERS)
    assert run.summary["status"] == "done"
    assert run.summary["mean"]["accuracy"] > 0.4
    page = (run.path / "report.html").read_text()
    assert re.search("Suspected[^<:]*: ct-01, ct-02, ct-03", page)
    filtered = sum(entry["messages"] for entry in run.summary["refusals"])
    assert run.summary["messages"]["refused"] == filtered
    assert f"none was lost and {filtered} refused" in page
    assert ": weights " in page


@pytest.mark.slow
def test_default_filter_protects_the_plain_mean_from_flipped_signs(tmp_path: Path) -> None:
    summary = run_attack(tmp_path / "run").summary
    assert {entry["sender"] for entry in summary["refusals"]} == set(ATTACKERS)
    assert summary["mean"]["accuracy"] > 0.4


@pytest.mark.slow
def test_attack_on_the_unfiltered_mean_destroys_accuracy_and_degrades_run(tmp_path: Path) -> None:
    summary = run_attack(tmp_path / "run", update_filter=False).summary
    assert summary["mean"]["accuracy"] < 0.35
    assert summary["status"] == "degraded"
    assert "of ct-01, ct-02, ct-03" in summary["reasons"][0]
    again = run_locally("--resume", tmp_path / "run", out=tmp_path / "run")
    assert again.code == 3
    assert summary["reasons"][0] in again.out


@pytest.mark.slow
@pytest.mark.parametrize(("rounds", "code"), [(2, 0), (10, 3)])
def test_chance_level_accuracy_warns_and_degrades_only_longer_runs(
    tmp_path: Path, rounds: int, code: int
) -> None:
    settings = ["attacks=[]", "training.lr=1e-9", "training.steps=1", f"rounds={rounds}"]
    settings += ["topology={use: complete, twins: 2}", "aggregator=weighted_mean"]
    settings += [
        "data.images=1200",
        "data.validation=0.6",
        "data.split=iid",
        "seed=2",
        "evaluate.every=10",
    ]
    words = [word for setting in settings for word in ("--set", setting)]
    ran = run_locally(SCENARIO, *words, out=tmp_path / "run")
    assert (ran.code, len(ran.summary["reasons"])) == (code, code > 0)
    finding = codes.LEARNT_NOTHING if code else codes.NOT_BEYOND_CHANCE
    assert finding in ran.out
    assert finding in {one["code"] for one in ran.summary["findings"]}


@pytest.mark.slow
def test_update_filter_has_no_effect_on_honest_single_class_twins(
    tmp_path: Path,
) -> None:
    skewed = {"attacks": [], "data": {"images": 480, "split": "one_class"}}
    digests = {
        run_attack(tmp_path / str(update_filter), update_filter=update_filter, **skewed).summary[
            "digest"
        ]
        for update_filter in (True, False)
    }
    assert len(digests) == 1


@pytest.mark.slow
def test_label_flip_attack_evades_update_filter_and_degrades_run(tmp_path: Path) -> None:
    summary = run_attack(
        tmp_path / "run", attacks=[{"use": "label_flip", "twins": ATTACKERS}]
    ).summary
    assert (summary["refusals"], summary["status"]) == ([], "degraded")


@pytest.mark.slow
def test_forged_round_numbers_cause_skips_only_when_attackers_exceed_tolerance(
    tmp_path: Path,
) -> None:
    attacks = [{"use": FalseRound, "twins": ATTACKERS[:2], "ahead": 3}]
    small = {"attacks": attacks, "data": {"images": 180, "split": "iid"}}
    for witnesses, is_misled in ((1, True), (2, False)):
        run = run_attack(tmp_path / str(witnesses), pace={"witnesses": witnesses}, **small)
        assert ("skipped" in str(run.summary["reasons"])) == is_misled


@pytest.mark.slow
def test_distilling_from_attacker_marks_run_as_degraded(tmp_path: Path) -> None:
    distil = {"knowledge": "distil", "aggregator": "keep_own", "rounds": 2}
    attacks = [{"use": "label_flip", "twins": ["ct-01"]}]
    (reason,) = run_attack(tmp_path / "run", attacks=attacks, **distil).summary["reasons"]
    assert "of ct-01" in reason


@pytest.mark.slow
def test_export_warns_that_model_comes_from_attacked_run(tmp_path: Path) -> None:
    attacks = [{"use": "backdoor", "twins": ["ct-01"]}, {"use": "sign_flip", "twins": ["ct-02"]}]
    run = run_attack(tmp_path / "run", attacks=attacks, rounds=3, models="all", aggregator="nnm")
    command = ["export", str(run.path), "--twin", "ct-05", "--format", "torch", "--trust"]
    printed = CliRunner().invoke(app, command).stdout
    assert re.search("note .*scripted: ct-01 .*backdoor", printed)
    assert re.search("note suspected .*: ct-02", printed)


def test_validate_command_lists_custom_code_file_once() -> None:
    # by its path: another test may have loaded the same code from elsewhere
    said = CliRunner().invoke(app, ["validate", str(SCENARIO)]).stdout
    assert said.count(f"runs code from {SCENARIO.parent}") == 1
