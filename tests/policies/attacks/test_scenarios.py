"""Test attacks and robust rules in scenarios, plans, summaries and reports."""

import re
import shutil
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
from typer.testing import CliRunner

from p2pftl.core.errors import P2pftlError
from p2pftl.reporting.report.figures import list_figures
from p2pftl.reporting.results.history import build_history
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.robustness import describe_robustness
from tests.support.cli.app import app
from tests.support.policies import protocol_attacks
from tests.support.runs import ROOT, CliResult, finished, run_locally

SCENARIO = ROOT / "scenarios" / "attack.yaml"
SMALL = [
    "topology={use: complete, twins: 4}",
    "data.images=320",
    "rounds=5",
    "aggregator.attackers=1",
]
BACKDOOR = "attacks=[{use: backdoor, twins: [ct-01], boost: 4}]"


def set_keys(*settings: str) -> list[str]:
    return [word for setting in settings for word in ("--set", setting)]


def run(out: Path, *settings: str) -> CliResult:
    return run_locally(SCENARIO, *set_keys(*settings), out=out)


def describe(*settings: str) -> Any:
    scenario = load_scenario(SCENARIO, settings)
    return describe_robustness(scenario, scenario.topology.build(1)).get("robustness")


@pytest.mark.parametrize(
    ("settings", "code", "pattern"),
    [
        (["attacks=[{use: sign_flipp, twins: [ct-01]}]"], "E126", r"attacks.0.use.*sign_flip\b"),
        (["attacks=[{use: noise, twins: [ct-10]}]"], "E120", "attacks.0.twins.0:.*ct-10"),
        (["attacks=[{use: noise, twins: [ct-01, ct-01]}]"], "E120", "attacks.0.twins.1:.*ct-01"),
        (["attacks=[{use: noise, twins: [ct-01], at: 5, until: 4}]"], "E121", "attacks.0:"),
        (
            ["attacks=[{use: backdoor, twins: [ct-01], target: 4}]"],
            "E161",
            r"attacks:.*3 \(vessel\)",
        ),
        (["topology.twins=3", "aggregator.attackers=1"], "E162", "attacks:"),
        (
            [BACKDOOR.replace("}]", "}, {use: backdoor, twins: [ct-02], target: 1}]")],
            "E163",
            "attacks:",
        ),
        (
            ["topology.twins=8", "aggregator={use: krum, attackers: 2}"],
            "E130",
            "aggregator: krum.* 1 .* 5 .* 2",
        ),
        (["partners={use: random, k: 1}", "aggregator.attackers=3"], "E130", "aggregator:"),
        (["cloud={use: robust, rule: {use: krum, attackers: 4}}"], "E130", "cloud:.* 3 .* 9 .* 4"),
        (["cloud={use: robust, rule: push_sum}"], "E128", "cloud:.*geometric_median"),
        (["knowledge=regmean"], "E128", "knowledge:.*robust"),
        (
            [
                "knowledge=lda",
                "transfer=head",
                "partners=none",
                "aggregator=weighted_mean",
                "cloud=robust",
            ],
            "E128",
            "knowl.*robust",
        ),
    ],
)
def test_invalid_attack_or_robust_aggregation_config_is_rejected(
    settings: list[str], code: str, pattern: str
) -> None:
    with pytest.raises(P2pftlError) as caught:
        build_federation(load_scenario(SCENARIO, settings))
    assert caught.value.code == code
    assert re.match(pattern, f"{caught.value.problem}; {caught.value.fix}")


@pytest.mark.parametrize(
    ("settings", "pattern"),
    [
        (["aggregator.attackers=1"], "E164 nnm.* 1 .* 6 .* 2.*ct-04"),
        (["aggregator=weighted_mean"], "E164 weighted_mean.* 6 .* 2 of"),
        (["cloud=fedavg"], "E164.*cloud.*fedavg"),
        (["cloud={use: robust, rule: trimmed_mean}"], "E164.*trimmed_mean.* 1 .* 9 .* 3"),
        (
            ["aggregator.attackers=3", "partners={use: random, k: 5}"],
            "E164 nnm.* 6 updates.*ct-01, ct-03",
        ),
        (
            [
                "topology={use: ring, twins: 6}",
                "aggregator.attackers=1",
                "attacks=[{use: noise, twins: [ct-01, ct-04]}]",
            ],
            r"E210.*ct-02 and ct-03 \| ct-05 and ct-06",
        ),
    ],
)
def test_plan_warns_when_attackers_exceed_aggregator_tolerance(
    settings: list[str], pattern: str
) -> None:
    (found,) = describe(*settings)["warnings"]
    assert re.match(pattern, found)


def test_plan_does_not_warn_when_aggregator_tolerates_attackers() -> None:
    found = describe()
    assert not found.pop("warnings")
    (tolerated,) = found["tolerates"]
    assert re.match("nnm.* 2 .* 6 ", tolerated)
    assert not describe("aggregator=median", "cloud=robust")["warnings"]
    in_turn = "attacks=[{use: ipm, twins: [ct-01], until: 5}, {use: ipm, twins: [ct-02], at: 5}]"
    assert not describe("aggregator.attackers=1", in_turn)["warnings"]
    assert describe("aggregator=weighted_mean", "attacks=[]") is None


ALIKE = {"a": (10, 12), "b": (30, 25), "c": (5, 5)}
SKEWED = {"a": (2, 44), "b": (41, 0), "c": (123, 100)}
ONE_HOLDER = {"a": (10, 1), "b": (30, 0), "c": (100, 19)}


@pytest.mark.parametrize(
    ("counts", "setting", "pattern"),
    [
        (ALIKE, "training.steps=null", ""),
        (SKEWED, "rounds=1", ""),
        (SKEWED, "training.steps=null", "E164.*skewed.*gossip_robust"),
        (SKEWED, "training.loss=cross_entropy", "E164.*skewed.*gossip_robust"),
        (SKEWED, "aggregator=krum", "E164.*skewed.*krum"),
        (ONE_HOLDER, "rounds=1", "E164 c holds 95% of class y"),
        (ONE_HOLDER, "aggregator.attackers=0", ""),
        (ONE_HOLDER, "aggregator=weighted_mean", ""),
    ],
)
def test_plan_warns_of_label_skew_under_robust_aggregation(
    counts: Any, setting: str, pattern: str
) -> None:
    scenario = load_scenario(SCENARIO, ["attacks=[]", setting])
    labels = {name: dict(zip("xy", row, strict=True)) for name, row in counts.items()}
    facts = describe_robustness(scenario, scenario.topology.build(1), labels)
    warnings = facts.get("robustness", {}).get("warnings", [])
    assert [bool(re.match(pattern, text)) for text in warnings] == [True] * bool(pattern)


def test_validate_and_plan_commands_print_security_warnings() -> None:
    def say(command: str, *settings: str) -> str:
        printed = CliRunner().invoke(app, [command, str(SCENARIO), *set_keys(*settings)]).stdout
        return " ".join(printed.replace("│", "").split())

    assert "warning E164 nnm" in say("validate", "aggregator.attackers=1")
    plan = say("plan", *SMALL, "attacks.0.at=900", "update_filter=false", "security.encrypt=off")
    assert "not encrypted; update filter off" in plan
    assert "E119 attack at 900 s" in plan
    assert "holds 100% of class" in say("plan", *SMALL, "data.split=one_class")


@pytest.mark.slow
def test_run_report_lists_attackers_and_averages_only_honest_twins(tmp_path: Path) -> None:
    ran = run(tmp_path / "run", *SMALL, "aggregator=weighted_mean", BACKDOOR, "local_baseline=true")
    summary = ran.summary
    assert (ran.code, summary["attackers"]) == (3, {"ct-01": ["backdoor"]})  # the mean merged it
    honest = [summary["twins"][name]["test"] for name in ("ct-02", "ct-03", "ct-04")]
    for key in ("accuracy", "backdoor_accuracy"):
        assert summary["mean"][key] == fmean(scores[key] for scores in honest)
    assert summary["mean"]["backdoor_accuracy"] > 0.9 > summary["local_baseline"]["mean"][key]
    assert len(summary["evaluation"]["benefit"]["sites"]) == 3
    assert "ct-01" not in build_history((0.0, event) for event in ran.events()).scores["test"]
    for text in (ran.out, ran.page):
        assert re.search("ct-01 attacks.*backdoor", text)
        assert "honest twins" in text
        assert "backdoor success rate" in text
        assert re.search("weighted_mean [a-z ]+ attackers", text)
    assert "No twin suspected ct-01." in ran.page
    assert (
        "scripted attacker"
        in list_figures(ran.folder)["topology"].save(tmp_path / "x.svg").read_text()
    )
    assert not re.search("[▲▼]", ran.page.partition("ct-01 (attacker)")[2].partition("</tr>")[0])
    assert load_scenario(ran.folder / "scenario.yaml").attacks[0].attack.boost == 4


@pytest.mark.slow
def test_robust_aggregation_drops_custom_attack_and_skips_with_too_few_updates(
    tmp_path: Path,
) -> None:
    for file in (*SCENARIO.parent.glob("attack*"), ROOT / "examples" / "own_attack.py"):
        shutil.copy(file, tmp_path)
    shutil.copy(protocol_attacks.__file__, tmp_path)
    attacks = (
        'attacks=[{use: "own_attack:Scale", twins: [ct-01]},'
        ' {use: "protocol_attacks:Silence", twins: [ct-01, ct-02], at: 3}]'
    )
    ran = run_locally(tmp_path / SCENARIO.name, *set_keys(*SMALL, attacks), out=tmp_path / "run")
    merges = [e.weights for e in ran.events() if e.twin == "ct-03" and hasattr(e, "weights")]
    assert merges[0] == pytest.approx({"ct-01": 0, "ct-02": 1 / 3, "ct-04": 1 / 3})
    assert merges[-1] == {"ct-04": 0.0}
    for text in (ran.out, ran.page):
        assert "4 merges of 2 twins" in text


@pytest.mark.slow
def test_compare_command_excludes_attacker_from_scores_of_all_variants(tmp_path: Path) -> None:
    settings = set_keys(*SMALL, BACKDOOR, "variants={peaceful: {attacks: []}, attacked: {}}")
    words = ["compare", str(SCENARIO), *settings, "--seeds", "1", "--out", str(tmp_path / "out")]
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0, result.output
    assert "except ct-01" in " ".join(result.output.split())


@pytest.mark.slow
def test_robust_aggregation_withstands_attack_that_breaks_plain_averaging(tmp_path: Path) -> None:
    assert run(tmp_path / "nnm", "update_filter=false").summary["mean"]["accuracy"] > 0.8
    plain = run(tmp_path / "mean", "update_filter=false", "aggregator=weighted_mean")
    assert plain.summary["mean"]["accuracy"] < 0.4


@pytest.mark.ray
@pytest.mark.slow
def test_attacked_run_is_identical_on_ray_and_local_executor(
    tmp_path: Path, tmp_path_factory: Any
) -> None:
    attacks = BACKDOOR.replace("}]", "}, {use: alie, twins: [ct-01]}]")
    settings = set_keys(*SMALL, attacks, "cloud={use: robust, every: 2}")
    temporary = tmp_path_factory.mktemp("r")
    on_ray = finished(SCENARIO, *settings, out=tmp_path / "ray", temporary=temporary)
    assert on_ray.summary["executor"] == "ray"
    assert on_ray.digest == run_locally(SCENARIO, *settings, out=tmp_path / "local").digest
