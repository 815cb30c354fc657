"""Find the series that lack an answer, have it made, and put it into the queue."""

from __future__ import annotations

import sqlite3
import threading
from collections import Counter
from functools import partial

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.dicom.derived_object import ObjectLabel
from p2pftl.live.pacs.answers.compose import Answer, Order, compose_answer, prepare_model
from p2pftl.live.pacs.model_files import MAX_DEATHS, locate_model
from p2pftl.live.pacs.models import get_serving, is_at_chance
from p2pftl.live.pacs.store import NoticeCallback, StudyStore
from p2pftl.simulation.interfaces import RunWithTorch

RELOAD_S = 30.0  # pause before a model that could not be loaded is tried again

_WAITING = """
SELECT series.* FROM series JOIN serving USING (twin) WHERE state = 'complete' AND NOT EXISTS (
    SELECT 1 FROM answers WHERE answers.series = series.key AND answers.images = series.images
    AND answers.state != 'void'
) AND key NOT IN (SELECT series FROM pulls)"""


class Answerer:
    """Answers complete series, the oldest first.

    Args:
        stopped: once it is set, nothing more is written
    """

    def __init__(
        self,
        store: StudyStore,
        run_with_torch: RunWithTorch,
        say: NoticeCallback,
        stopped: threading.Event,
    ) -> None:
        self._store, self._run, self._say, self._stopped = store, run_with_torch, say, stopped
        self._loaded: dict[str, str] = {}  # twin -> hash
        self._unloadable: dict[str, tuple[str, float]] = {}  # twin -> hash, time of the next try
        self._deaths = Counter[str]()  # by series
        self._idle_version: int | None = None

    def work(self, now: float) -> bool:
        """Queue the next answer, and return whether there was one to queue.

        Args:
            now: POSIX seconds

        Raises:
            CheckpointError: E509 if the disk is full, which loses nothing; E502
        """
        version = self._store.version
        if version == self._idle_version:
            return False
        self._load_models(now)
        waiting = self._store.query(f"{_WAITING} ORDER BY arrived")
        expired = 0
        try:
            for series in waiting:
                hash = get_serving(self._store, series["twin"])[0]
                if self._stopped.is_set() or self._loaded.get(series["twin"]) != hash:
                    continue
                if self._lacks_originals(series):
                    expired += self._record(series, hash, now, "expired")
                elif self._answer(series, hash, now):
                    return True
        finally:
            if expired:
                count = format_count(expired, "answer")
                self._say(f"{count} cannot be made: the originals are no longer kept", "warn")
        self._idle_version = None if waiting or self._unloadable else version
        return False

    def _load_models(self, now: float) -> None:
        """Load each model that has begun to answer. If that fails, its series wait."""
        for twin, hash in self._store.query("SELECT twin, hash FROM serving"):
            failed, retry_at = self._unloadable.get(twin, ("", 0.0))
            if self._loaded.get(twin) == hash or (failed == hash and now < retry_at):
                continue
            self._loaded.pop(twin, None)
            try:
                self._run(
                    partial(prepare_model, twin, locate_model(self._store.models, twin, hash))
                )
            except P2pftlError as error:
                is_first_death = error.code == codes.PROCESS_DIED and failed != hash
                self._unloadable[twin] = hash, now if is_first_death else now + RELOAD_S
                if failed != hash and not self._stopped.is_set():
                    self._say(f"{twin}: series wait, as model {hash} fails: {error}", "bad")
            else:
                self._loaded[twin] = hash
                self._unloadable.pop(twin, None)

    def _lacks_originals(self, series: sqlite3.Row) -> bool:
        files = sum(1 for _ in (self._store.originals / series["key"]).glob("*.dcm"))
        return bool(files < series["images"])

    def _answer(self, series: sqlite3.Row, hash: str, now: float) -> bool:
        key, order = series["key"], self._make_order(series, hash)
        try:
            answer: Answer = self._run(partial(compose_answer, order))
        except P2pftlError as error:
            if error.code == codes.PROCESS_DIED:
                self._loaded.clear()
                self._deaths[key] += 1
                if self._deaths[key] < MAX_DEATHS:
                    return False
            del self._deaths[key]
            if not self._lacks_originals(series) and self._record(series, hash, now, "failed"):
                reason = f"{error.code} {error.problem}"  # `where` may name a file
                self._say(f"{series['twin']}: a series gets no answer: {reason}", "warn")
            return False
        del self._deaths[key]
        return self._record(series, hash, now, "queued", answer, bool(order.quarantine))

    def _make_order(self, series: sqlite3.Row, hash: str) -> Order:
        store, key, twin = self._store, series["key"], series["twin"]
        earlier = store.query(
            "SELECT images, model FROM answers WHERE series = ? AND state IN ('queued', 'sent')"
            " ORDER BY images DESC LIMIT 1",
            key,
        )
        scanner, quarantine = store.get_scanner(twin), ""
        if scanner.was_quarantined(series["acquired"]):
            quarantine = "The scanner was in quarantine when it acquired this series."
        elif scanner.is_out_of_service:
            quarantine = f"The scanner is out of service ({scanner.lifecycle})."
        return Order(
            twin,
            locate_model(store.models, twin, hash),
            store.originals / key,
            self._label_answer(key, series["images"], hash),
            self._label_answer(key, *earlier[0]) if earlier else None,
            quarantine,
        )

    def _label_answer(self, key: str, images: int, hash: str) -> ObjectLabel:
        """Return UIDs that are the same after a crash, and others for a changed series."""
        sql = "SELECT count(*) FROM answers WHERE series = ? AND state = 'void'"
        void = self._store.query(sql, key)[0][0]
        derive, version = self._store.pseudonymize_uid, f"{images}{f' {void}' * bool(void)}"
        instance, series = (
            derive(f"answer {part} {key} {version}") for part in ("object", "series")
        )
        return ObjectLabel(instance, series, model=hash)

    def _record(
        self,
        series: sqlite3.Row,
        hash: str,
        now: float,
        state: str,
        answer: Answer | None = None,
        in_quarantine: bool = False,
    ) -> bool:
        """Write file and row, unless the series has changed or its patient is withdrawn since."""
        store, key, images = self._store, series["key"], series["images"]
        with store.transaction():
            uid = self._label_answer(key, images, hash).instance
            sql = f"{_WAITING} AND key = ? AND images = ? AND arrived = ?"
            if self._stopped.is_set() or not store.query(sql, key, images, series["arrived"]):
                return False
            if answer and self._lacks_originals(series):  # deleted while they were read
                return False
            if is_at_chance(store, series["twin"], hash):  # found out meanwhile
                return False
            if answer:
                file = store.outgoing / f"{uid}.dcm"
                write_atomically(file, answer.content, mode=0o600, durable=True)
            store.query(
                "INSERT INTO answers VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
                *(uid, key, images, hash, now, state),
                *(bool(answer and answer.is_unusual), in_quarantine),
            )
        return True
