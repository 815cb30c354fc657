"""Show how a proposed experiment differs from the current one, and ask for approval."""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.hospital.admission import (
    AdmittedSite,
    AskConsent,
    find_run_folder,
    validate_and_ask_consent,
)
from p2pftl.hospital.consortium.experiments import SiteExperiment
from p2pftl.hospital.consortium.prolongation import check_label_file
from p2pftl.hospital.data_locations import check_data_locations
from p2pftl.hospital.membership.cards import Members, Prolongation, SiteCard
from p2pftl.hospital.membership.consent import ConsentStore, check_fingerprint, list_settings
from p2pftl.hospital.membership.federation_file import FederationFile, Terms, read_federation
from p2pftl.hospital.membership.proposals import ProposalStore
from p2pftl.hospital.membership.records import format_fingerprint
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.node.view import NetworkView, read_view
from p2pftl.hospital.pacs.overview import read_overview
from p2pftl.hospital.privacy.budget import describe_budget
from p2pftl.hospital.site_plan import extract_terms
from p2pftl.hospital.site_run import is_federation_over

Rows = Sequence[tuple[str, str]]


def approve_proposal(site: Site, present: ConsentStore, ask: AskConsent) -> AdmittedSite:
    """Ask the operator to approve a proposed experiment or prolongation, and switch the site to it.

    The approval does not confirm new site cards. Only the cards confirmed in the `present`
    federation carry over.

    Raises:
        P2pftlError: E650 if there is no proposal, E641 if the proposal is invalid, or any error of
            `validate_and_ask_consent` or `check_data_locations`
    """
    store = ProposalStore(site.folder, present.terms)
    members = present.load_members()
    if not store.is_pending():
        problem = f"no experiment is proposed after {present.terms.name}"
        fix = "only a running node receives proposals; keep it running with p2pftl run FILE --stay"
        raise UsageError(codes.NO_PROPOSAL, problem, fix=fix)
    number, path = store.extract_federation_file()
    file = read_federation(path)
    prolongation = file.list_members().listed.prolongation
    signed_number = prolongation.number if prolongation else file.terms.proposal_number
    is_same_consortium = file.terms.consortium_fingerprint == present.terms.consortium_fingerprint
    if signed_number != number or not is_same_consortium:
        problem = "the federation file is not the experiment that was proposed"
        fix = "tell the organiser"
        raise UsageError(codes.INVALID_FEDERATION, problem, where=str(path), fix=fix)
    organiser = _find_organiser(file, members)
    earlier = present.read_consent()
    consent = ConsentStore(site, file.terms)
    if consent.decisions.is_declined:
        store.mark_declined(number)
        problem = f"this site has declined {file.terms.name}"
        raise UsageError(codes.NO_PROPOSAL, problem, fix="ask the organiser for a new experiment")

    def ask_for_approval(changes: Rows) -> str:
        fingerprint = format_fingerprint(file.terms.fingerprint)
        rows = [("proposal", f"by {organiser.site}, fingerprint {fingerprint}; {path}")]
        if file.terms != present.terms:
            rows += _describe_ending(site, present.terms)
        typed = ask([*rows, *changes, *_describe_patients(site, file)])
        fix = "to approve, type the fingerprint shown above, or give --accept FINGERPRINT"
        check_fingerprint(typed, fingerprint, "the proposal", fix)
        check_data_locations(site, file.terms)  # now, while the present experiment still runs
        return typed

    def ask_about_changes(rows: Rows) -> str:
        settings = _compare_settings(earlier.settings, list_settings(file))
        return ask_for_approval([*_compare_rows(earlier.shown, rows), *settings])

    known = [card.fingerprint for card in members.cards.values()]
    is_joined = consent.is_given
    admission = validate_and_ask_consent(site, path, ask_about_changes, known_cards=known)
    if prolongation and is_joined:
        ask_for_approval(_describe_prolongation(admission, prolongation))
        _apply_prolongation(admission, prolongation, present)
        return admission
    if site.config.twins:  # `site pull` and `site seal` need the terms before the node starts
        extract_terms(file, site, admission.folder)
    present.record_next_experiment(path)
    return admission


def _describe_ending(site: Site, terms: Terms) -> Iterator[tuple[str, str]]:
    """Yield table rows that state the consequences of leaving the current experiment."""
    name = terms.name
    if is_federation_over(site, terms):
        yield "follows", f"{name}, which is over"
    elif terms.outline.rounds_per_cycle:  # it has no last round to finish
        yield "follows", f"{name}, which ENDS here; a prolongation can resume it"
    else:
        yield "follows", f"{name}, which ENDS here, unfinished"
    with suppress(UsageError):  # a node that has never run has no view, and is in no sum
        view = read_view(find_run_folder(site, terms))
        if sums := view.describe_completed_sums():
            yield "", sums
        if _is_in_open_sum(site, view):
            effect = "members have paid for it, and get no total unless this site returns"
            yield "WARNING", f"an open sum of {name} still needs this site: {effect}"
    if site.config.pacs and site.config.pacs.answers:
        with closing(SiteExperiment.from_terms(site, terms).site.open_store()) as store:
            waiting = read_overview(store, site.config.scanners, time.time()).answers.awaited
        if waiting:
            yield "WARNING", f"series that wait for {name}, and will stay unanswered: {waiting:,}"


def _is_in_open_sum(site: Site, view: NetworkView) -> bool:
    twins = [twin for member in view.sites.values() for twin in member.twins.values()]
    releases = [twin.release for twin in twins if twin.release]
    # The last status of an absent twin may name a sum that has completed since.
    latest = max((release.sums for release in releases), default=0)
    roster = {name for release in releases if release.sums == latest for name in release.open_sum}
    return not roster.isdisjoint(site.config.twins)


def _describe_patients(site: Site, file: FederationFile) -> Iterator[tuple[str, str]]:
    """Yield the rows that show the experiment's cohort and the site's privacy budget."""
    cohort = SiteExperiment.from_terms(site, file.terms, file).describe_cohort()
    yield from (("" if index else "cohort", line) for index, line in enumerate(cohort))
    if site.config.twins:
        yield "budget", describe_budget(site)


def _describe_prolongation(admission: AdmittedSite, prolongation: Prolongation) -> Rows:
    name = admission.file.terms.name
    return [
        ("prolongs", f"{name} until {prolongation.ends}, instead of {admission.ends}"),
        ("unchanged", "all other terms, the cohort, its seal, the totals and the models"),
        ("cost", "none for the patients who have already been charged"),
    ]


def _apply_prolongation(
    admission: AdmittedSite, prolongation: Prolongation, present: ConsentStore
) -> None:
    """Record the later end date, and return to the experiment if another one has replaced it."""
    consent = admission.consent
    if consent.terms == present.terms:
        consent.decisions.record_extended_end_date(prolongation)
        return
    check_label_file(admission.site, consent.terms)
    # A card that was revoked in the meantime may have had its keys stolen.
    known = {card.fingerprint for card in present.load_members().cards.values()}
    consent.update_confirmed_cards(known, revoked=set(consent.read_consent().cards) - known)
    consent.reload_members(admission.members)
    consent.decisions.record_extended_end_date(prolongation)
    consent.resume_earlier_experiment(present, admission.file.path)


def _find_organiser(file: FederationFile, members: Members) -> SiteCard:
    """Return the confirmed site card that contains the organiser's key, or raise E641.

    This check prevents proposals under a key that has since been replaced.
    """
    for card in members.cards.values():
        if card.key == file.terms.organiser:
            return card
    problem = "the organiser's key is in no site card that this site has confirmed"
    fix = "if the organiser has new keys, run p2pftl site confirm SITE; otherwise do not approve"
    raise UsageError(codes.INVALID_FEDERATION, problem, where=str(file.path), fix=fix)


def _compare_rows(before: Rows, after: Rows) -> Iterator[tuple[str, str]]:
    """Yield the changed rows of the consent form, then one row naming the unchanged sections."""
    old = _group_rows(before)
    new = _group_rows(after)
    for title in new | old:
        if old.get(title) != new.get(title):
            texts = new.get(title, ["none any more"])
            yield from (("" if index else title, text) for index, text in enumerate(texts))
    if same := [title for title in new if old.get(title) == new[title]]:
        yield "unchanged", ", ".join(same)


def _group_rows(rows: Rows) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    subject = ""
    for title, text in rows:
        subject = title or subject
        groups.setdefault(subject, []).append(text)
    return groups


def _compare_settings(old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    changed = [key for key in {**new, **old} if old.get(key) != new.get(key)]
    for index, key in enumerate(changed):
        text = f"{key}: {old.get(key, 'unset')} -> {new.get(key, 'unset')}"
        yield "" if index else "settings", text
