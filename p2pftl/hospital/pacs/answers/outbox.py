"""Send queued results to the PACS by C-STORE, retrying while the PACS is unavailable."""

import threading
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING

from pydicom import dcmread
from pydicom.errors import InvalidDicomError

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError, UsageError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.hospital.pacs.answer_records import UNSENT
from p2pftl.hospital.pacs.answers.link import PacsLink, list_accepted_sop_classes
from p2pftl.hospital.pacs.intake.inbox import Inbox
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore

if TYPE_CHECKING:
    from pynetdicom.association import Association

BATCH = 50  # answers in one association
FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 30.0
SWEEP_S = 600.0
REFUSED_PAUSE_S = 3600.0  # before a refused answer is tried again, unless the node starts anew

# PS3.4 B.2.3 and PS3.7 annex C. Success, warnings, and an object that the PACS has already:
_STORED = frozenset((0x0000, 0x0001, 0x0107, 0x0111, 0x0116, *range(0xB000, 0xC000)))
# Faults of the object or its class, which last until someone changes the PACS:
_REFUSED = frozenset((0x0117, 0x0122, *range(0xA900, 0xAA00), *range(0xC000, 0xD000)))


class Outbox:
    """The persistent queue of results to send to the PACS.

    Each result is a row in an `UNSENT` state, with a file in `store.outgoing`.

    Args:
        retention_s: age at which an unsent answer is deleted
        stopped: shutdown signal. Nothing is sent after it is set.
    """

    def __init__(
        self,
        store: StudyStore,
        link: PacsLink,
        retention_s: float,
        say: NoticeCallback,
        stopped: threading.Event,
    ) -> None:
        self._store = store
        self._link = link
        self._retention_s = retention_s
        self._say = say
        self._stopped = stopped
        self._pause = self._retry_at = self._swept_at = 0.0
        self._failures = Counter[str]()  # by answer
        self._is_down = False
        self._refused: dict[str, float] = {}  # answer -> when it was last refused

    def process_pending(self, now: float) -> bool:
        """Send a batch of the oldest results, and return whether to call again immediately.

        Args:
            now: POSIX seconds

        Raises:
            CheckpointError: E509 if the disk is full, E502 if the index is damaged
        """
        self._expire(now)
        if abs(now - self._swept_at) >= SWEEP_S:
            self._delete_stray_files()
            self._swept_at = now
        if 0 < self._retry_at - now <= LONGEST_PAUSE_S:  # the clock may have been set back
            return False
        # Results that keep failing go last, so that they do not block the others.
        queue = sorted(self._list_ready(now), key=self._failures.__getitem__)
        if not queue:
            self._failures.clear()
            return False
        uid = ""
        try:
            with self._link.open_association() as association:
                for uid in queue[:BATCH]:
                    if not self._stopped.is_set():
                        self._send(association, uid, now)
        except UsageError as error:
            self._back_off(now, error, uid)
            return False
        return True

    def _list_ready(self, now: float) -> list[str]:
        """Return the UIDs of the results that are ready to send.

        Studies with unprocessed objects in the inbox are skipped, because those objects may correct
        the patient's identity.
        """
        rows = self._store.query(
            "SELECT uid, study, answers.state FROM answers LEFT JOIN series ON series = key"
            f" WHERE answers.state IN {UNSENT} ORDER BY answers.state = 'refused', created"
        )
        self._refused = {u: t for u, t in self._refused.items() if abs(now - t) < REFUSED_PAUSE_S}
        rows = [row for row in rows if row["state"] == "queued" or row["uid"] not in self._refused]
        waiting = Inbox(self._store.incoming).list_entries() if rows else []
        busy = {entry.keys.study for entry in waiting}
        return [uid for uid, study, _ in rows if study not in busy]

    def _send(self, association: Association, uid: str, now: float) -> None:
        """Send one result and record the outcome, raising E646 on a temporary PACS failure."""
        try:
            answer = dcmread(self._store.outgoing / f"{uid}.dcm")
            sop_class = answer.SOPClassUID
        except OSError, EOFError, InvalidDicomError, AttributeError:
            if self._finish(uid, "failed"):  # else its patient was withdrawn or corrected
                self._say(f"{codes.DAMAGED_STATE} the file of an answer cannot be read", "warn")
            return
        if sop_class not in list_accepted_sop_classes(association):
            self._refuse(uid, f"it does not accept {sop_class.name}", now)
            return
        status = None
        with suppress(RuntimeError):  # the association has ended
            status = association.send_c_store(answer).get("Status")
        if status is None:
            raise self._link.make_error("does not reply")
        if status in _REFUSED:
            self._refuse(uid, f"status 0x{status:04X}", now)
        elif status in _STORED:
            self._finish(uid, "sent")
        else:
            raise self._link.make_error(
                f"cannot store the result at the moment (status 0x{status:04X})"
            )
        if self._is_down:
            self._say(f"{self._link.name} takes answers again", "good")
        self._is_down = False
        self._pause = 0.0

    def _refuse(self, uid: str, reason: str, now: float) -> None:
        self._refused[uid] = now
        del self._failures[uid]
        sql = (
            "UPDATE answers SET state = 'refused' WHERE uid = ? AND state = 'queued' RETURNING uid"
        )
        if self._store.query(sql, uid):
            kept = "it is kept, and tried again every hour"
            self._say(f"{self._link.name} refuses an answer: {reason}; {kept}", "warn")

    def _back_off(self, now: float, error: P2pftlError, uid: str) -> None:
        """Schedule a retry with exponential backoff. `uid` is "" if connecting failed."""
        if not (self._is_down or self._failures[uid] or self._stopped.is_set()):
            advice = f"; {error.fix}" if error.fix else ""
            self._say(f"answers wait, as {error.problem}{advice}", "warn")
            self._is_down = True
        if uid:
            self._failures[uid] += 1
        self._pause = min(max(2 * self._pause, FIRST_PAUSE_S), LONGEST_PAUSE_S)
        self._retry_at = now + self._pause

    def _finish(self, uid: str, state: str) -> bool:
        """Remove a PACS result from the send queue, and return whether it was still queued."""
        with self._store.transaction():
            sql = f"UPDATE answers SET state = ? WHERE uid = ? AND state IN {UNSENT} RETURNING uid"
            was_queued = bool(self._store.query(sql, state, uid))
        del self._failures[uid]
        with suppress(OSError):  # the next sweep tries again, as after a crash at this line
            (self._store.outgoing / f"{uid}.dcm").unlink()
        return was_queued

    def _expire(self, now: float) -> None:
        sql = f"SELECT uid FROM answers WHERE state IN {UNSENT} AND created <= ?"
        old = self._store.query(sql, now - self._retention_s)
        if count := sum(self._finish(row[0], "expired") for row in old):
            self._say(f"{format_count(count, 'unsent answer')} deleted after retention_days", "bad")

    def _delete_stray_files(self) -> None:
        with self._store.transaction():  # a new file and its row are written under this lock
            rows = self._store.query(f"SELECT uid FROM answers WHERE state IN {UNSENT}")
            queued = {f"{row[0]}.dcm" for row in rows}
            for file in self._store.outgoing.iterdir():
                if file.name not in queued:
                    file.unlink(missing_ok=True)
