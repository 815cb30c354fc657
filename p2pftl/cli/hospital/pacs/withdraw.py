"""Define `p2pftl site withdraw`."""

import sys
from contextlib import closing
from typing import TYPE_CHECKING, Annotated

from p2pftl.cli.hospital.site import DEFAULT_FOLDER, SiteFolder
from p2pftl.cli.options import argument, option
from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, UsageError
from p2pftl.core.utils.terminal_text import format_count, print_text

if TYPE_CHECKING:
    from p2pftl.hospital.membership.site import Site
    from p2pftl.hospital.pacs.intake.withdrawal import WithdrawalCounts
    from p2pftl.hospital.pacs.store import StudyStore

NOT_UNDONE = (
    "models that are trained or shared, and statistics that are sent, still contain the patient."
    " A running twin stops using the images before its next release",
    "gossip_lda with privacy: a patient whose statistics were released stays in the shared head,"
    " protected by the noise, and is removed from this site's local head",
    "gossip_lda with only a secure sum: a patient who was in a sum stays in it, and in all later"
    " models of the federation",
    "gossip_lda with neither: the patient is removed from the next record, together with other"
    " patients as cover unless limits.min_patients is 1",
    "gradient methods: the weights keep the patient's influence",
    "results that were already sent to the PACS stay there",
    "the row in the hospital's table of labels stays, and is ignored",
    "the exposures stay in the scanner's log, without an identity",
    "keyed hashes stay in the privacy ledger and the index, so that later data are refused",
    "your own files and earlier backups are not touched; make a new one with p2pftl site backup",
)


def withdraw(
    patient: Annotated[
        str | None,
        argument(
            metavar="[PATIENT_ID]",
            help="Omit the ID to be prompted for it, which keeps it out of the shell history.",
        ),
    ] = None,
    folder: SiteFolder = DEFAULT_FOLDER,
    issuer: Annotated[
        str,
        option("--issuer", metavar="NAME", help="IssuerOfPatientID, if patients share the id."),
    ] = "",
    in_advance: Annotated[
        bool, option("--in-advance", help="Also withdraw a patient who has no study here yet.")
    ] = False,
) -> int:
    """Keep a patient out of all later releases, and delete the node's copies of their studies.

    Your own files are never deleted. Safe while the node is running.
    """
    from p2pftl.data.dicom.patient_ids import is_placeholder_id
    from p2pftl.hospital.membership.consent import list_consents
    from p2pftl.hospital.membership.site import open_site
    from p2pftl.hospital.pacs.intake.withdrawal import withdraw_patient
    from p2pftl.hospital.withdrawal import has_received_studies, recall_unsent_messages

    site = open_site(folder)
    patient = (prompt_for_identifier("PatientID") if patient is None else patient).strip()
    if is_placeholder_id(patient):
        problem = "the PatientID is empty or a placeholder"
        fix = "give it as the PACS or your table shows it"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    key = None
    if has_received_studies(site):
        with closing(site.open_store()) as store:
            if key := _find_patient(store, patient, issuer):
                _print_result(withdraw_patient(store, key))
    _withdraw_from_folders(site, patient, issuer, must_exist=not (key or in_advance))
    if key is None:
        _refuse_later_studies(site, patient, issuer)
    for consent in list_consents(site):
        recall_unsent_messages(site, consent.terms)
    print_text("Data of this patient are left out from now on. The withdrawal has these limits:")
    for line in NOT_UNDONE:
        print_text(f"  - {line}")
    return 0


def _find_patient(store: StudyStore, patient_id: str, issuer: str) -> str | None:
    """Return the key of a patient in the store, if any. Raise `UsageError` if several fit."""
    from p2pftl.hospital.pacs.intake.withdrawal import find_patient_keys
    from p2pftl.hospital.pacs.patient_keys import may_be_same_patient, remove_issuer_suffix

    named = store.pseudonymize_patient(patient_id, issuer)
    found = {key for key in find_patient_keys(store, patient_id) if may_be_same_patient(key, named)}
    if not found:
        return None
    with_issuer = found - {remove_issuer_suffix(named)}
    if len(with_issuer) > 1:
        problem = f"{len(with_issuer)} patients have this PatientID, and nothing was changed"
        fix = "name the IssuerOfPatientID with --issuer, as the PACS shows it"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    return with_issuer.pop() if with_issuer else named


def _withdraw_from_folders(site: Site, patient_id: str, issuer: str, *, must_exist: bool) -> None:
    from p2pftl.hospital.ledger.exclusions import record_withdrawn_samples
    from p2pftl.hospital.pacs.intake.withdrawal import clear_image_caches
    from p2pftl.hospital.withdrawal import find_patient_in_folders

    fix = "--in-advance withdraws the ID all the same"
    try:
        found = find_patient_in_folders(site, patient_id)
    except P2pftlError as error:
        problem = f"the twins' folders cannot be searched: {error.problem}"
        if must_exist:
            raise UsageError(error.code, problem, where=error.where, fix=fix) from None
        print_text(f"note {problem}")
        found = []
    if must_exist and not found:
        searched = "PatientID and issuer" if issuer else "PatientID"
        problem = f"this site uses no study with this {searched}, and nothing was changed"
        fix = f"check capitals and leading zeros; {fix}"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    record_withdrawn_samples(site, patient_id, found)
    if found:
        clear_image_caches(site.folder)
        print_text(
            f"left out {format_count(len(found), 'image')} in your folders, and cleared the caches"
        )


def _refuse_later_studies(site: Site, patient_id: str, issuer: str) -> None:
    """Withdraw a patient without received studies. A site may connect its PACS only later."""
    from p2pftl.hospital.pacs.intake.withdrawal import withdraw_patient

    with closing(site.open_store()) as store:
        _print_result(withdraw_patient(store, store.pseudonymize_patient(patient_id, issuer)))


def prompt_for_identifier(name: str) -> str:
    """Prompt for an identifier on stdin, which keeps it out of the shell history."""
    if sys.stdin.isatty():
        print_text(f"type the {name}:", sys.stderr)
    return sys.stdin.readline()


def _print_result(done: WithdrawalCounts) -> None:
    if done.is_empty and not done.was_withdrawn:
        print_text("nothing deleted: the node has received no study with this PatientID")
        return
    if done.was_withdrawn:
        print_text("this patient was withdrawn before")
    print_text(
        f"deleted {done.series} series with {format_count(done.images, 'image')},"
        f" {format_count(done.masks, 'mask')}, {format_count(done.waiting, 'waiting object')} and"
        f" {format_count(done.answers, 'unsent PACS result')}, with their originals and labels"
    )
    print_text("cleared the caches of decoded images and features")
