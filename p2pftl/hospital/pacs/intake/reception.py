"""Accept or refuse each DICOM C-STORE request, and queue the accepted objects."""

import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import astuple, dataclass, field
from weakref import WeakKeyDictionary

from p2pftl.core.errors import CheckpointError
from p2pftl.data.dicom.elements import DicomElements
from p2pftl.hospital.pacs.intake.inbox import NO_SCANNER, Inbox, ObjectPseudonyms
from p2pftl.hospital.pacs.intake.objects import MASK_CLASSES, ReceivedObject, inspect_object
from p2pftl.hospital.pacs.intake.open_transfers import close_transfer, open_transfer
from p2pftl.hospital.pacs.intake.outcomes import OutcomeLog
from p2pftl.hospital.pacs.intake.rejection import KEY_OBJECT_CLASS
from p2pftl.hospital.pacs.receiver import receive
from p2pftl.hospital.pacs.receiver.receive import Association, Refusal
from p2pftl.hospital.pacs.settings import ScannerRule
from p2pftl.hospital.pacs.store import StudyStore

# A PACS aborts its whole job after a refusal, so refuse only objects that should be resent.
_STATUSES = {
    "broken": receive.CANNOT_UNDERSTAND,
    "backlog": receive.OUT_OF_RESOURCES,
    "disk_full": receive.OUT_OF_RESOURCES,
}
_NOT_QUEUED = (
    "broken", "unreadable", "no_decoder", "mismatch", "other", "own_answer", "mask_unplaced",
    "unneeded",
)  # fmt: skip
_WITHOUT_SCANNER = ("mask", "rejection")  # these come from a workstation or the PACS itself
# These outcomes queue a marker. For "withdrawn", the marker lets the worker detect a stored study
# that has been reassigned to the withdrawn patient.
_LEAVE_A_GAP = ("broken", "no_decoder", "backlog", "disk_full", "withdrawn")


@dataclass
class _Transfer:
    """The progress of one DICOM association, used to detect unfinished series.

    Attributes:
        last: the most recent image, None if the most recent object was a mask
        refused: series -> its last refused image, unless that image has been accepted since
        seen: series -> its most recent image
        is_mixed: whether the sender interleaves series, so a new series does not end the last one
        noted: series that have a marker file on disk (see `open_transfers`)
    """

    last: ObjectPseudonyms | None = None
    refused: dict[str, ObjectPseudonyms] = field(default_factory=dict)
    seen: dict[str, ObjectPseudonyms] = field(default_factory=dict)
    is_mixed: bool = False
    noted: set[str] = field(default_factory=set)

    @property
    def unfinished_series(self) -> dict[str, ObjectPseudonyms]:
        """The most recent image of each series that may still receive more images."""
        if (last := self.last) is None:
            return {}
        others = self.seen.items() if self.is_mixed else ()
        return {key: own for key, own in others if own.study == last.study} | {last.series: last}


class IncomingDicomHandler:
    """Handles incoming DICOM objects by routing each to a twin and queueing it.

    Args:
        scanners: twin -> the rule for its scanner
        store: a store connection for the exclusive use of this object
    """

    classes: tuple[str, ...] = (*MASK_CLASSES, KEY_OBJECT_CLASS)

    def __init__(
        self, scanners: Mapping[str, ScannerRule], store: StudyStore, inbox: Inbox, log: OutcomeLog
    ) -> None:
        self._scanners = scanners
        self._store = store
        self._inbox = inbox
        self._log = log
        self._lock = threading.Lock()
        self._transfers: WeakKeyDictionary[Association, _Transfer] = WeakKeyDictionary()

    def store(self, data: bytes, association: Association) -> int:
        """Queue a DICOM object or log why it was not kept, and return the C-STORE status."""
        found = inspect_object(data)
        keys = found.make_pseudonyms(self._store)
        try:
            outcome = self._queue(found, keys, data, association)
        except OSError, CheckpointError:
            outcome = "disk_full"
        self._track_transfer(association, None if found.kind in _WITHOUT_SCANNER else keys, outcome)
        with suppress(OSError):  # on a full disk the next image is refused, which is noted
            self._note_transfers(association)
        if outcome:
            self._log.record_outcome(outcome, association.token, association.caller)
        return _STATUSES.get(outcome, receive.SUCCESS)

    def record_refusal(self, reason: Refusal, association: Association) -> None:
        """Count and log a refusal made by the network receiver."""
        is_listed = reason not in ("caller", "tls", "busy")
        sender = association.caller if is_listed else association.address
        self._log.record_outcome(reason, association.token, sender)

    def end_association(self, association: Association, is_cut: bool) -> None:
        """Mark the series that an association left incomplete through a refusal or an abort."""
        with self._lock:
            transfer = self._transfers.pop(association, _Transfer())
        if is_cut and transfer.last:
            self._log.record_outcome("aborted", association.token, association.caller)
            transfer.refused |= transfer.unfinished_series
        for keys in transfer.refused.values():
            self._inbox.mark_aborted(association.token, keys)
        # An interrupted association leaves its marker files behind, as a crash would.
        if not association.is_interrupted:
            for series in transfer.noted:
                close_transfer(self._store, association.token, series)

    def _queue(
        self, found: ReceivedObject, keys: ObjectPseudonyms, data: bytes, association: Association
    ) -> str:
        """Add a DICOM object to the inbox. Return "" on success, or why it was not added."""
        if found.kind in _NOT_QUEUED:
            return found.kind
        twins = (
            [""]
            if found.kind in _WITHOUT_SCANNER
            else self._route(found.elements, association.caller)
        )
        if len(twins) != 1 and self._is_pulled_for_twin(keys):
            twins = [NO_SCANNER]
        if len(twins) != 1:
            return "ambiguous" if twins else "unrouted"
        with self._lock:
            if self._store.is_withdrawn(keys.patient, keys.series, keys.study):
                return "withdrawn"
        if shortage := self._inbox.find_capacity_problem(len(data)):
            return shortage
        if found.kind == "image":  # marker first, so that a crash leaves no image without one
            self._note_transfers(association, keys.series)
        self._inbox.add(association.token, keys, twins[0], data)
        return ""

    def _note_transfers(self, association: Association, *coming: str) -> None:
        """Record on disk which series are still being received over a DICOM connection."""
        with self._lock:
            own = self._transfers.setdefault(association, _Transfer())
            wanted = {*own.unfinished_series.keys() & own.seen.keys(), *coming}
        for series in wanted - own.noted:
            open_transfer(self._store, association.token, series)
            own.noted.add(series)
        for series in own.noted - wanted:
            close_transfer(self._store, association.token, series)
            own.noted.remove(series)

    def _is_pulled_for_twin(self, keys: ObjectPseudonyms) -> bool:
        sql = "SELECT 1 FROM pulls WHERE series = ? AND study = ? AND twin != ''"
        with self._lock:
            return bool(self._store.query(sql, keys.series, keys.study))

    def _route(self, elements: DicomElements, caller: str) -> list[str]:
        """Return the twins with the most specific scanner rule that matches the object."""
        values = elements.get_text("StationName"), elements.get_text("DeviceSerialNumber"), caller
        conditions = {
            twin: sum(map(bool, astuple(rule)))
            for twin, rule in self._scanners.items()
            if rule.matches(*values)
        }
        return [twin for twin, count in conditions.items() if count == max(conditions.values())]

    def _track_transfer(
        self, association: Association, keys: ObjectPseudonyms | None, outcome: str
    ) -> None:
        """Remember which series the association would leave unfinished if it ended now."""
        with self._lock:
            own = self._transfers.setdefault(association, _Transfer())
            before = own.last
            own.last = keys
            if keys is None:
                return
            if keys.series in own.noted or keys.series in own.seen:  # an image that was taken
                own.is_mixed |= keys.series in own.seen and before != own.seen[keys.series]
                own.seen[keys.series] = keys
            is_first_gap = outcome in _LEAVE_A_GAP and keys.series not in own.refused
            if outcome in _LEAVE_A_GAP:
                own.refused[keys.series] = keys
            # A sender may reconnect before the end of its previous association is noticed.
            if not outcome:
                self._take_over_series(own, keys)
        if is_first_gap:  # at once, since the association may outlast the quiet time
            self._inbox.mark_aborted(association.token, keys)

    def _take_over_series(self, current: _Transfer, keys: ObjectPseudonyms) -> None:
        """Forget earlier failed transfers of an image that a new connection has delivered."""
        for transfer in self._transfers.values():
            if transfer.refused.get(keys.series) == keys:
                del transfer.refused[keys.series]
            if transfer is not current:
                if transfer.last and transfer.last.series == keys.series:
                    transfer.last = None
                transfer.seen.pop(keys.series, None)
