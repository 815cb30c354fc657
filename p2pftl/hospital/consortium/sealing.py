"""Show an experiment's cohort with its privacy cost, and seal it (`p2pftl site seal`)."""

import math
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import compress
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import Catalogue, Sample, Shard
from p2pftl.hospital.admission import find_run_folder
from p2pftl.hospital.consortium.experiments import SiteExperiment
from p2pftl.hospital.data_locations import check_data_locations
from p2pftl.hospital.ledger.exclusions import mask_excluded_samples
from p2pftl.hospital.ledger.ledger_file import Transaction, open_transaction
from p2pftl.hospital.membership.decisions import DecisionStore, Seal, SealedFiles
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.pacs.expiry import mark_as_used
from p2pftl.hospital.pacs.pull_problems import describe_pull_problems
from p2pftl.hospital.pacs.training_data import (
    check_accessions_are_unique,
    describe_unusable_studies,
    has_unfinished_pull,
    select_series,
)
from p2pftl.hospital.privacy.aliases import link_aliases
from p2pftl.hospital.privacy.budget import plan_statistics_privacy_cost
from p2pftl.hospital.privacy.cohort_checks import (
    check_no_aliases,
    check_private_cohort,
    check_twins_agree_on_patients,
    join_patients,
)
from p2pftl.hospital.privacy.composition import (
    ReleaseCost,
    compose_epsilon,
    fits_budget,
    read_release_costs,
)
from p2pftl.hospital.privacy.patients import (
    find_privacy_charges,
    needs_patient_ids,
    protects_patients,
)
from p2pftl.hospital.privacy.sealed_cohort import hash_samples
from p2pftl.hospital.privacy.sealed_files import list_files_to_seal
from p2pftl.hospital.privacy.twin_ledger import TrainingPatients
from p2pftl.hospital.received import list_received_studies, use_received_studies
from p2pftl.hospital.site_plan import (
    ListingPurpose,
    build_site_federation,
    load_site_scenario,
    load_twin_data,
    read_extracted_terms,
)
from p2pftl.hospital.site_run import is_federation_over
from p2pftl.reporting.results.table import Table
from p2pftl.scenario.federation import Federation
from p2pftl.scenario.schema import Scenario


@dataclass(frozen=True)
class CohortSealPreview:
    """A summary of a site's patients and their privacy cost, for the operator to approve.

    It holds the cohort that is yet to be frozen (sealed), with descriptive tables and notes.

    Attributes:
        protected: the catalogues whose patients differential privacy covers, by twin
    """

    seal: Seal
    files: SealedFiles
    classes: Table
    costs: Table
    notes: Sequence[str]
    protected: Mapping[str, Catalogue]


def preview_cohort_to_seal(
    experiment: SiteExperiment, *, is_continuous: bool, same_patients: bool
) -> CohortSealPreview:
    """Summarise the patients whose statistics a site would share, and their privacy cost.

    This neither freezes the cohort nor spends any budget.

    Args:
        same_patients: whether to show the cohort as it will be after `confirm_aliases`

    Raises:
        P2pftlError: E643 before approval, E613 if the cohort cannot be sealed now, or any error of
            reading the data
    """
    site = experiment.site
    _check_can_seal(experiment, is_continuous=is_continuous)
    files = list_files_to_seal(site)  # first, so that the checks see every one of them
    cohorts, digests = list_cohorts(experiment, "seal")
    check_twins_agree_on_patients({name: one.catalogue for name, one in cohorts.items()})
    protected = _select_protected(cohorts)
    if not same_patients:
        check_no_aliases(site, protected)
    notes = [f"{name}: {note}" for name, one in cohorts.items() for note in one.catalogue.notes]
    with open_transaction(site) as ledger:  # never committed
        if same_patients:
            count = format_count(link_aliases(site, ledger, *join_patients(protected)), "ID")
            notes.append(f"sealing links {count} to the budget or the withdrawal of another ID")
            for name in protected:
                cohorts[name] = _drop_withdrawn_patients(site, ledger, name, cohorts[name])
        costs = _tabulate_costs(experiment, cohorts, ledger)
    if site.config.pacs:
        with closing(site.open_store()) as store:
            notes += describe_pull_problems(store)
    if not (is_continuous or any(one.shards[name].train for name, one in cohorts.items())):
        problem = "; ".join([f"{experiment.terms.name} has no training patients here", *notes])
        fix = "fill the cohort with p2pftl site pull or site reuse, or run p2pftl site decline"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    seal = Seal(digests=digests, is_continuous=is_continuous)
    return CohortSealPreview(seal, files, _tabulate_classes(cohorts), costs, notes, protected)


def _drop_withdrawn_patients(
    site: Site, ledger: Transaction, name: str, cohort: Federation
) -> Federation:
    """Remove the patients whom an open transaction withdraws from a twin's split."""
    catalogue = cohort.catalogue
    patients = [sample.patient for sample in catalogue.samples]
    mask = mask_excluded_samples(site, ledger, patients, catalogue.identities, by_image=False)
    gone = set(compress(catalogue.samples, mask))
    shard = cohort.shards[name]
    parts = shard.train, shard.validation, shard.test
    kept = Shard(*(tuple(one for one in part if one not in gone) for part in parts))
    return replace(cohort, acquired_shards={name: kept})


def _select_protected(cohorts: Mapping[str, Federation]) -> dict[str, Catalogue]:
    return {
        name: one.catalogue
        for name, one in cohorts.items()
        if protects_patients(one.scenario, one.catalogue)
    }


def list_cohorts(
    experiment: SiteExperiment, purpose: ListingPurpose
) -> tuple[dict[str, Federation], dict[str, frozenset[bytes]]]:
    """Return each twin's present data for an experiment, sealed or not, and their digests.

    Raises:
        P2pftlError: if the data cannot be read, or belong to another experiment
    """
    site = experiment.site
    check_data_locations(site, experiment.terms)
    values, path = read_extracted_terms(find_run_folder(site, experiment.terms))
    cohorts = {}
    digests = {}
    for name, twin in site.config.twins.items():
        if twin.learns_from_scanner:
            scenario = load_site_scenario(values, path)
            cohorts[name], digests[name] = _list_received_cohort(scenario, site, name, purpose)
        else:
            cohorts[name] = load_twin_data(values, path, site, name, keep=False, purpose=purpose)
            digests[name] = frozenset(hash_samples(site, cohorts[name].catalogue))
    return cohorts, digests


def _check_can_seal(experiment: SiteExperiment, *, is_continuous: bool) -> None:
    name = experiment.terms.name
    if experiment.proposal and not experiment.is_declined:
        problem = f"{name} is only proposed"
        raise UsageError(codes.NO_CONSENT, problem, fix="run p2pftl site approve first")
    for problem, fix in _list_obstacles(experiment):
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    if is_continuous and not experiment.terms.outline.new_studies:
        problem = f"{name} releases one batch only, because it does not set live.new_studies"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="leave out --continuous")


def _list_obstacles(experiment: SiteExperiment) -> Iterator[tuple[str, str]]:
    """Yield the reasons why a site cannot yet finalise its patient cohort for an experiment.

    Each reason is a pair of problem and fix. The experiment must be approved.
    """
    site = experiment.site
    terms = experiment.terms
    if experiment.is_declined:
        yield f"this site has declined {terms.name}", "ask the organiser for a new experiment"
    if not (terms.outline.has_private_statistics and site.config.twins):
        yield f"{terms.name} releases no private statistics of this site", "it needs no seal"
    if is_federation_over(site, terms):
        yield f"{terms.name} is over", "ask the organiser to prolong it, or for a new experiment"
    if site.config.pacs:
        with closing(site.open_store()) as store:
            is_pulling = has_unfinished_pull(store)
        if is_pulling:
            fix = "wait for p2pftl site pull, or run it again if it was interrupted"
            yield f"a pull for {terms.name} has not finished", fix
    with open_transaction(site, verify=True) as ledger:
        has_released = terms.experiment_key in read_release_costs(ledger)
        has_lost_release = terms.experiment_key in ledger.read_decisions("lost release")
    # A restore can lose the seal, without which the twins have no data for their own heads.
    is_sealed = DecisionStore(site.folder, terms.experiment_key).read_cohort_seal() is not None
    if has_lost_release and is_sealed:
        problem = f"a restore has lost a release for {terms.name}, so this site can add no other"
        yield problem, "further patients need a new experiment"
    if has_released and is_sealed and not terms.outline.new_studies:
        fix = "further patients need a new experiment"
        yield f"this site has already released its one batch for {terms.name}", fix


def _list_received_cohort(
    scenario: Scenario, site: Site, name: str, purpose: ListingPurpose
) -> tuple[Federation, frozenset[bytes]]:
    """List the usable studies that a twin has received from its scanner or PACS.

    Returns:
        The studies, and the digests of their series.
    """
    scenario = use_received_studies(scenario, site, name)
    with closing(site.open_store()) as store:
        needs_ids = needs_patient_ids(site, name, scenario)
        with store.transaction():  # a running node must not let these series expire meanwhile
            series = select_series(
                store,
                name,
                by_mask=scenario.data.source.has_masks,
                needs_patient_ids=needs_ids,
                is_private=True,
            )
            mark_as_used(store, (one.key for one in series))
            left_out = describe_unusable_studies(store, name, series)
        if purpose == "seal":
            check_accessions_are_unique(store, name)
        # The running twin lists its series through a temporary table too, so use another one.
        with tempfile.TemporaryDirectory(dir=store.folder) as folder:
            table = str(Path(folder, "cohort.csv"))
            source = replace(scenario.data.source, manifest=table)  # type: ignore[type-var]
            scenario = replace(scenario, data=replace(scenario.data, source=source))
            studies = list_received_studies(scenario, site, name, series, keep=False)
    if purpose == "seal":
        check_private_cohort(site, scenario, studies.catalogue)
    catalogue = replace(studies.catalogue, notes=(*studies.notes, *left_out))
    cohort = build_site_federation(scenario, catalogue, {name: studies.shard})
    return cohort, frozenset(one.digest for one in series)


def _tabulate_classes(cohorts: Mapping[str, Federation]) -> Table:
    rows = []
    for name, cohort in cohorts.items():
        shard = cohort.shards[name]
        for label, title in enumerate(cohort.catalogue.classes):
            parts = shard.train, shard.validation, shard.test
            rows.append((name, title, *(_count_patients(part, label) for part in parts)))
    return Table(("twin", "class", ">training patients", ">validation", ">test"), rows)


def _count_patients(samples: Sequence[Sample], label: int) -> int:
    return len({sample.patient for sample in samples if sample.label == label})


def _tabulate_costs(
    experiment: SiteExperiment, cohorts: Mapping[str, Federation], ledger: Transaction
) -> Table:
    """Build a table of the privacy budget that patients have spent and are about to spend.

    There is one row for each group of a twin's released patients with equal privacy charges.
    """
    site = experiment.site
    rows: Counter[tuple[str, ...]] = Counter()
    for name, cohort in cohorts.items():
        charge = plan_statistics_privacy_cost(cohort, experiment.terms.fingerprint)
        cost = ReleaseCost(charge.epsilon, charge.delta, is_gaussian=charge.delta > 0)
        shard = cohort.shards[name]
        charges_test = cohort.scenario.releases_test_scores and site.config.limits.share_scores
        if charges_test:
            shard = replace(shard, train=shard.train + shard.test)
        training = TrainingPatients.from_shard(cohort.catalogue, shard)
        costs = read_release_costs(ledger)
        charges = find_privacy_charges(ledger, site.secret, training.keys, training.identities)
        for releases, count in Counter(map(frozenset, charges.values())).items():
            due = None if charge.federation in releases else cost
            rows[name, *_describe_payment(site, [costs[one] for one in releases], due)] += count
    limits = site.config.limits
    caption = (
        f"A release has epsilon {cost.epsilon:g} at delta {cost.delta:g}. The table counts at the"
        f" budget's delta {limits.max_delta:g}, where the same noise gives a lower epsilon."
    )
    payers = ">training and test" if charges_test else ">training"
    headings = "twin", payers, ">each has spent", ">will pay", ">then has left"
    lines = [
        (name, format_count(count, "patient"), *cells)
        for (name, *cells), count in sorted(rows.items())
    ]
    return Table(headings, lines, caption)


def _describe_payment(
    site: Site, spent: Sequence[ReleaseCost], due: ReleaseCost | None
) -> tuple[str, str, str]:
    """Format the epsilon that a patient has spent, will pay, and then has left."""
    budget = site.config.limits.epsilon_budget
    delta = site.config.limits.max_delta
    before = after = compose_epsilon(spent, delta)
    if due is None:
        payment = "0 (has paid)"
    elif not fits_budget([*spent, due], budget, delta):
        payment = "0 (left out)"
    else:
        after = compose_epsilon([*spent, due], delta)
        payment = f"{after - before:.2f}" if math.isfinite(after) else "all"
    left = f"{max(0.0, budget - after):.2f} of {budget:g}" if math.isfinite(budget) else "no limit"
    return f"{before:.2f}" if math.isfinite(before) else "all", payment, left
