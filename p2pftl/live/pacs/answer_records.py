"""Change the rows of answers together with their files. Call these within a transaction."""

from __future__ import annotations

import sqlite3

from p2pftl.live.pacs.store import StudyStore

UNSENT = "('queued', 'refused')"
"""SQL: the states of an answer whose file waits in `store.outgoing`."""

ANSWERABLE = "series.state IN ('complete', 'doubtful') AND key NOT IN (SELECT series FROM pulls)"
"""SQL: whether a row of `series` is to have an answer."""

UNANSWERED = f"""{ANSWERABLE} AND NOT EXISTS (
    SELECT 1 FROM answers WHERE answers.series = series.key AND answers.images = series.images
    AND answers.state != 'void'
)"""
"""SQL: whether a row of `series` waits for its answer to be made."""


def get_answer(store: StudyStore, series: sqlite3.Row) -> sqlite3.Row | None:
    """Return the answer that holds for a series as it is now."""
    sql = "SELECT * FROM answers WHERE series = ? AND images = ? AND state != 'void'"
    return next(iter(store.query(sql, series["key"], series["images"])), None)


def has_originals(store: StudyStore, series: sqlite3.Row) -> bool:
    """Return whether all that is needed to answer a series is still kept."""
    files = sum(1 for _ in (store.originals / series["key"]).glob("*.dcm"))
    return bool(files >= series["images"])


def void_unsent_answers(store: StudyStore, condition: str, *values: object) -> None:
    """Delete the unsent answers that meet a condition in SQL; their series lack one again."""
    void_answers(store, f"state IN {UNSENT} AND {condition}", *values)


def void_answers(store: StudyStore, condition: str, *values: object) -> None:
    """Have answers that meet a condition in SQL followed by new ones with other UIDs."""
    _delete_files(store, f"UPDATE answers SET state = 'void' WHERE {condition}", *values)


def forget_lost_answers(store: StudyStore, series: str) -> bool:
    """Have a series answered anew if its answer never reached the PACS; return whether it is."""
    sql = "DELETE FROM answers WHERE series = ? AND state IN ('refused', 'failed', 'expired')"
    return _delete_files(store, sql, series)


def _delete_files(store: StudyStore, change: str, *values: object) -> bool:
    """Run a statement, and delete the files of its answers; return whether there were any."""
    rows = store.query(f"{change} RETURNING uid", *values)
    for (uid,) in rows:
        (store.outgoing / f"{uid}.dcm").unlink(missing_ok=True)
    return bool(rows)
