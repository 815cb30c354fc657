"""Test that attackers are reported, and that a run they may have affected is degraded."""

from __future__ import annotations

import io
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console
from typer.testing import CliRunner

import p2pftl
from p2pftl.cli.main import app
from p2pftl.core import events
from p2pftl.experiments.runner.attack_impact import AttackImpactCheck
from p2pftl.policies.aggregators import WeightedMean
from p2pftl.policies.attacks.interfaces import ScriptedAttack
from p2pftl.policies.attacks.model_poisoning import SignFlip
from p2pftl.policies.robust import CoordinateMedian, TrimmedMean
from p2pftl.reporting.report.terminal.live import LiveDisplay
from p2pftl.reporting.results.run_state import RunState
from p2pftl.twin.security.update_filter import OPPOSED, OUTLYING
from tests.policies.attacks.protocol_attacks import FalseRound
from tests.runs import here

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
        state.feed(event)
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


def test_an_unscripted_suspect_puts_the_result_in_doubt() -> None:
    history = [filtered(0), filtered(1, by="b"), filtered(2)]
    (reason,) = check(history)
    assert re.fullmatch("x .*a, b .*3 .*huge", reason)
    assert "because: false (E420)" in check([refused("E420")])[0]
    assert check([*history, refused("E420")], SCRIPT) == []


def test_two_odd_rounds_and_bad_links_make_no_suspect() -> None:
    assert check([filtered(round, by) for round in (0, 1) for by in "abcd"]) == []
    assert check([refused(code) for code in ("E401", "E406", "E407", "E409")] * 5) == []


@pytest.mark.parametrize(("reason", "is_suspected"), [(OUTLYING, False), (OPPOSED, True)])
def test_models_that_are_merely_unlike_the_others_make_no_suspect(
    reason: str, is_suspected: bool
) -> None:
    history = [
        events.UpdateRefused(t=round, twin="a", sender="x", round=round, reason=reason)
        for round in range(9)
    ]
    assert bool(check(history)) == is_suspected


@pytest.mark.slow
def test_honest_heads_of_twins_with_mostly_one_class_make_no_suspect(tmp_path: Path) -> None:
    skewed = Path(__file__).with_name("label_skew") / "scenario.yaml"
    summary = p2pftl.run(skewed, out=tmp_path / "run", quiet=True).summary
    assert summary["refusals"]
    assert summary["status"] == "done"


def test_scripted_lies_count_if_they_were_merged_beyond_what_the_rule_stands() -> None:
    attacks = [*sent_by_attackers(12.0), merged(x=0.1, y=0.1)]
    assert re.match("a merged 2 .* x, y,", check(attacks, SCRIPT)[0])
    assert check(attacks, SCRIPT, TrimmedMean(attackers=1))
    assert check(attacks, SCRIPT, TrimmedMean(attackers=2)) == []
    assert check([*sent_by_attackers(12.0), merged(x=0.0, y=0.0)], SCRIPT) == []
    assert check([*sent_by_attackers(9.0), merged(x=0.1, y=0.1)], SCRIPT) == []  # before the attack


def test_a_attacker_that_was_screened_uses_up_what_the_rule_stands() -> None:
    history = [*sent_by_attackers(12.0), filtered(4), merged(y=0.1)]
    assert check(history, SCRIPT, TrimmedMean(attackers=1))
    assert check(history, SCRIPT, TrimmedMean(attackers=2)) == []


def test_lies_in_the_cloud_count_too() -> None:
    merge = events.CloudMerged(t=20.0, twin="cloud", round=4, twins=(*HONEST, "x"), samples=5)
    history = [*sent_by_attackers(12.0, "cloud"), merge]
    assert re.match("cloud merged 1 .* x,", check(history, SCRIPT, None)[0])
    assert check(history, SCRIPT, CoordinateMedian()) == []


def test_the_live_view_marks_a_suspect_and_says_each_reason_once() -> None:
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
def test_a_narrow_live_view_still_says_why(width: int) -> None:
    console = Console(file=io.StringIO(), width=width, height=24, record=True)
    display = LiveDisplay(console)
    display(events.TrainingStarted(t=0.0, twin="x", round=0, until=1.0))
    for round in range(3):
        display(filtered(round, by=f"a-hospital-{round}"))
    console.print(display.draw(width, 24))
    assert "because: huge" in " ".join(console.export_text().split())


def test_late_messages_are_told_apart_from_lies() -> None:
    state = RunState()
    state.feed(refused("E409"))
    assert state.describe_refused_messages() == "1 refused as late"
    state.feed(filtered(0))
    state.feed(refused("E420"))
    assert state.describe_refused_messages() == "3 refused"


def run_attack(out: Path, **settings: Any) -> p2pftl.Run:
    small = {"rounds": 5, "data": {"images": 480}, "evaluate": {"every": 5}, "models": "none"}
    options: dict[str, Any] = {**small, "aggregator": "weighted_mean", **settings}
    return p2pftl.run(SCENARIO, out=out, quiet=True, **options)


@pytest.mark.parametrize(
    "exchange",
    [
        {},
        {"aggregator": {"use": "krum", "attackers": 2}},
        {"partners": "none", "cloud": {"use": "fedavg", "every": 1, "wait": 30}},
    ],
    ids=["gossip", "krum", "cloud"],
)
@pytest.mark.slow_after_first
def test_the_default_names_the_attackers_and_the_others_learn(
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


def test_without_the_update_filter_all_are_ruined_and_the_run_says_so(tmp_path: Path) -> None:
    summary = run_attack(tmp_path / "run", update_filter=False).summary
    assert summary["mean"]["accuracy"] < 0.35
    assert summary["status"] == "degraded"
    assert "of ct-01, ct-02, ct-03" in summary["reasons"][0]
    again = here("--resume", tmp_path / "run", out=tmp_path / "run")
    assert again.code == 3
    assert summary["reasons"][0] in again.out


@pytest.mark.slow
@pytest.mark.parametrize(("rounds", "code"), [(2, 0), (10, 3)])
def test_a_run_that_stays_at_chance_says_so(tmp_path: Path, rounds: int, code: int) -> None:
    settings = ["attacks=[]", "training.lr=1e-9", "training.steps=1", f"rounds={rounds}"]
    settings += ["topology={use: complete, twins: 2}", "aggregator=weighted_mean"]
    settings += ["data.images=400", "data.validation=0.4", "evaluate.every=10"]
    words = [word for setting in settings for word in ("--set", setting)]
    ran = here(SCENARIO, *words, out=tmp_path / "run")
    assert (ran.code, len(ran.summary["reasons"])) == (code, code > 0)
    assert "no better than chance" in ran.out
    assert "no better than chance" in ran.page


@pytest.mark.slow
def test_the_update_filter_changes_nothing_for_honest_twins_with_one_class_each(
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


def test_small_attacks_pass_the_update_filter_and_put_the_result_in_doubt(tmp_path: Path) -> None:
    summary = run_attack(
        tmp_path / "run", attacks=[{"use": "label_flip", "twins": ATTACKERS}]
    ).summary
    assert (summary["refusals"], summary["status"]) == ([], "degraded")


@pytest.mark.slow
def test_false_rounds_of_more_twins_than_witnesses_put_the_result_in_doubt(tmp_path: Path) -> None:
    attacks = [{"use": "FalseRound", "twins": ATTACKERS[:2], "ahead": 3}]
    small = {"attacks": attacks, "data": {"images": 180, "split": "iid"}}
    small["classes"] = {"FalseRound": FalseRound}
    for witnesses, is_misled in ((1, True), (2, False)):
        run = run_attack(tmp_path / str(witnesses), pace={"witnesses": witnesses}, **small)
        assert ("skipped" in str(run.summary["reasons"])) == is_misled


def test_lies_that_a_twin_distils_from_put_the_result_in_doubt(tmp_path: Path) -> None:
    distil = {"knowledge": "distil", "aggregator": "keep_own", "rounds": 2}
    attacks = [{"use": "label_flip", "twins": ["ct-01"]}]
    (reason,) = run_attack(tmp_path / "run", attacks=attacks, **distil).summary["reasons"]
    assert "of ct-01" in reason


def test_inverted_models_do_not_pass_a_cloud_with_clusters(tmp_path: Path) -> None:
    settings = {"cloud": "clustered", "transfer": "fedper", "rounds": 2}
    attacks = [{"use": "sign_flip", "twins": ["ct-01"]}]
    summary = run_attack(tmp_path / "run", attacks=attacks, **settings).summary
    (refusal,) = summary["refusals"]
    assert (refusal["sender"], refusal["messages"], summary["status"]) == ("ct-01", 14, "done")


def test_a_model_says_that_its_run_was_attacked(tmp_path: Path) -> None:
    attacks = [{"use": "backdoor", "twins": ["ct-01"]}, {"use": "sign_flip", "twins": ["ct-02"]}]
    run = run_attack(tmp_path / "run", attacks=attacks, rounds=3, models="all")
    command = ["export", str(run.path), "--twin", "ct-05", "--format", "torchscript"]
    printed = CliRunner().invoke(app, command).stdout
    assert re.search("note .*scripted: ct-01 .*backdoor", printed)
    assert re.search("note suspected .*: ct-02", printed)


def test_a_file_with_data_and_network_is_named_once() -> None:
    # by its path: another test may have loaded the same code from elsewhere
    said = CliRunner().invoke(app, ["validate", str(SCENARIO)]).stdout
    assert said.count(f"runs code from {SCENARIO.parent}") == 1
