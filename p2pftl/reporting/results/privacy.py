"""Summarise the differential privacy guarantee of a run, and its spent budget."""

import math
from collections.abc import Iterable, Mapping

from p2pftl.core import codes
from p2pftl.core.events.facts import PrivacyInfo, PrivacySettings, TwinPrivacyInfo
from p2pftl.core.score_histogram import MAX_USEFUL_MARGIN, count_needed_test_patients
from p2pftl.learning.privacy.accounting import MIN_NOISE
from p2pftl.reporting.results.formatting import format_count
from p2pftl.reporting.results.plan_facts import PlanInfo
from p2pftl.reporting.results.run_state import RunState

RANDOMNESS = {
    "seed": "noise from the seed: a simulation, whoever knows the seed can take it out",
    "system": "noise from the operating system: the run cannot be repeated",
}
NOT_COVERED = (
    "the numbers of images, patients and labels; reported losses, metrics and pictures; other runs"
    " on the same patients"
)
STAYS_AT_SITE = (
    "each twin also fits its model to its own patients, without noise; its model, scores and"
    " report must stay at its site"
)
SHARED_NOISE = (
    "the sites share the noise, so the guarantee holds only while at most a third of them collude"
    " (one site, if there are fewer than six)"
)
MAX_PROTECTIVE_EPSILON = 8.0
"""The default budget of a live site; an attack on one such release reaches an AUC of 0.88."""
MIN_PATIENTS_PER_NOISE = 100
"""Training patients needed per unit of noise in the sum. With fewer, no study has shown a gain."""


class TwinPrivacySpent(TwinPrivacyInfo):
    """A twin's spent privacy budget, and whether exhausting it stopped the training."""

    exhausted: bool


class PrivacySummary(PrivacySettings):
    """Privacy settings and spending of a run. `epsilon` is the maximum over the twins."""

    twins: Mapping[str, TwinPrivacySpent]
    epsilon: float


def summarize_privacy(state: RunState) -> PrivacySummary | None:
    """Summarise the spent privacy budgets, or return None without differential privacy."""
    facts = state.facts.privacy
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
    """Return the DP-SGD guarantee for a model card, or an empty dict without DP-SGD.

    A model also learns from the patients of other twins, so the largest epsilon applies. The
    planned epsilon is a lower limit, because a model saved during a run may be ahead of the events.
    """
    spent = summarize_privacy(state)
    if spent is None or state.facts.privacy is None or "release" in spent:
        return {}
    planned = state.facts.privacy["twins"]
    guarantee = {
        "epsilon": max(spent["epsilon"], *(twin["epsilon"] for twin in planned.values())),
        "delta": spent["delta"],
        "unit": spent["unit"],
        "clip": spent["clip"],
        "randomness": spent["randomness"],
        "noise": {name: twin["noise"] for name, twin in planned.items()},
    }
    return {"privacy": guarantee}


def describe_planned_privacy(facts: PrivacyInfo) -> str:
    """Describe the planned differential privacy settings in a few lines."""
    twins = facts["twins"].values()
    unit = facts["unit"]
    if "release" in facts:
        return _describe_planned_release(facts)
    per_step = _format_range(round(twin["units"] * twin["sampling_rate"], 1) for twin in twins)
    budget = f"; no twin spends more than {facts['budget']:g}" if facts["budget"] else ""
    return "\n".join((
        f"DP-SGD, epsilon {_format_range(twin['epsilon'] for twin in twins)} per {unit}, delta"
        f" {facts['delta']:g}{budget}",
        f"noise {_format_range(twin['noise'] for twin in twins)} x clip {facts['clip']:g}; a step"
        f" draws {per_step} {unit}s on average; norm statistics stay fixed, no best model is"
        " chosen",
        RANDOMNESS[facts["randomness"]],
        f"not covered: {NOT_COVERED}",
    ))  # fmt: skip


def _describe_planned_release(facts: PrivacyInfo) -> str:
    release = facts["release"]
    twin = next(iter(facts["twins"].values()), None)
    images = "public images" if release["has_public_images"] else "synthetic CT"
    epsilon = twin["epsilon"] if twin else facts["budget"]
    released = "statistics or test score" if "test_patients" in release else "statistics"
    return "\n".join((
        f"one release of each {facts['unit']}'s {released}: epsilon {epsilon:g}, delta"
        f" {facts['delta']:g}",
        f"{release['axes']} axes from {images}; noise {release['total_noise']:.3g} in the sum",
        describe_collusion_assumption(facts),
        RANDOMNESS[facts["randomness"]],
        STAYS_AT_SITE,
    ))  # fmt: skip


def describe_collusion_assumption(facts: PrivacySettings) -> str:
    """Describe how much collusion the privacy guarantee for released statistics tolerates."""
    if facts["release"]["is_shared"]:
        return SHARED_NOISE
    return "each twin adds the whole noise, so the guarantee holds whoever colludes"


def count_needed_patients(facts: PrivacyInfo) -> int:
    """Estimate the total number of training patients needed for private statistics to help."""
    return round(MIN_PATIENTS_PER_NOISE * facts["release"]["total_noise"])


def _list_release_warnings(facts: PrivacyInfo) -> list[str]:
    release = facts["release"]
    units = sum(twin["units"] for twin in facts["twins"].values())
    needed = count_needed_patients(facts)
    if units >= needed:
        return []
    secure = "" if release["is_shared"] else "add secure_aggregation, "
    return [
        f"{codes.DP_NOISE_TOO_LARGE} {format_count(units, 'training ' + facts['unit'])} are too few"
        f" for this noise, which needs about {needed}, so joining may be worse than training alone;"
        f" {secure}use more patients or raise privacy.epsilon (docs/how-to/privacy.md)"
    ]


def _list_test_warnings(facts: PrivacyInfo) -> list[str]:
    """Return a warning if the public model's AUROC will have a wide confidence interval."""
    counts = facts["release"].get("test_patients")
    if counts is None:
        return []
    total = sum(counts)
    rare_share = max(1, min(counts)) / max(2, total)
    needed = count_needed_test_patients(facts["release"]["total_noise"], rare_share)
    if total >= needed:
        return []
    return [
        f"{codes.DP_TOO_FEW_TEST_PATIENTS} {format_count(total, 'test ' + facts['unit'])}"
        f" ({min(counts):,} in the smaller class) are too few for privacy.evaluate, which needs"
        f" about {needed:,} for an AUROC within {MAX_USEFUL_MARGIN:g}; raise data.test or"
        " privacy.epsilon (docs/how-to/publish.md)"
    ]


def list_noise_warnings(facts: PlanInfo) -> list[str]:
    """Return warnings if the planned differential privacy noise is too small or too large."""
    if facts.privacy is None or facts.live:  # a site knows only its own patients
        return []
    if "release" in facts.privacy:
        too_large = _list_release_warnings(facts.privacy) + _list_test_warnings(facts.privacy)
    else:
        too_large = _list_training_warnings(facts.privacy, facts.model["shared"])
    return [*_list_epsilon_warnings(facts.privacy), *too_large]


def _list_epsilon_warnings(facts: PrivacyInfo) -> list[str]:
    twin = max(facts["twins"].values(), key=lambda twin: twin["epsilon"])
    epsilon = twin["epsilon"]
    budget = facts["budget"]
    if epsilon <= MAX_PROTECTIVE_EPSILON:
        return []
    unspent = ""
    if budget and epsilon < budget and twin["noise"] <= MIN_NOISE:
        unspent = f" (not {budget:g}, because the noise is never below {MIN_NOISE:g})"
    return [
        f"{codes.DP_EPSILON_TOO_LARGE} the run spends epsilon {epsilon:g}{unspent}, which promises"
        f" {facts['unit']}s little or no protection; set privacy.epsilon to"
        f" {MAX_PROTECTIVE_EPSILON:g} or less (docs/how-to/privacy.md)"
    ]


def _list_training_warnings(facts: PrivacyInfo, shared: int) -> list[str]:
    """Return a warning if the DP-SGD noise exceeds the largest possible gradient signal.

    The mean of the clipped gradients has a norm of at most `clip`, reached only if all patients
    agree. This bound is compared with the norm of the noise over `shared` parameters, after
    inverse-variance averaging over all steps of all twins.
    """
    twins = facts["twins"].values()
    unit = facts["unit"]
    precision = sum(t["steps"] * (t["units"] * t["sampling_rate"] / t["noise"]) ** 2 for t in twins)
    ratio = math.sqrt(shared / precision)
    if ratio <= 1:
        return []
    units = format_count(sum(twin["units"] for twin in twins), unit)
    return [
        f"{codes.DP_NOISE_TOO_LARGE} the noise is {ratio:.2f} times as large as the strongest"
        f" signal that {units} can give, so the model"
        " may learn little or nothing; use more patients or fewer trained parameters, or raise"
        " privacy.epsilon (docs/how-to/privacy.md)"
    ]


def describe_spent_privacy(privacy: PrivacySummary) -> str:
    """Describe the privacy budget that a run has spent, in one line."""
    twins = privacy["twins"].values()
    if "release" in privacy:
        released = format_count(sum(twin["steps"] > 0 for twin in twins), "twin")
        return (
            f"epsilon {privacy['epsilon']:g} per {privacy['unit']}, delta {privacy['delta']:g}, in"
            f" the statistics that {released} released ({RANDOMNESS[privacy['randomness']]})"
        )
    exhausted = sum(twin["exhausted"] for twin in twins)
    stopped = f"; {format_count(exhausted, 'twin')} ran out of budget and stopped training"
    return (
        f"epsilon {privacy['epsilon']:g} per {privacy['unit']}, delta {privacy['delta']:g}, noise"
        f" {_format_range(twin['noise'] for twin in twins)} x clip {privacy['clip']:g}"
        f" ({RANDOMNESS[privacy['randomness']]}){stopped if exhausted else ''}"
    )


def get_privacy_mechanism_name(facts: PrivacyInfo) -> str:
    """Return the name of the privacy mechanism: "private statistics" or "DP-SGD"."""
    return "private statistics" if "release" in facts else "DP-SGD"


def describe_privacy_scope(privacy: PrivacySummary, at_site: bool = False) -> str:
    """Describe which outputs of a run are differentially private and which are not."""
    simulated = f" ({RANDOMNESS['seed']})" if privacy["randomness"] == "seed" else ""
    unit: str = privacy["unit"]
    if at_site:
        unit += " of this site"
    if "release" in privacy:
        return (
            f"what the twins sent is differentially private for each {unit}, with epsilon"
            f" {privacy['epsilon']:g}{simulated}. The models and this report are not, and must stay"
            " at their sites"
        )
    return (
        f"the models are differentially private for each {unit}, with epsilon"
        f" {privacy['epsilon']:g}{simulated}. This report is not: its scores and pictures have no"
        " noise"
    )


def _format_range(values: Iterable[float]) -> str:
    ordered = sorted(values)
    low = f"{ordered[0]:.4g}"
    high = f"{ordered[-1]:.4g}"
    return low if low == high else f"{low} to {high}"
