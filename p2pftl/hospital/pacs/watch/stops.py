"""Stop a model whose answers fall short, and lift the stop if the labels are corrected."""

import math
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from p2pftl.hospital.pacs.answer_scores import LabelledAnswer
from p2pftl.hospital.pacs.e_process import Evidence, Validation, weigh_evidence
from p2pftl.hospital.pacs.models import (
    RELABELLED_SHARE,
    explain_promotion_blocker,
    get_serving_model,
    is_at_chance,
    is_model_stored,
    list_stops,
    read_validations,
    serve_model,
    take_out_of_service,
)
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore
from p2pftl.hospital.pacs.watch.history import read_labelled_answers

MIN_SHARE_OF_FAILURE = 0.25  # of the contradicted answers, to stop an earlier model too
_OF_MODEL = "experiment = this_experiment() AND twin = ? AND hash = ?"


class AnswerWatch:
    """Judges one twin's models whenever its labelled answers change. Not thread-safe."""

    def __init__(self, store: StudyStore, twin: str, say: NoticeCallback) -> None:
        self._store = store
        self._twin = twin
        self._say = say
        self._judged: int | None = None
        self._validations: Mapping[str, Validation] = {}

    def judge(self, now: float) -> None:
        """Stop the failing models, and lift outdated stops. `now` is in POSIX seconds.

        Raises:
            CheckpointError: E509 if the disk is full, E502 if the index is damaged
        """
        answers = read_labelled_answers(self._store, self._twin)
        state = hash(repr(answers))  # unknown labels are NaN, which never compares equal
        if state == self._judged:
            return
        self._validations = read_validations(self._store, self._twin)
        for stop in reversed(list_stops(self._store, self._twin)):
            if self._is_disproved(stop, answers):
                self._lift(stop)
        by_model = defaultdict(list)
        for one in answers:
            by_model[one.model].append(one)
        stopped = {stop["hash"] for stop in list_stops(self._store, self._twin)}
        for model, own in by_model.items():
            if model not in stopped and (failure := self._find_failure(own)):
                self._stop(model, own, failure, now)
        self._judge_succession(answers, now)
        self._judged = state

    def _judge_succession(self, answers: Sequence[LabelledAnswer], now: float) -> None:
        """Judge the serving model together with its predecessors since the last stop.

        A twin that learns continuously replaces each model before it has enough labels of its own.
        """
        serving = get_serving_model(self._store, self._twin)[0]
        stops = list_stops(self._store, self._twin)
        since = max((stop["stopped"] for stop in stops), default=-math.inf)
        recent = [one for one in answers if one.created > since]
        failure = self._find_failure(recent)
        if serving and failure and not failure.clears(serving):
            # A rollback must not return to a model that gave many of these answers.
            stopped = {stop["hash"] for stop in stops}
            blamed = Counter(one.model for one in failure.contradicted)
            for model in sorted(blamed.keys() - stopped - {serving}):
                is_major = blamed[model] >= MIN_SHARE_OF_FAILURE * blamed.total()
                if is_major and not failure.clears(model):
                    self._stop(model, recent, failure, now)
            self._stop(serving, recent, failure, now)

    def _find_failure(self, answers: Sequence[LabelledAnswer]) -> Evidence | None:
        found = weigh_evidence(answers, self._validations)
        return next((evidence for evidence in found if evidence.is_conclusive), None)

    def _is_disproved(self, stop: sqlite3.Row, answers: Sequence[LabelledAnswer]) -> bool:
        """Return whether the current labels leave no evidence for a stop, and were not deleted."""
        judged = [one for one in answers if stop["first"] <= one.created <= stop["last"]]
        if len({one.patient for one in judged}) < RELABELLED_SHARE * stop["patients"]:
            return False
        # The missed patients of a rare class are too few to show in that count.
        sql = f"SELECT created FROM contradictions WHERE {_OF_MODEL}"
        contradicted = {row[0] for row in self._store.query(sql, self._twin, stop["hash"])}
        labelled = contradicted & {one.created for one in judged}
        if len(labelled) < RELABELLED_SHARE * len(contradicted):
            return False
        own = [one for one in answers if one.model == stop["hash"]]
        found = weigh_evidence(judged, self._validations) + weigh_evidence(own, self._validations)
        # This is far below the wealth that stops a model, so that a stop does not come and go.
        return all(evidence.log_wealth[-1] < 0 for evidence in found)

    def _stop(
        self, model: str, judged: Sequence[LabelledAnswer], failure: Evidence, now: float
    ) -> None:
        store = self._store
        twin = self._twin
        patients = len({one.patient for one in judged})
        with store.transaction():
            was_pinned = get_serving_model(store, twin) == (model, True)
            was_serving = take_out_of_service(store, twin, model)
            store.query(
                "INSERT INTO stops VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, this_experiment())",
                *(twin, model, now, judged[0].created, judged[-1].created, patients),
                *(failure.description, was_serving, was_pinned),
            )
            for one in failure.contradicted:
                sql = "INSERT INTO contradictions VALUES (?, ?, ?, this_experiment())"
                store.query(sql, twin, model, one.created)
            store.copy_stop_to_ledger(twin, model)
        effect = "stops answering" if was_serving else "cannot be used again"
        why = explain_promotion_blocker(store, twin, model)
        self._say(f"{twin}: model {model} {effect}, as it {why}", "bad")

    def _lift(self, stop: sqlite3.Row) -> None:
        store = self._store
        twin = self._twin
        model = stop["hash"]
        with store.transaction():
            for table in ("stops", "contradictions"):
                store.query(f"DELETE FROM {table} WHERE {_OF_MODEL}", twin, model)
            store.copy_stop_to_ledger(twin, model)
            is_usable = is_model_stored(store, twin, model) and not is_at_chance(store, twin, model)
            resumes = is_usable and stop["was_serving"] and not get_serving_model(store, twin)[0]
            if resumes:
                serve_model(store, twin, model, is_pinned=stop["was_pinned"])
        effect = "answers again" if resumes else "is no longer stopped"
        self._say(f"{twin}: model {model} {effect}, as the labels now support its answers", "good")
