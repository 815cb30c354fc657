"""Remember on disk which series are still arriving, since a kill leaves no time to say so.

Each has an empty file in pacs/transfers, named by its association and its pseudonym.
"""

from __future__ import annotations

from contextlib import suppress

from p2pftl.core.utils.atomic_write import sync_folder
from p2pftl.live.pacs.store import StudyStore


def open_transfer(store: StudyStore, association: str, series: str) -> None:
    """Note durably that an association may bring more of a series; raise OSError on a full disk."""
    (store.transfers / f"{association}_{series}").touch(0o600)
    sync_folder(store.transfers)


def close_transfer(store: StudyStore, association: str, series: str) -> None:
    """Take that note back."""
    with suppress(OSError):  # one that stays only makes its series doubtful
        (store.transfers / f"{association}_{series}").unlink()


def list_arriving_studies(store: StudyStore) -> set[str]:
    """Return the studies with a series whose last image came by an association that may go on."""
    sql = (
        "SELECT study FROM transfers JOIN series ON series = key WHERE association = ? AND key = ?"
    )
    return {row[0] for transfer in _list_transfers(store) for row in store.query(sql, *transfer)}


def record_interruptions(store: StudyStore, now: float) -> None:
    """Move the notes that an earlier process has left into the table `interruptions`."""
    for association, series in _list_transfers(store):
        if not store.is_withdrawn("", series):
            store.query("REPLACE INTO interruptions VALUES (?, ?, ?)", series, association, now)
        close_transfer(store, association, series)


def _list_transfers(store: StudyStore) -> list[tuple[str, str]]:
    return [file.name.rpartition("_")[::2] for file in store.transfers.iterdir()]
