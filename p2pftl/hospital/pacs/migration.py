"""Convert a store of version 0.3.0, whose labels, series and models had no experiment."""

from __future__ import annotations

import fcntl
import re
import sqlite3
from pathlib import Path

from p2pftl.core.utils.atomic_write import make_private_folder, sync_folder

UNASSIGNED = "before-upgrade"
"""Key and name of the cohort of version 0.3.0, if it may stem from several experiments."""

_KEYED_TABLES = ("labels", "cohort_labels", "masks", "models", "verdicts", "serving", "served")
_MODEL_FOLDER = re.compile(r"backbone|.+-[0-9a-f]{16}")
# An unselected series was never checked for gaps. It is reopened, so that the intake checks it.
_COPY_SERIES = """
INSERT INTO experiments VALUES (heir(), NULL, NULL);
INSERT INTO series SELECT key, study, patient, twin, images, acquired, arrived,
    CASE state WHEN 'unselected' THEN 'open' ELSE state END FROM old_series;
INSERT INTO selections SELECT key, state != 'unselected', key NOT IN (SELECT series FROM pulls),
    part, heir() FROM old_series;
INSERT INTO instances SELECT key, series, number, position FROM old_instances;
INSERT INTO matches SELECT series, key, fits, heir() FROM old_instances;
"""


def migrate_site_wide_cohort(
    database: sqlite3.Connection, folder: Path, schema: str, heir: str
) -> None:
    """Upgrade a site's study database from version 0.3.0 to the per-experiment format.

    The cohort and the models are assigned to the experiment `heir`.

    A current store is left unchanged. After a crash, the next call completes the migration.

    Args:
        folder: the site's folder `pacs`
        schema: SQL that creates any missing tables and indexes of the current version
    """
    if not _is_outdated(database):
        return
    with (folder / "migration.lock").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if _is_outdated(database):  # another process may have been quicker
            _move_models(folder / "models", heir)
            _copy_tables(database, schema, heir)


def _is_outdated(database: sqlite3.Connection) -> bool:
    sql = "SELECT 1 FROM pragma_table_info('series') WHERE name = 'part'"
    return bool(database.execute(sql).fetchall())


def _move_models(models: Path, heir: str) -> None:
    make_private_folder(models / heir)
    for folder in list(models.iterdir()):
        if _MODEL_FOLDER.fullmatch(folder.name):
            folder.rename(models / heir / folder.name)
    sync_folder(models / heir)


def _copy_tables(database: sqlite3.Connection, schema: str, heir: str) -> None:
    """Copy the tables of an old study database to the current schema, in one transaction."""
    existing = {name for (name,) in database.execute("SELECT name FROM sqlite_master")}
    keyed = [table for table in _KEYED_TABLES if table in existing]
    changed = ["series", "instances", *keyed]
    steps = [
        "BEGIN IMMEDIATE;",
        *(f"ALTER TABLE {table} RENAME TO old_{table};" for table in changed),
        schema,
        _COPY_SERIES,
        *(f"INSERT INTO {name} SELECT *, heir() FROM old_{name} ORDER BY rowid;" for name in keyed),
        *(f"DROP TABLE old_{table};" for table in changed),
        schema,  # again, because the old tables held the names of the indexes
    ]
    database.create_function("heir", 0, lambda: heir)
    with database:
        database.executescript("\n".join(steps))
