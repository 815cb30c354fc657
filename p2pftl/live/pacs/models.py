"""Choose the model that answers for a twin: by its validation score, or by the operator's word."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, UsageError
from p2pftl.core.metrics import Metric
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import DataSource, Sample
from p2pftl.live.pacs.model_files import (
    MAX_DEATHS,
    copy_model,
    delete_other_models,
    hash_model,
    hide_error_text,
    load_copy,
    load_serving,
    locate_model,
    require_card,
)
from p2pftl.live.pacs.store import NoticeCallback, StudyStore, Tone
from p2pftl.simulation.interfaces import RunWithTorch

KEPT_MODELS = 3
"""Of each twin, so many of the newest are kept, and so many of those that answered before."""
_INPUT_KEYS = ("unit", "window", "size", "slices", "spacing")

_offer_lock = threading.Lock()  # twins share the files of frozen layers


@dataclass(frozen=True)
class Scores:
    """A new model and the one that answers, on the same validation samples.

    Attributes:
        obstacle: why the new one has no score
        mismatch: why the one that answers has none
    """

    metric: Metric
    new: float | None = None
    present: float | None = None
    obstacle: str = ""
    mismatch: str = ""

    @property
    def is_no_worse(self) -> bool:
        """Whether the new model may answer."""
        if self.new is None or self.present is None:
            return self.new is not None
        return self.metric.improvement(self.present, self.new) >= 0


def offer_model(
    open_store: Callable[[], StudyStore],
    twin: str,
    file: Path,
    round: int,
    source: DataSource,
    validation: Sequence[Sample],
    run_with_torch: RunWithTorch,
    say: NoticeCallback,
) -> bool:
    """Keep a copy of a model, and let it answer if it is no worse than the one that does.

    A model that has a score is not judged again. One that cannot be copied or scored gets a line
    in the log, and changes nothing.

    Args:
        file: in the folder `models` of a federation
        round: number of completed rounds

    Returns:
        Whether it answers from now on.

    Raises:
        CheckpointError: E502 if the index is damaged
    """
    score = partial(_score_models, twin, source, tuple(validation))
    patients = len({sample.patient for sample in validation})
    with _offer_lock, closing(open_store()) as store:
        try:
            hash = hash_model(require_card(file))
            sql = "SELECT 1 FROM models WHERE twin = ? AND hash = ? AND score IS NOT NULL"
            if store.query(sql, twin, hash):
                return False
            copy, present = locate_model(store.models, twin, hash), get_serving(store, twin)[0]
            if not copy.exists():
                copy_model(file, copy)
            if hash_model(require_card(copy)) != hash:
                return False  # the next cycle has replaced the file, and will offer it
            present_copy = locate_model(store.models, twin, present) if present else None
            scores = _outlive_deaths(run_with_torch, partial(score, copy, present_copy))
            return _decide(store, twin, hash, round, patients, present, scores, say)
        except P2pftlError as error:
            store.query("SELECT 1 FROM models LIMIT 1")  # a damaged index is not the model's fault
            say(f"{twin}: the model of round {round} cannot be judged: {error}", "warn")
            return False
        finally:
            with suppress(P2pftlError):  # the next offer tries again
                _delete_old_models(store, twin)


def get_serving(store: StudyStore, twin: str) -> tuple[str, bool]:
    """Return the hash of the model that answers for a twin, or "", and whether it is pinned."""
    rows = store.query("SELECT hash, is_pinned FROM serving WHERE twin = ?", twin)
    return (rows[0][0], bool(rows[0][1])) if rows else ("", False)


def is_kept(store: StudyStore, twin: str, hash: str) -> bool:
    """Return whether the files of a model are still there."""
    return locate_model(store.models, twin, hash).exists()


def pin_model(store: StudyStore, twin: str, prefix: str = "") -> str:
    """Let a model answer until `unpin_model`, and return its hash.

    Args:
        prefix: the start of its hash; "" for the one that answers now

    Raises:
        UsageError: E613 unless exactly one kept model fits
    """
    with store.transaction():
        wanted = prefix.lower() or get_serving(store, twin)[0]
        known = [row[0] for row in store.query("SELECT hash FROM models WHERE twin = ?", twin)]
        found = [hash for hash in known if hash.startswith(wanted) and is_kept(store, twin, hash)]
        if not wanted or len(found) != 1:
            problem = f"{twin} keeps {format_count(len(found), 'model')} with the hash {wanted}"
            problem = problem if wanted else f"no model answers for {twin}"
            raise UsageError(codes.INVALID_OPTIONS, problem, fix="name one of p2pftl site models")
        _serve(store, twin, found[0], is_pinned=True)
        return str(found[0])


def roll_back_model(store: StudyStore, twin: str) -> str:
    """Pin the model that answered before the present one, and return its hash.

    Raises:
        UsageError: E613 if there is none, or its files are deleted
    """
    with store.transaction():
        rows = store.query("SELECT * FROM served WHERE twin = ? ORDER BY place DESC LIMIT 1", twin)
        if not rows or not is_kept(store, twin, rows[0]["hash"]):
            problem = f"{twin} keeps no model that answered before"
            raise UsageError(codes.INVALID_OPTIONS, problem, fix="see p2pftl site models")
        store.query("DELETE FROM served WHERE place = ?", rows[0]["place"])
        store.query("REPLACE INTO serving VALUES (?, ?, 1)", twin, rows[0]["hash"])
        return str(rows[0]["hash"])


def unpin_model(store: StudyStore, twin: str) -> None:
    """Let the next model that is no worse replace the one that answers."""
    store.query("UPDATE serving SET is_pinned = 0 WHERE twin = ?", twin)


def _serve(store: StudyStore, twin: str, hash: str, *, is_pinned: bool) -> None:
    if (present := get_serving(store, twin)[0]) not in ("", hash):
        store.query("INSERT INTO served (twin, hash) VALUES (?, ?)", twin, present)
    store.query("REPLACE INTO serving VALUES (?, ?, ?)", twin, hash, is_pinned)


def _outlive_deaths(run_with_torch: RunWithTorch, job: Callable[[], Scores]) -> Scores:
    for deaths in range(1, MAX_DEATHS + 1):
        try:
            scores: Scores = run_with_torch(job)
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
    scores: Scores,
    say: NoticeCallback,
) -> bool:
    """Record the scores of a model against `rival`, promote it if it may be, and say so."""
    with store.transaction():
        present, is_pinned = get_serving(store, twin)
        sql = "SELECT score, patients > 0 FROM models WHERE twin = ? ORDER BY rowid DESC LIMIT 1"
        is_repeated = [*map(tuple, store.query(sql, twin))] == [(None, patients > 0)]
        # The operator may have chosen another model meanwhile.
        is_held = is_pinned or present != rival
        is_promoted = scores.is_no_worse and not is_held
        store.query(
            "REPLACE INTO models VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
            *(twin, hash, time.time(), round, scores.metric.title),
            *(scores.new, scores.present, patients, is_promoted),
        )
        if is_promoted:
            _serve(store, twin, hash, is_pinned=False)
    model = f"{twin}: model {hash} of round {round}"
    if scores.new is not None:
        verdict = "answers from now on" if is_promoted else "is worse and does not answer"
        verdict = f"does not answer, as {present} is pinned" if is_held else verdict
        tone: Tone = "good" if is_promoted else "info"
        say(f"{model} {verdict}: {_describe_scores(scores, rival, patients)}", tone)
    elif not is_repeated:
        fix = f"p2pftl site pin {hash} lets it answer all the same"
        say(f"{model} is not promoted, as {scores.obstacle}; {fix}", "warn")
    return is_promoted


def _describe_scores(scores: Scores, rival: str, patients: int) -> str:
    own = f"{scores.metric.title} {scores.new:.4g}"
    data = f"on {format_count(patients, 'validation patient')}"
    if scores.present is not None:
        return f"{own} against {scores.present:.4g} of {rival} {data}"
    return f"{own} {data}" + f"; {rival} {scores.mismatch}" * bool(rival)


def _delete_old_models(store: StudyStore, twin: str) -> None:
    with store.transaction():  # so that none is pinned meanwhile
        kept = {get_serving(store, twin)[0]}
        for table in ("models", "served"):
            sql = f"SELECT hash FROM {table} WHERE twin = ? ORDER BY rowid DESC LIMIT ?"
            kept.update(row[0] for row in store.query(sql, twin, KEPT_MODELS))
        delete_other_models(store.models, twin, kept)


def _score_models(
    twin: str, source: DataSource, samples: Sequence[Sample], file: Path, present: Path | None
) -> Scores:
    """Score a new model and the one that answers. Runs in the process that has torch."""
    from p2pftl.experiments.inference.scoring import score_model

    model = load_copy(file)
    metric = model.task.metrics.leading
    if not samples:
        return Scores(metric, obstacle="the twin has no validation patients")
    if model.is_classifier and len({sample.label for sample in samples}) < 2:
        # A model that always names this class would be perfect.
        return Scores(metric, obstacle="all validation patients are of one class")
    with hide_error_text("scoring"):
        cohort = source.read(samples)
        if (new := score_model(model, cohort, samples)) is None:
            return Scores(metric, obstacle=f"its {metric.title} is undefined on validation data")
        if present is None:
            return Scores(metric, new)
        try:
            rival = load_serving(twin, present)
        except P2pftlError as error:
            return Scores(metric, new, mismatch=f"cannot be loaded ({error.code})")
        if _describe_job(rival.card) != _describe_job(model.card):
            return Scores(metric, new, mismatch="is for other classes, inputs or another task")
        present_score = score_model(rival, cohort, samples)
        return Scores(metric, new, present_score, mismatch="has no defined score")


def _describe_job(card: Mapping[str, Any]) -> list[object]:
    """Return what two models must have in common to be scored on the same cohort."""
    return [card["task"].get("use"), card["classes"], *map(card["input"].get, _INPUT_KEYS)]
