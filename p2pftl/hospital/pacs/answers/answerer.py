"""Create and queue a PACS result for each series that does not have one yet."""

import json
import sqlite3
import threading
from collections import Counter
from functools import partial

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.dicom.derived_object import DerivedObjectIdentity
from p2pftl.hospital.pacs.answer_records import UNANSWERED, UNSENT, has_original_dicom_files
from p2pftl.hospital.pacs.answers.compose import (
    PacsResult,
    PacsResultRequest,
    create_pacs_result,
    prepare_model,
)
from p2pftl.hospital.pacs.model_files import MAX_DEATHS, locate_model
from p2pftl.hospital.pacs.models import get_serving_model, is_at_chance
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore
from p2pftl.learning.config import DeviceChoice
from p2pftl.simulation.interfaces import TorchProcessRunner

RELOAD_S = 30.0  # pause before a model that could not be loaded is tried again

_WAITING = f"""SELECT cohort.* FROM cohort JOIN serving USING (twin)
WHERE experiment = this_experiment() AND {UNANSWERED}"""


class PacsResultProducer:
    """Creates the PACS results for complete series, oldest series first.

    Args:
        stopped: shutdown signal. Nothing is written after it is set.
    """

    def __init__(
        self,
        store: StudyStore,
        run_with_torch: TorchProcessRunner,
        say: NoticeCallback,
        stopped: threading.Event,
        device: DeviceChoice = "cpu",
    ) -> None:
        self._device = device
        self._store = store
        self._run = run_with_torch
        self._say = say
        self._stopped = stopped
        self._loaded: dict[str, str] = {}  # twin -> hash
        self._unloadable: dict[str, tuple[str, float]] = {}  # twin -> hash, time of the next try
        self._deaths = Counter[str]()  # series -> crashes of the PyTorch process on that series
        self._idle_version: int | None = None

    def process_pending(self, now: float) -> bool:
        """Create and queue the next PACS result, and return whether one was queued.

        Args:
            now: POSIX seconds

        Raises:
            CheckpointError: E509 if the disk is full (no data is lost), E502 if the index is
                damaged
        """
        # Skip the queries if there was no work last time and the index has not changed since.
        version = self._store.version
        if version == self._idle_version:
            return False
        self._load_models(now)
        waiting = self._store.query(f"{_WAITING} ORDER BY arrived")
        expired = 0
        try:
            for series in waiting:
                hash = get_serving_model(self._store, series["twin"])[0]
                if self._stopped.is_set() or self._loaded.get(series["twin"]) != hash:
                    continue
                if not has_original_dicom_files(self._store, series):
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
        """Load each twin's serving model if it has changed, retrying failed loads later."""
        sql = "SELECT twin, hash FROM serving WHERE experiment = this_experiment()"
        for twin, hash in self._store.query(sql):
            failed, retry_at = self._unloadable.get(twin, ("", 0.0))
            if self._loaded.get(twin) == hash or (failed == hash and now < retry_at):
                continue
            self._loaded.pop(twin, None)
            try:
                self._run(
                    partial(
                        prepare_model,
                        twin,
                        locate_model(self._store.models, twin, hash),
                        self._device,
                    )
                )
            except P2pftlError as error:
                # Retry at once after a first process crash, otherwise after a pause.
                is_first_death = error.code == codes.PROCESS_DIED and failed != hash
                self._unloadable[twin] = hash, now if is_first_death else now + RELOAD_S
                if failed != hash and not self._stopped.is_set():
                    self._say(f"{twin}: series wait, as model {hash} fails: {error}", "bad")
            else:
                self._loaded[twin] = hash
                self._unloadable.pop(twin, None)

    def _answer(self, series: sqlite3.Row, hash: str, now: float) -> bool:
        """Predict and queue the PACS result for one series, and return whether it was queued."""
        key = series["key"]
        order = self._make_order(series, hash)
        try:
            answer: PacsResult = self._run(partial(create_pacs_result, order))
        except P2pftlError as error:
            if error.code == codes.PROCESS_DIED:
                # The loaded models were lost with the process. Retry up to MAX_DEATHS times.
                self._loaded.clear()
                self._deaths[key] += 1
                if self._deaths[key] < MAX_DEATHS:
                    return False
            del self._deaths[key]
            if has_original_dicom_files(self._store, series) and self._record(
                series, hash, now, "failed"
            ):
                reason = f"{error.code} {error.problem}"  # `where` may name a file
                self._say(f"{series['twin']}: a series gets no answer: {reason}", "warn")
            return False
        del self._deaths[key]
        return self._record(series, hash, now, "queued", answer, bool(order.quarantine))

    def _make_order(self, series: sqlite3.Row, hash: str) -> PacsResultRequest:
        """Collect the inputs that the PyTorch process needs to create a series' PACS result."""
        store = self._store
        key = series["key"]
        twin = series["twin"]
        # Find the earlier result that the new one supersedes, if the series has grown.
        earlier = store.query(
            "SELECT uid, images, model FROM answers WHERE series = ?"
            f" AND (state = 'sent' OR state IN {UNSENT}) ORDER BY images DESC LIMIT 1",
            key,
        )
        label = self._label_answer(key, series["images"], hash)
        # The new SeriesNumber must differ from those of the study's other results.
        sql = "SELECT number FROM answer_series JOIN series ON series = key WHERE study = ?"
        taken = store.query(f"{sql} AND uid != ?", series["study"], label.instance)
        scanner = store.get_scanner_status(twin)
        quarantine = ""
        if scanner.was_quarantined(series["acquired"]):
            quarantine = "The scanner was in quarantine when it acquired this series."
        elif scanner.is_out_of_service:
            quarantine = f"The scanner is out of service ({scanner.lifecycle})."
        return PacsResultRequest(
            twin,
            locate_model(store.models, twin, hash),
            store.originals / key,
            label,
            self._recall_label(key, *earlier[0]) if earlier else None,
            quarantine,
            series["state"] == "doubtful",
            frozenset(row[0] for row in taken),
            self._device,
        )

    def _label_answer(self, key: str, images: int, hash: str) -> DerivedObjectIdentity:
        """Derive the UIDs of a new PACS result.

        They are reproducible after a crash, but change when the series grows or a result is voided.
        """
        return self._derive_label(key, images, hash, self._count_void(key))

    def _recall_label(
        self, key: str, uid: str, images: int, hash: str
    ) -> DerivedObjectIdentity | None:
        """Reconstruct the UIDs of an earlier PACS result from its instance UID."""
        # The UIDs depend on how many results were void at the time, so try every count.
        labels = (
            self._derive_label(key, images, hash, k) for k in range(self._count_void(key) + 1)
        )
        return next((label for label in labels if label.instance == uid), None)

    def _count_void(self, key: str) -> int:
        sql = "SELECT count(*) FROM answers WHERE series = ? AND state = 'void'"
        return int(self._store.query(sql, key)[0][0])

    def _derive_label(self, key: str, images: int, hash: str, void: int) -> DerivedObjectIdentity:
        derive = self._store.pseudonymize_uid
        version = f"{images} {void}" if void else str(images)
        instance, series = (
            derive(f"answer {part} {key} {version}") for part in ("object", "series")
        )
        return DerivedObjectIdentity(instance, series, model=hash)

    def _record(
        self,
        series: sqlite3.Row,
        hash: str,
        now: float,
        state: str,
        answer: PacsResult | None = None,
        in_quarantine: bool = False,
    ) -> bool:
        """Store a PACS result's file and database row, and return whether they were stored.

        Nothing is stored if the series changed or its patient was withdrawn during the prediction.
        """
        store = self._store
        key = series["key"]
        images = series["images"]
        with store.transaction():
            uid = self._label_answer(key, images, hash).instance
            sql = f"{_WAITING} AND key = ? AND images = ? AND arrived = ?"
            if self._stopped.is_set() or not store.query(sql, key, images, series["arrived"]):
                return False
            if answer and not has_original_dicom_files(
                self._store, series
            ):  # deleted while they were read
                return False
            if is_at_chance(store, series["twin"], hash):  # re-evaluated during the prediction
                return False
            if answer:
                file = store.outgoing / f"{uid}.dcm"
                write_atomically(file, answer.content, mode=0o600, durable=True)
                row = uid, key, answer.number, series["state"] == "doubtful"
                store.query("REPLACE INTO answer_series VALUES (?, ?, ?, ?)", *row)
            if answer and answer.kind:
                sql = "REPLACE INTO predictions VALUES (?, ?, ?, ?, '', this_experiment())"
                store.query(sql, uid, key, answer.kind, json.dumps(answer.prediction))
            store.query(
                "INSERT INTO answers VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
                *(uid, key, images, hash, now, state),
                *(bool(answer and answer.is_unusual), in_quarantine),
            )
        return True
