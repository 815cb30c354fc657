"""Change the rows of answers together with their files. Call these within a transaction."""

from __future__ import annotations

from p2pftl.live.pacs.store import StudyStore

UNSENT = "('queued', 'refused')"
"""SQL: the states of an answer whose file waits in `store.outgoing`."""


def void_unsent_answers(store: StudyStore, condition: str, *values: object) -> None:
    """Delete the unsent answers that meet a condition in SQL; their series lack one again."""
    sql = f"UPDATE answers SET state = 'void' WHERE state IN {UNSENT} AND {condition}"
    _delete_files(store, sql, *values)


def _delete_files(store: StudyStore, change: str, *values: object) -> bool:
    """Run a statement, and delete the files of its answers; return whether there were any."""
    rows = store.query(f"{change} RETURNING uid", *values)
    for (uid,) in rows:
        (store.outgoing / f"{uid}.dcm").unlink(missing_ok=True)
    return bool(rows)
