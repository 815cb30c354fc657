"""Decide on the status of each C-STORE, and queue what is accepted."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import astuple, dataclass, field
from weakref import WeakKeyDictionary

from p2pftl.core.errors import CheckpointError
from p2pftl.data.dicom.elements import Elements
from p2pftl.live.pacs.intake.inbox import NO_SCANNER, Inbox, Keys
from p2pftl.live.pacs.intake.objects import MASK_CLASSES, ReceivedObject, inspect_object
from p2pftl.live.pacs.intake.open_transfers import close_transfer, open_transfer
from p2pftl.live.pacs.intake.outcomes import OutcomeLog
from p2pftl.live.pacs.settings import ScannerRule
from p2pftl.live.pacs.store import StudyStore
from p2pftl.scanner.monitor import receive
from p2pftl.scanner.monitor.receive import Association, Refusal

# A PACS ends its whole job at a refusal, so only an object that we want again gets one.
_STATUSES = {
    "broken": receive.CANNOT_UNDERSTAND,
    "backlog": receive.OUT_OF_RESOURCES,
    "disk_full": receive.OUT_OF_RESOURCES,
}
_NOT_QUEUED = (
    "broken", "unreadable", "no_decoder", "mismatch", "other", "own_answer", "mask_unplaced",
)  # fmt: skip
# The mark of a withdrawn patient's image tells the worker if a study was corrected to them.
_LEAVE_A_GAP = ("broken", "no_decoder", "backlog", "disk_full", "withdrawn")


@dataclass
class _Transfer:
    """What an association may leave unfinished.

    Attributes:
        last: the image that it sent last, None if that was another object
        refused: series -> its last image that was refused, unless that has come since
        seen: series -> its last image
        is_mixed: whether it has returned to a series, so that a change of series ends none
        noted: the series of its notes on disk; see `open_transfers`
    """

    last: Keys | None = None
    refused: dict[str, Keys] = field(default_factory=dict)
    seen: dict[str, Keys] = field(default_factory=dict)
    is_mixed: bool = False
    noted: set[str] = field(default_factory=set)

    @property
    def unfinished(self) -> dict[str, Keys]:
        """Series of which more may come -> the last image."""
        if (last := self.last) is None:
            return {}
        others = self.seen.items() if self.is_mixed else ()
        return {key: own for key, own in others if own.study == last.study} | {last.series: last}


class Reception:
    """The `Recipient` of a node.

    Args:
        scanners: twin -> the rule for its scanner
        store: a connection that nobody else uses
    """

    classes: tuple[str, ...] = MASK_CLASSES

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
        """Queue an object, or say why not; return the status of its C-STORE."""
        found = inspect_object(data)
        keys = found.make_keys(self._store)
        try:
            outcome = self._queue(found, keys, data, association)
        except (OSError, CheckpointError):
            outcome = "disk_full"
        self._follow(association, None if found.kind == "mask" else keys, outcome)
        with suppress(OSError):  # on a full disk the next image is refused, which is noted
            self._note_transfers(association)
        if outcome:
            self._log.note(outcome, association.token, association.caller)
        return _STATUSES.get(outcome, receive.SUCCESS)

    def note_refusal(self, reason: Refusal, association: Association) -> None:
        """Count what the receiver itself has refused."""
        is_listed = reason not in ("caller", "tls", "busy")
        sender = association.caller if is_listed else association.address
        self._log.note(reason, association.token, sender)

    def end_association(self, association: Association, is_cut: bool) -> None:
        """Mark the series that lack a refused image, and those that were cut off."""
        with self._lock:
            transfer = self._transfers.pop(association, _Transfer())
        if is_cut and transfer.last:
            self._log.note("aborted", association.token, association.caller)
            transfer.refused |= transfer.unfinished
        for keys in transfer.refused.values():
            self._inbox.mark_cut(association.token, keys)
        for series in () if association.is_interrupted else transfer.noted:  # as after a kill
            close_transfer(self._store, association.token, series)

    def _queue(
        self, found: ReceivedObject, keys: Keys, data: bytes, association: Association
    ) -> str:
        """Add an object to the inbox and return "", or return the key of `OUTCOMES` why not."""
        if found.kind in _NOT_QUEUED:
            return found.kind
        twins = [""] if found.kind == "mask" else self._route(found.elements, association.caller)
        if len(twins) != 1 and self._is_pulled_for_twin(keys):
            twins = [NO_SCANNER]
        if len(twins) != 1:
            return "ambiguous" if twins else "unrouted"
        with self._lock:
            if self._store.is_withdrawn(keys.patient, keys.series, keys.study):
                return "withdrawn"
        if shortage := self._inbox.find_shortage(len(data)):
            return shortage
        if found.kind == "image":  # first, so that no kill leaves an image without its note
            self._note_transfers(association, keys.series)
        self._inbox.add(association.token, keys, twins[0], data)
        return ""

    def _note_transfers(self, association: Association, *coming: str) -> None:
        """Have a note on disk for each series of which the association may bring more."""
        with self._lock:
            own = self._transfers.setdefault(association, _Transfer())
            wanted = {*own.unfinished.keys() & own.seen.keys(), *coming}
        for series in wanted - own.noted:
            open_transfer(self._store, association.token, series)
            own.noted.add(series)
        for series in own.noted - wanted:
            close_transfer(self._store, association.token, series)
            own.noted.remove(series)

    def _is_pulled_for_twin(self, keys: Keys) -> bool:
        sql = "SELECT 1 FROM pulls WHERE series = ? AND study = ? AND twin != ''"
        with self._lock:
            return bool(self._store.query(sql, keys.series, keys.study))

    def _route(self, elements: Elements, caller: str) -> list[str]:
        """Return the twins whose rules match, of these the ones with most conditions."""
        values = elements.text("StationName"), elements.text("DeviceSerialNumber"), caller
        conditions = {
            twin: sum(map(bool, astuple(rule)))
            for twin, rule in self._scanners.items()
            if rule.matches(*values)
        }
        return [twin for twin, count in conditions.items() if count == max(conditions.values())]

    def _follow(self, association: Association, keys: Keys | None, outcome: str) -> None:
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
            # a sender may be back before the end of its last association is noticed
            for transfer in () if outcome else self._transfers.values():
                if transfer.refused.get(keys.series) == keys:
                    del transfer.refused[keys.series]
                if transfer is not own and transfer.last and transfer.last.series == keys.series:
                    transfer.last = None
                if transfer is not own:
                    transfer.seen.pop(keys.series, None)
        if is_first_gap:  # at once, since the association may outlast the quiet time
            self._inbox.mark_cut(association.token, keys)
