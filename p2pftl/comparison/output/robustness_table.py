"""Report attacks, defences and privacy budgets of each variant in a comparison."""

from __future__ import annotations

from collections.abc import Sequence

from p2pftl.attacks.script import describe_attacks
from p2pftl.comparison.analysis.run_results import RunResult
from p2pftl.comparison.analysis.table import ComparisonResults
from p2pftl.registry import get_policy_name
from p2pftl.report.glossary import render_terms
from p2pftl.report.html import escape_text, make_html_table, make_tag
from p2pftl.scenario.schema import Scenario


def render_robustness_table(results: ComparisonResults) -> str:
    """Render a row for each variant; "" without attacks, suspects and privacy measures."""
    variants = [variant for variant in results.variants if results.runs_by_variant[variant.name]]
    has_attackers = any(each.scenario.attacks for each in variants) or any(
        run.suspects for run in results.runs
    )
    has_privacy = any(
        each.scenario.privacy or each.scenario.secure_aggregation for each in variants
    )
    if not (has_attackers or has_privacy):
        return ""
    rows = []
    for variant in variants:
        runs = list(results.runs_by_variant[variant.name].values())
        cells = {
            "variant": variant.name,
            **(_describe_attackers(variant.scenario, runs) if has_attackers else {}),
            **({"privacy": _describe_privacy(variant.scenario, runs)} if has_privacy else {}),
            ">runs degraded": f"{sum(run.status == 'degraded' for run in runs)} of {len(runs)}",
        }
        rows.append([escape_text(cell) for cell in cells.values()])
    hint = "Counts are over all seeds."
    if any(each.scenario.privacy for each in variants):
        hint += " Epsilon is the most that one run spent; runs on the same patients add up."
    return make_tag(
        "section",
        make_tag("h2", "Attackers and privacy"),
        make_tag("p", hint, class_="hint"),
        make_html_table(list(cells), rows, "prose"),
        render_terms(*["update filter"] * has_attackers, *["epsilon"] * has_privacy),
    )


def _describe_attackers(scenario: Scenario, runs: Sequence[RunResult]) -> dict[str, str]:
    """Return the cells on attack, defence and suspects, by heading."""
    facts = describe_attacks(scenario)
    attackers = set(facts.get("attacks", ()))
    named = sum(len(run.suspects & attackers) for run in runs)
    defence = ["update filter"] if scenario.filters_updates else []
    defence.append(get_policy_name(scenario.aggregator))
    if scenario.cloud:
        defence.append(f"cloud {get_policy_name(scenario.cloud.coordinator)}")
    return {
        "attack": "; ".join(facts.get("attack_script", ["none"])),
        "merging": ", ".join(defence),
        ">attackers suspected": f"{named} of {len(attackers) * len(runs)}",
        ">others suspected": str(sum(len(run.suspects - attackers) for run in runs)),
    }


def _describe_privacy(scenario: Scenario, runs: Sequence[RunResult]) -> str:
    words = (
        [f"secure aggregation, sums of at least {scenario.secure_aggregation.k}"]
        if scenario.secure_aggregation
        else []
    )
    if scenario.privacy:
        words.append(f"epsilon {max(run.epsilon for run in runs):g} per {scenario.privacy.unit}")
    return "; ".join(words) or "none"
