"""Define `p2pftl site withdraw`."""

from __future__ import annotations

import sys
from contextlib import closing
from typing import TYPE_CHECKING, Annotated

from p2pftl.cli.hospital.site import DEFAULT_FOLDER, SiteFolder
from p2pftl.cli.options import argument, option
from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.terminal_text import format_count, print_text

if TYPE_CHECKING:
    from p2pftl.hospital.pacs.intake.withdrawal import WithdrawalCounts
    from p2pftl.hospital.pacs.store import StudyStore

NOT_UNDONE = (
    "models that are trained or shared, and statistics that are sent, still contain the patient."
    " The twin stops using the images from its next round",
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
    "keyed hashes stay in split.json, in the privacy ledger, and in the index so that later objects"
    " are refused",
    "backups, and the folders of twins that have a path, are not touched",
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
    """Delete a patient's received studies, and reject future ones.

    Safe while the node is running.
    """
    from p2pftl.data.dicom.patient_ids import is_placeholder_id
    from p2pftl.hospital.membership.site import open_site
    from p2pftl.hospital.pacs.intake.withdrawal import withdraw_patient
    from p2pftl.hospital.pacs.store import PACS_FOLDER

    site = open_site(folder)
    if site.config.pacs is None and not (folder / PACS_FOLDER).is_dir():
        problem = "this site is not configured to receive studies"
        fix = "delete the patient's files from the twins' data folders"
        raise UsageError(codes.INVALID_SITE, problem, where=str(folder), fix=fix)
    patient = (prompt_for_identifier("PatientID") if patient is None else patient).strip()
    if is_placeholder_id(patient):
        problem = "the PatientID is empty or a placeholder"
        fix = "give it as the PACS shows it"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
    with closing(site.open_store()) as store:
        _print_result(withdraw_patient(store, _find_patient(store, patient, issuer, in_advance)))
    return 0


def _find_patient(store: StudyStore, patient_id: str, issuer: str, in_advance: bool) -> str:
    """Resolve a PatientID and issuer to one pseudonymous key, or raise `UsageError`."""
    from p2pftl.hospital.pacs.intake.withdrawal import find_patient_keys
    from p2pftl.hospital.pacs.patient_keys import may_be_same_patient, remove_issuer_suffix

    named = store.pseudonymize_patient(patient_id, issuer)
    found = {key for key in find_patient_keys(store, patient_id) if may_be_same_patient(key, named)}
    with_issuer = found - {remove_issuer_suffix(named)}
    if len(with_issuer) > 1:
        problem = f"{len(with_issuer)} patients have this PatientID, and nothing was changed"
        fix = "name the IssuerOfPatientID with --issuer, as the PACS shows it"
    elif not (found or in_advance):
        searched = "PatientID and issuer" if issuer else "PatientID"
        problem = f"this site has no study with this {searched}, and nothing was changed"
        fix = "check capitals and leading zeros; --in-advance refuses later studies"
    else:
        return with_issuer.pop() if with_issuer else named
    raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)


def prompt_for_identifier(name: str) -> str:
    """Prompt for an identifier on stdin, which keeps it out of the shell history."""
    if sys.stdin.isatty():
        print_text(f"type the {name}:", sys.stderr)
    return sys.stdin.readline()


def _print_result(done: WithdrawalCounts) -> None:
    if done.is_empty and not done.was_withdrawn:
        print_text("nothing deleted: this site has no study with this PatientID.")
        print_text("Objects of this patient are dropped from now on.")
        return
    if done.was_withdrawn:
        print_text("this patient was withdrawn before")
    print_text(
        f"deleted {done.series} series with {format_count(done.images, 'image')},"
        f" {format_count(done.masks, 'mask')}, {format_count(done.waiting, 'waiting object')} and"
        f" {format_count(done.answers, 'unsent PACS result')}, with their originals and labels"
    )
    print_text("cleared the caches of decoded images and features")
    print_text("Objects of this patient are dropped from now on. The withdrawal has these limits:")
    for line in NOT_UNDONE:
        print_text(f"  - {line}")
