"""Track series transfers on disk, so that a restart can detect the interrupted ones.

Each transfer in progress has an empty marker file in pacs/transfers, named after the association
and the series' pseudonym.
"""

from contextlib import suppress

from p2pftl.core.utils.atomic_write import sync_folder
from p2pftl.hospital.pacs.store import StudyStore


def open_transfer(store: StudyStore, association: str, series: str) -> None:
    """Create the marker file for a transfer in progress, raising OSError on a full disk."""
    (store.transfers / f"{association}_{series}").touch(0o600)
    sync_folder(store.transfers)


def close_transfer(store: StudyStore, association: str, series: str) -> None:
    """Delete the marker file of a transfer that has ended."""
    with suppress(OSError):  # a leftover marker only makes its series doubtful
        (store.transfers / f"{association}_{series}").unlink()


def list_arriving_studies(store: StudyStore) -> set[str]:
    """Return the studies that have a series transfer still in progress."""
    sql = (
        "SELECT study FROM transfers JOIN series ON series = key WHERE association = ? AND key = ?"
    )
    return {row[0] for transfer in _list_transfers(store) for row in store.query(sql, *transfer)}


def record_interruptions(store: StudyStore, now: float) -> None:
    """Record the transfers that a previous process left open as interrupted."""
    for association, series in _list_transfers(store):
        if not store.is_withdrawn("", series):
            store.query("REPLACE INTO interruptions VALUES (?, ?, ?)", series, association, now)
        close_transfer(store, association, series)


def _list_transfers(store: StudyStore) -> list[tuple[str, str]]:
    return [file.name.rpartition("_")[::2] for file in store.transfers.iterdir()]
