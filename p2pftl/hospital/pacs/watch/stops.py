"""Stop a model whose answers are at chance, and lift the stop if the labels are corrected."""

from __future__ import annotations

import math
import sqlite3
from collections import defaultdict
from collections.abc import Sequence

from p2pftl.hospital.pacs.models import (
    RELABELLED_SHARE,
    explain_promotion_blocker,
    get_serving_model,
    is_at_chance,
    is_model_stored,
    list_stops,
    serve_model,
    take_out_of_service,
)
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore
from p2pftl.hospital.pacs.watch.history import read_labelled_answers
from p2pftl.hospital.pacs.watch.windows import (
    LabelledAnswer,
    beats_chance,
    find_failing_window,
    score_answers,
)

MIN_SHARE_OF_FAILURE = 0.25  # of the answers in a failing window, to stop an earlier model too


class AnswerWatch:
    """Judges one twin's models whenever its labelled answers change. Not thread-safe."""

    def __init__(self, store: StudyStore, twin: str, say: NoticeCallback) -> None:
        self._store = store
        self._twin = twin
        self._say = say
        self._judged: int | None = None

    def judge(self, now: float) -> None:
        """Stop the failing models, and lift outdated stops. `now` is in POSIX seconds.

        Raises:
            CheckpointError: E509 if the disk is full, E502 if the index is damaged
        """
        answers = read_labelled_answers(self._store, self._twin)
        state = hash(repr(answers))  # unknown labels are NaN, which never compares equal
        if state == self._judged:
            return
        for stop in reversed(list_stops(self._store, self._twin)):
            if _is_disproved(stop, answers):
                self._lift(stop)
        by_model = defaultdict(list)
        for one in answers:
            by_model[one.model].append(one)
        stopped = {stop["hash"] for stop in list_stops(self._store, self._twin)}
        for model, own in by_model.items():
            if model not in stopped and (window := find_failing_window(own)):
                self._stop(model, window, now)
        self._judge_succession(answers, now)
        self._judged = state

    def _judge_succession(self, answers: Sequence[LabelledAnswer], now: float) -> None:
        """Judge the serving model together with its predecessors since the last stop.

        A twin that learns continuously replaces each model before it has enough labels of its own.
        """
        serving = get_serving_model(self._store, self._twin)[0]
        stops = list_stops(self._store, self._twin)
        since = max((stop["stopped"] for stop in stops), default=-math.inf)
        window = find_failing_window([one for one in answers if one.created > since])
        if serving and window and not beats_chance([a for a in window if a.model == serving]):
            # A rollback must not return to a model that gave many of these answers.
            stopped = {stop["hash"] for stop in stops}
            for model in sorted({one.model for one in window} - stopped - {serving}):
                own = [one for one in window if one.model == model]
                if len(own) >= MIN_SHARE_OF_FAILURE * len(window) and not beats_chance(own):
                    self._stop(model, window, now)
            self._stop(serving, window, now)

    def _stop(self, model: str, window: Sequence[LabelledAnswer], now: float) -> None:
        store = self._store
        twin = self._twin
        score = score_answers(window)
        assert score is not None
        with store.transaction():
            was_pinned = get_serving_model(store, twin) == (model, True)
            was_serving = take_out_of_service(store, twin, model)
            store.query(
                "INSERT INTO stops VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, this_experiment())",
                *(twin, model, now, window[0].created, window[-1].created, len(window)),
                *(score.describe(), was_serving, was_pinned),
            )
            store.copy_stop_to_ledger(twin, model)
        effect = "stops answering" if was_serving else "cannot be used again"
        why = explain_promotion_blocker(store, twin, model)
        self._say(f"{twin}: model {model} {effect}, as it {why}", "bad")

    def _lift(self, stop: sqlite3.Row) -> None:
        store = self._store
        twin = self._twin
        model = stop["hash"]
        with store.transaction():
            sql = "DELETE FROM stops WHERE experiment = this_experiment() AND twin = ? AND hash = ?"
            store.query(sql, twin, model)
            store.copy_stop_to_ledger(twin, model)
            is_usable = is_model_stored(store, twin, model) and not is_at_chance(store, twin, model)
            resumes = is_usable and stop["was_serving"] and not get_serving_model(store, twin)[0]
            if resumes:
                serve_model(store, twin, model, is_pinned=stop["was_pinned"])
        effect = "answers again" if resumes else "is no longer stopped"
        self._say(f"{twin}: model {model} {effect}, as the labels now support its answers", "good")


def _is_disproved(stop: sqlite3.Row, answers: Sequence[LabelledAnswer]) -> bool:
    """Return whether the answers that caused a stop beat chance by their current labels."""
    window = [one for one in answers if stop["first"] <= one.created <= stop["last"]]
    if len({one.patient for one in window}) < RELABELLED_SHARE * stop["patients"]:
        return False
    own = [one for one in answers if one.model == stop["hash"]]
    return beats_chance(window) and not find_failing_window(own)
