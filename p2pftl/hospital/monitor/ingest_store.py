"""Persistent state of DICOM ingestion: known images, unfinished series and queued log entries.

The store is one SQLite file next to the device logs, readable only by its owner. It follows the
outbox pattern: a fact (the content of a log entry) stays queued in the store until it is in the
device log, so a crash neither loses nor duplicates it. The file also holds the secret key for
hashing identifiers. It contains no free text from DICOM headers and no file names.
"""

import json
import os
import secrets
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, NotRequired, TypedDict

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, UsageError, describe_os_error
from p2pftl.core.formats.sites import MONITOR_STORE, find_monitor_number
from p2pftl.hospital.readers.irradiation import SeriesSummary
from p2pftl.hospital.readers.rdsr import DoseReport
from p2pftl.scanner.header_text import HashSalt
from p2pftl.scanner.state.text_view import STORE_FILE

# stage of a series: images arriving, configuration recorded, exposure recorded
SERIES_OPEN = 0
SERIES_DESCRIBED = 1
SERIES_DONE = 2

_TABLES = """
CREATE TABLE meta (name TEXT PRIMARY KEY, value BLOB NOT NULL);
CREATE TABLE files (id INTEGER PRIMARY KEY, inode TEXT, place TEXT, size INTEGER, mtime INTEGER,
  ctime INTEGER, outcome TEXT);
CREATE INDEX files_inode ON files (inode);
CREATE TABLE seen (key TEXT PRIMARY KEY, study TEXT) WITHOUT ROWID;
CREATE TABLE tally (outcome TEXT PRIMARY KEY, n INTEGER NOT NULL);
CREATE TABLE devices (name TEXT PRIMARY KEY, body TEXT NOT NULL);
CREATE TABLE keys (key TEXT PRIMARY KEY, name TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE studies (study TEXT PRIMARY KEY, name TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE reports (name TEXT, study TEXT, exam TEXT, body TEXT);
CREATE INDEX reports_study ON reports (name, study);
CREATE INDEX reports_exam ON reports (name, exam);
CREATE TABLE events (name TEXT, key TEXT, exam TEXT, PRIMARY KEY (name, key)) WITHOUT ROWID;
CREATE TABLE exams (name TEXT, study TEXT, arrived REAL, changed INTEGER, t REAL, body TEXT,
  PRIMARY KEY (name, study));
CREATE INDEX exams_changed ON exams (name, changed);
CREATE INDEX exams_t ON exams (name, t);
CREATE TABLE strips (
  name TEXT, series TEXT, study TEXT, arrived REAL, stage INTEGER, body TEXT, image TEXT,
  PRIMARY KEY (name, series)) WITHOUT ROWID;
CREATE INDEX strips_stage ON strips (stage);
CREATE INDEX strips_study ON strips (name, study);
CREATE TABLE outbox (id INTEGER PRIMARY KEY, name TEXT, entry INTEGER, kind TEXT, t REAL,
  source TEXT, data TEXT);
CREATE TABLE readings (id INTEGER PRIMARY KEY, name TEXT, study TEXT, arrived REAL, body TEXT);
"""


@dataclass
class DeviceRecord:
    """The identity and ingestion counters of one scanner, stored outside its device log.

    Attributes:
        model: model name, None if the headers have none
        serial: keyed hash of the serial number, None if the headers have none
        anonymous: whether the headers do not identify the scanner
        entry_count: entries of the log, including pending facts
        head_hash: hash of the last log entry that was written
        last_configuration: (time, content key) of the series whose configuration was recorded last
        configured_by: keyed hash of the study of that series
        last_exposure: time of the newest exposure in the log, POSIX seconds
        recorded_dose: the exam whose dose the state shows
        studies: number of series received
        duplicates: images received more than once
        gaps: events missing from dose reports, None without a dose report
        last_header: time of the last image, POSIX seconds
        last_rdsr: time of the last dose report, POSIX seconds
        lag_s: age of the last image on arrival, s
        missing: state paths missing in the headers
    """

    name: str
    vendor: str
    model: str | None
    serial: str | None
    anonymous: bool
    entry_count: int = 0
    head_hash: str = ""
    last_configuration: tuple[float, str] | None = None
    configured_by: str = ""
    last_exposure: float | None = None
    recorded_dose: list[Any] = field(default_factory=list)
    images: int = 0
    studies: int = 0
    phantoms: int = 0
    duplicates: int = 0
    gaps: int | None = None
    last_header: float | None = None
    last_rdsr: float | None = None
    lag_s: float | None = None
    missing: list[str] = field(default_factory=list)
    recorded_counts: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class QueuedLogEntry:
    """An entry waiting to be written to a scanner's log. `entry` is its index in the log."""

    id: int
    name: str
    entry: int
    kind: str
    t: float
    source: str
    data: Mapping[str, object]


class SeriesImage(TypedDict):
    """The header values of the one image that is kept to represent a DICOM series."""

    t: float | None
    day: NotRequired[float | None]
    z: float | None
    values: dict[str, object]
    derived: dict[str, object]


StoredExam = TypedDict(
    "StoredExam",
    {
        "t": float,
        "dose": dict[str, Any],
        "source": str,
        "ssde": float | None,
        "loads": list[list[Any]],
        "no load": int,
        "sources": int,
    },
    total=False,
)
"""An exam as JSON values, empty if there is none; `no load` counts exposures of unknown load."""


@dataclass(frozen=True)
class SeriesRecord:
    """A series and how far it has been processed.

    Attributes:
        stage: SERIES_OPEN, SERIES_DESCRIBED or SERIES_DONE
        last_arrival: time when its last image arrived, POSIX seconds
        image: values of its first image, see `ingest._extract_image_values`
    """

    name: str
    series_summary: SeriesSummary
    stage: int
    last_arrival: float
    image: SeriesImage

    def seconds_since_last_image(self, now: float) -> float:
        """Return the seconds since the last image arrived."""
        # absolute, so that a clock that was set back does not keep the series open for ever
        return abs(now - self.last_arrival)


@dataclass(frozen=True)
class PendingReading:
    """The measurements of a phantom image that have not been checked against limits yet.

    Attributes:
        study: keyed hash of the study UID
        arrived: time of arrival, POSIX seconds
        body: result of `phantom_reading.measure_received_phantom`
    """

    id: int
    name: str
    study: str
    arrived: float
    body: Mapping[str, Any]


class IngestStore:
    """SQLite store of one folder of device logs; changes are saved by `commit`.

    Attributes:
        device_records: name of the twin -> its record

    Raises:
        UsageError: E510 if the folder cannot be written, E512 if another process uses it
        CheckpointError: E502 if the file is damaged, E505 if it has another format
    """

    def __init__(self, folder: Path) -> None:
        self._where = folder.name
        self.device_records: dict[str, DeviceRecord] = {}
        self._changed: set[str] = set()
        with ExitStack() as on_error:
            self._db = self._open(folder, on_error)
            key = self._select_value("SELECT value FROM meta WHERE name = 'key'")
            self.salt = HashSalt(bytes(key))
            self._read_device_records()
            on_error.pop_all()

    def _read_device_records(self) -> None:
        for (body,) in self._execute("SELECT body FROM devices ORDER BY name"):
            device = DeviceRecord(**json.loads(body))
            if device.last_configuration:  # JSON made a list of it
                t, content = device.last_configuration
                device.last_configuration = t, content
            self.device_records[device.name] = device

    def _open(self, folder: Path, on_error: ExitStack) -> sqlite3.Connection:
        """Open and lock the store's file, and register the connection in `on_error`."""
        path = folder / STORE_FILE
        where = self._where
        move = "choose another --out"
        restart = "choose another --out; all files are then read again"
        try:
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            os.close(os.open(path, os.O_CREAT | os.O_RDWR, 0o600))
            db = sqlite3.connect(path, timeout=0.5, isolation_level=None, check_same_thread=False)
            on_error.callback(db.close)
            db.execute("PRAGMA locking_mode = EXCLUSIVE")
            db.execute("PRAGMA journal_mode = WAL")
            db.execute("PRAGMA synchronous = FULL")  # a node deletes a file once it is ingested
            db.execute("BEGIN IMMEDIATE")
            if not db.execute("SELECT 1 FROM sqlite_master WHERE name = 'meta'").fetchone():
                for statement in _TABLES.split(";"):
                    db.execute(statement)
                db.executemany(
                    "INSERT INTO meta VALUES (?, ?)",
                    [("format", b"%d" % MONITOR_STORE.number), ("key", secrets.token_bytes(32))],
                )
            MONITOR_STORE.convert(db, find_monitor_number(db), where)
        except sqlite3.OperationalError as failure:
            if "locked" in str(failure):
                problem = "another process is using the output folder"
                fix = "stop that process, or choose another --out"
                raise UsageError(codes.FOLDER_LOCKED, problem, where=where, fix=fix) from None
            problem = "the output folder cannot be written"
            raise UsageError(codes.OUTPUT_NOT_WRITABLE, problem, where=where, fix=move) from None
        except sqlite3.DatabaseError:
            problem = f"{STORE_FILE} is damaged"
            raise CheckpointError(codes.DAMAGED_STATE, problem, where=where, fix=restart) from None
        except OSError as failure:
            problem = f"the folder cannot be written ({describe_os_error(failure)})"
            raise UsageError(codes.OUTPUT_NOT_WRITABLE, problem, where=where, fix=move) from None
        return db

    # ------------------------------------------------------------------ images and files

    def mark_key_seen(self, key: str, study: str | None = None) -> bool:
        """Mark a deduplication key as seen until `study` is closed; return whether it is new."""
        return self._execute("INSERT OR IGNORE INTO seen VALUES (?, ?)", key, study).rowcount == 1

    def is_closed(self, key: str) -> bool:
        """Return whether `close_studies` has closed the study or series with this key."""
        return self.was_key_seen(f"closed {key}")

    def close_studies(self, oldest: float) -> None:
        """Keep only the tube loads of the studies whose last image came before a POSIX time.

        Their exams can no longer be corrected, so later files must count as duplicates.
        """
        query = """SELECT study FROM exams LEFT JOIN strips USING (name, study)
            WHERE study IN (SELECT study FROM studies) GROUP BY study
            HAVING max(coalesce(strips.arrived, exams.arrived)) < ? AND NOT max(changed)
            AND min(coalesce(stage, ?)) = ?"""
        studies = [study for (study,) in self._execute(query, oldest, SERIES_DONE, SERIES_DONE)]
        if not studies:
            return
        listed = json.dumps(studies)
        chosen = "study IN (SELECT value FROM json_each(?))"
        series = self._execute(f"SELECT series FROM strips WHERE {chosen}", listed).fetchall()
        for key in (*studies, *(key for (key,) in series)):
            self.mark_key_seen(f"closed {key}")
        for table in ("seen", "strips", "reports", "studies"):
            self._execute(f"DELETE FROM {table} WHERE {chosen}", listed)
        for name in self.device_records:
            self._merge_closed_exams(name)

    def _merge_closed_exams(self, name: str) -> None:
        """Replace closed exams by one row of their loads, which a recount of the tube needs.

        Their doses are in the device log. The newest exam stays, as the state may show its dose.
        """
        closed = """exams WHERE name = ?
            AND EXISTS (SELECT 1 FROM seen WHERE key = 'closed ' || exams.study)"""
        older = f"t IS NULL OR t < (SELECT max(t) FROM {closed})"
        query = f"DELETE FROM {closed} AND ({older}) RETURNING study, body"
        rows = self._execute(query, name, name).fetchall()
        if loads := [load for _, body in rows for load in json.loads(body).get("loads", ())]:
            query = "INSERT INTO exams VALUES (?, ?, 0, 0, NULL, ?)"
            self._execute(query, name, f"merged {rows[0][0]}", json.dumps({"loads": loads}))

    def was_key_seen(self, key: str) -> bool:
        """Return whether `key` was stored with `mark_key_seen`."""
        return self._select_value("SELECT 1 FROM seen WHERE key = ?", key) is not None

    def count_outcome(self, outcome: str, by: int = 1) -> None:
        """Increase the count of files that were read with the given outcome."""
        upsert = "ON CONFLICT (outcome) DO UPDATE SET n = n + excluded.n"
        self._execute(f"INSERT INTO tally VALUES (?, ?) {upsert}", outcome, by)

    def set_outcome_count(self, outcome: str, count: int) -> None:
        self.count_outcome(outcome, count - self.outcome_counts().get(outcome, 0))

    def outcome_counts(self) -> dict[str, int]:
        """Return outcome -> number of files, since the store was created."""
        rows = self._execute("SELECT outcome, n FROM tally WHERE n > 0 ORDER BY outcome")
        return {str(outcome): int(n) for outcome, n in rows}

    def find_file(self, inode: str) -> tuple[Any, ...] | None:
        """Look up the most recently stored file with this inode, or return None.

        The row is (id, place, size, mtime, ctime, outcome).
        """
        query = (
            "SELECT id, place, size, mtime, ctime, outcome FROM files WHERE inode = ? ORDER BY id"
            " DESC LIMIT 1"
        )
        row: tuple[Any, ...] | None = self._execute(query, inode).fetchone()
        return row

    def save_file(
        self, row: int | None, inode: str, place: str, marks: tuple[int, int, int], outcome: str
    ) -> None:
        """Store the outcome of reading a file.

        Args:
            row: id of the row to replace, or None for a new file
            marks: size in bytes, mtime in ns and ctime in ns
        """
        query = "INSERT OR REPLACE INTO files VALUES (?, ?, ?, ?, ?, ?, ?)"
        self._execute(query, row, inode, place, *marks, outcome)

    # ------------------------------------------------------------------ devices and series

    def find_device(self, key: str) -> str | None:
        """Return the name of the twin with this device key, None if unknown."""
        name = self._select_value("SELECT name FROM keys WHERE key = ?", key)
        return None if name is None else str(name)

    def has_device_key(self, name: str) -> bool:
        """Return whether any scanner's identifying key is assigned to twin `name`."""
        return self._select_value("SELECT 1 FROM keys WHERE name = ?", name) is not None

    def bind_device_key(self, key: str, name: str) -> None:
        """Assign a scanner's identifying key to twin `name`, unless it is already assigned."""
        self._execute("INSERT OR IGNORE INTO keys VALUES (?, ?)", key, name)

    def add_device(self, device: DeviceRecord) -> None:
        self.device_records[device.name] = device
        self.mark_changed(device)

    def mark_changed(self, device: DeviceRecord) -> None:
        """Mark a device record to be saved by the next `commit`."""
        self._changed.add(device.name)

    def find_study(self, study: str) -> str | None:
        """Return the name of the twin that first received a study, or None if unknown."""
        name = self._select_value("SELECT name FROM studies WHERE study = ?", study)
        return None if name is None else str(name)

    def save_study(self, study: str, name: str) -> None:
        """Associate a study with twin `name`, unless the study is already known."""
        self._execute("INSERT OR IGNORE INTO studies VALUES (?, ?)", study, name)

    def find_series(self, name: str, series: str) -> SeriesRecord | None:
        return next(iter(self._select_series("name = ? AND series = ?", name, series)), None)

    def save_series(self, series_record: SeriesRecord) -> None:
        summary = series_record.series_summary
        values = (
            series_record.name,
            summary.series,
            summary.study,
            series_record.last_arrival,
            series_record.stage,
            json.dumps(vars(summary)),
            json.dumps(series_record.image),
        )
        self._execute("INSERT OR REPLACE INTO strips VALUES (?, ?, ?, ?, ?, ?, ?)", *values)

    def unfinished_series(self) -> list[SeriesRecord]:
        """Return the series whose exposures have not been recorded yet."""
        return self._select_series("stage < ?", SERIES_DONE)

    def series_of_study(self, name: str, study: str) -> list[SeriesRecord]:
        return self._select_series("name = ? AND study = ?", name, study)

    def _select_series(self, condition: str, *values: object) -> list[SeriesRecord]:
        rows = self._execute(
            f"SELECT name, body, stage, arrived, image FROM strips WHERE {condition}"
            " ORDER BY name, series",
            *values,
        )
        return [
            SeriesRecord(name, SeriesSummary(**json.loads(body)), stage, arrived, json.loads(image))
            for name, body, stage, arrived, image in rows
        ]

    # ------------------------------------------------------------------ exams

    def save_report(self, name: str, report: DoseReport, now: float) -> None:
        """Store a dose report and assign it to an exam.

        The exam is the report's study, unless its events are already known from another study. A
        PACS that splits or merges studies sends the same report under several study UIDs.
        """
        query = "SELECT exam FROM events WHERE name = ? AND key = ?"
        # Include the time in the key, because an anonymiser may give all events the same UID.
        keys = [f"{event.key} {report.t}" for event in report.events]
        known = (self._select_value(query, name, key) for key in keys)
        exam = next(filter(None, known), report.study)
        for key in keys:
            self._execute("INSERT OR IGNORE INTO events VALUES (?, ?, ?)", name, key, exam)
        body = json.dumps(asdict(report))
        self._execute("INSERT INTO reports VALUES (?, ?, ?, ?)", name, report.study, exam, body)
        for study in (exam, report.study):
            self.mark_exam_changed(name, study, now)

    def has_report(self, name: str, study: str) -> bool:
        query = "SELECT 1 FROM reports WHERE name = ? AND study = ?"
        return self._select_value(query, name, study) is not None

    def reports_of_exam(self, name: str, study: str) -> list[DoseReport]:
        rows = self._execute("SELECT body FROM reports WHERE name = ? AND exam = ?", name, study)
        return [DoseReport.from_json(json.loads(body)) for (body,) in rows]

    def mark_exam_changed(self, name: str, study: str, now: float) -> None:
        """Flag an exam for reassessment, creating the exam if it is new."""
        if self.is_closed(study):
            return
        query = (
            "INSERT INTO exams VALUES (?, ?, ?, 1, NULL, '{}') ON CONFLICT (name, study) DO UPDATE"
            " SET changed = 1"
        )
        self._execute(query, name, study, now)

    def changed_exams(self, name: str) -> list[tuple[str, float, StoredExam]]:
        """Return (study, time of first change, stored exam) for each exam with new files."""
        query = "SELECT study, arrived, body FROM exams WHERE name = ? AND changed = 1"
        return [(study, t, json.loads(body)) for study, t, body in self._execute(query, name)]

    def save_exam(self, name: str, study: str, t: float | None, body: StoredExam) -> None:
        """Store an exam, and mark it as up to date.

        If `t` is None, `newest_exams` skips the exam.
        """
        query = "UPDATE exams SET changed = 0, t = ?, body = ? WHERE name = ? AND study = ?"
        self._execute(query, t, json.dumps(body), name, study)

    def all_exams(self, name: str) -> Iterator[StoredExam]:
        rows = self._execute("SELECT body FROM exams WHERE name = ?", name)
        return (json.loads(body) for (body,) in rows)

    def newest_exams(self, name: str) -> list[StoredExam]:
        """Return the exams that have the latest timestamp, usually just one."""
        t = self._select_value("SELECT max(t) FROM exams WHERE name = ?", name)
        rows = self._execute("SELECT body FROM exams WHERE name = ? AND t = ?", name, t)
        return [json.loads(body) for (body,) in rows]

    # ------------------------------------------------------------------ phantoms

    def save_reading(
        self, name: str, study: str, arrived: float, body: Mapping[str, object]
    ) -> None:
        query = "INSERT INTO readings (name, study, arrived, body) VALUES (?, ?, ?, ?)"
        self._execute(query, name, study, arrived, json.dumps(body))

    def pending_readings(self) -> list[PendingReading]:
        """Return the phantom measurements that await a QA check, in order of arrival."""
        rows = self._execute("SELECT id, name, study, arrived, body FROM readings ORDER BY id")
        return [PendingReading(row[0], row[1], row[2], row[3], json.loads(row[4])) for row in rows]

    def remove_readings(self, readings: Iterable[PendingReading]) -> None:
        """Remove phantom measurements from the queue after they have been checked."""
        ids = [(reading.id,) for reading in readings]
        self._db.executemany("DELETE FROM readings WHERE id = ?", ids)

    # ------------------------------------------------------------------ facts

    def queue_log_entry(
        self, device: DeviceRecord, kind: str, t: float, source: str, data: Mapping[str, object]
    ) -> None:
        """Queue an entry for the log of `device`."""
        query = "INSERT INTO outbox (name, entry, kind, t, source, data) VALUES (?, ?, ?, ?, ?, ?)"
        self._execute(query, device.name, device.entry_count, kind, t, source, json.dumps(data))
        device.entry_count += 1
        self.mark_changed(device)

    def pending_log_entries(self) -> list[QueuedLogEntry]:
        """Return the queued log entries in the order in which they were queued."""
        rows = self._execute(
            "SELECT id, name, entry, kind, t, source, data FROM outbox ORDER BY id"
        )
        return [
            QueuedLogEntry(row[0], row[1], row[2], row[3], row[4], row[5], json.loads(row[6]))
            for row in rows
        ]

    def dequeue_written_entries(
        self, pending: list[QueuedLogEntry], heads: Mapping[str, str]
    ) -> None:
        """Remove entries from the queue once they have been written to the scanner logs.

        `heads` maps each twin to the hash of its last entry.
        """
        self._db.executemany("DELETE FROM outbox WHERE id = ?", [(fact.id,) for fact in pending])
        for name, head in heads.items():
            self.device_records[name].head_hash = head
            self.mark_changed(self.device_records[name])

    def commit(self) -> None:
        """Save all changes to disk.

        Raises:
            CheckpointError: E509 if the file cannot be written
        """
        for name in sorted(self._changed):
            body = json.dumps(asdict(self.device_records[name]))
            self._execute("INSERT OR REPLACE INTO devices VALUES (?, ?)", name, body)
        self._changed.clear()
        self._execute("COMMIT")
        self._execute("BEGIN IMMEDIATE")

    def close(self) -> None:
        """Discard changes that were not committed, and release the file."""
        if self._db.in_transaction:
            self._db.execute("ROLLBACK")
        self._db.close()

    def _execute(self, query: str, *values: object) -> sqlite3.Cursor:
        try:
            return self._db.execute(query, values)
        except sqlite3.DatabaseError:
            problem = CheckpointError(
                codes.DISK_FULL,
                f"{STORE_FILE} cannot be written or read",
                where=self._where,
                fix="free some space",
            )
        raise problem

    def _select_value(self, query: str, *values: object) -> Any:
        row = self._execute(query, *values).fetchone()
        return row[0] if row else None
