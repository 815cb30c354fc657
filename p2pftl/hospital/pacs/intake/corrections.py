"""Handle studies that are resent with a corrected patient identity or accession number.

A PACS result copies the patient's identity from the original files. A correction therefore deletes
the originals and the unsent results. The series gets a new result only after all its images have
arrived under the new identity.
"""

import sqlite3
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from p2pftl.core.errors import DataError
from p2pftl.data.dicom.dicom_file import read_elements
from p2pftl.data.dicom.elements import DicomElements
from p2pftl.data.issuers import simplify_issuer
from p2pftl.hospital.pacs.answer_records import invalidate_unsent_pacs_results
from p2pftl.hospital.pacs.intake.deidentify import replace_patient
from p2pftl.hospital.pacs.intake.inbox import InboxEntry
from p2pftl.hospital.pacs.intake.withdrawal import delete_paths
from p2pftl.hospital.pacs.patient_keys import may_be_same_patient
from p2pftl.hospital.pacs.store import StudyStore

_IDENTITY = ("PatientID", "PatientName", "PatientBirthDate", "PatientSex", "AccessionNumber")
_SERIES = "SELECT key, study, patient, identity FROM series LEFT JOIN identities USING (key)"


def hash_identity(store: StudyStore, elements: DicomElements) -> str:
    """Return a keyed hash of an image's patient details and accession number."""
    texts = [elements.get_text(keyword).rstrip("^= ") for keyword in _IDENTITY]
    issuer = simplify_issuer(elements.get_text("IssuerOfPatientID"))
    return store.pseudonymize_uid(f"identity {[*texts, issuer]}")


def apply_identity_correction(store: StudyStore, entry: InboxEntry, identity: str) -> set[str]:
    """Record an image's patient identity, and correct its study if the identity changed.

    Call this inside a transaction, before the image is stored.

    Returns:
        The series whose original files were deleted.
    """
    keys = entry.keys
    rows = store.query(f"{_SERIES} WHERE study = ?", keys.study)
    own = next((row for row in rows if row["key"] == keys.series), None)
    stale: set[str] = set()
    if own is None:  # anonymisers reuse UIDs, so a new series alone does not reassign the others
        stale = {
            row["key"] for row in rows if not may_be_same_patient(row["patient"], keys.patient)
        }
        withhold_pacs_results(store, stale)
    elif not may_be_same_patient(own["patient"], keys.patient) or own["identity"] not in (
        None,
        identity,
    ):
        stale = _correct_study(store, entry, identity, own, rows)
    store.query("REPLACE INTO identities VALUES (?, ?)", keys.series, identity)
    return stale


def was_identity_replaced(store: StudyStore, study: str, identity: str) -> bool:
    """Return whether a correction has replaced this patient identity in the study.

    If a replaced identity arrives again, it may be a late duplicate or a second correction, so no
    PACS result may rely on it.
    """
    sql = "SELECT 1 FROM former_identities WHERE study = ? AND identity = ?"
    return bool(store.query(sql, study, identity))


def has_corrected_identity(store: StudyStore, study: str) -> bool:
    """Return whether a study was received under more than one patient identity."""
    return bool(store.query("SELECT 1 FROM aliases WHERE study = ?", study))


def link_study_to_patient(store: StudyStore, patient: str, study: str) -> None:
    """Link a study to a patient, so that withdrawing the patient deletes the whole study."""
    store.query("REPLACE INTO aliases VALUES (?, ?)", patient, study)


def withhold_pacs_results(store: StudyStore, series: Iterable[str]) -> None:
    """Delete the original files and unsent results of series whose patient is uncertain."""
    for key in series:
        invalidate_unsent_pacs_results(store, "series = ?", key)
        delete_paths([store.originals / key])


def correct_patient_pseudonym(folder: Path, patient: str) -> None:
    """Write the corrected patient pseudonym into a series' de-identified images."""
    for path in folder.glob("*.dcm"):
        with suppress(DataError, FileNotFoundError):  # a concurrent withdrawal may delete the file
            if read_elements(path, "", "PatientID").get_text("PatientID") != patient:
                replace_patient(path, patient)


def _correct_study(
    store: StudyStore, entry: InboxEntry, identity: str, own: sqlite3.Row, rows: list[sqlite3.Row]
) -> set[str]:
    """Apply a corrected patient identity to every series that shared the old identity.

    Returns:
        The keys of these series. They are reopened, and their PACS results are voided.
    """
    keys = entry.keys
    former = own["patient"]
    is_moved = not may_be_same_patient(own["patient"], keys.patient)
    patient = keys.patient if is_moved else max(former, keys.patient, key=len)  # with its issuer
    field = "patient" if is_moved else "identity"
    stale = [row for row in rows if row[field] == own[field]]
    # If an earlier identity returns, either patient may be right, so keep both linked.
    if was_identity_replaced(store, keys.study, identity):
        link_study_to_patient(store, former, keys.study)
    else:
        store.query("DELETE FROM aliases WHERE patient = ? AND study = ?", former, keys.study)
    link_study_to_patient(store, patient, keys.study)
    withhold_pacs_results(store, (row["key"] for row in stale))
    for key, study, _, old in stale:
        if old:
            store.query("REPLACE INTO former_identities VALUES (?, ?)", study, old)
        store.query("DELETE FROM identities WHERE key = ?", key)
        store.query("DELETE FROM series_details WHERE series = ?", key)
        store.query("UPDATE answers SET state = 'void' WHERE series = ?", key)
        store.query("UPDATE masks SET patient = ? WHERE series = ?", patient, key)
        sql = "UPDATE series SET patient = ?, arrived = ?, state = 'open' WHERE key = ?"
        store.query(sql, patient, entry.arrived, key)
    return {row["key"] for row in stale}
