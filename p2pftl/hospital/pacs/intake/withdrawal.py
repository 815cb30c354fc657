"""Delete a patient's data from a site's store, whether or not the node is running."""

import shutil
import sqlite3
from collections.abc import Iterable, Set
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pftl.core.errors import DataError
from p2pftl.core.utils.cache_folder import SITE_CACHE
from p2pftl.data.cache.inventory import delete_item, list_cache
from p2pftl.data.dicom.dicom_file import read_elements
from p2pftl.hospital.pacs.intake.inbox import Inbox, ObjectPseudonyms
from p2pftl.hospital.pacs.patient_keys import may_be_same_patient, remove_issuer_suffix
from p2pftl.hospital.pacs.store import StudyStore

_NOBODY = "nobody"  # no patient has this key


@dataclass(frozen=True)
class WithdrawalCounts:
    """Counts of the items deleted when a patient was withdrawn.

    Attributes:
        waiting: objects that were acknowledged and not yet processed
        answers: PACS results that had not been sent yet
        was_withdrawn: whether the patient had been withdrawn before
    """

    series: int
    images: int
    masks: int
    waiting: int
    answers: int
    was_withdrawn: bool

    @property
    def is_empty(self) -> bool:
        """Whether the site held no data of the patient."""
        return not (self.series or self.masks or self.waiting or self.answers)


def find_patient_keys(store: StudyStore, patient_id: str) -> set[str]:
    """Return the keys of all stored or withdrawn patients who have this PatientID."""
    tables = ("series", "masks", "aliases", "withdrawn")
    sql = " UNION ".join(f"SELECT patient FROM {table}" for table in tables)
    with store.transaction():  # so that no object moves from the queue to the index meanwhile
        keys = {row[0] for row in store.query(sql)}
        keys |= {entry.keys.patient for entry in Inbox(store.incoming).list_entries()}
        keys |= {_read_patient(store, path) for path in store.outgoing.iterdir()}
    wanted = store.pseudonymize_patient(patient_id)
    return {key for key in keys if remove_issuer_suffix(key) == wanted}


def withdraw_patient(store: StudyStore, patient: str) -> WithdrawalCounts:
    """Delete a patient's files, rows and cached data, and discard their future objects.

    Rows are deleted after their files, so calling this again completes an interrupted withdrawal.

    Args:
        patient: patient key. Data with the same PatientID and no issuer may belong to the patient,
            and is also deleted.

    Raises:
        CheckpointError: E509 if something cannot be deleted
        DataError: E307 if the cache cannot be cleared
    """
    was_withdrawn = store.is_withdrawn(patient, "")
    # Commit the withdrawal first, so that no new object is accepted during the deletion.
    store.block("withdrawn", [patient])
    with store.transaction():
        queued = [
            entry
            for entry in Inbox(store.incoming).list_entries()
            if may_be_same_patient(entry.keys.patient, patient)
            and store.is_withdrawn(entry.keys.patient, entry.keys.series, entry.keys.study)
        ]
        rows = _select_series(
            store, patient, _collect_studies(store, (e.keys for e in queued if e.twin))
        )
        # A crash can leave the copy of a queued object without its row.
        series = {row["key"] for row in rows} | {e.keys.series for e in queued if e.twin}
        delete_paths(entry.path for entry in queued)
        delete_paths(store.incoming.glob(f".*_{remove_issuer_suffix(patient)}*"))  # half written
        masks = _delete_masks(store, patient, series, {e.keys.instance for e in queued})
        answers = _delete_answers(store, patient, series)
        studies = {row["study"] for row in rows} | {e.keys.study for e in queued if e.twin}
        _erase_series(store, series, studies)
        for (key,) in store.query("SELECT key FROM labels"):
            if may_be_same_patient(key, patient):
                store.query("DELETE FROM labels WHERE key = ?", key)
                store.query("DELETE FROM label_details WHERE key = ?", key)
    images = sum(row["images"] for row in rows)
    waiting = sum(not e.is_cut for e in queued)
    result = WithdrawalCounts(len(rows), images, masks, waiting, answers, was_withdrawn)
    if was_withdrawn or not result.is_empty:
        clear_image_caches(store.site)
    return result


def delete_study_of_withdrawn_patient(store: StudyStore, keys: ObjectPseudonyms) -> bool:
    """Delete a study that turns out to belong to a withdrawn patient; return True if deleted.

    Call this inside a transaction. Errors are the same as in `withdraw_patient`.
    """
    if not store.is_withdrawn(keys.patient, keys.series, keys.study):
        return False
    studies = _collect_studies(store, [keys])
    sql = "SELECT key FROM series WHERE study = ?"
    if not (series := {row[0] for study in studies for row in store.query(sql, study)}):
        return False
    _delete_masks(store, keys.patient, series, set())
    _delete_answers(store, keys.patient, series)
    _erase_series(store, series, studies)
    clear_image_caches(store.site)
    return True


def erase_again(store: StudyStore, keys: Set[str]) -> None:
    """Delete the erased series and studies that a restore has brought back, given their keys."""
    with store.transaction():
        rows = store.query("SELECT key, study FROM series")
        series = {key for key, study in rows if study in keys} | keys
        queued = Inbox(store.incoming).list_entries()
        delete_paths(entry.path for entry in queued if entry.keys.series in series)
        _delete_masks(store, _NOBODY, series, set())
        _delete_answers(store, _NOBODY, series)
        _erase_series(store, series, keys)
    clear_image_caches(store.site)


def _collect_studies(store: StudyStore, images: Iterable[ObjectPseudonyms]) -> set[str]:
    """Return the studies of these images, according to both their headers and the database."""
    sql = "SELECT study FROM instances JOIN series ON series = series.key WHERE instances.key = ?"
    sql += " UNION SELECT ?"
    return {row[0] for keys in images for row in store.query(sql, keys.instance, keys.study)}


def _select_series(store: StudyStore, patient: str, queued: Set[str]) -> list[sqlite3.Row]:
    """Return a patient's series, including studies that were resent under that patient."""
    aliases = store.query("SELECT patient, study FROM aliases")
    moved = queued | {study for other, study in aliases if may_be_same_patient(other, patient)}
    return [
        row
        for row in store.query("SELECT key, study, patient, images FROM series")
        if may_be_same_patient(row["patient"], patient) or row["study"] in moved
    ]


def _erase_series(store: StudyStore, series: Set[str], studies: Set[str]) -> None:
    """Delete the images and rows of series, and block them and their studies from returning."""
    sql = "SELECT accession FROM accessions WHERE study = ?"
    orders = {row[0] for study in studies for row in store.query(sql, study)}
    store.block("erased", {*series, *studies, *orders})
    for key in series:
        delete_series(store, key)
        for table in ("answers", "answer_series", "predictions"):
            store.query(f"DELETE FROM {table} WHERE series = ?", key)
    store.query("DELETE FROM labels WHERE key IN erased")
    store.query("DELETE FROM label_details WHERE key IN erased")
    for table in (
        "aliases",
        "former_identities",
        "accessions",
        "cohort_labels",
        "pulls",
        "requests",
    ):
        store.query(f"DELETE FROM {table} WHERE study IN erased")


def delete_series(store: StudyStore, key: str) -> None:
    """Delete the images of a series, and remove it from the index and from every cohort."""
    delete_paths([store.originals / key, *store.studies.glob(f"*/{key}")])
    for table in (
        "instances",
        "matches",
        "selections",
        "transfers",
        "interruptions",
        "series_details",
        "uses",
        "expiries",
    ):
        store.query(f"DELETE FROM {table} WHERE series = ?", key)
    for table in ("series", "identities"):
        store.query(f"DELETE FROM {table} WHERE key = ?", key)


def clear_image_caches(site: Path) -> None:
    """Delete the site's cached pixels and features, which may stem from deleted images."""
    cache = str(site / SITE_CACHE)
    for item in list_cache(cache):
        if item.part in ("decoded", "features"):
            delete_item(item, cache)


def _delete_masks(store: StudyStore, patient: str, series: Set[str], queued: Set[str]) -> int:
    """Delete the masks of a patient or their series, and return the number of rows deleted."""
    sql = "SELECT key, patient FROM series WHERE patient GLOB ?"
    namesakes = store.query(
        sql, f"{remove_issuer_suffix(patient)}-*"
    )  # their masks may name no issuer
    spared = {key for key, other in namesakes if not may_be_same_patient(other, patient)}
    own = {
        key
        for key, drawn_on, other in store.query("SELECT key, series, patient FROM masks")
        if drawn_on in series or (may_be_same_patient(other, patient) and drawn_on not in spared)
    }
    for key in own:
        for table in ("masks", "mask_times"):
            store.query(f"DELETE FROM {table} WHERE key = ?", key)
    uids = {key.partition("-")[0] for key in own} | queued
    delete_paths(p for p in store.masks.iterdir() if p.name.lstrip(".").partition("-")[0] in uids)
    return len(own)


def _delete_answers(store: StudyStore, patient: str, series: Set[str]) -> int:
    """Delete a patient's unsent PACS results, including orphaned files, and count them."""
    sql = "SELECT uid FROM answers WHERE series = ?"
    uids = {row["uid"] for key in series for row in store.query(sql, key)}
    paths = [
        path
        for path in store.outgoing.iterdir()
        if path.stem in uids or may_be_same_patient(_read_patient(store, path), patient)
    ]
    delete_paths(paths)
    return len(paths)


def _read_patient(store: StudyStore, path: Path) -> str:
    with suppress(DataError):
        keywords = "PatientID", "IssuerOfPatientID"
        return store.pseudonymize_patient(
            *map(read_elements(path, "", *keywords).get_text, keywords)
        )
    return ""


def delete_paths(paths: Iterable[Path]) -> None:
    """Delete files and folders, ignoring any that no longer exist."""
    for path in list(paths):
        # the node may delete in the same folder, so go on until it is gone
        while path.is_dir() and not path.is_symlink():
            with suppress(FileNotFoundError):
                shutil.rmtree(path)
        path.unlink(missing_ok=True)
