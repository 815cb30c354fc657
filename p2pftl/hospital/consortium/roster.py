"""End the wait for a site: it declines, or the organiser closes the roster without it."""

import asyncio
from collections.abc import Collection

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.hospital.admission import find_run_folder
from p2pftl.hospital.consortium.experiments import SiteExperiment
from p2pftl.hospital.membership.consent import ConsentStore, list_consents
from p2pftl.hospital.membership.decisions import DecisionStore, DeclinedExperiment
from p2pftl.hospital.membership.federation_file import FederationFile, read_federation
from p2pftl.hospital.membership.proposals import ProposalStore
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.network.decline_notices import send_decline_notices
from p2pftl.hospital.node.sum_waiting import WaitReason
from p2pftl.hospital.node.view import read_view
from p2pftl.hospital.organiser import find_organiser_key, sign_member_list
from p2pftl.hospital.withdrawal import recall_unsent_messages


def decline_experiment(experiment: SiteExperiment) -> list[str]:
    """Withdraw this site from an experiment, and notify the other sites.

    Only sites with confirmed cards are contacted. The site's node repeats an undelivered notice.

    Returns:
        The names of the sites that could be told.
    """
    site = experiment.site
    terms = experiment.terms
    consent = list_consents(site)[-1] if experiment.proposal else ConsentStore(site, terms)
    cards = tuple(consent.load_members().cards.values())
    declined = DeclinedExperiment(fingerprint=terms.fingerprint, cards=cards)
    DecisionStore(site.folder, terms.experiment_key).record_decline(declined)
    recall_unsent_messages(site, terms)
    proposals = ProposalStore(site.folder, list_consents(site)[-1].terms)
    if proposals.is_pending():
        number, path = proposals.extract_federation_file()
        if read_federation(path).terms == terms:
            proposals.mark_declined(number)
    return asyncio.run(send_decline_notices(site, declined))


def close_roster(file: FederationFile, site: Site, late: Collection[str]) -> None:
    """Let secure aggregation continue without the sites that it is still waiting for.

    `late` names these sites, as `preview_roster_closing` returned them.

    Raises:
        UsageError: E613 if other sites are awaited by now, or any error of the preview
    """
    if preview_roster_closing(file, site).keys() != set(late):
        problem = "the awaited sites have changed in the meantime, so the roster was not closed"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="run the command again")
    consent = ConsentStore(site, file.terms)
    members = consent.load_members()
    sign_member_list(file, site, members, excused=tuple(sorted({*members.listed.excused, *late})))
    consent.reload_members(members)


def preview_roster_closing(file: FederationFile, site: Site) -> dict[str, WaitReason]:
    """Return the sites that secure aggregation is still waiting for, each with the reason.

    Raises:
        UsageError: E642 if the site is not the organiser, E501 if its node has never run, E613 if
            closing the roster would not lead to a sum
    """
    terms = file.terms
    find_organiser_key(site, terms)
    view = read_view(find_run_folder(site, terms))
    members = ConsentStore(site, terms).load_members()
    late = sorted(name for name, reason in view.sum_wait.awaited.items() if reason != "link")
    excused = {*members.listed.excused, *late}
    left = {card.site for card in members.listed.cards if card.seats} - excused - {*view.declined}
    needed = terms.outline.secure_sum or 1
    if not view.is_current:
        problem = "this site's node is not running, so it is unknown who is awaited"
        fix = f"start it with p2pftl run {file.path}"
    elif view.sum_wait.is_idle or not late:
        problem = f"{terms.name} waits for no site's cohort"
        fix = "see p2pftl site status"
    elif view.sum_wait.is_open:
        problem = f"the sum is already open, and cannot be repeated without {', '.join(late)}"
        fix = "wait for their return; --remove abandons the sum, and the budget spent on it"
    elif len(left) < needed:
        problem = f"without {', '.join(late)}, only {len(left)} of the {needed} sites needed remain"
        fix = "wait for more sites to seal their cohorts"
    else:
        return {name: view.sum_wait.awaited[name] for name in late}
    raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
