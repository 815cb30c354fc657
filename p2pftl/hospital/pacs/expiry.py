"""Delete the node's copies of the images that no cohort has used for some time.

The time counts from a series' arrival, or from the end of its last use. A label table that is empty
for an hour, or a clock that ends an experiment too early, therefore deletes no cohort at once.

An expired series keeps its row for `MEMORY_S`, or for as long as it has a label. A later label can
then still judge its answer. The series can be sent or pulled again.
"""

import json
import re
from collections.abc import Iterable, Set
from pathlib import Path

from p2pftl.hospital.pacs.answer_records import UNANSWERED
from p2pftl.hospital.pacs.intake.inbox import Inbox
from p2pftl.hospital.pacs.intake.withdrawal import clear_image_caches
from p2pftl.hospital.pacs.patient_keys import ID_LENGTH
from p2pftl.hospital.pacs.store import MEMORY_S, StudyStore

_OWN_FILE = re.compile(r"2\.25\.\d+(-[0-9a-f]{16})?\.dcm")
_DUE = """
SELECT key FROM series WHERE state NOT IN ('open', 'expired') AND arrived < ?
AND key NOT IN (SELECT series FROM uses WHERE ended IS NULL OR ended >= ?)"""
# Only series with a label or mask are ever decoded.
_DECODED = """
SELECT series FROM uses UNION SELECT series FROM masks
UNION SELECT key FROM labelled WHERE label IS NOT NULL"""
# A corrected study stays known, so that no answer goes to its former patient.
_FORGOTTEN = f"""
WITH named AS (
    SELECT key FROM labels UNION SELECT study FROM cohort_labels
    UNION SELECT series FROM predictions WHERE masks != ''
    UNION SELECT study FROM aliases UNION SELECT study FROM former_identities
    UNION SELECT study FROM requests
)
SELECT key FROM expiries JOIN series ON key = series LEFT JOIN accessions USING (study)
WHERE expired < ? AND state = 'expired' AND key NOT IN named AND study NOT IN named
AND coalesce(accession, '') NOT IN named
AND substr(patient, 1, {ID_LENGTH}) NOT IN (SELECT substr(key, 1, {ID_LENGTH}) FROM labels)"""
_TABLES_BY_SERIES = (
    "selections",
    "series_details",
    "answers",
    "answer_series",
    "predictions",
    "pulls",
    "expiries",
)


def expire_unused_images(store: StudyStore, used: Set[str], now: float, keep_s: float) -> int:
    """Delete the unused series with their masks and caches, and return their number.

    Calling this again completes an interrupted call.

    Args:
        used: keys of the series that some cohort uses
        now: POSIX seconds
        keep_s: seconds for which an unused series is kept

    Raises:
        P2pftlError: E509 or E307 if something cannot be written or deleted
    """
    with store.transaction():
        _record_uses(store, used, now)
        oldest = now - keep_s
        due = _select_keys(store, _DUE, oldest, oldest)
        due -= {entry.keys.series for entry in Inbox(store.incoming).list_entries()}
        unanswered = _select_keys(store, f"SELECT key FROM cohort WHERE {UNANSWERED}")
        due -= {key for key in due & unanswered if (store.originals / key).is_dir()}
        if due and due & _select_keys(store, _DECODED):
            clear_image_caches(store.site)
        for key in due:
            _mark_expired(store, key, now)
        stored = "SELECT key FROM series WHERE state != 'expired'"
        store.query(
            f"DELETE FROM masks WHERE arrived < ? AND series NOT IN ({stored})", now - keep_s
        )
        store.query("DELETE FROM mask_times WHERE key NOT IN (SELECT key FROM masks)")
    # The files go after the commit, so that a crash leaves no usable series with missing slices.
    _delete_expired_files(store)
    with store.transaction():
        _forget_series(store, _select_keys(store, _FORGOTTEN, now - MEMORY_S))
    return len(due)


def mark_as_used(store: StudyStore, keys: Iterable[str]) -> None:
    """Keep these series for at least one full period from now."""
    for key in keys:
        store.query("REPLACE INTO uses SELECT key, NULL FROM series WHERE key = ?", key)


def _select_keys(store: StudyStore, sql: str, *values: object) -> set[str]:
    return {row[0] for row in store.query(sql, *values)}


def _record_uses(store: StudyStore, used: Set[str], now: float) -> None:
    """Note which uses have begun or ended. An unchanged index wakes no twin."""
    store.query("INSERT OR IGNORE INTO uses SELECT series, NULL FROM selections WHERE part != ''")
    before = _select_keys(store, "SELECT series FROM uses WHERE ended IS NULL")
    mark_as_used(store, used - before)
    for key in before - used:
        store.query("UPDATE uses SET ended = ? WHERE series = ?", now, key)


def _mark_expired(store: StudyStore, key: str, now: float) -> None:
    store.query("REPLACE INTO expiries VALUES (?, ?)", key, now)
    store.query("UPDATE series SET state = 'expired', images = 0 WHERE key = ?", key)
    sql = "UPDATE selections SET is_selected = 0, is_pushed = 0, part = '' WHERE series = ?"
    store.query(sql, key)
    for table in ("instances", "matches", "transfers", "interruptions", "masks", "uses"):
        store.query(f"DELETE FROM {table} WHERE series = ?", key)


def _forget_series(store: StudyStore, keys: Set[str]) -> None:
    """Delete all rows of expired series. SQLite reuses their space."""
    keys = keys - {folder.name for folder in store.originals.iterdir()}  # a withdrawal needs these
    if not keys:
        return
    listed = json.dumps(sorted(keys))
    columns = dict.fromkeys(_TABLES_BY_SERIES, "series") | {"series": "key", "identities": "key"}
    for table, column in columns.items():
        store.query(
            f"DELETE FROM {table} WHERE {column} IN (SELECT value FROM json_each(?))", listed
        )
    studies = " UNION ".join(f"SELECT study FROM {one}" for one in ("series", "requests", "pulls"))
    store.query(f"DELETE FROM accessions WHERE study NOT IN ({studies})")
    store.query("DELETE FROM unidentified WHERE patient NOT IN (SELECT patient FROM series)")


def _delete_expired_files(store: StudyStore) -> None:
    """Delete files by listing the store, so that no text in the index can name another path."""
    sql = "SELECT key FROM series WHERE state = 'expired'"
    expired = _select_keys(store, sql)
    for folder in [path for path in store.studies.glob("*/*") if path.name in expired]:
        with store.transaction():
            if store.query(f"{sql} AND key = ?", folder.name):  # it may have come again
                _delete_series_folder(folder)
    with store.transaction():
        kept = _select_keys(store, "SELECT key FROM masks")
        for file in store.masks.glob("*-*.dcm"):
            if file.stem not in kept and _OWN_FILE.fullmatch(file.name):
                file.unlink()


def _delete_series_folder(folder: Path) -> None:
    """Delete the files that the node has written in a folder, without following links."""
    if folder.is_symlink():
        folder.unlink()
        return
    for file in folder.iterdir():
        if _OWN_FILE.fullmatch(file.name):
            file.unlink()
    if not any(folder.iterdir()):
        folder.rmdir()
