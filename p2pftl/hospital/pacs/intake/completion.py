"""Decide the state of each series once no more images of its study are arriving.

A C-STORE sender does not announce the end of a series, so completeness is inferred. An `open`
series moves to one of these states:

- `complete`: ready for training and prediction.
- `incomplete`: the transfer was aborted, or slices are missing.
- `doubtful`: no gap is visible, but the node stopped during the transfer.
- `monitoring`: all slices lie at one position, as in contrast bolus monitoring.

Each experiment then applies its own `data.series`. The view `cohort` shows an excluded series in
the state `unselected`.
"""

import os
import shutil
import sqlite3
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from statistics import median

from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.dicom.slice_file import open_slices
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.volumes.dicom_series import MIN_GAP_MM, WIDE_GAP
from p2pftl.data.volumes.odd_slices import select_consistent_slices
from p2pftl.hospital.pacs.answer_records import UNSENT, invalidate_pacs_results
from p2pftl.hospital.pacs.intake.corrections import (
    correct_patient_pseudonym,
    has_corrected_identity,
)
from p2pftl.hospital.pacs.intake.rules import read_intake_rules
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore

FINAL_STATES = ("complete", "unselected", "monitoring")
"""States in which a series expects no more images."""
SAME_PLACE_MM = 0.2  # above the rounding of a table that stands still, below the thinnest slices

_SERIES = """
SELECT series.*, is_cut OR coalesce(progress != 'fetched', 0) AS is_cut,
    progress IS NULL AND found IS NOT NULL AS is_interrupted  -- a pull counts its objects
FROM series LEFT JOIN transfers ON transfers.series = key LEFT JOIN pulls ON pulls.series = key
LEFT JOIN interruptions
    ON interruptions.series = key AND interruptions.association = transfers.association
WHERE series.study = ?"""
_MARKED = "uid IN (SELECT uid FROM answer_series WHERE series = ? AND is_doubtful) AND images = ?"


def has_missing_slices(numbers: Sequence[int | None], positions: Sequence[float | None]) -> bool:
    """Return whether the instance numbers and positions (mm) of a series show a gap.

    Consecutive numbers or regular positions each suffice to rule out a gap, because a complete
    series may be unevenly spaced or numbered with gaps.
    """
    counted = sorted({number for number in numbers if number is not None})
    is_numbered = len(counted) == len(numbers)
    if is_numbered and counted[-1] - counted[0] == len(counted) - 1:
        return False
    placed = sorted(position for position in positions if position is not None)
    gaps = [b - a for a, b in pairwise(placed) if b - a >= MIN_GAP_MM]
    if len(gaps) < 2:
        return is_numbered
    return max(gaps) > WIDE_GAP * median(sorted(gaps)[:-1])


def finish_study(store: StudyStore, study: str, say: NoticeCallback) -> bool:
    """Decide which series of a study are complete; return whether any became ready for inference.

    A late series can replace an earlier one as the series chosen by `data.series.pick`.
    """
    rows = store.query(_SERIES, study)
    if has_corrected_identity(store, study):
        for row in rows:
            correct_patient_pseudonym(store.studies / row["twin"] / row["key"], row["patient"])
    # Classify each series, then let each experiment choose among them.
    states = {row["key"]: _judge_series(store, row) for row in rows}
    states |= dict.fromkeys(_find_monitoring(store, rows), "monitoring")
    sql = "SELECT DISTINCT experiment FROM selections JOIN series ON series = key WHERE study = ?"
    verdicts = {key: choose_series(store, key, rows, states) for (key,) in store.query(sql, study)}
    # Save and report the states that changed.
    changed = [row for row in rows if states[row["key"]] != row["state"]]
    with store.transaction():
        for row in changed:
            _drop_partial_originals(store.originals / row["key"], row["images"])
            sql = "UPDATE series SET state = ? WHERE key = ? AND state != 'expired'"
            store.query(sql, states[row["key"]], row["key"])
            if states[row["key"]] == "complete":  # replace a result that is marked INCOMPLETE
                invalidate_pacs_results(store, _MARKED, row["key"], row["images"])
        for experiment, chosen in verdicts.items():
            save_series_choice(store, experiment, chosen)
    wanted = [row for row in changed if any(own.get(row["key"]) for own in verdicts.values())]
    for row in wanted:
        _report_state(row, states[row["key"]], say)
    return any(states[row["key"]] in ("complete", "doubtful") for row in wanted)


def choose_series(
    store: StudyStore, experiment: str, rows: Sequence[sqlite3.Row], states: Mapping[str, str]
) -> dict[str, bool]:
    """Return whether an experiment's `data.series` selects each series of one study.

    Args:
        rows: the study's rows of the table `series`
        states: the state of each series, by its key
    """
    sql = "SELECT avg(fits) > 0.5 FROM matches WHERE series = ? AND experiment = ?"  # a majority
    chosen = {key: bool(store.query(sql, key, experiment)[0][0]) for key in states}
    whole = [row for row in rows if chosen[row["key"]] and states[row["key"]] == "complete"]
    rules = read_intake_rules(store, experiment)
    if rules and rules.series.pick != "all" and len(whole) > 1:
        found = {
            row["key"]: _read_headers(store.studies / row["twin"] / row["key"]) for row in whole
        }
        found = {key: headers for key, headers in found.items() if headers}
        reasons = SeriesChoice(pick=rules.series.pick).find_exclusion_reasons([*found.values()])
        chosen |= {key: reason is None for key, reason in zip(found, reasons, strict=True)}
    return chosen


def save_series_choice(store: StudyStore, experiment: str, chosen: Mapping[str, bool]) -> None:
    """Store the result of `choose_series`."""
    sql = "UPDATE selections SET is_selected = ? WHERE series = ? AND experiment = ?"
    for key, is_selected in chosen.items():
        store.query(sql, is_selected, key, experiment)


def _report_state(row: sqlite3.Row, state: str, say: NoticeCallback) -> None:
    series = f"{row['twin']}: a series of {format_count(row['images'], 'image')}"
    if state == "incomplete":
        why = "its transfer broke off" if row["is_cut"] else "slices are missing"
        say(f"{series} waits for the rest: {why}", "warn")
    elif state == "doubtful":
        effect = "until it is sent again, it is marked INCOMPLETE and not learnt from"
        say(f"{series} was arriving when the node ended; {effect}", "warn")
    elif state == "monitoring":
        say(f"{series} at one position is taken for bolus monitoring, and left out", "info")


def delete_expired_originals(store: StudyStore, oldest: float) -> None:
    """Delete the original files of series last received before `oldest` (POSIX seconds)."""
    for folder in store.originals.iterdir():
        if not store.query(
            "SELECT 1 FROM series WHERE key = ? AND arrived >= ?", folder.name, oldest
        ):
            _delete_folder(folder)


def delete_expired_pacs_results(store: StudyStore, oldest: float) -> None:
    """Delete the unsent PACS results created before `oldest` (POSIX seconds)."""
    for file in store.outgoing.iterdir():
        sql = f"UPDATE answers SET state = 'expired' WHERE uid = ? AND state IN {UNSENT}"
        if not store.query(
            "SELECT 1 FROM answers WHERE uid = ? AND created >= ?", file.stem, oldest
        ):
            store.query(sql, file.stem)
            file.unlink(missing_ok=True)


def _judge_series(store: StudyStore, row: sqlite3.Row) -> str:
    if not row["images"]:
        return "expired"
    images = store.query("SELECT number, position FROM instances WHERE series = ?", row["key"])
    if not images:  # its patient was withdrawn just now
        return "incomplete"
    numbers, positions = zip(*images, strict=True)
    folder = store.studies / row["twin"] / row["key"]
    is_cut = row["is_cut"] or (
        has_missing_slices(numbers, positions) and _stack_lacks_slices(folder)
    )
    if is_cut:
        return "incomplete"
    return "doubtful" if row["is_interrupted"] else "complete"


def _find_monitoring(store: StudyStore, rows: Sequence[sqlite3.Row]) -> list[str]:
    """Return the bolus-monitoring series, which scan one position repeatedly.

    Single planning slices at that position are included. Perfusion and two-phase series also repeat
    positions, but cover more than one.
    """
    judged = [row for row in rows if not row["is_cut"]]
    found = {row["key"]: _list_positions(store, row) for row in judged}
    still = {key: own for key, own in found.items() if own and max(own) - min(own) < SAME_PLACE_MM}
    watched = [own[0] for own in still.values() if len(own) > 1]
    return [
        key for key, own in still.items() if any(abs(own[0] - at) < SAME_PLACE_MM for at in watched)
    ]


def _list_positions(store: StudyStore, row: sqlite3.Row) -> list[float]:
    """Return a series' slice positions in mm, or an empty list if any is unknown."""
    sql = "SELECT position FROM instances WHERE series = ?"
    positions = [image[0] for image in store.query(sql, row["key"])]
    if None in positions:  # the index has none for an object with several frames
        positions = [h.position for h in _read_headers(store.studies / row["twin"] / row["key"])]
    return [] if None in positions else positions


def _stack_lacks_slices(folder: Path) -> bool:
    """Return whether slices are still missing after ignoring images outside the main stack."""
    headers = _read_headers(folder)
    stack = [headers[k] for k in select_consistent_slices(headers)]
    numbers = [h.instance_number for h in stack]
    positions = [h.position for h in stack]
    return len(stack) in (0, len(headers)) or has_missing_slices(numbers, positions)


def _read_headers(folder: Path) -> list[SliceHeader]:
    headers = []
    for path in folder.glob("*.dcm"):
        # A concurrent patient withdrawal may delete the file.
        with suppress(DataError), open_slices(path, "") as (slices, _):
            headers += slices
    return headers


def _drop_partial_originals(folder: Path, images: int) -> None:
    """Delete a series' original files if some are gone, to avoid predicting on a subset."""
    with suppress(FileNotFoundError):
        if len(os.listdir(folder)) < images:
            _delete_folder(folder)


def _delete_folder(folder: Path) -> None:
    if folder.is_symlink():
        folder.unlink(missing_ok=True)
    with suppress(FileNotFoundError, NotADirectoryError):
        shutil.rmtree(folder)
