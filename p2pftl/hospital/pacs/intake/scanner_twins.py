"""Update the scanners' digital twins from received files, and publish their status."""

import shlex
import sqlite3
from collections.abc import Mapping, Sequence
from contextlib import suppress

from p2pftl.core.errors import CheckpointError
from p2pftl.data.dicom.kernels import KernelGroup
from p2pftl.hospital.monitor.alarm_channels import create_alarm_channels
from p2pftl.hospital.monitor.alarm_dispatch import AlarmDispatcher
from p2pftl.hospital.monitor.ingest import DOSE_REPORT_WAIT_S, DicomIngest
from p2pftl.hospital.monitor.watch import update_device_logs
from p2pftl.hospital.pacs.intake.inbox import InboxEntry
from p2pftl.hospital.pacs.settings import PacsSettings
from p2pftl.hospital.pacs.store import MEMORY_S, NoticeCallback, StudyStore, Tone
from p2pftl.hospital.qa.limits_file import load_limits
from p2pftl.hospital.readers.headers import SitePhantomRule
from p2pftl.scanner.qa.alarms import Alarm
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.tube import SECONDS_PER_DAY
from p2pftl.twin.quarantine import describe_scanner

_TONES: dict[str, Tone] = {"quarantined": "bad", "failed": "bad", "ok": "good"}


class ScannerTwins:
    """The device logs and alarms of a site's scanners. The constructor locks their folder.

    Args:
        kernels: name -> group of the kernels that the federation has added

    Attributes:
        phantoms: the site's rule for phantoms
        logs: twin -> its log at the last update; never changed in place, so any thread may read

    Raises:
        P2pftlError: as `DicomIngest`, `load_limits` and `create_alarm_channels`
    """

    def __init__(
        self,
        settings: PacsSettings,
        kernels: Mapping[str, KernelGroup],
        store: StudyStore,
        say: NoticeCallback,
    ) -> None:
        qa = settings.qa
        self.phantoms = SitePhantomRule(qa.phantom_patient, qa.phantom_protocol, kernels=kernels)
        self._store = store
        self._say = say
        self._closed_at = 0.0
        self._quiet = settings.quiet_seconds
        self._policy = load_limits(qa.limits) if qa.limits else None
        channels = create_alarm_channels(qa.alarm_command, qa.alarm_file, qa.alarm_webhook)
        self._alarms = AlarmDispatcher(
            store.scanners, channels, lambda line: say(line, "warn"), self._announce
        )
        self.logs: Mapping[str, DeviceLog] = {}
        self._ingest: DicomIngest | None = DicomIngest(store.scanners, self.phantoms)

    def __enter__(self) -> ScannerTwins:
        self._alarms.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._alarms.__exit__()
        self.discard_unsaved_changes()

    def ingest_files(self, entries: Sequence[InboxEntry]) -> None:
        """Add a batch of original DICOM files to the device logs, and commit the changes."""
        ingest = self._open()
        for entry in entries:
            try:
                ingest.ingest_file(entry.path, "an object", entry.arrived, twin=entry.twin)
            except CheckpointError:
                raise
            except Exception as failure:  # one odd file must not block the queue
                kind = type(failure).__name__
                self._say(f"{entry.twin}: the scanner twin has left out an object ({kind})", "warn")
        ingest.commit()

    def evaluate_and_raise_alarms(self, now: float) -> None:
        """Evaluate the scans that have finished arriving, publish changes, and raise alarms.

        `now` is in POSIX seconds.
        """
        ingest = self._open()
        if abs(now - self._closed_at) >= SECONDS_PER_DAY:
            ingest.store.close_studies(now - MEMORY_S)
            self._closed_at = now
        update_device_logs(ingest, now, self._quiet, DOSE_REPORT_WAIT_S, self._policy)
        for twin, log in ingest.logs.items():
            if twin not in self.logs or self.logs[twin].head_hash != log.head_hash:
                self._store.set_scanner_status(twin, describe_scanner(log.state))
                self.logs = {**self.logs, twin: log.copy()}
        self._alarms.announce_new_alarms(ingest.logs)

    def discard_unsaved_changes(self) -> None:
        """Discard unsaved changes, so that the next use reloads the device logs from disk."""
        ingest = self._ingest
        self._ingest = None
        if ingest:
            with suppress(sqlite3.Error):
                ingest.store.close()

    def _open(self) -> DicomIngest:
        self._ingest = self._ingest or DicomIngest(self._store.scanners, self.phantoms)
        return self._ingest

    def _announce(self, alarm: Alarm, is_known: bool) -> None:
        line = alarm.format_line(known=is_known)
        if alarm.kind == "quarantined":
            place = shlex.quote(str(self._store.scanners))
            line += (
                f"; after its service: p2pftl twin service {place} {alarm.scanner} KIND --by ROLE"
            )
        self._say(line, _TONES.get(alarm.kind, "warn"))
