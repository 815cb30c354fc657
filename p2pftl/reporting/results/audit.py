"""Describe and tabulate the results of the membership inference audit (`p2pftl audit`)."""

from collections.abc import Iterable, Mapping
from typing import Any

from p2pftl.core.utils.terminal_text import replace_patient_noun

AUDIT_FILE = "audit.json"
EXPOSING_AUC = 0.9
"""AUC from which an attack exposes patients even if the claim holds. Epsilon 8 allows 0.88."""

_TARGETS = {"messages": "the statistics that travel", "models": "the final models"}
_ATTACKS = {
    "loss": "guesses that a patient was used if a final model fits the patient well",
    "likelihood_ratio": "compares that fit with shadow models trained with and without the patient",
    "record": "looks for a patient's images in the statistics that one twin sent",
    "sum": "looks for a patient's images in the sum of all twins' statistics",
    "patient_added": "subtracts the statistics before new patients came from those after",
    "patient_withdrawn": "subtracts the statistics after patients withdrew from those before",
    "knows_all_others": "knows all other patients, so that only the noise hides this one",
}
_COVERED = (
    "the claimed epsilon applies to this attack, which must not show a larger one; against an"
    " attack that is not covered, nothing is promised"
)
_ADD_PRIVACY = "add privacy: {epsilon: 3} to the scenario (docs/how-to/privacy.md)"

Audit = Mapping[str, Any]
"""The content of audit.json."""
Attack = Mapping[str, Any]


def violates_privacy_claim(audit: Audit) -> bool:
    """Return whether the audit measured more leakage than the claimed epsilon allows.

    Only attacks that the privacy claim covers are considered.
    """
    return any(
        attack["is_covered"] and attack["epsilon_bound"] > audit["claimed"]["epsilon"]
        for attack in audit["attacks"].values()
    )


def exposes_patients(audit: Audit) -> bool:
    """Return whether a membership inference attack succeeded on data that leave a site."""
    return violates_privacy_claim(audit) or _find_exposure(audit) is not None


def describe_audit_verdict(audit: Audit) -> list[str]:
    """Return sentences that state whether patients are exposed and what to do about it."""
    if not audit["claimed"]:
        sentences = _judge_without_claim(audit)
    elif violates_privacy_claim(audit):
        sentences = [
            "patients are exposed: THE CLAIM DOES NOT HOLD",
            _compare_epsilons(audit),
            "share nothing of this run, and report the fault",
        ]
    else:
        sentences = _judge_within_claim(audit)
    return [replace_patient_noun(sentence, audit["group"]) for sentence in sentences]


def _judge_without_claim(audit: Audit) -> list[str]:
    if exposure := _find_exposure(audit):
        return [
            f"patients are exposed: {_describe_leak(exposure)}",
            f"the run is not differentially private; to protect them, {_ADD_PRIVACY}",
        ]
    return [
        "these attacks exposed no patients, but a stronger one may",
        f"the run is not differentially private; for a guarantee, {_ADD_PRIVACY}",
    ]


def _judge_within_claim(audit: Audit) -> list[str]:
    if exposure := _find_exposure(audit):
        advice = (
            "the claim holds, but is too weak to protect them; lower privacy.epsilon"
            if exposure["is_covered"]
            else "the claim does not cover this attack; see docs/how-to/privacy.md"
        )
        sentences = [f"patients are exposed: {_describe_leak(exposure)}", advice]
    else:
        sentences = [
            "these attacks exposed no patients through what leaves a site, beyond what the claimed"
            " epsilon allows",
            "an audit can show a leak, but cannot prove that there is none",
        ]
    if any(attack["is_covered"] for attack in audit["attacks"].values()):
        sentences.append(_compare_epsilons(audit))
    kept = (one for one in audit["attacks"].values() if _stays_at_site(one, audit))
    if leak := _find_strongest_leak(kept):
        sentences.append(f"keep the final models at their sites: {_describe_leak(leak)}")
    return sentences


def _find_exposure(audit: Audit) -> Attack | None:
    return _find_strongest_leak(
        attack
        for attack in audit["attacks"].values()
        if not _stays_at_site(attack, audit)
        and (not attack["is_covered"] or attack["auc"] >= EXPOSING_AUC)
    )


def _stays_at_site(attack: Attack, audit: Audit) -> bool:
    """Return whether an attack targets models while the privacy claim covers only messages."""
    is_release = audit["claimed"] and audit["claimed"]["target"] == "messages"
    return bool(is_release and attack["target"] == "models")


def _find_strongest_leak(attacks: Iterable[Attack]) -> Attack | None:
    leaks = (one for one in attacks if one["epsilon_bound"] > 0 or one["beats_guessing"])
    return max(leaks, key=lambda attack: attack["auc"], default=None)


def _describe_leak(attack: Attack) -> str:
    how = "reliably" if attack["auc"] >= EXPOSING_AUC else "better than by guessing"
    return (
        f"whoever sees {_TARGETS[attack['target']]} can tell {how} whether a patient was used for"
        f" training (AUC {attack['auc']:.2f}, where 0.5 is guessing and 1 a full leak)"
    )


def _compare_epsilons(audit: Audit) -> str:
    claimed = audit["claimed"]
    return (
        f"the run claims an epsilon of at most {claimed['epsilon']:g} per {claimed['unit']}, and"
        f" the covered attacks show one of at least {audit['epsilon_bound']:.2f}"
    )


def describe_audit(audit: Audit) -> str:
    """Return a sentence that explains how the privacy audit was set up."""
    shadows = f", with {audit['shadows']} shadow models" if audit["shadows"] else ""
    return replace_patient_noun(
        f"the attacks try to tell {audit['members']} training patients from"
        f" {audit['non_members']} validation patients of the same twins (membership"
        f" inference{shadows}); the brackets hold 95 % intervals",
        audit["group"],
    )


def tabulate_attacks(audit: Audit) -> list[list[str]]:
    """Return a header row and one row of results per attack.

    The epsilon columns are omitted if the run makes no privacy claim. With few patients, the lower
    bound on epsilon is small even for a full leak, so the run would appear to be private.
    """
    rows = [["attack", "trials", "AUC", "TPR at 1 % FPR", "by guessing", "epsilon >=", "claim"]]
    rows += [
        [
            name.replace("_", " "),
            f"{attack['members'] + attack['non_members']:,}",
            "{:.3f} ({:.3f} to {:.3f})".format(attack["auc"], *attack["auc_interval"]),
            "{:.1%} ({:.1%} to {:.1%})".format(attack["tpr"], *attack["tpr_interval"]),
            f"{attack['chance_tpr']:.1%}",
            f"{attack['epsilon_bound']:.2f}",
            "covered" if attack["is_covered"] else "not covered",
        ]
        for name, attack in audit["attacks"].items()
    ]
    return rows if audit["claimed"] else [row[:-2] for row in rows]


def explain_audit_table(audit: Audit) -> dict[str, str]:
    """Return explanations of the attacks and technical terms in the audit table."""
    lines = {name.replace("_", " "): _ATTACKS[name] for name in audit["attacks"]}
    lines["by guessing"] = "the TPR that guessing reaches; it is above 1 % if trials are few"
    if audit["claimed"]:
        lines["epsilon >="] = "the least epsilon that explains the result; few trials keep it low"
        lines["covered"] = _COVERED
    return {term: replace_patient_noun(line, audit["group"]) for term, line in lines.items()}
