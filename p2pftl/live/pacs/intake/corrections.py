"""Follow a study that is sent again under another patient, name or accession number.

An answer takes its identity from the originals. So a correction deletes these and the unsent
answers, and a series is answered only when all its images have come under the new identity.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from p2pftl.core.errors import DataError
from p2pftl.data.dicom.dicom_file import read_elements
from p2pftl.data.dicom.elements import Elements
from p2pftl.data.dicom.issuers import simplify_issuer
from p2pftl.live.pacs.answer_records import void_unsent_answers
from p2pftl.live.pacs.intake.deidentify import replace_patient
from p2pftl.live.pacs.intake.inbox import Entry
from p2pftl.live.pacs.intake.withdrawal import delete_paths
from p2pftl.live.pacs.patient_keys import may_be_same
from p2pftl.live.pacs.store import StudyStore

_IDENTITY = ("PatientID", "PatientName", "PatientBirthDate", "PatientSex", "AccessionNumber")
_SERIES = "SELECT key, study, patient, identity FROM series LEFT JOIN identities USING (key)"


def hash_identity(store: StudyStore, elements: Elements) -> str:
    """Return a keyed hash of all by which an answer to this image would be filed."""
    texts = [elements.text(keyword).rstrip("^= ") for keyword in _IDENTITY]
    issuer = simplify_issuer(elements.text("IssuerOfPatientID"))
    return store.pseudonymize_uid(f"identity {[*texts, issuer]}")


def follow_identity(store: StudyStore, entry: Entry, identity: str) -> set[str]:
    """Apply an image's identity to its study; return the series that have lost their originals.

    Call it within a transaction, before the image is filed.
    """
    keys = entry.keys
    rows = store.query(f"{_SERIES} WHERE study = ?", keys.study)
    own = next((row for row in rows if row["key"] == keys.series), None)
    stale: set[str] = set()
    if own is None:  # anonymisers reuse UIDs, so a new series alone moves no other one
        stale = {row["key"] for row in rows if not may_be_same(row["patient"], keys.patient)}
        withhold_answers(store, stale)
    elif not may_be_same(own["patient"], keys.patient) or own["identity"] not in (None, identity):
        stale = _correct_study(store, entry, identity, own, rows)
    store.query("REPLACE INTO identities VALUES (?, ?)", keys.series, identity)
    return stale


def was_replaced(store: StudyStore, study: str, identity: str) -> bool:
    """Return whether a correction has replaced this identity.

    If it comes again, it may be a late repeat or a second correction: no answer can rely on it.
    """
    sql = "SELECT 1 FROM former_identities WHERE study = ? AND identity = ?"
    return bool(store.query(sql, study, identity))


def is_corrected(store: StudyStore, study: str) -> bool:
    """Return whether a study has come under more than one identity."""
    return bool(store.query("SELECT 1 FROM aliases WHERE study = ?", study))


def add_alias(store: StudyStore, patient: str, study: str) -> None:
    """Let the withdrawal of a patient delete all of a study, whomever its series name."""
    store.query("REPLACE INTO aliases VALUES (?, ?)", patient, study)


def withhold_answers(store: StudyStore, series: Iterable[str]) -> None:
    """Delete the originals and the unsent answers of series whose identity is in doubt."""
    for key in series:
        void_unsent_answers(store, "series = ?", key)
        delete_paths([store.originals / key])


def correct_copies(folder: Path, patient: str) -> None:
    """Give the de-identified images of a series the pseudonym of their present patient."""
    for path in folder.glob("*.dcm"):
        with suppress(DataError, FileNotFoundError):  # a withdrawal may be on
            if read_elements(path, "", "PatientID").text("PatientID") != patient:
                replace_patient(path, patient)


def _correct_study(
    store: StudyStore, entry: Entry, identity: str, own: sqlite3.Row, rows: list[sqlite3.Row]
) -> set[str]:
    """Move the series that had the identity of `own`, void their answers, and return them."""
    keys = entry.keys
    former = own["patient"]
    is_moved = not may_be_same(own["patient"], keys.patient)
    patient = keys.patient if is_moved else max(former, keys.patient, key=len)  # with its issuer
    field = "patient" if is_moved else "identity"
    stale = [row for row in rows if row[field] == own[field]]
    if was_replaced(store, keys.study, identity):
        add_alias(store, former, keys.study)
    else:
        store.query("DELETE FROM aliases WHERE patient = ? AND study = ?", former, keys.study)
    add_alias(store, patient, keys.study)
    withhold_answers(store, (row["key"] for row in stale))
    for key, study, _, old in stale:
        if old:
            store.query("REPLACE INTO former_identities VALUES (?, ?)", study, old)
        store.query("DELETE FROM identities WHERE key = ?", key)
        store.query("UPDATE answers SET state = 'void' WHERE series = ?", key)
        store.query("UPDATE masks SET patient = ? WHERE series = ?", patient, key)
        sql = "UPDATE series SET patient = ?, arrived = ?, state = 'open' WHERE key = ?"
        store.query(sql, patient, entry.arrived, key)
    return {row["key"] for row in stale}
