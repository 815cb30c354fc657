"""Write a consistent copy of a running site, without identified data (`p2pftl site backup`).

The copy is itself a site folder. It gets only the parts that are listed here, because operators
keep tables with patient IDs in the site folder too. The ledger is copied last, so that it knows of
every release in the other parts.
"""

import os
import shutil
import sqlite3
import tempfile
from collections.abc import Collection, Iterable
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, describe_os_error
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.hospital.ledger.ledger_file import LEDGER_FILE, LEDGER_FOLDER, open_transaction
from p2pftl.hospital.ledger.restore_hold import hold_releases
from p2pftl.hospital.ledger.site_files import CONSENTS_FOLDER, SiteFiles
from p2pftl.hospital.membership.federation_file import FEDERATION_SUFFIX, FINGERPRINT_FILE
from p2pftl.hospital.membership.proposals import PROPOSALS_FOLDER
from p2pftl.hospital.membership.site import SITE_FILE, Site
from p2pftl.hospital.pacs.answer_records import UNSENT
from p2pftl.hospital.pacs.intake.inbox import Inbox
from p2pftl.hospital.pacs.store import PACS_FOLDER, StudyStore
from p2pftl.hospital.withdrawal import has_received_studies

_SITE_PARTS = (SITE_FILE, "keys", CONSENTS_FOLDER, PROPOSALS_FOLDER, "published", "sources")
_MESSAGE_FOLDERS = ("inbox", "outbox")
_MAX_PASSES = 100


def write_backup(site: Site, target: Path) -> None:
    """Copy a site to the new folder `target`, which appears only when it is complete.

    Raises:
        P2pftlError: E601 if the folder exists, E613 if it is inside the site, E510 if it cannot be
            written, or any error of `open_transaction`
    """
    if os.path.lexists(target):
        fix = "give each backup a new folder"
        raise UsageError(codes.OUTPUT_EXISTS, "the folder exists", where=str(target), fix=fix)
    if target.resolve().is_relative_to(site.folder.resolve()):
        problem = "a backup inside the site folder would be lost with it"
        raise UsageError(codes.INVALID_OPTIONS, problem, where=str(target), fix="use another disk")
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".unfinished-", dir=target.parent) as scratch:
            copy = Path(scratch, "site")
            with site.lock_keys():
                _copy_site(site, copy)
            copy.rename(target)
    except OSError as error:
        problem = f"the backup cannot be written ({describe_os_error(error)})"
        fix = "free some space, and check the permissions"
        raise UsageError(codes.OUTPUT_NOT_WRITABLE, problem, where=str(target), fix=fix) from None


class _Mirror:
    """A copy of parts of a folder, which can be brought up to date while they change."""

    def __init__(self, source: Path, target: Path, parts: Collection[Path]) -> None:
        self._source = source
        self._target = target
        self._parts = parts
        self._copied: dict[Path, object] = {}

    def update(self) -> bool:
        """Copy changed files and delete removed ones, and return whether there were any."""
        present: dict[Path, object] = {}
        started = {*self._copied}
        for file in self._list_files():
            with suppress(FileNotFoundError):  # the node has just deleted it
                status = file.stat()
                version = status.st_ino, status.st_size, status.st_mtime_ns
                copy = self._target / file.relative_to(self._source)
                if self._copied.get(copy) != version:
                    started.add(copy)  # a deletion can interrupt the copying after the content
                    self._copy_file(file, copy)
                present[copy] = version
        for copy in started - present.keys():
            copy.unlink(missing_ok=True)
        has_changed = present != self._copied
        self._copied = present
        return has_changed

    def _copy_file(self, file: Path, copy: Path) -> None:
        for folder in reversed(copy.relative_to(self._target).parents):
            make_private_folder(self._target / folder)
        shutil.copy2(file, copy)

    def _list_files(self) -> Iterable[Path]:
        for part in self._parts:
            if part.is_file():
                yield part
                continue
            for folder, _, names in os.walk(part, onerror=_raise_unless_deleted):
                # Hidden files are locks, or half written.
                yield from (Path(folder, name) for name in names if not name.startswith("."))


def _raise_unless_deleted(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


def _copy_site(site: Site, target: Path) -> None:
    parts = [site.folder / name for name in _SITE_PARTS]
    parts += site.folder.glob(f"*{FEDERATION_SUFFIX}")
    for mark in site.folder.glob(f"*/{FINGERPRINT_FILE}"):
        parts += [part for part in mark.parent.iterdir() if part.name not in _MESSAGE_FOLDERS]
    _Mirror(site.folder, target, parts).update()
    if has_received_studies(site):
        with closing(site.open_store()) as store:
            _copy_scanner_logs(store, target)
            _copy_studies(store, target)
    with open_transaction(site, verify=True) as ledger:
        content = ledger.serialize()
    reason = f"the site was restored from a backup of {datetime.now(UTC):%F %T} UTC"
    hold_releases(SiteFiles(target), reason)
    write_atomically(target / LEDGER_FOLDER / LEDGER_FILE, content, mode=0o600, durable=True)


def _copy_scanner_logs(store: StudyStore, target: Path) -> None:
    """Copy the logs until a pass finds no change, since the node never unlocks their database."""
    mirror = _Mirror(store.site, target, [store.scanners])
    if all(mirror.update() for _ in range(_MAX_PASSES)):
        problem = "the scanners' logs change faster than they can be copied"
        raise UsageError(codes.FOLDER_LOCKED, problem, fix="try again when fewer studies arrive")


def _copy_studies(store: StudyStore, target: Path) -> None:
    """Copy the de-identified images, the models and the index as they are at one moment."""
    parts = store.studies, store.masks, store.folder / "models", store.transfers
    mirror = _Mirror(store.site, target, parts)
    mirror.update()  # the long pass does not block the intake
    with store.transaction():
        mirror.update()
        content = store.serialize()
        waiting = {(entry.keys.series,) for entry in Inbox(store.incoming).list_entries()}
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as index:
        index.deserialize(content)
        # Unsent answers and unprocessed images name their patients, so the backup lacks them.
        index.execute(f"UPDATE answers SET state = 'expired' WHERE state IN {UNSENT}")
        index.executemany("UPDATE transfers SET is_cut = 1 WHERE series = ?", waiting)
        make_private_folder(target / PACS_FOLDER)
        file = target / PACS_FOLDER / "index.sqlite"
        write_atomically(file, index.serialize(), mode=0o600, durable=True)
