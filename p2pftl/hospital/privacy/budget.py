"""Check a planned run against the patients' privacy budgets, and summarise the spending."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.sources.by_patient import NAME_THE_PATIENTS
from p2pftl.hospital.ledger.ledger_file import has_ledger, open_transaction
from p2pftl.hospital.membership.decisions import DecisionStore, Seal
from p2pftl.hospital.membership.records import format_fingerprint
from p2pftl.hospital.membership.site import SITE_FILE, Site
from p2pftl.hospital.privacy.composition import (
    ReleaseCost,
    compose_epsilon,
    find_reporting_delta,
    read_patient_costs,
)
from p2pftl.hospital.privacy.patients import protects_patients
from p2pftl.hospital.privacy.sealed_cohort import CohortSealTracker, hash_samples
from p2pftl.hospital.privacy.twin_ledger import PrivacyCharge, TrainingPatients, TwinLedger
from p2pftl.learning.standardisation import find_standardised_head
from p2pftl.scenario.federation import Federation
from p2pftl.scenario.plan import Plan


def plan_privacy_cost(plan: Plan, twin: str, fingerprint: bytes) -> PrivacyCharge:
    """Return the privacy cost that a federation charges to each training patient of a twin."""
    release = plan_statistics_privacy_cost(plan, fingerprint)
    if plan.scenario.privacy is None or release.is_batched:
        return release
    mechanism = plan.privacy[twin].mechanism
    return replace(release, mechanism=f"{mechanism.sampling_rate!r} {mechanism.noise:.6g}")


def plan_statistics_privacy_cost(plan: Federation, fingerprint: bytes) -> PrivacyCharge:
    """Return `plan_privacy_cost` without the mechanism of DP-SGD, which needs the network."""
    scenario = plan.scenario
    privacy = plan.scenario.privacy
    release = PrivacyCharge(format_fingerprint(fingerprint), plan.catalogue.classes)
    if privacy is None:
        is_summed = scenario.secure_aggregation is not None
        return replace(release, is_batched=is_summed and scenario.sends_statistics_once)
    # A guarantee per image or block does not protect a patient, whose epsilon then stays infinite.
    if protects_patients(scenario, plan.catalogue):
        release = replace(release, epsilon=privacy.epsilon or math.inf, delta=privacy.delta)
    if scenario.releases_private_statistics:
        return replace(release, is_batched=True, batch_epsilon=privacy.plan_release()[1])
    return release


def make_ledger_opener(
    site: Site, plan: Plan, twin: str, fingerprint: bytes, seal: Seal | None = None
) -> Callable[[str], TwinLedger]:
    """Return a callable that opens a twin's privacy ledger.

    The callable contains no private keys, because it is sent to another process.

    Args:
        seal: the seal from before the data of `plan` were read
    """
    plain_site = Site(site.folder, replace(site.config, sinks=()))
    training = TrainingPatients.from_shard(plan.catalogue, plan.shards[twin])
    twin_seal = None
    if plan.scenario.releases_private_statistics:
        twin_seal = CohortSealTracker(
            DecisionStore(site.folder, format_fingerprint(fingerprint)), twin, seal
        )
        if not site.config.twins[twin].learns_from_scanner:
            twin_seal.loaded = frozenset(hash_samples(site, plan.catalogue))
    cost = plan_privacy_cost(plan, twin, fingerprint)
    return partial(TwinLedger, plain_site, cost, training, seal=twin_seal)


def check_budget(site: Site, plans: Mapping[str, Plan], fingerprint: bytes) -> int:
    """Check that the patients have enough privacy budget for a federation, without charging it.

    Returns:
        The number of patients who will be left out of private batches for lack of budget.

    Raises:
        P2pftlError: E644 if the federation exceeds the site's limits, or any error of `TwinLedger`
    """
    twins = []
    for name, plan in plans.items():
        _check_named_patients(site, name, plan)
        release = plan_privacy_cost(plan, name, fingerprint)
        training = TrainingPatients.from_shard(plan.catalogue, plan.shards[name])
        twin = TwinLedger(site, release, training, name)
        twins.append((twin, release, training))
    if not twins:
        return 0
    # This is a dry run: the transaction is never committed.
    with open_transaction(site, verify=True) as ledger:
        if not any(release.is_batched for _, release, _ in twins):
            for twin, _, training in twins:  # in one transaction, as they may share patients
                twin.charge_budgets_without_commit(ledger, training)
            return 0
        counts = [twin.count_patients_by_budget(ledger, training) for twin, _, training in twins]
    # Batches skip patients without budget, so fail only if none is eligible and none can arrive.
    gets_patients = any(twin.learns_from_scanner for twin in site.config.twins.values())
    if not any(left for left, _ in counts) and not gets_patients:
        raise twins[0][0].make_budget_error(counts[0][1])
    return sum(exhausted for _, exhausted in counts)


def describe_budget(site: Site) -> str:
    """Return a one-line summary of the site's privacy budget and the amount spent.

    Raises:
        P2pftlError: any error of `open_transaction`
    """
    spent: list[list[ReleaseCost]] = []
    if has_ledger(site):
        with open_transaction(site, verify=True) as ledger:
            spent = list(read_patient_costs(ledger).values())
    private = [costs for costs in spent if all(math.isfinite(cost.epsilon) for cost in costs)]
    parts = [describe_budget_limit(site)]
    if private:
        highest = _describe_highest_total(private, site.config.limits.max_delta)
        parts.append(f"{format_count(len(private), 'patient')} spent up to {highest}")
    if unprotected := len(spent) - len(private):
        parts.append(f"{format_count(unprotected, 'patient')} shared without differential privacy")
    return "; ".join(parts if parts[1:] else [*parts, "nothing spent"])


def describe_budget_limit(site: Site) -> str:
    """Describe the site's budget alone. Composing the amount spent would import PyTorch."""
    budget = site.config.limits.epsilon_budget
    return f"epsilon {budget:g} for each patient" if math.isfinite(budget) else "no limit"


def _describe_highest_total(patients: Sequence[Sequence[ReleaseCost]], max_delta: float) -> str:
    """Describe the highest total epsilon of any patient, with its delta."""
    delta = max(map(find_reporting_delta, patients))
    if all(sum(cost.is_gaussian for cost in costs) < 2 for costs in patients):
        highest = max(math.fsum(cost.epsilon for cost in costs) for costs in patients)
        return f"{highest:g} at delta {delta:g}"
    highest = max(compose_epsilon(costs, delta) for costs in patients)
    counted = max(compose_epsilon(costs, max_delta) for costs in patients)
    return f"{highest:.2f} at delta {delta:g} ({counted:.2f} at the budget's delta {max_delta:g})"


def _check_named_patients(site: Site, twin: str, plan: Plan) -> None:
    """Raise E644 if a per-patient limit applies but the twin's data do not identify patients."""
    limits = site.config.limits
    knowledge = plan.scenario.knowledge
    if plan.catalogue.group == "patient":
        return
    if math.isfinite(limits.epsilon_budget):
        limit = "a privacy budget for each patient"
    elif limits.min_patients > 1 and (
        (knowledge and knowledge.min_patients is not None) or find_standardised_head(plan.layout)
    ):
        limit = "limits.min_patients"
    else:
        return
    problem = (
        f"the data of {twin} are single {plan.catalogue.group}s without patient IDs,"
        f" so {limit} cannot be enforced"
    )
    fix = f"{NAME_THE_PATIENTS}, and name it in twins.{twin}.manifest"
    if plan.scenario.privacy is None:
        fix += (
            f", or set twins.{twin}.files_per_patient to the number of neighbouring files that are"
            " one patient; for DICOM, ask the organiser to drop data.block"
        )
    raise UsageError(codes.SITE_LIMIT, problem, where=str(site.folder / SITE_FILE), fix=fix)
