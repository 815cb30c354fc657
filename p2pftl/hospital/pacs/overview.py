"""Summarise a site's studies, models and PACS results, without patient identifiers."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from p2pftl.hospital.pacs.answer_records import UNANSWERED
from p2pftl.hospital.pacs.intake.outcomes import OUTCOMES
from p2pftl.hospital.pacs.models import explain_promotion_blocker, get_serving_model, list_stops
from p2pftl.hospital.pacs.patient_keys import ID_LENGTH
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.hospital.pacs.watch.history import (
    AnswerHistory,
    read_labelled_answers,
    summarize_answers,
)
from p2pftl.twin.quarantine import ScannerStatus

MAX_MODELS = 200  # only the newest models of each twin are listed
RECENT_S = 86_400.0
_UNREADABLE = ("broken", "unreadable", "no_decoder")  # of `OUTCOMES`
_UNMATCHED_LABELS = f"""
SELECT count(*) FROM (
    SELECT key FROM own_labels
    UNION SELECT study FROM cohort_labels WHERE experiment = this_experiment()
) WHERE key NOT IN (SELECT key FROM cohort) AND key NOT IN (SELECT study FROM cohort)
AND key NOT IN (SELECT accession FROM accessions JOIN cohort USING (study))
AND key NOT IN (SELECT patient FROM cohort)  -- either side may lack the issuer
AND key NOT IN (SELECT substr(patient, 1, {ID_LENGTH}) FROM cohort)
AND substr(key, 1, {ID_LENGTH}) NOT IN (SELECT patient FROM cohort)"""
_UNIDENTIFIED = """
SELECT count(DISTINCT study) FROM cohort
WHERE twin = ? AND state = 'complete' AND part = '' AND patient IN unidentified"""
_OTHER_STUDIES = """
SELECT count(*) FROM (SELECT study FROM series WHERE images EXCEPT SELECT study FROM cohort)"""


class StudyCounts(NamedTuple):
    """Study counts by status.

    Each study counts once, in the first field that applies to any of its series.

    Attributes:
        learnt, validation, test: in the twin's training, validation or test split
        unused: complete and labelled, but not yet loaded by the twin
        waiting: complete, without a label or mask
        kept_out: complete, but acquired while the scanner was in quarantine
        arriving: more images may still arrive
        incomplete: slices are missing, or may be
        unselected: not a series that the federation learns from, or bolus monitoring
        expired: its images were deleted, because no cohort used them
    """

    learnt: int = 0
    validation: int = 0
    test: int = 0
    unused: int = 0
    waiting: int = 0
    kept_out: int = 0
    arriving: int = 0
    incomplete: int = 0
    unselected: int = 0
    expired: int = 0

    @property
    def received(self) -> int:
        """The total number of studies."""
        return sum(self)


class CandidateModelResult(NamedTuple):
    """The validation result of one candidate model (a row of the `models` table)."""

    hash: str
    created: float
    round: int
    metric: str
    score: float | None
    present_score: float | None
    patients: int
    is_promoted: bool


class StoppedModel(NamedTuple):
    """A model that later labels have stopped, with the POSIX time and the explanation."""

    hash: str
    time: float
    why: str


@dataclass(frozen=True)
class TwinOverview:
    """The scanner status, study counts and models of one twin.

    Attributes:
        models: the newest models and the serving model, oldest first
        serving: hash of the serving model, "" if there is none
        obstacle: why the newest model cannot be promoted, with a fix; "" if no reason is known
        unidentified: number of selected studies without a PatientID that the twin does not use
    """

    scanner: ScannerStatus
    studies: StudyCounts
    models: tuple[CandidateModelResult, ...]
    serving: str
    is_pinned: bool
    obstacle: str
    unidentified: int
    history: AnswerHistory
    stops: tuple[StoppedModel, ...]


@dataclass(frozen=True)
class PacsResultCounts:
    """Counts of PACS results by state and warning flag.

    Attributes:
        states: by state: queued, sent, refused, failed, expired or void
        recent: the same for those made in the last 24 hours
        unusual: flagged for unusual input
        in_quarantine: flagged for a quarantine of the scanner
        queued_since: when the oldest queued one was made, POSIX seconds; None if there is none
        awaited: series whose answer is not made yet, also while answers are off
    """

    states: Counter[str]
    recent: Counter[str]
    unusual: int
    in_quarantine: int
    queued_since: float | None
    awaited: int


@dataclass(frozen=True)
class SiteOverview:
    """A summary of the studies that a site has received and the results it has sent.

    Attributes:
        outcomes: why objects were refused or set aside -> their number, the largest first
        unreadable: number of objects that are damaged or cannot be decoded
        unmatched_labels: labels that name no study, series or patient of this experiment
        other_studies: studies that the site keeps only for other experiments
        contradicted: studies whose line in the label table names another patient or order
    """

    twins: dict[str, TwinOverview]
    answers: PacsResultCounts
    outcomes: dict[str, int]
    unreadable: int
    unmatched_labels: int
    other_studies: int
    contradicted: int

    @property
    def studies(self) -> StudyCounts:
        """The study counts summed over all twins."""
        return StudyCounts(*map(sum, zip(*(t.studies for t in self.twins.values()), strict=True)))


def read_overview(store: StudyStore, twins: Iterable[str], now: float) -> SiteOverview:
    """Read the site overview for the given twins at time `now` (POSIX seconds).

    Raises:
        CheckpointError: E502, E509 if the index cannot be read
    """
    outcomes = store.query(
        "SELECT outcome, objects FROM outcomes WHERE objects > 0 ORDER BY objects DESC, outcome"
    )
    return SiteOverview(
        {twin: _read_twin(store, twin) for twin in twins},
        _count_answers(store, now),
        {OUTCOMES[outcome]: objects for outcome, objects in outcomes},
        sum(objects for outcome, objects in outcomes if outcome in _UNREADABLE),
        store.query(_UNMATCHED_LABELS)[0][0],
        store.query(_OTHER_STUDIES)[0][0],
        store.query("SELECT count(DISTINCT study) FROM cohort WHERE key IN contradicted")[0][0],
    )


def _read_twin(store: StudyStore, twin: str) -> TwinOverview:
    scanner = store.get_scanner_status(twin)
    serving, is_pinned = get_serving_model(store, twin)
    rows = store.query(
        f"SELECT {', '.join(CandidateModelResult._fields)} FROM models WHERE twin = ?"
        " AND experiment = this_experiment() ORDER BY hash = ? DESC, created DESC LIMIT ?",
        *(twin, serving, MAX_MODELS),
    )
    models = sorted(map(CandidateModelResult._make, rows), key=lambda model: model.created)
    studies = _count_studies(store, twin, scanner)
    obstacle = explain_promotion_blocker(store, twin, models[-1].hash) if models else ""
    unidentified = store.query(_UNIDENTIFIED, twin)[0][0]
    history = summarize_answers(read_labelled_answers(store, twin))
    stops = tuple(
        StoppedModel(
            row["hash"], row["stopped"], explain_promotion_blocker(store, twin, row["hash"])
        )
        for row in list_stops(store, twin)
    )
    return TwinOverview(
        scanner, studies, tuple(models), serving, is_pinned, obstacle, unidentified, history, stops
    )


def _count_studies(store: StudyStore, twin: str, scanner: ScannerStatus) -> StudyCounts:
    """Count a twin's studies by status.

    Counting in SQLite avoids holding the GIL and loading all rows into memory.
    """
    windows = [(since, float("inf") if end is None else end) for since, end in scanner.quarantines]
    was_quarantined = " OR ".join(["(? <= acquired AND acquired < ?)"] * len(windows)) or "0"
    rows = store.query(
        """
        SELECT field, count(*) FROM (
            SELECT min(CASE
                WHEN part = 'train' THEN {learnt}
                WHEN part = 'validation' THEN {validation}
                WHEN part = 'test' THEN {test}
                WHEN state = 'open' THEN {arriving}
                WHEN state IN ('incomplete', 'doubtful') THEN {incomplete}
                WHEN state = 'expired' THEN {expired}
                WHEN state != 'complete' THEN {unselected}
                WHEN {was_quarantined} THEN {kept_out}
                WHEN label IS NOT NULL OR key IN (SELECT series FROM own_masks) THEN {unused}
                ELSE {waiting} END
            ) AS field FROM labelled WHERE twin = ? GROUP BY +study  -- no index: it is slower
        ) GROUP BY field
        """.format(
            was_quarantined=was_quarantined,
            **{name: number for number, name in enumerate(StudyCounts._fields)},
        ),
        *(t for window in windows for t in window),
        twin,
    )
    return StudyCounts(**{StudyCounts._fields[field]: count for field, count in rows})


def _count_answers(store: StudyStore, now: float) -> PacsResultCounts:
    rows = store.query(
        "SELECT state, count(*) AS total, sum(created > ?) AS recent, min(created) AS oldest,"
        " sum(is_unusual) AS unusual, sum(in_quarantine) AS marked FROM answers GROUP BY state",
        now - RECENT_S,
    )
    return PacsResultCounts(
        states=Counter({row["state"]: row["total"] for row in rows}),
        recent=Counter({row["state"]: row["recent"] for row in rows}),
        unusual=sum(row["unusual"] for row in rows),
        in_quarantine=sum(row["marked"] for row in rows),
        queued_since=next((row["oldest"] for row in rows if row["state"] == "queued"), None),
        awaited=store.query(f"SELECT count(*) FROM cohort WHERE {UNANSWERED}")[0][0],
    )
