"""Choose each twin's serving model, which produces the PACS results.

A new model is promoted if it beats chance on the site's validation patients and scores no worse
than the current serving model. The operator can instead pin a model or roll back. A model that was
measured at chance level on those patients, or was stopped by later labels (see `watch`), is not
served. Each experiment has models of its own.
"""

import json
import sqlite3
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, UsageError
from p2pftl.core.metrics import Metric
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import DataSource, Sample
from p2pftl.hospital.pacs.answer_records import invalidate_unsent_pacs_results
from p2pftl.hospital.pacs.answer_scores import LabelledAnswer
from p2pftl.hospital.pacs.e_process import Validation, summarize_validation
from p2pftl.hospital.pacs.model_files import (
    MAX_DEATHS,
    copy_model,
    delete_other_models,
    hash_model,
    load_serving_model,
    load_stored_model,
    locate_model,
    read_required_model_card,
    redact_exception_messages,
)
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore, Tone
from p2pftl.learning.config import DeviceChoice
from p2pftl.learning.model_card import ModelCard
from p2pftl.reporting.results.chance import ChanceTestResult
from p2pftl.simulation.interfaces import TorchProcessRunner

KEPT_MODELS = 3
"""Number of newest models, and of previously served models, that are kept for each twin."""
# Deleting the contradicting labels must not lift a stop, but a few withdrawals must not prevent it.
RELABELLED_SHARE = 0.9
_INPUT_KEYS = ("unit", "window", "size", "slices", "spacing")
_OF_TWIN = "experiment = this_experiment() AND twin = ?"
_MEASURED = f"""
SELECT 1 FROM models JOIN verdicts USING (experiment, twin, hash) WHERE {_OF_TWIN} AND hash = ?
AND (score IS NOT NULL OR verdict = 'chance') AND verdicts.patients >= ?"""
_AWAITING_MASKS = f"""
SELECT DISTINCT model FROM predictions JOIN answers USING (uid) JOIN series ON key = answers.series
WHERE {_OF_TWIN} AND kind = 'masks' AND masks = '' AND series.state = 'complete'"""
_ANSWERED_PATIENTS = f"""
SELECT DISTINCT patient FROM predictions JOIN answers USING (uid)
JOIN series ON key = answers.series
WHERE {_OF_TWIN} AND answers.state = 'sent' AND created BETWEEN ? AND ?"""
_HAS_ANSWERED = f"""
SELECT 1 FROM predictions JOIN answers USING (uid) JOIN series ON key = answers.series
WHERE {_OF_TWIN} AND model = ? LIMIT 1"""

_offer_lock = threading.Lock()  # twins share the files of frozen layers


@dataclass(frozen=True)
class ValidationScores:
    """The scores of a new model and the serving model on the same validation samples.

    Attributes:
        evidence, present_evidence: whether the new and the serving model beat chance. The latter is
            None if the serving model was not scored.
        mismatch: why the serving model has no score
        validation: the scores of the new model that its later answers must reach
    """

    metric: Metric
    new: float | None
    evidence: ChanceTestResult
    present: float | None = None
    present_evidence: ChanceTestResult | None = None
    mismatch: str = ""
    validation: Validation = field(default_factory=dict)

    @property
    def is_no_worse_than_serving_model(self) -> bool:
        """Whether the new model was scored and is at least as good as any serving model."""
        if self.new is None or self.present is None:
            return self.new is not None
        return self.metric.improvement(self.present, self.new) >= 0


def submit_candidate_model(
    open_store: Callable[[], StudyStore],
    twin: str,
    file: Path,
    round: int,
    source: DataSource,
    validation: Sequence[Sample],
    run_with_torch: TorchProcessRunner,
    say: NoticeCallback,
    device: DeviceChoice = "cpu",
) -> bool:
    """Store a new model, and serve it if it beats chance and is no worse than the current one.

    The current serving model is also re-evaluated, and is withdrawn if it is at chance level. A
    model that was already measured is only re-evaluated when there are more patients. If a model
    cannot be copied or scored, a warning is logged and nothing changes.

    Args:
        file: model file in a federation's `models` folder
        round: number of completed rounds

    Returns:
        Whether the model was promoted to serving model.

    Raises:
        CheckpointError: E502 if the index is damaged
    """
    score = partial(_score_models, twin, source, tuple(validation), device=device)
    patients = len({sample.patient for sample in validation})
    with _offer_lock, closing(open_store()) as store:
        try:
            hash = hash_model(read_required_model_card(file))
            if store.query(_MEASURED, twin, hash, patients):
                return False
            copy = locate_model(store.models, twin, hash)
            present = get_serving_model(store, twin)[0]
            if not copy.exists():
                copy_model(file, copy)
            if hash_model(read_required_model_card(copy)) != hash:
                return False  # the next cycle has replaced the file, and will offer it
            present_copy = locate_model(store.models, twin, present) if present else None
            scores = _retry_after_crashes(run_with_torch, partial(score, copy, present_copy))
            return _decide(store, twin, hash, round, patients, present, scores, say)
        except P2pftlError as error:
            store.query("SELECT 1 FROM models LIMIT 1")  # a damaged index is not the model's fault
            say(f"{twin}: the model of round {round} cannot be judged: {error}", "warn")
            return False
        finally:
            with suppress(P2pftlError):  # the next offer tries again
                _delete_old_models(store, twin)


def get_serving_model(store: StudyStore, twin: str) -> tuple[str, bool]:
    """Return the hash of a twin's serving model ("" if none), and whether it is pinned."""
    rows = store.query(f"SELECT hash, is_pinned FROM serving WHERE {_OF_TWIN}", twin)
    return (rows[0][0], bool(rows[0][1])) if rows else ("", False)


def explain_promotion_blocker(store: StudyStore, twin: str, hash: str) -> str:
    """Explain why a model is stopped or has not been shown to beat chance, and suggest a fix.

    Returns "" if the model beats chance or has not been tested.
    """
    if stop := _get_stop(store, twin, hash):
        patients = format_count(stop["patients"], "answered patient")
        fix = "check those labels, the scanner, and the answers in the PACS"
        known = store.query(_ANSWERED_PATIENTS, twin, stop["first"], stop["last"])
        if len(known) < RELABELLED_SHARE * stop["patients"]:
            fix = (
                "corrected labels cannot lift this stop, because a restore or a deletion has"
                " removed those answers, so choose another model with p2pftl site pin HASH, if"
                " need be after the twin has learnt from new studies"
            )
        return f"fails by the later labels of {patients} ({stop['reason']}); {fix}"
    row = _get_verdict(store, twin, hash)
    if row is None or row["verdict"] == "better":
        return ""
    patients = format_count(row["patients"], "validation patient")
    if row["verdict"] == "chance":
        fix = "check the labels, label more studies, or choose a stronger model"
        return f"is not better than chance on {patients} ({row['reason']}); {fix}"
    fix = f"label more studies of each kind, or overrule this with p2pftl site pin {hash}"
    return f"is not yet shown to beat chance on {patients} ({row['reason']}); {fix}"


def is_at_chance(store: StudyStore, twin: str, hash: str) -> bool:
    """Return whether a model scored no better than guessing, or later labels have stopped it."""
    row = _get_verdict(store, twin, hash)
    return bool(_get_stop(store, twin, hash) or (row and row["verdict"] == "chance"))


def list_stops(store: StudyStore, twin: str) -> list[sqlite3.Row]:
    """Return a twin's rows of the table `stops`, oldest first."""
    return store.query(f"SELECT * FROM stops WHERE {_OF_TWIN} ORDER BY rowid", twin)


def read_validations(store: StudyStore, twin: str) -> dict[str, Validation]:
    """Return the validation scores that each of a twin's models is held to, by hash."""
    rows = store.query(f"SELECT hash, scores FROM validations WHERE {_OF_TWIN}", twin)
    return {hash: json.loads(scores) for hash, scores in rows}


def is_model_stored(store: StudyStore, twin: str, hash: str) -> bool:
    """Return whether a model's file is still stored."""
    return locate_model(store.models, twin, hash).exists()


def pin_model(store: StudyStore, twin: str, prefix: str = "") -> str:
    """Make a model the serving model until `unpin_model` is called, and return its hash.

    Args:
        prefix: the start of the model's hash, or "" for the current serving model

    Raises:
        UsageError: E613 unless exactly one stored model matches, or if that model is at chance
            level
    """
    with store.transaction():
        wanted = prefix.lower() or get_serving_model(store, twin)[0]
        known = [row[0] for row in store.query(f"SELECT hash FROM models WHERE {_OF_TWIN}", twin)]
        found = [
            hash for hash in known if hash.startswith(wanted) and is_model_stored(store, twin, hash)
        ]
        if not wanted or len(found) != 1:
            problem = f"{twin} keeps {format_count(len(found), 'model')} with the hash {wanted}"
            if not wanted:
                problem = (
                    f"{twin} has no serving model to pin (no model is in use for incoming studies)"
                )
            fix = "choose a hash listed by p2pftl site models"
            raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)
        if is_at_chance(store, twin, found[0]):
            problem, _, fix = explain_promotion_blocker(store, twin, found[0]).rpartition("; ")
            raise UsageError(codes.INVALID_OPTIONS, f"model {found[0]} {problem}", fix=fix)
        serve_model(store, twin, found[0], is_pinned=True)
        return str(found[0])


def roll_back_model(store: StudyStore, twin: str) -> str:
    """Roll back to the previous serving model that is not at chance level; return its hash.

    Raises:
        UsageError: E613 if there is none, or its files are deleted
    """
    with store.transaction():
        rows = store.query(f"SELECT * FROM served WHERE {_OF_TWIN} ORDER BY place DESC", twin)
        rows = [row for row in rows if not is_at_chance(store, twin, row["hash"])]
        if not rows or not is_model_stored(store, twin, rows[0]["hash"]):
            problem = (
                f"{twin} has no previously served model to roll back to (models that are deleted,"
                " stopped or at chance level are excluded)"
            )
            raise UsageError(codes.INVALID_OPTIONS, problem, fix="see p2pftl site models")
        store.query("DELETE FROM served WHERE place = ?", rows[0]["place"])
        store.query(
            "REPLACE INTO serving VALUES (?, ?, 1, this_experiment())", twin, rows[0]["hash"]
        )
        return str(rows[0]["hash"])


def unpin_model(store: StudyStore, twin: str) -> None:
    """Unpin the serving model, so that new models can be promoted again."""
    store.query(f"UPDATE serving SET is_pinned = 0 WHERE {_OF_TWIN}", twin)


def _get_stop(store: StudyStore, twin: str, hash: str) -> sqlite3.Row | None:
    return next((stop for stop in list_stops(store, twin) if stop["hash"] == hash), None)


def _awaits_operator(store: StudyStore, twin: str) -> bool:
    """Return whether later labels have stopped a twin's answers, and no model was chosen since.

    The stopped model had passed on the validation patients too, so they cannot clear a successor.
    """
    was_stopped = any(stop["was_serving"] for stop in list_stops(store, twin))
    return was_stopped and not get_serving_model(store, twin)[0]


def _get_verdict(store: StudyStore, twin: str, hash: str) -> sqlite3.Row | None:
    rows = store.query(f"SELECT * FROM verdicts WHERE {_OF_TWIN} AND hash = ?", twin, hash)
    return rows[0] if rows else None


def _record_verdict(
    store: StudyStore, twin: str, hash: str, evidence: ChanceTestResult, patients: int
) -> bool:
    """Record whether a model beats guessing, and return whether it was taken out of service."""
    row = twin, hash, evidence.verdict, evidence.reason, patients
    store.query("REPLACE INTO verdicts VALUES (?, ?, ?, ?, ?, this_experiment())", *row)
    return evidence.verdict == "chance" and take_out_of_service(store, twin, hash)


def take_out_of_service(store: StudyStore, twin: str, hash: str) -> bool:
    """Stop using a model, drop its unsent answers, and return whether it was the serving model.

    Call this inside a transaction.
    """
    invalidate_unsent_pacs_results(
        store, "model = ? AND series IN (SELECT key FROM series WHERE twin = ?)", hash, twin
    )
    sql = f"DELETE FROM serving WHERE {_OF_TWIN} AND hash = ? RETURNING hash"
    return bool(store.query(sql, twin, hash))


def serve_model(store: StudyStore, twin: str, hash: str, *, is_pinned: bool) -> None:
    """Make a model the serving model, without any check. Call this inside a transaction."""
    if (present := get_serving_model(store, twin)[0]) not in ("", hash):
        store.query("INSERT INTO served VALUES (NULL, ?, ?, this_experiment())", twin, present)
    store.query("REPLACE INTO serving VALUES (?, ?, ?, this_experiment())", twin, hash, is_pinned)


def _retry_after_crashes(
    run_with_torch: TorchProcessRunner, job: Callable[[], ValidationScores]
) -> ValidationScores:
    for deaths in range(1, MAX_DEATHS + 1):
        try:
            scores: ValidationScores = run_with_torch(job)
            break
        except P2pftlError as error:
            if error.code != codes.PROCESS_DIED or deaths == MAX_DEATHS:
                raise
    return scores


def _decide(
    store: StudyStore,
    twin: str,
    hash: str,
    round: int,
    patients: int,
    rival: str,
    scores: ValidationScores,
    say: NoticeCallback,
) -> bool:
    """Record a new model's scores, promote it if it qualifies, and log the decision."""
    with store.transaction():
        sql = f"SELECT reason, patients FROM verdicts WHERE {_OF_TWIN} ORDER BY rowid DESC LIMIT 1"
        is_repeated = [*map(tuple, store.query(sql, twin))] == [(scores.evidence.reason, patients)]
        # Store both tests against chance. This may take the serving model out of service.
        tested = {rival: scores.present_evidence, hash: scores.evidence}
        stopped = [
            one
            for one, evidence in tested.items()
            if evidence and _record_verdict(store, twin, one, evidence, patients)
        ]
        present, is_pinned = get_serving_model(store, twin)
        # The operator may have chosen another model meanwhile.
        is_held = is_pinned or present not in (rival, "") or _awaits_operator(store, twin)
        is_fit = scores.evidence.verdict == "better" and scores.new is not None
        is_fit &= not is_at_chance(store, twin, hash)
        is_promoted = is_fit and not is_held and present != hash
        is_promoted &= scores.is_no_worse_than_serving_model or not present
        if hash != rival:
            store.query(
                "REPLACE INTO models VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, this_experiment())",
                *(twin, hash, time.time(), round, scores.metric.title),
                *(scores.new, scores.present, patients, is_promoted),
            )
        # Validation patients who come after a model has begun to fail would lower the bar.
        if not store.query(_HAS_ANSWERED, twin, hash):
            sql = "REPLACE INTO validations VALUES (?, ?, ?, this_experiment())"
            store.query(sql, twin, hash, json.dumps(scores.validation))
        if is_promoted:
            serve_model(store, twin, hash, is_pinned=False)
    # Log the decisions only after the commit.
    for one in stopped:
        why = explain_promotion_blocker(store, twin, one)
        say(
            f"{twin}: model {one} stops answering, as it {why}; check its answers in the PACS",
            "bad",
        )
    model = f"{twin}: model {hash} of round {round}"
    if hash == rival:
        return False
    if is_fit:
        verdict = "answers from now on" if is_promoted else "is worse and does not answer"
        if is_held and present:
            verdict = f"does not answer, as {present} is pinned"
        elif is_held:
            verdict = f"follows a stopped model, and answers only after p2pftl site pin {hash}"
        tone: Tone = "good" if is_promoted else "info"
        say(f"{model} {verdict}: {_describe_scores(scores, rival, patients)}", tone)
    elif not is_repeated:
        why = (
            explain_promotion_blocker(store, twin, hash) or f"has no defined {scores.metric.title}"
        )
        say(f"{model} does not answer, as it {why}", "warn")
    return is_promoted


def _describe_scores(scores: ValidationScores, rival: str, patients: int) -> str:
    own = f"{scores.metric.title} {scores.new:.4g}"
    data = f"on {format_count(patients, 'validation patient')}"
    if scores.present is not None:
        return f"{own} against {scores.present:.4g} of {rival} {data}"
    if rival:
        return f"{own} {data}; {rival} {scores.mismatch}"
    return f"{own} {data}"


def _delete_old_models(store: StudyStore, twin: str) -> None:
    with store.transaction():  # so that none is pinned meanwhile
        kept = {get_serving_model(store, twin)[0]}
        for table in ("models", "served", "stops"):
            sql = f"SELECT hash FROM {table} WHERE {_OF_TWIN} ORDER BY rowid DESC LIMIT ?"
            kept.update(row[0] for row in store.query(sql, twin, KEPT_MODELS))
        kept.update(row[0] for row in store.query(_AWAITING_MASKS, twin))
        delete_other_models(store.models, twin, kept)


def _score_models(
    twin: str,
    source: DataSource,
    samples: Sequence[Sample],
    file: Path,
    present: Path | None,
    device: DeviceChoice,
) -> ValidationScores:
    """Score a new model and the serving model. Runs in the PyTorch process."""
    from p2pftl.experiments.inference.scoring import score_model

    model = load_stored_model(file, device)
    metric = model.task.metrics.leading
    if not samples:
        return ValidationScores(metric, None, ChanceTestResult("unproven", "the twin has none"))
    if model.is_classifier and len({sample.label for sample in samples}) < 2:
        # A model that always predicts this class would get a perfect score.
        return ValidationScores(
            metric, None, ChanceTestResult("unproven", "all of them are of one class")
        )
    with redact_exception_messages("scoring"):
        cohort = source.read(samples)
        new = score_model(model, cohort, samples)
        names = tuple(model.data.classes) if new.kind == "labels" else ()
        answers = [
            LabelledAnswer(str(patient), "", 0.0, new.kind, answer, truth, names)
            for patient, answer, truth in new.cases
        ]
        validation = summarize_validation(answers)
        scores = ValidationScores(metric, new.value, new.evidence, validation=validation)
        if present is None or present == file:
            return scores
        try:
            rival = load_serving_model(twin, present, device)
        except P2pftlError as error:
            return replace(scores, mismatch=f"cannot be loaded ({error.code})")
        if _describe_job(rival.card) != _describe_job(model.card):
            return replace(scores, mismatch="is for other classes, inputs or another task")
        old = score_model(rival, cohort, samples)
        mismatch = "has no defined score"
        return replace(scores, present=old.value, present_evidence=old.evidence, mismatch=mismatch)


def _describe_job(card: ModelCard) -> list[object]:
    """Return the task, classes and input settings that comparable models must share."""
    return [card["task"].get("use"), card["classes"], *map(card["input"].get, _INPUT_KEYS)]
