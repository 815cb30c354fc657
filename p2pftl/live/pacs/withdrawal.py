"""Delete a patient from the store of a site, whether its node runs or not."""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Set
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pftl.core.errors import DataError
from p2pftl.core.utils.cache_folder import SITE_CACHE
from p2pftl.data.cache.inventory import delete_item, list_cache
from p2pftl.data.dicom.dicom_file import read_elements
from p2pftl.live.pacs.intake.inbox import Inbox
from p2pftl.live.pacs.store import StudyStore

_OWN = "patient = ?1 OR study IN (SELECT study FROM aliases WHERE patient = ?1)"


@dataclass(frozen=True)
class Withdrawal:
    """Numbers of what was deleted.

    Attributes:
        waiting: objects that were acknowledged and not yet processed
        answers: those that were not sent yet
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
        """Whether the site had nothing of the patient."""
        return not (self.series or self.masks or self.waiting or self.answers)


def is_known_patient(store: StudyStore, patient_id: str) -> bool:
    """Return whether the site has any object of a patient, or has withdrawn them before."""
    patient = store.pseudonymize_patient(patient_id)
    with store.transaction():  # so that no object moves from the queue to the index meanwhile
        return bool(
            any(store.incoming.glob(f"*_{patient}_*"))
            or store.query(f"SELECT 1 FROM series WHERE {_OWN}", patient)
            or store.query("SELECT 1 FROM masks WHERE patient = ?", patient)
            or store.is_withdrawn(patient, "")
            or any(_read_patient(store, path) == patient for path in store.outgoing.iterdir())
        )


def withdraw_patient(store: StudyStore, patient_id: str) -> Withdrawal:
    """Refuse a patient's objects from now on, and delete their files and rows, and the caches.

    Rows go after their files, so a second call finishes one that was interrupted.

    Raises:
        CheckpointError: E509 if something cannot be deleted
        DataError: E307 if the cache cannot be cleared
    """
    patient = store.pseudonymize_patient(patient_id)
    was_withdrawn = store.is_withdrawn(patient, "")
    store.query("INSERT OR IGNORE INTO withdrawn VALUES (?)", patient)
    with store.transaction():
        rows = store.query(f"SELECT key, study, images FROM series WHERE {_OWN}", patient)
        queued = [e for e in Inbox(store.incoming).list_entries() if e.keys.patient == patient]
        # a kill can leave the copy of a queued object without its row
        series = {row["key"] for row in rows} | {e.keys.series for e in queued if e.twin}
        _delete(store.incoming.glob(f"*_{patient}_*"))
        masks = _delete_masks(store, patient, series, {e.keys.instance for e in queued})
        answers = _delete_answers(store, patient, series)
        for key in series:
            _delete([store.originals / key, *store.studies.glob(f"*/{key}")])
            for table in ("instances", "transfers", "answers"):
                store.query(f"DELETE FROM {table} WHERE series = ?", key)
        for key in series | {row["study"] for row in rows}:
            store.query("INSERT OR IGNORE INTO erased VALUES (?)", key)
        store.query("DELETE FROM labels WHERE key = ? OR key IN erased", patient)
        store.query(f"DELETE FROM series WHERE {_OWN}", patient)
        store.query("DELETE FROM aliases WHERE study IN erased")
    images, waiting = sum(row["images"] for row in rows), sum(not e.is_cut for e in queued)
    result = Withdrawal(len(rows), images, masks, waiting, answers, was_withdrawn)
    if was_withdrawn or not result.is_empty:
        cache = str(store.site / SITE_CACHE)
        for item in list_cache(cache):
            if item.part in ("decoded", "features"):
                delete_item(item, cache)
    return result


def _delete_masks(store: StudyStore, patient: str, series: Set[str], queued: Set[str]) -> int:
    """Delete the masks of a patient or on their series, and return how many the index had."""
    rows = store.query("SELECT key, series, patient FROM masks")
    own = {row["key"] for row in rows if row["patient"] == patient or row["series"] in series}
    for key in own:
        store.query("DELETE FROM masks WHERE key = ?", key)
    uids = {key.partition("-")[0] for key in own} | queued
    _delete(p for p in store.masks.iterdir() if p.name.lstrip(".").partition("-")[0] in uids)
    return len(own)


def _delete_answers(store: StudyStore, patient: str, series: Set[str]) -> int:
    """Delete the unsent answers, also those that a kill has left without a row; count them."""
    sql = "SELECT uid FROM answers WHERE series = ?"
    uids = {row["uid"] for key in series for row in store.query(sql, key)}
    paths = [
        path
        for path in store.outgoing.iterdir()
        if path.stem in uids or _read_patient(store, path) == patient
    ]
    _delete(paths)
    return len(paths)


def _read_patient(store: StudyStore, path: Path) -> str:
    with suppress(DataError):
        return store.pseudonymize_patient(read_elements(path, "", "PatientID").text("PatientID"))
    return ""


def _delete(paths: Iterable[Path]) -> None:
    for path in list(paths):
        # the node may delete in the same folder, so go on until it is gone
        while path.is_dir():
            with suppress(FileNotFoundError):
                shutil.rmtree(path)
        path.unlink(missing_ok=True)
