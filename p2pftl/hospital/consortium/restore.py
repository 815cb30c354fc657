"""Let the operator of a restored site enter what happened since (`site confirm-restore`)."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.hospital.consortium.experiments import SiteExperiment
from p2pftl.hospital.consortium.sealing import list_cohorts
from p2pftl.hospital.ledger.ledger_file import open_transaction
from p2pftl.hospital.ledger.restore_hold import mark_as_original
from p2pftl.hospital.membership.consent import list_consents
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.network.spool import delete_unsent_messages
from p2pftl.hospital.pacs.models import explain_promotion_blocker, list_stops
from p2pftl.hospital.pacs.store import RESTART_EXPIRY
from p2pftl.hospital.privacy.budget import plan_statistics_privacy_cost
from p2pftl.hospital.privacy.twin_ledger import TrainingPatients, TwinLedger
from p2pftl.hospital.withdrawal import has_received_studies


def describe_ledger(site: Site) -> Iterator[str]:
    """Yield lines on what the ledger knows, for comparison with the hospital's own records."""
    with open_transaction(site, verify=True) as ledger:
        ((written,),) = ledger.query("SELECT max(written) FROM history")
        withdrawn = format_count(len(ledger.read_decisions("withdrawn")), "withdrawal")
        rejected = format_count(len(ledger.read_decisions("rejected")), "recalled object")
        charges = ledger.query("SELECT release, patient FROM charges")
    if written:
        yield f"the ledger's last entry is of {datetime.fromtimestamp(written, UTC):%F %T} UTC"
    yield f"the ledger knows {withdrawn} and {rejected}"
    for consent in list_consents(site):
        key = consent.terms.experiment_key
        patients = {patient for release, patient in charges if release.startswith(key)}
        facts = [f"{format_count(len(patients), 'patient')} released"]
        if consent.decisions.is_declined:
            facts.append("declined")
        facts.append(f"members {', '.join(consent.load_members().cards)}")
        yield f"{consent.terms.folder_name}: {'; '.join(facts)}"
        yield from _describe_stops(replace(site, experiment=key))


def _describe_stops(site: Site) -> Iterator[str]:
    for twin in site.config.scanners:
        with closing(site.open_store()) as store:
            for stop in list_stops(store, twin):
                why = explain_promotion_blocker(store, twin, stop["hash"])
                yield f"{twin}: model {stop['hash']} stays stopped, as it {why}"


def enter_lost_release(experiment: SiteExperiment) -> Iterator[str]:
    """Charge an experiment's whole cohort for a release that the ledger lacks, and describe that.

    Raises:
        P2pftlError: E643 if the experiment is only proposed, or any error of reading the data
    """
    site = experiment.site
    terms = experiment.terms
    if experiment.proposal:
        problem = f"{terms.name} is only proposed"
        raise UsageError(codes.NO_CONSENT, problem, fix="run p2pftl site approve first")
    cohorts, _ = list_cohorts(experiment, "search")
    for name, cohort in cohorts.items():
        charge = plan_statistics_privacy_cost(cohort, terms.fingerprint)
        shard = cohort.shards[name]
        if cohort.scenario.releases_test_scores and site.config.limits.share_scores:
            shard = replace(shard, train=shard.train + shard.test)
        patients = TrainingPatients.from_shard(cohort.catalogue, shard)
        count = TwinLedger(site, charge, patients, name).record_lost_release()
        yield f"{name}: {format_count(count, 'patient')} of its present cohort charged once"
        if charge.is_batched:
            yield f"{name} gets the totals from the members, and adds no batch to {terms.name}"


def end_hold(site: Site) -> None:
    """Let a restored site release again. Errors are those of `open_transaction`."""
    if has_received_studies(site):  # the backup may lack the labels and seals that keep them
        with closing(site.open_store()) as store:
            store.query(RESTART_EXPIRY)
    with open_transaction(site):
        # These messages were written before the withdrawals and declines that came since.
        for run in site.folder.iterdir():
            delete_unsent_messages(run)
        mark_as_original(site)
