"""Count refused or discarded DICOM objects, and log them with a rate limit."""

import threading
import time
from collections import Counter, defaultdict, deque

from p2pftl.hospital.pacs.receiver.receive import MAX_OBJECT_BYTES
from p2pftl.hospital.pacs.store import NoticeCallback, StudyStore

MAX_LINES = 5  # log lines for each outcome within LINES_WINDOW_S
LINES_WINDOW_S = 60.0

# key in the table `outcomes` -> its text for the log and the site's page
OUTCOMES = {
    "scout": "set aside: scouts and dose screens, which only the scanner twin sees",
    "other": "set aside: reports and images that do not come from a CT scanner",
    "repeated": "received again, and kept once",
    "own_answer": "set aside: answers of p2pftl that came back, which are never labels",
    "burned_in": "set aside: images with text in their pixels (BurnedInAnnotation)",
    "unusable": "set aside: images that are not grey CT slices in HU (see data.assume_hu)",
    "conflict": "set aside: images with the UIDs of another study or series, whose unsent answers"
    " are withheld",
    "corrected": "studies that came again under another identity: only series that are sent again"
    " whole are answered; check answers that are already in the PACS",
    "rejection": "rejection notes: the objects that they name are deleted, with unsent answers",
    "rejected": "set aside: objects that a rejection note has recalled",
    "rejected_answer": "answers that were sent before their images were recalled; remove them from"
    " the PACS",
    "mask_unmatched": "set aside: masks without any of the federation's structures",
    "mask_automatic": "set aside: masks that a program has drawn (see data.automatic_masks)",
    "mask_unplaced": "set aside: masks that do not refer to exactly one series",
    "unreadable": "set aside: objects that could not be de-identified or read again",
    "caller": "associations rejected: caller not in pacs.callers, or called AE not pacs.title",
    "tls": "connections closed: no TLS, or no certificate that pacs.tls trusts",
    "busy": "associations rejected: too many at once",
    "unsupported": "associations for a service other than storage and C-ECHO",
    "unneeded": "set aside: classes that are not needed, such as MR, PDF or presentation states",
    "no_decoder": "set aside: images whose transfer syntax has no decoder here; install the extra"
    " hospital, or send them uncompressed",
    "mismatch": "not kept: content that contradicts its class or request, such as MR sent as CT",
    "broken": "not kept: damaged or cut short; CT images are refused (0xC000)",
    "unrouted": "set aside: station, serial or caller is missing, or matches no twin",
    "ambiguous": "set aside: objects whose scanner matches two twins in site.yaml equally well",
    "withdrawn": "set aside: objects of a patient who is withdrawn",
    "too_large": f"not kept: above {MAX_OBJECT_BYTES >> 20} MB, sent in PDUs that are too long, or"
    " timed out behind another large object; CT images are refused (0xA700)",
    "backlog": "refused (0xA700): too many objects wait; the sender must try again",
    "disk_full": "refused (0xA700): the disk is almost full, or cannot be written",
    "aborted": "associations that broke off",
}
_HARMLESS = ("scout", "other", "unneeded", "repeated", "own_answer")


class OutcomeLog:
    """A thread-safe counter and rate-limited log of refused or discarded objects."""

    def __init__(self, say: NoticeCallback) -> None:
        self._say = say
        self._lock = threading.Lock()
        self._unsaved: Counter[str] = Counter()
        self._said: dict[str, deque[tuple[float, str]]] = defaultdict(
            lambda: deque(maxlen=MAX_LINES)
        )

    def record_outcome(self, outcome: str, association: str, sender: str = "") -> None:
        """Count an object's outcome, and log it once per association.

        Args:
            association: token of the DICOM association
            sender: a listed AE title or an IP address, "" if unknown
        """
        now = time.monotonic()
        with self._lock:
            self._unsaved[outcome] += 1
            said = self._said[outcome]
            is_flood = len(said) == MAX_LINES and now - said[0][0] < LINES_WINDOW_S
            if is_flood or any(token == association for _, token in said):
                return
            said.append((now, association))
            is_last = len(said) == MAX_LINES and now - said[0][0] < LINES_WINDOW_S
        origin = f"DICOM from {sender}" if sender else "DICOM"
        line = f"{origin}: {OUTCOMES[outcome]}"
        if is_last:
            line += "; more of these are only counted for a while"
        self._say(line, "info" if outcome in _HARMLESS else "warn")

    def save_counts(self, store: StudyStore) -> None:
        """Add the unsaved counts to the database, without blocking the receiver's threads."""
        with self._lock:
            counts = self._unsaved.copy()
        if counts:
            with store.transaction():
                for outcome, objects in counts.items():
                    store.count_outcome(outcome, objects)
            with self._lock:
                self._unsaved -= counts
