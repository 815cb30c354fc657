"""Summarise the differential privacy guarantee of a run, its spent budget and its audit."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

from p2pftl.core import codes
from p2pftl.core.events.facts import PrivacyFacts, PrivacySettings, TwinPrivacyFacts
from p2pftl.core.utils.terminal_text import rename_patients
from p2pftl.reporting.results.formatting import format_count
from p2pftl.reporting.results.plan_facts import PlanFacts
from p2pftl.reporting.results.run_state import RunState

AUDIT_FILE = "audit.json"
ATTACK_HEADINGS = ("attack", "AUC", "TPR at 1 % FPR", "epsilon >=")
RANDOMNESS = {
    "seed": "noise from the seed: a simulation, whoever knows the seed can take it out",
    "system": "noise from the operating system: the run cannot be repeated",
}
NOT_COVERED = (
    "the numbers of images, patients and labels; reported losses, metrics and pictures; other runs"
    " on the same patients"
)


class TwinPrivacySpent(TwinPrivacyFacts):
    """What a twin has spent, and whether it stopped training for lack of budget."""

    exhausted: bool


class PrivacySummary(PrivacySettings):
    """The entry `privacy` of summary.json; `epsilon` is the most that a twin has spent."""

    twins: Mapping[str, TwinPrivacySpent]
    epsilon: float


def summarize_privacy(state: RunState) -> PrivacySummary | None:
    """Return the entry `privacy` of summary.json; None without DP-SGD."""
    facts = state.facts.dp_sgd
    if facts is None:
        return None
    twins: dict[str, TwinPrivacySpent] = {}
    for name, planned in facts["twins"].items():
        spent = state.privacy_spent.get(name)
        twins[name] = {
            **planned,
            "steps": spent.steps if spent else 0,
            "epsilon": spent.epsilon if spent else 0.0,
            "exhausted": bool(spent and spent.exhausted),
        }
    return {**facts, "twins": twins, "epsilon": max(twin["epsilon"] for twin in twins.values())}


def describe_guarantee(state: RunState) -> dict[str, object]:
    """Return the entry `privacy` of a model's card; empty without DP-SGD.

    A model has learnt from the patients of other twins too, so the largest epsilon counts. It is at
    least the planned one, because a model that is saved during a run may be ahead of the events.
    """
    spent = summarize_privacy(state)
    if spent is None or state.facts.dp_sgd is None:
        return {}
    planned = state.facts.dp_sgd["twins"]
    guarantee = {
        "epsilon": max(spent["epsilon"], *(twin["epsilon"] for twin in planned.values())),
        "delta": spent["delta"],
        "unit": spent["unit"],
        "clip": spent["clip"],
        "randomness": spent["randomness"],
        "noise": {name: twin["noise"] for name, twin in planned.items()},
    }
    return {"privacy": guarantee}


def describe_planned_privacy(facts: PrivacyFacts) -> str:
    """Describe the fact `dp_sgd` of a plan, in a few lines."""
    twins, unit = facts["twins"].values(), facts["unit"]
    per_step = _format_range(twin["units"] * twin["sampling_rate"] for twin in twins)
    budget = f"; no twin spends more than {facts['budget']:g}" if facts["budget"] else ""
    return "\n".join((
        f"DP-SGD, epsilon {_format_range(twin['epsilon'] for twin in twins)} per {unit}, delta"
        f" {facts['delta']:g}{budget}",
        f"noise {_format_range(twin['noise'] for twin in twins)} x clip {facts['clip']:g},"
        f" {per_step} {unit}s a step; norm statistics stay fixed, no best model is chosen",
        RANDOMNESS[facts["randomness"]],
        f"not covered: {NOT_COVERED}",
    ))  # fmt: skip


def list_noise_warnings(facts: PlanFacts) -> list[str]:
    """Return a warning if, by the facts of a plan, the noise of DP-SGD outweighs the patients.

    The mean of clipped gradients is at most `clip` long, and only if all patients agree. It is
    compared with the length of the noise in the shared parameters, in the best weighted mean of all
    steps of all twins.
    """
    if facts.dp_sgd is None or facts.live:  # a site knows only its own patients
        return []
    twins, unit = facts.dp_sgd["twins"].values(), facts.dp_sgd["unit"]
    precision = sum(t["steps"] * (t["units"] * t["sampling_rate"] / t["noise"]) ** 2 for t in twins)
    ratio = math.sqrt(facts.model["shared"] / precision)
    if ratio <= 1:
        return []
    units = format_count(sum(twin["units"] for twin in twins), unit)
    return [
        f"{codes.DP_NOISE_TOO_LARGE} the noise is {ratio:.2f} times as large as all that {units}"
        " can add to the model, so"
        " it may learn little or nothing; use more patients or fewer trained parameters, or raise"
        " privacy.epsilon (docs/how-to/privacy.md)"
    ]


def describe_spent_privacy(privacy: PrivacySummary) -> str:
    """Describe the entry `privacy` of a summary, in one line."""
    twins = privacy["twins"].values()
    exhausted = sum(twin["exhausted"] for twin in twins)
    stopped = f"; {format_count(exhausted, 'twin')} ran out of budget and stopped training"
    return (
        f"epsilon {privacy['epsilon']:g} per {privacy['unit']}, delta {privacy['delta']:g}, noise"
        f" {_format_range(twin['noise'] for twin in twins)} x clip {privacy['clip']:g}"
        f" ({RANDOMNESS[privacy['randomness']]}){stopped if exhausted else ''}"
    )


def describe_promise(privacy: PrivacySummary, at_site: bool = False) -> str:
    """Say what the entry `privacy` of a summary promises, and of what."""
    simulated = f" ({RANDOMNESS['seed']})" if privacy["randomness"] == "seed" else ""
    unit = privacy["unit"] + " of this site" * at_site
    return (
        f"the models are differentially private for each {unit}, with epsilon"
        f" {privacy['epsilon']:g}{simulated}. This report is not: its scores and pictures have no"
        " noise"
    )


def _format_range(values: Iterable[float]) -> str:
    ordered = sorted(values)
    low, high = f"{ordered[0]:.4g}", f"{ordered[-1]:.4g}"
    return low if low == high else f"{low} to {high}"


def list_attack_rows(audit: Mapping[str, Any]) -> list[list[str]]:
    """Return the cells of the table of an audit, under `ATTACK_HEADINGS`."""
    rows = [
        [
            attack.replace("_", " "),
            "{:.3f} ({:.3f} to {:.3f})".format(figures["auc"], *figures["auc_interval"]),
            "{:.1%} ({:.1%} to {:.1%})".format(figures["tpr"], *figures["tpr_interval"]),
            f"{figures['epsilon_bound']:.2f}",
        ]
        for attack, figures in audit["attacks"].items()
    ]
    return [*rows, ["guessing", "0.500", f"{audit['chance_tpr']:.1%}", "0.00"]]


def describe_audit(audit: Mapping[str, Any]) -> str:
    """Say who was attacked."""
    text = (
        f"membership inference on the final models: {audit['members']} training patients against"
        f" {audit['non_members']} validation patients of the same twins, {audit['shadows']} shadow"
        " models, 95 % intervals"
    )
    return rename_patients(text, audit["group"])


def breaks_claim(audit: Mapping[str, Any]) -> bool:
    """Return whether an audit found a larger epsilon for a patient than the run claims."""
    claimed = audit["claimed"]
    return bool(
        claimed
        and claimed["unit"] == audit["group"]
        and audit["epsilon_bound"] > claimed["epsilon"]
    )


def judge_audit(audit: Mapping[str, Any]) -> str:
    """Put the epsilon that an audit found beside the claimed one."""
    claimed, bound = audit["claimed"], audit["epsilon_bound"]
    claim = f"{claimed['epsilon']:g} per {claimed['unit']}" if claimed else "none (no `privacy`)"
    return f"epsilon found: at least {bound:.2f}; claimed: {claim}; {state_verdict(audit)}"


def state_verdict(audit: Mapping[str, Any]) -> str:
    """Say without figures what an audit found."""
    if breaks_claim(audit):
        return "THE CLAIM DOES NOT HOLD"
    attacks = audit["attacks"].values()
    if audit["epsilon_bound"] > 0 or any(attack["beats_guessing"] for attack in attacks):
        return "the models tell something of who was trained on"
    return "these attacks found no leak, which does not prove that there is none"
