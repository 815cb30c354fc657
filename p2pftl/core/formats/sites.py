"""The formats of the files in a site's folder.

What the members of a federation must share has a number of its own, which cannot be converted
because it is signed; see `hospital/membership/records.py`.
"""

import sqlite3
from pathlib import Path

from p2pftl.core.formats.stored_format import StoredFormat, keep_content

_OPEN_WITH_0_5 = "keep this file, and open the site once with version 0.5.0 to convert it"
# Version 0.4.0 kept decisions in these files. Ignoring them would undo the decisions.
_DECISION_FILES = ("consents/*.declined", "consents/*.members", "split.json")

SITE_SETTINGS = StoredFormat("settings file of the site", [keep_content])
PACS_INDEX = StoredFormat("index of the received studies", [keep_content], older_fix=_OPEN_WITH_0_5)
"""Its steps get the open database, within a transaction. No copy of the original is kept, because
a later withdrawal would not reach it."""
LEDGER = StoredFormat("privacy ledger", oldest=1, older_fix=_OPEN_WITH_0_5)
MONITOR_STORE = StoredFormat(
    "store of the scanner monitor",
    oldest=4,
    older_fix="choose another --out; all files are then read again",
)
DEVICE_LOG = StoredFormat("device log", oldest=1)


def check_ledger_is_whole(site: Path) -> None:
    """Raise E505 if a site's folder has decisions of format 0, which lie outside the ledger."""
    for pattern in _DECISION_FILES:
        for file in site.glob(pattern):
            LEDGER.check(0, file)


def find_index_number(index: sqlite3.Connection) -> int:
    """Return the format of a PACS index, or the current one if it is empty.

    That of version 0.4.0 counts as -1, because all its studies would seem to be unused.
    """
    number: int = index.execute("PRAGMA user_version").fetchone()[0]
    tables = {name for (name,) in index.execute("SELECT name FROM sqlite_master")}
    if number or "uses" in tables:
        return number
    return -1 if tables else PACS_INDEX.number


def find_monitor_number(store: sqlite3.Connection) -> int:
    """Return the format of a monitor's store. Version 0.4.0 stated 4, but recorded no studies."""
    stated = store.execute("SELECT CAST(value AS INTEGER) FROM meta WHERE name = 'format'")
    (number,) = stated.fetchone() or (0,)
    has_studies = len(store.execute("PRAGMA table_info(seen)").fetchall()) > 1
    return 3 if number == 4 and not has_studies else int(number)
