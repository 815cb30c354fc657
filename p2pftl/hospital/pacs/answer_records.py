"""Query and update the database rows of PACS results, together with their files.

Call the functions that make changes inside a transaction.
"""

import sqlite3

from p2pftl.hospital.pacs.store import StudyStore

UNSENT = "('queued', 'refused')"
"""SQL: the states of an answer whose file waits in `store.outgoing`."""

ANSWERABLE = """cohort.state IN ('complete', 'doubtful') AND is_pushed
    AND key NOT IN (SELECT series FROM pulls)"""
"""SQL: whether a row of `cohort` should get a PACS result."""

UNANSWERED = f"""{ANSWERABLE} AND NOT EXISTS (
    SELECT 1 FROM answers WHERE answers.series = cohort.key AND answers.images = cohort.images
    AND answers.state != 'void'
)"""
"""SQL: whether the PACS result for a row of `cohort` has yet to be created."""


def get_pacs_result(store: StudyStore, series: sqlite3.Row) -> sqlite3.Row | None:
    """Return the database row of a series' up-to-date PACS result, or None if it has none."""
    sql = "SELECT * FROM answers WHERE series = ? AND images = ? AND state != 'void'"
    return next(iter(store.query(sql, series["key"], series["images"])), None)


def has_original_dicom_files(store: StudyStore, series: sqlite3.Row) -> bool:
    """Return whether all original DICOM files of a series are still stored."""
    files = sum(1 for _ in (store.originals / series["key"]).glob("*.dcm"))
    return bool(files >= series["images"])


def invalidate_unsent_pacs_results(store: StudyStore, condition: str, *values: object) -> None:
    """Invalidate the unsent PACS results that match an SQL condition."""
    invalidate_pacs_results(store, f"state IN {UNSENT} AND {condition}", *values)


def invalidate_pacs_results(store: StudyStore, condition: str, *values: object) -> None:
    """Invalidate the PACS results that match an SQL condition, and delete their files.

    Their series become eligible for new results, which get different UIDs.
    """
    _delete_files(store, f"UPDATE answers SET state = 'void' WHERE {condition}", *values)


def delete_undelivered_pacs_results(store: StudyStore, series: str) -> bool:
    """Delete a series' refused, failed or expired PACS results so they can be recreated.

    Returns:
        Whether any result was deleted.
    """
    sql = "DELETE FROM answers WHERE series = ? AND state IN ('refused', 'failed', 'expired')"
    return _delete_files(store, sql, series)


def _delete_files(store: StudyStore, change: str, *values: object) -> bool:
    """Run an SQL update or deletion, and delete the files of the affected PACS results.

    Returns:
        Whether any row was affected.
    """
    rows = store.query(f"{change} RETURNING uid", *values)
    for (uid,) in rows:
        (store.outgoing / f"{uid}.dcm").unlink(missing_ok=True)
    return bool(rows)
