"""Store the site's privacy ledger twice, so that a lost file or old backup cannot reset it.

    SITE/privacy/ledger.sqlite                    the ledger
    SITE/keys/site/has-ledger                     reveals a deleted ledger, and names the copy
    $XDG_STATE_HOME/p2pftl/KEY/ledger.sqlite      the copy; KEY is the site's first public key

Every transaction is committed to the ledger and then to the copy, with a serial number and a random
token. Before each transaction, the file that is behind is replaced by the other. That is the ledger
after a restore, and the copy after a crash or on a new machine.

For example, a site is restored from a backup taken at transaction 5, while the copy is at
transaction 8. If both files have the same token for transaction 5, the copy replaces the ledger.
Otherwise their histories have diverged, and E511 is raised.

Beside the charges, the ledger holds every decision that a restore must not undo (`DecisionKind`).
"""

import hmac
import logging
import os
import sqlite3
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Literal

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, UsageError
from p2pftl.core.formats.sites import LEDGER, check_ledger_is_whole
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.core.utils.file_lock import lock_file
from p2pftl.core.utils.paths import is_regular_file
from p2pftl.hospital.ledger.restore_hold import (
    COPIED,
    hold_releases,
    make_hold_error,
    read_hold_reason,
)
from p2pftl.hospital.ledger.site_files import SiteFiles

logger = logging.getLogger(__name__)

LEDGER_FOLDER = "privacy"
LEDGER_FILE = "ledger.sqlite"
LOCK_FILE = ".ledger.lock"
MARKER_FILE = "has-ledger"
STATE_VARIABLE = "XDG_STATE_HOME"

_SCHEMA = f"""
PRAGMA user_version = {LEDGER.number};
CREATE TABLE history (
    serial INTEGER PRIMARY KEY,      -- 0 names the site
    token BLOB NOT NULL,
    written REAL                     -- POSIX seconds
);
CREATE TABLE marks (                 -- keyed hashes of the names and images of a patient
    mark BLOB PRIMARY KEY, patient INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX marks_by_patient ON marks (patient);
CREATE TABLE releases (
    name TEXT PRIMARY KEY,
    epsilon REAL NOT NULL,           -- for each of its patients; infinite without noise
    delta REAL NOT NULL,
    mechanism TEXT NOT NULL DEFAULT '',  -- sampling rate and noise of DP-SGD
    steps INTEGER NOT NULL DEFAULT 0,
    is_gaussian INTEGER NOT NULL DEFAULT 0
);
CREATE TABLE charges (
    patient INTEGER NOT NULL, release TEXT NOT NULL, PRIMARY KEY (patient, release)
) WITHOUT ROWID;
CREATE TABLE members (               -- of the groups in statistics without noise
    part INTEGER NOT NULL, patient INTEGER NOT NULL, images TEXT NOT NULL, labels TEXT NOT NULL
);
CREATE INDEX members_by_patient ON members (patient);
CREATE TABLE states (
    twin TEXT PRIMARY KEY,           -- "FINGERPRINT TWIN"
    state BLOB NOT NULL,
    has_released INTEGER NOT NULL DEFAULT 0
);
CREATE TABLE decisions (
    kind TEXT NOT NULL, key TEXT NOT NULL, value TEXT NOT NULL, PRIMARY KEY (kind, key)
) WITHOUT ROWID;
"""

DecisionKind = Literal[
    "withdrawn",  # pseudonym of a patient in the study store
    "erased",  # pseudonym of such a patient's study, series or order
    "rejected",  # pseudonym of an object that the PACS has recalled
    "withdrawn mark",  # keyed hash of a patient's ID or image in a folder
    "declined",  # experiment -> `DeclinedExperiment`
    "members",  # experiment -> its newest signed member list
    "card",  # "EXPERIMENT CARD" -> "revoked", or "confirmed" again
    "split",  # keyed hash of a patient or image -> train, val or test
    "stop",  # "EXPERIMENT TWIN MODEL" -> its row in the index as JSON, or "" once it is lifted
    "lost release",  # experiment with a release whose values were lost in a restore
]


class Transaction:
    """A transaction on the ledger and its copy. Changes are discarded unless committed."""

    def __init__(self, ledger: sqlite3.Connection, copy: sqlite3.Connection) -> None:
        self._ledger = ledger
        self._copy = copy
        self._writes: list[tuple[str, list[Sequence[object]]]] = []

    def query(self, sql: str, *values: object) -> list[Any]:
        """Run a read-only SQL query and return its rows."""
        return self._ledger.execute(sql, values).fetchall()

    def write(self, sql: str, rows: Iterable[Sequence[object]]) -> None:
        """Run a modifying SQL statement once for each row of parameters."""
        values = list(rows)
        if self._ledger.executemany(sql, values).rowcount > 0:
            self._writes.append((sql, values))

    def read_decisions(self, kind: DecisionKind) -> dict[str, str]:
        """Return the values of all decisions of one kind, by key."""
        return dict(self.query("SELECT key, value FROM decisions WHERE kind = ?", kind))

    def write_decisions(self, kind: DecisionKind, values: Mapping[str, str]) -> None:
        """Add or replace decisions of one kind."""
        sql = """INSERT INTO decisions VALUES (?, ?, ?)
            ON CONFLICT DO UPDATE SET value = excluded.value WHERE value != excluded.value"""
        self.write(sql, [(kind, *item) for item in values.items()])

    def serialize(self) -> bytes:
        """Return the content of a file that holds the ledger."""
        return self._ledger.serialize()

    def commit(self) -> None:
        """Make the changes durable, in the ledger and then in its copy."""
        if not self._writes:
            return
        entry = os.urandom(16), time.time()
        self.write("INSERT INTO history (token, written) VALUES (?, ?)", [entry])
        for sql, values in self._writes:
            self._copy.executemany(sql, values)
        self._ledger.commit()
        self._copy.commit()
        self._writes.clear()


def get_xdg_state_home() -> Path:
    """Return $XDG_STATE_HOME, else ~/.local/state."""
    chosen = os.environ.get(STATE_VARIABLE, "")
    return Path(chosen if os.path.isabs(chosen) else os.path.expanduser("~/.local/state"))


def make_ledger_backup_folder(site: SiteFiles) -> Path:
    """Create and return the folder for the backup copy of the privacy ledger.

    Raises:
        UsageError: E640 if it lies in the site's folder or cannot be created
    """
    folder = _find_copy_folder(site)
    fix = f"set {STATE_VARIABLE} to a folder of this user outside the site's folder"
    if folder.resolve().is_relative_to(site.folder.resolve()):
        problem = (
            "the copy of the privacy ledger is in the site folder, so a restore would reset it"
        )
        fix += "; p2pftl site service prints a suitable systemd unit"
        raise UsageError(codes.INVALID_SITE, problem, where=str(folder), fix=fix)
    try:
        make_private_folder(folder)
    except OSError:
        problem = "the copy of the privacy ledger cannot be written"
        raise UsageError(codes.INVALID_SITE, problem, where=str(folder), fix=fix) from None
    return folder


def has_ledger(site: SiteFiles) -> bool:
    """Return whether the site has ever had a ledger."""
    files = _find_ledger(site), _find_marker(site), _find_copy_folder(site) / LEDGER_FILE
    return any(map(os.path.lexists, files))


@contextmanager
def open_transaction(site: SiteFiles, *, verify: bool = False) -> Iterator[Transaction]:
    """Lock the ledger, synchronise it with its backup copy, and yield a transaction.

    Args:
        verify: whether to run SQLite's integrity check on both files, which takes longer

    Raises:
        P2pftlError: E511 if the ledger or its copy is missing, damaged or replaced, E510 if they
            cannot be written, E513 if they cannot be locked, E505 if the site has another format,
            or any error of `make_ledger_backup_folder`
    """
    check_ledger_is_whole(site.folder)
    ledger = _find_ledger(site)
    copy = make_ledger_backup_folder(site) / LEDGER_FILE
    with _translate_errors(ledger, copy), ExitStack() as stack:
        # The second lock is for a copied site folder, which shares only the ledger's copy.
        for folder in (site.secret_file.parent, copy.parent):
            stack.enter_context(lock_file(folder / LOCK_FILE, is_required=True))
        _synchronise(site, ledger, copy, verify)
        databases = [stack.enter_context(_connect(file)) for file in (ledger, copy)]
        for database in databases:  # a commit must survive a power failure that follows at once
            database.execute("PRAGMA synchronous = EXTRA")
        yield Transaction(*databases)


def read_decisions(site: SiteFiles, kind: DecisionKind) -> dict[str, str]:
    """Return a site's decisions of one kind by key. Errors are those of `open_transaction`."""
    check_ledger_is_whole(site.folder)
    if not has_ledger(site):
        return {}
    with open_transaction(site) as ledger:
        return ledger.read_decisions(kind)


def record_decisions(site: SiteFiles, kind: DecisionKind, values: Mapping[str, str]) -> None:
    """Store decisions durably. Errors are those of `open_decisions`."""
    if values:
        with open_decisions(site) as ledger:
            ledger.write_decisions(kind, values)
            ledger.commit()


@contextmanager
def open_decisions(site: SiteFiles) -> Iterator[Transaction]:
    """Open a transaction that the caller can repeat once the disk has room.

    Raises:
        P2pftlError: as `open_transaction`, but E509 in place of E510
    """
    try:
        with open_transaction(site) as ledger:
            yield ledger
    except CheckpointError as error:
        if error.code != codes.OUTPUT_NOT_WRITABLE:
            raise
        raise CheckpointError(
            codes.DISK_FULL, error.problem, where=error.where, fix=error.fix
        ) from None


def detect_restore(site: SiteFiles) -> str:
    """Compare the ledger with its copy, and return why releases are held, or "" if they are not."""
    if not has_ledger(site):
        return read_hold_reason(site)
    with open_transaction(site):
        return read_hold_reason(site)


def check_not_restored(site: SiteFiles) -> None:
    """Raise E655 if the site was restored, and its operator has yet to confirm that."""
    if reason := detect_restore(site):
        raise make_hold_error(site, reason)


def _find_ledger(site: SiteFiles) -> Path:
    return site.folder / LEDGER_FOLDER / LEDGER_FILE


def _find_marker(site: SiteFiles) -> Path:
    return site.identity_file.with_name(MARKER_FILE)


def _find_copy_folder(site: SiteFiles) -> Path:
    return get_xdg_state_home() / "p2pftl" / site.original_keys.derive_public_keys().signing.hex()


def _synchronise(site: SiteFiles, ledger: Path, copy: Path, verify: bool) -> None:
    """Create the ledger if needed, and update whichever of ledger and copy is behind."""
    owner = hmac.digest(site.secret, b"ledger", "sha256")
    if not has_ledger(site):
        with closing(sqlite3.connect(":memory:")) as new:
            new.executescript(_SCHEMA)
            new.execute("INSERT INTO history (serial, token) VALUES (0, ?)", (owner,))
            new.commit()
            _replace_file(ledger, new)
    own = _read_last_write(ledger, owner, verify)
    other = _read_last_write(copy, owner, verify)
    # A backup taken before the ledger was created has neither file, and may adopt the copy.
    is_older_than_ledgers = not ledger.exists() and not _find_marker(site).exists()
    if own is None and not (other and is_older_than_ledgers):
        problem = "the privacy ledger is missing, damaged or from another site"
        fix = f"copy {copy} to this place" if other else "restore it from the newest backup"
        raise _refuse(ledger, problem, fix)
    if other is None and copy.exists():
        problem = "the copy of the privacy ledger is damaged or from another site"
        raise _refuse(
            copy, problem, "remove the copy, unless the site was just restored from a backup"
        )
    # A hold starts before the files are made equal, which removes the evidence.
    is_copy_lost = other is None and _is_first_copy_lost(site)
    if is_copy_lost:
        hold_releases(site, read_hold_reason(site) or COPIED)
    if own != other:
        if (own or ()) > (other or ()):
            _update_older(newer=ledger, older=copy, last_write=other or ())
        else:
            hold_releases(site, "the site was restored, and its ledger was updated from the copy")
            _update_older(newer=copy, older=ledger, last_write=own or ())
    marker = _find_marker(site)
    if is_copy_lost or not (marker.exists() and marker.stat().st_size):
        write_atomically(marker, os.fsencode(copy), durable=True)


def _is_first_copy_lost(site: SiteFiles) -> bool:
    """Return whether the copy that the marker names is gone.

    A command of another user finds no copy either, but must not stop the node.
    """
    marker = _find_marker(site)
    if not marker.exists():
        return False
    try:
        os.stat(marker.read_bytes())
    except OSError as error:
        return not isinstance(error, PermissionError)
    return False


def _read_last_write(file: Path, owner: bytes, verify: bool) -> tuple[int, bytes] | None:
    """Return the serial number and token of a ledger file's last transaction.

    Returns None if the file is missing, damaged or does not belong to `owner`.

    Raises:
        CheckpointError: E505 if the file has another format
    """
    if not is_regular_file(file):
        return None
    with _connect(file) as database:
        try:
            (found,) = database.execute("PRAGMA user_version").fetchone()
            if found > LEDGER.number:  # its tables may differ, and must not be taken for damage
                LEDGER.check(found, file)
            first = database.execute("SELECT token FROM history WHERE serial = 0").fetchone()
            last = database.execute("SELECT max(serial), token FROM history").fetchone()
            size = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
            is_whole = database.execute(size).fetchone()[0] <= file.stat().st_size
            if verify:
                is_whole &= database.execute("PRAGMA quick_check").fetchone() == ("ok",)
            if is_whole:
                LEDGER.check(found, file)
        except sqlite3.DatabaseError as error:
            if _is_damage(error):
                return None
            raise
    return last if is_whole and first == (owner,) else None


def _update_older(newer: Path, older: Path, last_write: tuple[object, ...]) -> None:
    """Overwrite the older ledger file with the newer one, unless their histories diverged."""
    with _connect(newer) as database:
        shared = "SELECT 1 FROM history WHERE serial = ? AND token = ?"
        if last_write and not database.execute(shared, last_write).fetchone():
            problem = f"this ledger and {newer} each hold releases that the other lacks"
            fix = "the site ran in two places; copy one over the other, and lower max_epsilon"
            raise _refuse(older, problem, f"{fix} by the epsilon of the overwritten releases")
        _replace_file(older, database)
    logger.info("the privacy ledger %s was brought up to date from %s", older, newer)


def _replace_file(file: Path, source: sqlite3.Connection) -> None:
    make_private_folder(file.parent)
    Path(f"{file}-journal").unlink(missing_ok=True)  # it would be rolled back into the new file
    write_atomically(file, source.serialize(), mode=0o600, durable=True)


def _connect(file: Path) -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(file))


def _is_damage(error: Exception) -> bool:
    # SQLite reports a missing table as SQLITE_ERROR.
    kinds = sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR
    return isinstance(error, sqlite3.Error) and error.sqlite_errorcode & 0xFF in kinds


def _refuse(file: Path, problem: str, fix: str) -> CheckpointError:
    return CheckpointError(codes.DAMAGED_PRIVACY_BUDGET, problem, where=str(file), fix=fix)


@contextmanager
def _translate_errors(ledger: Path, copy: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, sqlite3.DatabaseError) as error:
        if _is_damage(error):
            problem = "the privacy ledger or its copy is damaged"
            raise _refuse(
                ledger, problem, "p2pftl site status shows which file is damaged"
            ) from None
        # Do not raise E509 (disk full): the node would wait and retry, but a twin cannot resume a
        # half-processed input.
        problem = f"the privacy ledger or its copy {copy} cannot be written"
        fix = "free some space, check the permissions, and run the same command again"
        where = str(getattr(error, "filename", None) or ledger)  # it may be a lock file
        raise CheckpointError(codes.OUTPUT_NOT_WRITABLE, problem, where=where, fix=fix) from None
