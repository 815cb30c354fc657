"""Give an experiment a later end date, also after a further experiment has replaced it.

The fingerprint of the terms is the key of an experiment's cohort, totals, models and charges. The
later date is therefore signed beside the terms, in the member list. The organiser proposes the same
federation file again, and the date applies at a site once its operator has approved it.
"""

from contextlib import closing
from datetime import date, timedelta
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.hospital.admission import FINISHED_FILE, find_run_folder
from p2pftl.hospital.membership.cards import Prolongation
from p2pftl.hospital.membership.consent import (
    ConsentStore,
    find_current_federation_file,
    list_consents,
)
from p2pftl.hospital.membership.decisions import read_end_date
from p2pftl.hospital.membership.federation_file import FederationFile, Terms, read_federation
from p2pftl.hospital.membership.proposals import ProposalStore
from p2pftl.hospital.membership.site import SITE_FILE, Site
from p2pftl.hospital.organiser import find_organiser_key, get_today, sign_member_list


def propose_later_end_date(file: FederationFile, site: Site, days: int) -> date:
    """Propose to the participating sites that an experiment run until a later date.

    Returns:
        The proposed end date, which is `days` from today.

    Raises:
        UsageError: E642 if the site is not the organiser, E613 if it cannot be prolonged so
    """
    terms = file.terms
    find_organiser_key(site, terms)
    ends = get_today() + timedelta(days)
    _check_can_prolong(site, terms, ends)
    members = file.list_members()
    ConsentStore(site, terms).reload_members(members)  # the file may be an old copy
    present = find_current_federation_file(site, file)
    _check_is_new_date(site, terms, present.terms, ends)
    current = present.list_members()
    ConsentStore(site, present.terms).reload_members(current)
    # Sites that were removed or got new keys in a later experiment must not return as they were.
    names = {card.site for card in members.listed.cards}
    cards = tuple(card for card in current.listed.cards if card.site in names)
    proposals = ProposalStore(site.folder, present.terms)
    prolongation = Prolongation(ends=ends, number=proposals.choose_next_number())
    sign_member_list(file, site, members, cards=cards, prolongation=prolongation)
    ConsentStore(site, terms).reload_members(members)
    keys = site.read_signing_keys().values()
    proposals.publish(prolongation.number, file.path.read_bytes(), keys, is_prolongation=True)
    return ends


def find_pending_end_date_proposal(site: Site, terms: Terms) -> Prolongation | None:
    """Find a proposal to extend an experiment that the site's operator has yet to answer.

    Returns:
        The proposal, or None if there is none.

    Raises:
        P2pftlError: E641 if the stored proposal is damaged
    """
    proposals = _open_proposals(site, terms)
    if not proposals.is_pending():
        return None
    number, path = proposals.extract_federation_file()
    file = read_federation(path)
    prolongation = file.list_members().listed.prolongation
    if file.terms == terms and prolongation and prolongation.number == number:
        return prolongation
    return None


def refuse_later_end_date(site: Site, terms: Terms, prolongation: Prolongation) -> None:
    """Decline a proposed later end date, so that the experiment keeps its agreed one."""
    _open_proposals(site, terms).mark_declined(prolongation.number)


def _open_proposals(site: Site, terms: Terms) -> ProposalStore:
    consents = list_consents(site)  # empty for an organiser who has not joined yet
    return ProposalStore(site.folder, consents[-1].terms if consents else terms)


def _check_is_new_date(site: Site, terms: Terms, present: Terms, ends: date) -> None:
    """Check that an experiment's new end date is not already proposed or agreed.

    Raises:
        UsageError: E613 if it is
    """
    pending = find_pending_end_date_proposal(site, terms)
    if pending and pending.ends == ends:
        problem = f"the prolongation of {terms.name} until {ends} is already proposed"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="each site runs p2pftl site approve")
    # An experiment that another one has replaced can be resumed with its old end date.
    if terms == present and ends == read_end_date(site.folder, terms):
        problem = f"{terms.name} already lasts until {ends}"
        fix = "raise --days, which counts from today"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)


def _check_can_prolong(site: Site, terms: Terms, ends: date) -> None:
    fix = "propose a new experiment with --after"
    if (find_run_folder(site, terms) / FINISHED_FILE).exists():
        problem = f"{terms.name} has finished all its rounds, and its models do not expire"
    elif site.make_card().key != terms.organiser:
        problem = f"{terms.name} was signed with a key that this site has since replaced"
    elif ends < (agreed := read_end_date(site.folder, terms)):
        problem = f"{terms.name} already lasts until {agreed}, which is after {ends}"
        fix = "raise --days, which counts from today"
    else:
        return
    raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)


def check_label_file(site: Site, terms: Terms) -> None:
    """Check that a resumed experiment still reads its labels from the same table.

    Raises:
        UsageError: E640 if the labels would be replaced by those of another table
    """
    if not (site.config.pacs and site.config.pacs.labels):
        return
    sql = """SELECT label_file FROM experiments
        WHERE key = ? AND label_file != '' AND key IN (SELECT experiment FROM labels)"""
    with closing(site.open_store()) as store:
        rows = store.query(sql, terms.experiment_key)
    present = Path(site.config.pacs.labels).name
    if rows and rows[0]["label_file"] != present:
        earlier = rows[0]["label_file"]
        problem = f"{terms.name} took its labels from {earlier}, but pacs.labels names {present}"
        where = str(site.folder / SITE_FILE)
        raise UsageError(codes.INVALID_SITE, problem, where=where, fix=f"name {earlier} again")
