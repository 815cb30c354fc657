"""Admit a site to a federation after validating the terms and getting the operator's consent."""

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from datetime import date
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, UsageError
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.experiments.runner.run_folder import RunFolder
from p2pftl.hospital.membership.cards import Members
from p2pftl.hospital.membership.consent import (
    ConsentStore,
    check_fingerprint,
    check_terms,
    describe_terms,
    list_implicitly_confirmed_cards,
)
from p2pftl.hospital.membership.decisions import read_end_date
from p2pftl.hospital.membership.federation_file import (
    FINGERPRINT_FILE,
    FederationFile,
    Terms,
    read_federation,
)
from p2pftl.hospital.membership.model_inputs import check_model_inputs
from p2pftl.hospital.membership.proposals import ProposalStore
from p2pftl.hospital.membership.records import format_fingerprint
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.membership.source_model import describe_source, read_source_weights
from p2pftl.hospital.organiser import get_today
from p2pftl.simulation.checkpoint_store import translate_disk_errors

FINISHED_FILE = "finished"  # no member needs this node any more

AskConsent = Callable[[list[tuple[str, str]]], str]
"""Callback that shows the terms as (title, text) rows and returns the fingerprint typed in."""


@dataclass(frozen=True)
class AdmittedSite:
    """A site together with a federation that its operator has consented to.

    Loading a scenario can run code, so the federation's scenario is loaded only after admission.
    """

    site: Site
    file: FederationFile
    members: Members
    consent: ConsentStore
    proposals: ProposalStore

    @property
    def folder(self) -> Path:
        """The site's run folder for this federation."""
        return find_run_folder(self.site, self.file.terms)

    @property
    def ends(self) -> date:
        """The last day of the federation, including any prolongation that the site has approved."""
        return read_end_date(self.site.folder, self.file.terms)

    def save_members(self) -> None:
        """Save the newest member list and reload the operator's confirmations of site cards.

        If the disk is full, no error is raised, and a later call saves the list.
        """
        try:
            self.consent.reload_members(self.members)
        except P2pftlError as error:
            if error.code != codes.DISK_FULL:
                raise

    def lock_folder(self) -> RunFolder:
        """Create and lock the run folder.

        Raises:
            UsageError: E512 if the site's node is running, E510 if the folder cannot be written
        """
        try:
            return RunFolder(self.folder, "", force=False, resume=True)
        except UsageError as error:
            is_locked = error.code == codes.FOLDER_LOCKED
            fix = (
                "p2pftl site status shows the running node"
                if is_locked
                else "run as the site's owner"
            )
            raise UsageError(error.code, error.problem, where=error.where, fix=fix) from None


def validate_and_ask_consent(
    site: Site, path: Path, ask: AskConsent, *, known_cards: Collection[str] | None = None
) -> AdmittedSite:
    """Validate a federation file for a site and ask for consent if none is on record.

    Args:
        known_cards: fingerprints of the site cards confirmed so far. Given only for a proposed
            experiment, see `list_implicitly_confirmed_cards`.

    Raises:
        P2pftlError: E641 if the file was altered, E642 if the site is not a member, E643 if consent
            is not given, E644 if the terms exceed the site's limits, E647 if the format version
            differs, E648 if the federation has ended
    """
    file = read_federation(path)
    site = replace(site, experiment=file.terms.experiment_key)
    members = file.list_members()
    consent = ConsentStore(site, file.terms)
    # These checks run at every start, even if consent is already on record.
    check_terms(file, site)
    check_model_inputs(file, site)
    if consent.is_given:
        consent.reload_members(members)
    _check_own_card(site, members, path)
    if (source := file.terms.source) and site.config.participant_names:
        read_source_weights(site, source)
    if not consent.is_given:
        prolongation = members.listed.prolongation
        if get_today() > (ends := (prolongation or file.terms).ends):
            problem = f"the federation ended on {ends} (this machine's date is {get_today()})"
            fix = "correct the clock, or ask the organiser to prolong the federation"
            raise UsageError(codes.FEDERATION_ENDED, problem, where=str(path), fix=fix)
        covered = list_implicitly_confirmed_cards(file.terms, members, site, known_cards)
        shown = describe_terms(file, members, site, covered)
        if source:
            shown += describe_source(site, source, members.listed.cards)
        check_fingerprint(ask(shown), format_fingerprint(file.terms.fingerprint), path.name)
        if prolongation:
            consent.decisions.record_extended_end_date(prolongation)
        consent.record_consent(file, shown, covered)
    elif site.config.name in members.pending:
        # The pending card is this site's, and `_check_own_card` has verified it.
        consent.update_confirmed_cards([site.make_card().fingerprint])
    consent.reload_members(members)
    admission = AdmittedSite(site, file, members, consent, ProposalStore(site.folder, file.terms))
    _claim_folder(admission.folder, file.terms.fingerprint.hex())
    return admission


def find_run_folder(site: Site, terms: Terms) -> Path:
    """Return the folder in which a site stores its run of a federation."""
    return site.folder / terms.folder_name


def _claim_folder(folder: Path, fingerprint: str) -> None:
    """Mark a run folder with the federation's fingerprint, or verify the existing mark.

    The folder name contains only a prefix of the fingerprint, so a malicious organiser could give
    two federations the same folder name.
    """
    file = folder / FINGERPRINT_FILE
    with translate_disk_errors("the run folder"):
        if not file.exists():
            make_private_folder(folder)
            write_atomically(file, fingerprint, durable=True)
        if file.read_text(errors="replace") != fingerprint:
            problem = "the run folder belongs to another federation"
            fix = "ask the organiser for a new federation file"
            raise UsageError(codes.INVALID_FEDERATION, problem, where=str(folder), fix=fix)


def _check_own_card(site: Site, members: Members, path: Path) -> None:
    """Raise E642 unless the member list contains the site's current card."""
    name = site.config.name
    listed = {card.site: card for card in members.listed.cards}
    if listed.get(name) == site.make_card():
        return
    problem = f"{name} is not a member; the members are {', '.join(listed)}"
    if name in listed:
        problem = f"the site card of {name} has other keys, twins or addresses than {site.folder}"
    fix = "send the organiser the card from p2pftl site renew --keep-keys; use the updated file"
    raise UsageError(codes.NOT_A_MEMBER, problem, where=str(path), fix=fix)
