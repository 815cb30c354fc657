"""Connect a twin to its real scanner's status and received studies."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol, TypedDict

from p2pftl.core import events
from p2pftl.data.cohort import Catalogue, Shard
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.hospital.pacs.training_data import (
    LabelledSeries,
    count_ambiguous_labels,
    has_unfinished_pull,
    record_series_splits,
    select_series,
)
from p2pftl.learning.interfaces import CurrentData
from p2pftl.twin.interfaces import DeviceStatus
from p2pftl.twin.quarantine import ScannerStatus, SharedStudies

_DIGEST_BYTES = 8


class SiteLinkState(TypedDict):
    """The checkpoint state of a `LiveScannerLink`. Digests are concatenated and hex-encoded.

    Attributes:
        shared: digests of the series that the other twins have learnt from
        later: digests of the series that joined in a later round of the cycle
        withheld: whether the twin has withheld an update in this cycle
    """

    shared: str
    later: str
    withheld: bool


@dataclass(frozen=True)
class StudySnapshot:
    """A snapshot of the samples available to a twin.

    Attributes:
        notes: explanations of why samples were left out
        cohorts: pixel data by split, empty if the samples were only listed
        description: fields of the event TwinReady
    """

    catalogue: Catalogue
    shard: Shard
    notes: tuple[str, ...] = ()
    cohorts: Mapping[str, Any] = field(default_factory=dict)
    description: Mapping[str, Any] = field(default_factory=dict)


class StudyReader(Protocol):
    """A callable that splits series by patient and loads their pixels."""

    def __call__(self, series: Sequence[LabelledSeries]) -> StudySnapshot: ...


class LiveScannerLink:
    """Supplies a live twin with its scanner's status and received studies.

    This implements `ScannerLink`. The data changes only between rounds, when the host calls
    `check_for_new_studies`, `load_studies` and `begin_round`.

    Args:
        new_studies: number of new labelled studies that triggers a training cycle
        by_mask: whether the labels are masks
        needs_patient_ids: whether to leave out studies without a PatientID
        is_private: see `select_series`
        batch_patients: new series are held back until they cover this many new patients. Other
            members can observe when that happens, so patients are counted before the scenario
            selects and splits them. No batch is formed while a pull is unfinished, or while
            `site seal` would refuse an ambiguous label.

    Attributes:
        studies: the currently loaded samples
        scanner: the scanner's status at the last call of `check_for_new_studies`
    """

    def __init__(
        self,
        name: str,
        store: StudyStore,
        read: StudyReader,
        new_studies: int,
        *,
        by_mask: bool,
        needs_patient_ids: bool = False,
        is_private: bool = False,
        batch_patients: int = 0,
    ) -> None:
        self.name = name
        self._store = store
        self._read = read
        self._new_studies = new_studies
        self._by_mask = by_mask
        self._needs_patient_ids = needs_patient_ids
        self._is_private = is_private
        self._batch_patients = batch_patients
        self._sealed: frozenset[bytes] | None = None
        self.scanner = ScannerStatus()
        self.studies = read(())
        self._version: int | None = None
        self._available: list[LabelledSeries] = []
        self._loaded: frozenset[LabelledSeries] = frozenset()
        self._shared: frozenset[bytes] = frozenset()  # digests of series that peers learnt from
        self._used = SharedStudies[bytes]()  # `_shared`, plus series added in later rounds
        self._has_withheld = self._has_changed = self._has_news = False
        self._notes: list[str] = []
        self._data = CurrentData()

    def restrict_to_sealed_cohort(self, digests: frozenset[bytes] | None) -> None:
        """Use exactly the series with these hashes as one batch, or any series if given None."""
        if digests != self._sealed:
            self._sealed = digests
            self._version = None

    def check_for_new_studies(self) -> bool:
        """Check the store for changes, and return whether a training cycle should start.

        A cycle is triggered by enough new studies, by a used study being withdrawn, relabelled or
        quarantined, or by the scanner returning to service.
        """
        if (version := self._store.version) == self._version:
            return self._has_news
        self._available = self._select_batches()
        self.scanner = self._store.get_scanner_status(self.name)
        self._version = version
        new = {one.study for one in self._available if one.digest not in self._shared}
        has_more = self._has_withheld or len(new) >= self._new_studies
        has_lost = self._used.has_lost_any({one.digest for one in self._available})
        self._has_news = has_lost or (has_more and not self.withholding_reason)
        return self._has_news

    def load_studies(self) -> bool:
        """Load the studies found by the last check of the store; return whether they changed."""
        if frozenset(self._available) == self._loaded:
            return False
        studies = self._read(self._available)
        version = self._data.version + 1
        self._notes += [note for note in studies.notes if note not in self.studies.notes]
        self.studies = studies
        self._loaded = frozenset(self._available)
        self._has_changed = True
        self._data = CurrentData(version, studies.cohorts, retracts=self._data.retracts)
        return True

    def begin_round(self, begins_cycle: bool) -> None:
        """Record which received studies the twin uses, so that new ones can be detected later."""
        if self._has_changed:
            record_series_splits(self._store, self.name, self.studies.shard)
        is_withheld = bool(self.withholding_reason)
        self._has_withheld |= is_withheld
        digests = frozenset(one.digest for one in self._available)
        self._used.update(digests, is_withheld=is_withheld)
        if self._used.retracts != self._data.retracts:
            self._data = replace(self._data, retracts=self._used.retracts)
        if begins_cycle:
            self._used.keys &= digests
            self._shared = self._shared & digests if is_withheld else digests
            self._has_withheld = is_withheld
            self._version = None

    def _select_batches(self) -> list[LabelledSeries]:
        """Return the labelled series, omitting new ones until there are enough new patients."""
        is_pulling = self._batch_patients > 0 and has_unfinished_pull(self._store)
        series = select_series(
            self._store,
            self.name,
            by_mask=self._by_mask,
            needs_patient_ids=self._needs_patient_ids,
            is_private=self._is_private,
        )
        if self._sealed is not None:
            return [one for one in series if one.digest in self._sealed]
        used = [one for one in series if one.digest in self._used.keys]
        if is_pulling or (self._is_private and count_ambiguous_labels(self._store, self.name)):
            return used
        new = {one.patient for one in series} - {one.patient for one in used}
        return series if len(new) >= self._batch_patients else used

    # ------------------------------------------------------------------ interface for the twin

    @property
    def device_status(self) -> DeviceStatus:
        return self.scanner.device_status

    @property
    def withholding_reason(self) -> str:
        return self.scanner.withholding_reason

    def advance(self, t: float) -> list[events.Event]:
        found: list[events.Event] = [
            events.Notice(t=t, twin=self.name, text=f"{self.name}: {note}") for note in self._notes
        ]
        if self._has_changed:  # incarnation=1 because other events count the restarts
            facts = self.studies.description
            found.append(events.TwinReady(t=t, twin=self.name, incarnation=1, **facts))
        self._notes = []
        self._has_changed = False
        return found

    def current_data(self) -> CurrentData:
        return self._data

    def save_state(self) -> SiteLinkState:
        shared, later = map(_pack_digests, (self._shared, self._used.keys - self._shared))
        return {"shared": shared, "later": later, "withheld": self._has_withheld}

    def restore_state(self, saved_state: SiteLinkState) -> None:
        self._shared = _unpack_digests(saved_state["shared"])
        self._used.keys = self._shared | _unpack_digests(saved_state["later"])
        self._has_withheld = saved_state["withheld"]
        self._version = None


def _pack_digests(digests: frozenset[bytes]) -> str:
    return b"".join(sorted(digests)).hex()


def _unpack_digests(text: str) -> frozenset[bytes]:
    joined = bytes.fromhex(text)
    return frozenset(joined[k : k + _DIGEST_BYTES] for k in range(0, len(joined), _DIGEST_BYTES))
