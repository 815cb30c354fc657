"""Store the files and the SQLite index of the studies that a site has received.

    pacs/identified/         the only place with patient identities; see `retention_days`
        incoming/            acknowledged objects that are not processed yet
        series/SERIES/       originals, to file an answer in their study
        answers/             answers that are not delivered yet
    pacs/studies/TWIN/SERIES/    de-identified images
    pacs/masks/              de-identified SEG and RTSTRUCT objects
    pacs/transfers/          notes of the series that are arriving
    pacs/scanners/           device logs, as `p2pftl twin watch` writes them
    pacs/models/EXPERIMENT/  the models that answer, and earlier ones
    pacs/index.sqlite        pseudonyms, states and counts

The receiver, the twins and the operator's commands each open a `StudyStore` of their own.

Images and patients belong to the site, so a withdrawal or correction reaches all experiments.
Labels, masks, selected series and models belong to one experiment. Their tables have the column
`experiment`, and the SQL function `this_experiment()` gives the key that the store was opened for.
"""

import hmac
import json
import sqlite3
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Literal

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError
from p2pftl.core.formats.sites import PACS_INDEX, find_index_number
from p2pftl.core.utils.atomic_write import make_private_folder
from p2pftl.data.issuers import simplify_issuer
from p2pftl.hospital.pacs.patient_keys import ID_LENGTH, PATIENT_LABEL, remove_issuer_suffix
from p2pftl.twin.quarantine import ScannerStatus

PACS_FOLDER = "pacs"
LOCK_TIMEOUT_S = 60.0
MEMORY_S = 90 * 86_400.0
"""For how long the node keeps what it needs for a study's late labels and late files."""

Blocklist = Literal["withdrawn", "erased", "rejected"]
"""The tables of pseudonyms that are refused for good. They mirror the site's privacy ledger."""
BLOCKLISTS: tuple[Blocklist, ...] = ("withdrawn", "erased", "rejected")
LedgerWriter = Callable[[Blocklist | Literal["stop"], Mapping[str, str]], None]

Tone = Literal["good", "info", "warn", "bad"]
NoticeCallback = Callable[[str, Tone], None]
"""Writes one line to the node's log, from any thread. The line must hold no patient data."""

RESTART_EXPIRY = "REPLACE INTO uses SELECT key, NULL FROM series WHERE state != 'expired';"
"""SQL: give every stored series a full period before it expires, during which an alert shows."""

_SCHEMA = f"""
CREATE TABLE IF NOT EXISTS series (
    key TEXT PRIMARY KEY,            -- pseudonymous SeriesInstanceUID
    study TEXT NOT NULL,             -- pseudonymous StudyInstanceUID
    patient TEXT NOT NULL,           -- see patient_keys.py
    twin TEXT NOT NULL,
    images INTEGER NOT NULL,
    acquired REAL NOT NULL,          -- by the scanner's clock, as in its device log; -inf for a
                                     -- pulled series that no quarantine concerns
    arrived REAL NOT NULL,           -- of its last image, POSIX seconds
    state TEXT NOT NULL              -- open, incomplete, doubtful, monitoring, complete, expired
);
CREATE INDEX IF NOT EXISTS series_by_state ON series (state);
CREATE INDEX IF NOT EXISTS series_by_study ON series (study);
CREATE TABLE IF NOT EXISTS uses (    -- the stored series that have been in a cohort
    series TEXT PRIMARY KEY,
    ended REAL                       -- POSIX seconds; NULL while a cohort uses it
);
CREATE TABLE IF NOT EXISTS expiries (series TEXT PRIMARY KEY, expired REAL NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS transfers (
    series TEXT PRIMARY KEY,
    association TEXT NOT NULL,       -- random name of the one that brought its last image
    is_cut INTEGER NOT NULL          -- whether that broke off, or an image was refused
);
CREATE TABLE IF NOT EXISTS interruptions (  -- transfers that were open when the node ended
    series TEXT NOT NULL,
    association TEXT NOT NULL,
    found REAL NOT NULL,             -- at the next start, POSIX seconds
    PRIMARY KEY (series, association)
);
CREATE TABLE IF NOT EXISTS instances (
    key TEXT PRIMARY KEY,            -- pseudonymous SOPInstanceUID; the files are KEY.dcm
    series TEXT NOT NULL,
    number INTEGER,                  -- InstanceNumber
    position REAL                    -- along the normal of the slice, mm
);
CREATE INDEX IF NOT EXISTS instances_by_series ON instances (series);
CREATE TABLE IF NOT EXISTS experiments (
    key TEXT PRIMARY KEY,            -- see `Terms.experiment_key`
    rules TEXT,                      -- `IntakeRules` as JSON
    label_file TEXT DEFAULT ''       -- where its rows of `labels` were read
);
CREATE TABLE IF NOT EXISTS matches (
    series TEXT NOT NULL,
    instance TEXT NOT NULL,
    fits INTEGER NOT NULL,           -- whether the image meets the conditions of data.series
    experiment TEXT NOT NULL,
    PRIMARY KEY (series, experiment, instance)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS selections (  -- the series that each experiment was given
    series TEXT NOT NULL,
    is_selected INTEGER NOT NULL,    -- the verdict of its data.series
    is_pushed INTEGER NOT NULL,      -- whether it was sent to the node, and not pulled or reused
    part TEXT NOT NULL,              -- train, validation or test while its twin uses it, else ''
    experiment TEXT NOT NULL,
    PRIMARY KEY (series, experiment)
);
CREATE TEMP VIEW IF NOT EXISTS cohort AS  -- the series of this experiment
SELECT key, study, patient, twin, images, acquired, arrived, part, is_pushed,
    CASE WHEN is_selected OR state IN ('open', 'expired') THEN state ELSE 'unselected' END AS state
FROM series JOIN selections ON series = key WHERE experiment = this_experiment();
CREATE TABLE IF NOT EXISTS labels (  -- from pacs.labels
    key TEXT NOT NULL,               -- pseudonym of a series, study, accession number or patient
    cells TEXT NOT NULL,             -- JSON: column of the table -> its text
    experiment TEXT NOT NULL,
    PRIMARY KEY (experiment, key)
);
CREATE TEMP VIEW IF NOT EXISTS own_labels AS
SELECT key, cells FROM labels WHERE experiment = this_experiment();
CREATE TABLE IF NOT EXISTS accessions (study TEXT PRIMARY KEY, accession TEXT NOT NULL);
CREATE INDEX IF NOT EXISTS accessions_by_number ON accessions (accession);
CREATE TABLE IF NOT EXISTS cohort_labels (  -- from the table of `site pull`
    study TEXT NOT NULL, cells TEXT NOT NULL, experiment TEXT NOT NULL,
    PRIMARY KEY (experiment, study)
);
CREATE TABLE IF NOT EXISTS series_details (  -- see `pseudonymize_details`
    series TEXT NOT NULL, keyword TEXT NOT NULL, pseudonym TEXT NOT NULL,
    PRIMARY KEY (series, keyword)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS label_details (  -- the same, from the other cells of a row of `labels`
    key TEXT NOT NULL, keyword TEXT NOT NULL, pseudonym TEXT NOT NULL, experiment TEXT NOT NULL,
    PRIMARY KEY (experiment, key, keyword, pseudonym)
) WITHOUT ROWID;
CREATE TEMP VIEW IF NOT EXISTS contradicted AS  -- series whose line names somebody else
SELECT series.key FROM series LEFT JOIN accessions USING (study)
CROSS JOIN label_details AS line ON experiment = this_experiment()
    AND line.key IN (series.key, study, accession, patient, substr(patient, 1, {ID_LENGTH}))
WHERE line.pseudonym != CASE
    WHEN keyword = 'PatientID' AND patient NOT IN unidentified THEN substr(patient, 1, {ID_LENGTH})
    ELSE (SELECT pseudonym FROM series_details WHERE series = series.key AND keyword = line.keyword)
END;
CREATE TEMP VIEW IF NOT EXISTS labelled AS  -- the cohort; label may be NULL
SELECT *, CASE WHEN key NOT IN contradicted THEN coalesce(
    (SELECT cells FROM own_labels WHERE key = series.key),
    (SELECT cells FROM own_labels WHERE key = series.study),
    (SELECT cells FROM accessions AS own JOIN own_labels ON key = own.accession
        WHERE own.study = series.study AND NOT EXISTS (  -- unless another patient has that number
            SELECT 1 FROM accessions JOIN series AS other USING (study)
            WHERE accessions.accession = own.accession AND other.patient != series.patient)),
    {PATIENT_LABEL},
    (SELECT cells FROM cohort_labels WHERE study = series.study AND experiment = this_experiment())
) END AS label, CASE WHEN key NOT IN contradicted THEN coalesce(  -- whatever other patients have
    (SELECT cells FROM own_labels WHERE key = series.key),
    (SELECT cells FROM own_labels WHERE key = series.study),
    (SELECT cells FROM accessions JOIN own_labels ON key = accession WHERE study = series.study),
    {PATIENT_LABEL},
    (SELECT cells FROM cohort_labels WHERE study = series.study AND experiment = this_experiment())
) END AS own_label, coalesce(  -- what that label belongs to
    (SELECT key FROM own_labels WHERE key = series.key),
    (SELECT accession FROM accessions WHERE study = series.study AND accession IN (
        SELECT key FROM own_labels)),
    CASE WHEN {PATIENT_LABEL} IS NOT NULL THEN patient ELSE study END
) AS owner FROM cohort AS series;
CREATE TABLE IF NOT EXISTS requests (  -- the experiment for which a running pull fetches a series
    series TEXT PRIMARY KEY, study TEXT NOT NULL, is_fetched INTEGER NOT NULL,
    experiment TEXT NOT NULL
);
CREATE INDEX IF NOT EXISTS requests_by_study ON requests (study);
CREATE TABLE IF NOT EXISTS pulls (   -- series that `site pull` has asked for; they get no answer
    series TEXT PRIMARY KEY,
    study TEXT NOT NULL,
    twin TEXT NOT NULL,              -- that gets it if it is of no twin's scanner, or ''
    progress TEXT NOT NULL           -- fetching, fetched or failed
);
CREATE INDEX IF NOT EXISTS pulls_by_study ON pulls (study);
CREATE TABLE IF NOT EXISTS pull_problems (  -- counts from the last `site pull` of each table
    file TEXT NOT NULL, problem TEXT NOT NULL, lines INTEGER NOT NULL, experiment TEXT NOT NULL
);
CREATE TEMP VIEW IF NOT EXISTS pulled AS  -- series whose end is known without a quiet time
SELECT series FROM pulls UNION ALL SELECT series FROM requests WHERE is_fetched;
CREATE TABLE IF NOT EXISTS masks (
    key TEXT NOT NULL,               -- pseudonymous SOPInstanceUID-HASH; the file is masks/KEY.dcm
    series TEXT NOT NULL,            -- the images that it was drawn on
    patient TEXT NOT NULL,
    arrived REAL NOT NULL,
    experiment TEXT NOT NULL,        -- the copy keeps only the names of this one's structures
    PRIMARY KEY (experiment, key)
);
CREATE TEMP VIEW IF NOT EXISTS own_masks AS
SELECT * FROM masks WHERE experiment = this_experiment();
CREATE TABLE IF NOT EXISTS mask_times (  -- when each was made, which its copy no longer says
    key TEXT PRIMARY KEY, made TEXT NOT NULL
);
CREATE TABLE IF NOT EXISTS aliases (  -- patients under whom a study was sent again
    patient TEXT NOT NULL, study TEXT NOT NULL, PRIMARY KEY (patient, study)
);
CREATE INDEX IF NOT EXISTS aliases_by_study ON aliases (study);
CREATE TABLE IF NOT EXISTS identities (  -- of each series: see `hash_identity`
    key TEXT PRIMARY KEY, identity TEXT NOT NULL
);
CREATE TABLE IF NOT EXISTS former_identities (
    study TEXT NOT NULL, identity TEXT NOT NULL, PRIMARY KEY (study, identity)
);
CREATE TABLE IF NOT EXISTS unidentified (  -- keys that stand for a study without a PatientID
    patient TEXT PRIMARY KEY
);
CREATE TABLE IF NOT EXISTS withdrawn (patient TEXT PRIMARY KEY);
CREATE TABLE IF NOT EXISTS erased (key TEXT PRIMARY KEY);  -- their studies and series
CREATE TABLE IF NOT EXISTS rejected (key TEXT PRIMARY KEY);  -- objects that the PACS has recalled
CREATE TABLE IF NOT EXISTS outcomes (outcome TEXT PRIMARY KEY, objects INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS problems (name TEXT PRIMARY KEY, seen REAL NOT NULL);  -- for alerts
CREATE TABLE IF NOT EXISTS scanners (twin TEXT PRIMARY KEY, status TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS answers (
    uid TEXT PRIMARY KEY,            -- SOPInstanceUID; the file is identified/answers/UID.dcm
    series TEXT NOT NULL,
    images INTEGER NOT NULL,         -- of the series when it was answered
    model TEXT NOT NULL,
    created REAL NOT NULL,
    state TEXT NOT NULL,             -- queued, sent, refused, failed, expired; void if superseded
    is_unusual INTEGER NOT NULL DEFAULT 0,
    in_quarantine INTEGER NOT NULL DEFAULT 0
);
CREATE INDEX IF NOT EXISTS answers_by_series ON answers (series);
CREATE INDEX IF NOT EXISTS answers_by_state ON answers (state, created);
CREATE TABLE IF NOT EXISTS answer_series (  -- what a viewer lists of each answer that was made
    uid TEXT PRIMARY KEY,
    series TEXT NOT NULL,
    number INTEGER NOT NULL,         -- its own SeriesNumber
    is_doubtful INTEGER NOT NULL     -- whether it is marked INCOMPLETE
);
CREATE INDEX IF NOT EXISTS answer_series_by_series ON answer_series (series);
CREATE TABLE IF NOT EXISTS predictions (  -- what each answer said, to compare it with later labels
    uid TEXT PRIMARY KEY,
    series TEXT NOT NULL,
    kind TEXT NOT NULL,              -- see `LabelledAnswer`
    content TEXT NOT NULL,           -- JSON; for a segmentation its Dice, once masks have arrived
    masks TEXT NOT NULL,             -- keys of those masks
    experiment TEXT NOT NULL
);
CREATE TABLE IF NOT EXISTS stops (   -- models that later labels have shown to fail
    twin TEXT NOT NULL,
    hash TEXT NOT NULL,
    stopped REAL NOT NULL,
    first REAL NOT NULL,             -- when the first and the last judged answer were made
    last REAL NOT NULL,
    patients INTEGER NOT NULL,
    reason TEXT NOT NULL,
    was_serving INTEGER NOT NULL,
    was_pinned INTEGER NOT NULL,
    experiment TEXT NOT NULL,
    PRIMARY KEY (experiment, twin, hash)
);
CREATE TABLE IF NOT EXISTS contradictions (  -- when the wrong answers behind each stop were made
    twin TEXT NOT NULL, hash TEXT NOT NULL, created REAL NOT NULL, experiment TEXT NOT NULL
);
CREATE TABLE IF NOT EXISTS validations (  -- JSON of each model's scores before it answered
    twin TEXT NOT NULL, hash TEXT NOT NULL, scores TEXT NOT NULL, experiment TEXT NOT NULL,
    PRIMARY KEY (experiment, twin, hash)
);
CREATE TABLE IF NOT EXISTS models (
    twin TEXT NOT NULL,
    hash TEXT NOT NULL,
    created REAL NOT NULL,
    round INTEGER NOT NULL,          -- completed rounds
    metric TEXT NOT NULL,            -- title of the metric of the two scores
    score REAL,                      -- on the site's validation patients
    present_score REAL,              -- of the model that answered then, on the same patients
    patients INTEGER NOT NULL,
    is_promoted INTEGER NOT NULL,
    experiment TEXT NOT NULL,
    PRIMARY KEY (experiment, twin, hash)
);
CREATE TABLE IF NOT EXISTS verdicts (  -- the latest test of each model against chance
    twin TEXT NOT NULL,
    hash TEXT NOT NULL,
    verdict TEXT NOT NULL,           -- with the reason, a `ChanceTestResult`
    reason TEXT NOT NULL,
    patients INTEGER NOT NULL,
    experiment TEXT NOT NULL,
    PRIMARY KEY (experiment, twin, hash)
);
CREATE TABLE IF NOT EXISTS serving (
    twin TEXT NOT NULL, hash TEXT NOT NULL, is_pinned INTEGER NOT NULL, experiment TEXT NOT NULL,
    PRIMARY KEY (experiment, twin)
);
CREATE TABLE IF NOT EXISTS served (  -- the models that answered before, the latest last
    place INTEGER PRIMARY KEY, twin TEXT NOT NULL, hash TEXT NOT NULL, experiment TEXT NOT NULL
);
"""


class StudyStore:
    """A connection to a site's study files and SQLite index. Not thread-safe.

    Args:
        site: folder of the site
        secret: the site's key, from which the pseudonyms are derived
        experiment: key of the experiment whose cohort and models are used, or "" at a site that has
            joined none
        write_ledger: records blocked pseudonyms and stops in the ledger, if the site has one

    Raises:
        CheckpointError: E509 if the store cannot be written, E502 if it is damaged
    """

    def __init__(
        self,
        site: Path,
        secret: bytes,
        experiment: str = "",
        write_ledger: LedgerWriter = lambda kind, values: None,
    ) -> None:
        self._write_ledger = write_ledger
        self.experiment = experiment
        self.site = site
        self.folder = site / PACS_FOLDER
        self.identified = self.folder / "identified"
        self.incoming = self.identified / "incoming"
        self.originals = self.identified / "series"
        self.outgoing = self.identified / "answers"
        self.studies = self.folder / "studies"
        self.masks = self.folder / "masks"
        self.scanners = self.folder / "scanners"
        self.models = self.folder / "models" / experiment
        self.transfers = self.folder / "transfers"
        self._key = hmac.digest(secret, b"pseudonyms", "sha256")
        with self._translate_errors(), ExitStack() as on_error:
            for folder in (
                self.folder, self.identified, self.incoming, self.originals, self.outgoing,
                self.studies, self.masks, self.models.parent, self.models, self.transfers,
            ):  # fmt: skip
                make_private_folder(folder)
            self._db = sqlite3.connect(
                self.folder / "index.sqlite",
                timeout=LOCK_TIMEOUT_S,
                isolation_level=None,
                check_same_thread=False,
            )
            on_error.callback(self.close)
            self._db.row_factory = sqlite3.Row
            self._db.create_function("this_experiment", 0, lambda: experiment, deterministic=True)
            # Without secure_delete, the rows of a withdrawn patient would stay in free pages.
            self._db.execute("PRAGMA secure_delete = ON")
            if self.query("PRAGMA user_version")[0][0] != PACS_INDEX.number:
                with self.transaction():
                    found = find_index_number(self._db)
                    PACS_INDEX.convert(self._db, found, self.folder / "index.sqlite")
                    self._db.execute(f"PRAGMA user_version = {PACS_INDEX.number}")
            self._db.executescript(f"BEGIN; {_SCHEMA} COMMIT;")
            on_error.pop_all()

    def close(self) -> None:
        self._db.close()

    def pseudonymize_uid(self, uid: str) -> str:
        """Return this site's pseudonym for a UID: a 128-bit keyed hash under the root 2.25."""
        return f"2.25.{int.from_bytes(self._sign('uid', uid)[:16], 'big')}"

    def pseudonymize_patient(self, patient_id: str, issuer: str = "") -> str:
        """Return this site's pseudonymous key for a patient (see `patient_keys`)."""
        key = self._sign("patient", patient_id).hex()[:ID_LENGTH]
        issuer = simplify_issuer(issuer)
        return f"{key}-{self._sign('issuer', f'{key} {issuer}')[:6].hex()}" if issuer else key

    def pseudonymize_accession(self, number: str) -> str:
        """Return this site's pseudonym for an AccessionNumber. Leading zeros are significant."""
        return self._sign("accession", number)[:16].hex()

    def query(self, sql: str, /, *values: object, **named: object) -> list[sqlite3.Row]:
        """Run one SQL statement and return its rows. Outside a transaction, it autocommits.

        The statement has either placeholders `?` for `values`, or placeholders `:name` for `named`.
        """
        with self._translate_errors():
            return self._db.execute(sql, named or values).fetchall()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Hold the database's write lock, then commit on success or roll back on error.

        Write and delete patient files inside a transaction, so that a withdrawal misses none.
        """
        with self._translate_errors(), self._db:
            self._db.execute("BEGIN IMMEDIATE")
            yield

    @property
    def version(self) -> int:
        """A number that changes whenever another connection writes to the database."""
        return int(self.query("PRAGMA data_version")[0][0])

    def count_outcome(self, outcome: str, objects: int = 1) -> None:
        """Add to the count of refused, discarded or duplicate objects on the status page."""
        self.query(
            "INSERT INTO outcomes VALUES (?, ?)"
            " ON CONFLICT DO UPDATE SET objects = objects + excluded.objects",
            outcome,
            objects,
        )
        self.flag_problem(outcome)

    def flag_problem(self, name: str, *, is_present: bool = True) -> None:
        """Record that a problem was seen just now, or that it is solved."""
        if is_present:
            self.query("REPLACE INTO problems VALUES (?, ?)", name, time.time())
        else:
            self.query("DELETE FROM problems WHERE name = ?", name)

    def block(self, blocklist: Blocklist, keys: Collection[str]) -> None:
        """Refuse pseudonyms from now on. The ledger is written first, because it decides."""
        self._write_ledger(blocklist, dict.fromkeys(keys, ""))
        for key in keys:
            self.query(f"INSERT OR IGNORE INTO {blocklist} VALUES (?)", key)

    def copy_stop_to_ledger(self, twin: str, model: str) -> None:
        """Record a model's row of `stops`, or its absence, in the transaction that changed it."""
        key = self.experiment, twin, model
        rows = self.query("SELECT * FROM stops WHERE (experiment, twin, hash) = (?, ?, ?)", *key)
        self._write_ledger("stop", {" ".join(key): json.dumps(dict(rows[0])) if rows else ""})

    def serialize(self) -> bytes:
        """Return the content of a file that holds the index."""
        with self._translate_errors():
            return self._db.serialize()

    def is_withdrawn(self, patient: str, series: str, study: str = "") -> bool:
        """Return whether a patient is withdrawn, or a withdrawal erased the series or study.

        A key without an issuer matches any withdrawn patient with that PatientID, unless the study
        is stored under another issuer.
        """
        sql = """
            SELECT 1 FROM withdrawn WHERE patient IN (:patient, :bare)
            UNION SELECT 1 FROM erased WHERE key IN (:series, :study)
            UNION SELECT 1 FROM withdrawn WHERE patient BETWEEN :patient AND :patient || '.'
            AND NOT EXISTS (
                SELECT 1 FROM series
                WHERE (key = :series OR study = :study) AND patient GLOB :patient || '-*'
            )"""
        bare = remove_issuer_suffix(patient)
        return bool(self.query(sql, patient=patient, bare=bare, series=series, study=study))

    def get_scanner_status(self, twin: str) -> ScannerStatus:
        """Return the last status of a twin's scanner."""
        rows = self.query("SELECT status FROM scanners WHERE twin = ?", twin)
        if not rows:
            return ScannerStatus()
        saved = json.loads(rows[0][0])
        saved["fingerprint"] = tuple(saved["fingerprint"])
        saved["quarantines"] = tuple(map(tuple, saved["quarantines"]))
        return ScannerStatus(**saved)

    def set_scanner_status(self, twin: str, status: ScannerStatus) -> None:
        """Publish the status of a twin's scanner, if it has changed."""
        if status != self.get_scanner_status(twin):
            self.query("REPLACE INTO scanners VALUES (?, ?)", twin, json.dumps(asdict(status)))

    def _sign(self, purpose: str, text: str) -> bytes:
        # DICOM pads values to an even length, and senders differ in whether they keep that.
        return hmac.digest(self._key, f"{purpose} {text.strip(' ' + chr(0))}".encode(), "sha256")

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError, sqlite3.OperationalError:
            problem = "the received studies cannot be written"
            fix = "free some space, and check the permissions"
            raise CheckpointError(
                codes.DISK_FULL, problem, where=str(self.folder), fix=fix
            ) from None
        except sqlite3.DatabaseError:
            problem = "the index of the received studies is damaged"
            fix = "restore the index from a backup"
            raise CheckpointError(
                codes.DAMAGED_STATE, problem, where=str(self.folder), fix=fix
            ) from None
