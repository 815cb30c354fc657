"""Describe a study's processing history, and resend its PACS results. Nothing is logged."""

import json
import sqlite3
import time
from collections.abc import Iterator

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.hospital.pacs import answer_records as records
from p2pftl.hospital.pacs.answers.series_list import read_series_name
from p2pftl.hospital.pacs.intake.inbox import Inbox
from p2pftl.hospital.pacs.models import get_serving_model
from p2pftl.hospital.pacs.store import StudyStore

SEND_AGAIN = "send the series again from the PACS"
_STATES = {
    "open": "arriving: the node judges it after the quiet time",
    "complete": "complete",
    "expired": "expired, as no cohort used it for pacs.unused_days; it can be sent or pulled again",
    "doubtful": f"may be incomplete, as the node ended while it arrived; to learn, {SEND_AGAIN}",
    "monitoring": "left out: a monitoring series, whose slices lie at one position",
}
_PARTS = {
    "train": "learnt from",
    "validation": "held back for validation",
    "test": "held back for the test",
}
_ANSWERS = {
    "queued": "waits for the PACS",
    "sent": "sent",
    "refused": "refused by the PACS, and tried again from time to time",
    "failed": "could not be made or read; the log says why",
    "expired": "expired after pacs.retention_days",
    "void": "no longer valid",
}
_SERIES = """
SELECT labelled.*, progress, is_cut, key IN (SELECT series FROM own_masks) AS has_mask,
    (SELECT avg(fits) > 0.5 FROM matches
        WHERE matches.series = labelled.key AND experiment = this_experiment()) AS fits
FROM labelled LEFT JOIN pulls ON pulls.series = key LEFT JOIN transfers ON transfers.series = key
WHERE labelled.study = ? ORDER BY arrived"""


def find_study_keys(store: StudyStore, name: str) -> list[str]:
    """Return the keys of the studies that have this AccessionNumber or StudyInstanceUID.

    Raises:
        UsageError: E613 if the site has no such study
    """
    keys = uid, accession = store.pseudonymize_uid(name), store.pseudonymize_accession(name)
    numbered = store.query("SELECT study FROM accessions WHERE accession = ?", accession)
    sql = "SELECT 1 FROM series WHERE study = :key UNION SELECT 1 FROM pulls WHERE study = :key"
    studies = (uid, *(row[0] for row in numbered))
    if found := [key for key in studies if store.query(sql, key=key) or _count_waiting(store, key)]:
        return found
    if store.query("SELECT 1 FROM erased WHERE key IN (?, ?)", *keys):
        problem = "the study was deleted because its patient is withdrawn"
        raise UsageError(codes.INVALID_OPTIONS, problem)
    problem = "this site keeps no study with this AccessionNumber or StudyInstanceUID"
    if store.query("SELECT 1 FROM own_labels WHERE key IN (?, ?)", *keys):
        problem += ", only a label for it"
    fix = (
        "check capitals and leading zeros; after a pull see COHORT.missing.csv, otherwise see the"
        " dropped objects in p2pftl site status"
    )
    raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)


def describe_study(store: StudyStore, study: str, *, are_answers_on: bool) -> Iterator[str]:
    """Yield text lines with the state, label and PACS results of each series in a study."""
    for series in store.query(_SERIES, study):
        way = "pulled" if series["progress"] else "arrived"
        images = format_count(series["images"], "image")
        when = _format_time(series["arrived"])
        yield f"{_name_series(store, series)}: {images} for {series['twin']}, {way} {when}"
        yield f"  state: {_describe_state(series)}"
        yield f"  label: {_describe_label(series)}"
        yield f"  part: {_PARTS.get(series['part'], 'not learnt from so far')}"
        if store.get_scanner_status(series["twin"]).was_quarantined(series["acquired"]):
            yield "  quarantine: acquired during a scanner quarantine, so never learnt from"
        for line in _describe_answers(store, series, are_answers_on):
            yield f"  answer: {line}"
    sql = "SELECT count(*) FROM series WHERE study = ? AND key NOT IN (SELECT key FROM cohort)"
    if others := store.query(sql, study)[0][0]:
        yield f"{others} series of other experiments; choose one with --experiment"
    sql = "SELECT count(*) FROM pulls WHERE study = ? AND series NOT IN (SELECT key FROM series)"
    if missing := store.query(sql, study)[0][0]:
        yield f"{missing} series that site pull asked for left no CT image, as scouts and masks do"
    if waiting := _count_waiting(store, study):
        yield f"{format_count(waiting, 'object')} not filed yet; the node does that when it runs"


def resend_pacs_results(store: StudyStore, study: str) -> list[str]:
    """Schedule a study's PACS results for resending, and return a status line per series."""
    with store.transaction():
        rows = store.query(f"SELECT * FROM cohort WHERE study = ? AND {records.ANSWERABLE}", study)
        return [f"{_name_series(store, row)}: {_resend_answer(store, row)}" for row in rows]


def _resend_answer(store: StudyStore, series: sqlite3.Row) -> str:
    """Requeue a series' PACS result or schedule a new one, and describe the action."""
    answer = records.get_pacs_result(store, series)
    later = "a running node sends it within seconds"
    state = answer["state"] if answer else ""
    model = get_serving_model(store, series["twin"])[0]
    has_original_dicom_files = records.has_original_dicom_files(store, series)
    if answer and state in ("queued", "refused", "sent"):
        if (store.outgoing / f"{answer['uid']}.dcm").exists():
            store.query("UPDATE answers SET state = 'queued' WHERE uid = ?", answer["uid"])
            return f"its answer is queued; {later}"
        if has_original_dicom_files and answer["model"] == model:
            store.query("DELETE FROM answers WHERE uid = ?", answer["uid"])
            return f"its answer is made again with the same UID; {later}"
        # The PACS may hold the old one, and a UID must not stand for two results.
        records.invalidate_pacs_results(store, "uid = ?", answer["uid"])
    records.delete_undelivered_pacs_results(store, series["key"])
    if not has_original_dicom_files:
        return f"its answer and its originals are gone; {SEND_AGAIN}, and it is answered anew"
    if not model:
        return "it is answered as soon as a model answers; see p2pftl site models"
    return f"the present model makes a new answer; {later}"


def _describe_state(series: sqlite3.Row) -> str:
    if series["state"] == "unselected":
        why = "data.series picks another one" if series["fits"] else "data.series does not take it"
        return f"left out: {why}"
    if series["state"] == "incomplete":
        is_cut = series["is_cut"] or series["progress"] not in (None, "fetched")
        why = "its transfer broke off" if is_cut else "slices are missing"
        return f"incomplete: {why}; {'pull it again' if series['progress'] else SEND_AGAIN}"
    return _STATES[series["state"]]


def _describe_label(series: sqlite3.Row) -> str:
    if series["label"] is None:
        return "a mask" if series["has_mask"] else "none"
    cells = json.loads(series["label"])
    if [*cells] == ["label"]:
        return str(cells["label"])
    return ", ".join(f"{name} {value or 'unknown'}" for name, value in cells.items())


def _describe_answers(store: StudyStore, series: sqlite3.Row, are_on: bool) -> Iterator[str]:
    sql = "SELECT * FROM answers LEFT JOIN answer_series USING (uid) WHERE answers.series = ?"
    for row in store.query(f"{sql} ORDER BY created", series["key"]):
        flags = {
            "QUARANTINE": row["in_quarantine"],
            "UNUSUAL": row["is_unusual"],
            "INCOMPLETE": row["is_doubtful"],
            f"for {format_count(row['images'], 'image')}": row["images"] != series["images"],
            f"series {row['number']}": row["number"],
        }
        facts = f"model {row['model']}", _format_time(row["created"]), *filter(flags.get, flags)
        yield f"{_ANSWERS[row['state']]} ({', '.join(facts)})"
    if series["state"] == "expired":
        return
    answer = records.get_pacs_result(store, series)
    if answer is None:
        yield _explain_no_answer(store, series, are_on)
    elif answer["state"] in ("failed", "expired"):
        can_resend = records.has_original_dicom_files(store, series)
        yield f"to try again, {'add --resend' if can_resend else SEND_AGAIN}"


def _explain_no_answer(store: StudyStore, series: sqlite3.Row, are_on: bool) -> str:
    if not are_on:
        return "none, as pacs.answers is not set"
    if series["progress"] or not series["is_pushed"]:
        return "none, as pulled and reused series are not answered"
    if series["state"] not in ("complete", "doubtful"):
        return "none in this state"
    if not records.has_original_dicom_files(store, series):
        return f"cannot be made, as the originals are gone; {SEND_AGAIN}"
    if not get_serving_model(store, series["twin"])[0]:
        return "waits for a model; see p2pftl site models"
    return "waits for the node to make it"


def _name_series(store: StudyStore, series: sqlite3.Row) -> str:
    number = read_series_name(store.studies / series["twin"] / series["key"]).number
    return "series without a number" if number is None else f"series {number}"


def _count_waiting(store: StudyStore, study: str) -> int:
    entries = Inbox(store.incoming).list_entries()
    return sum(entry.keys.study == study and not entry.is_cut for entry in entries)


def _format_time(t: float) -> str:
    return time.strftime("%F %H:%M", time.localtime(t))
