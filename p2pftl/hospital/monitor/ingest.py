"""Ingest DICOM images and dose reports into the device logs of the scanners' twins.

    with DicomIngest(Path("twins")) as ingest:
        ingest.ingest_file(path, "file 1", now)  # an image or a dose report
        ingest.finish_series(now)  # record configuration and exposures of complete series
        ingest.commit()  # save, and write to twins/NAME.device.jsonl

Each image counts once, whatever its file is called and however often it arrives. The configuration
of a series is recorded when no image of it arrived for `series_timeout` seconds, its exposure after
`report_timeout` seconds. A dose report replaces that estimate whenever it arrives. `now` is the
caller's clock, POSIX seconds.
"""

import itertools
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, DataError, UsageError
from p2pftl.data.dicom.dicom_file import read_dicom_header
from p2pftl.hospital.monitor.exam_log import record_changed_exams
from p2pftl.hospital.monitor.ingest_outcomes import (
    FILE_GONE,
    classify_read_error,
    is_successful_read,
    open_dicom_or_raise,
)
from p2pftl.hospital.monitor.ingest_store import (
    SERIES_DESCRIBED,
    SERIES_DONE,
    SERIES_OPEN,
    DeviceRecord,
    IngestStore,
    SeriesImage,
    SeriesRecord,
)
from p2pftl.hospital.monitor.left_out import ODD_VALUE
from p2pftl.hospital.monitor.phantom_reading import UNJUDGED_PHANTOM, measure_received_phantom
from p2pftl.hospital.readers import headers, rdsr
from p2pftl.hospital.readers.dose_page import is_dose_page, parse_dose_page
from p2pftl.hospital.readers.headers import (
    NO_SITE_RULE,
    AcquisitionParameters,
    DeviceIdentity,
    SitePhantomRule,
)
from p2pftl.hospital.readers.irradiation import SeriesSummary
from p2pftl.scanner.state.device_state import DeviceState, shorten_observation
from p2pftl.scanner.state.log import DeviceLog, append_log_entries, load_device_log
from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX

SERIES_QUIET_S = 5.0
DOSE_REPORT_WAIT_S = 600.0
# The state takes these values from the newest exam rather than the newest series.
_EXAM_PATHS = ("config.ctdi_mGy", "config.ctdi_phantom")
# Fields of `DeviceRecord` that appear in the state under `sync`.
_COUNTS = ("images", "studies", "phantoms", "duplicates", "gaps")
_LATEST = ("last_header", "last_rdsr", "lag_s", "missing")


@dataclass(frozen=True)
class IngestResult:
    """Result of reading one file.

    Attributes:
        outcome: image, phantom, report, again (a duplicate), other, gone, a key of
            `left_out.SET_ASIDE`, or an error code
        twin: name of the twin that the file belongs to, "" if unknown
    """

    outcome: str
    twin: str = ""

    @property
    def refused(self) -> bool:
        return self.outcome.startswith("E")


class DicomIngest:
    """Ingests DICOM files into a folder with one device log per twin and a shared store.

    Attributes:
        store: counts, unfinished series and pending facts
        logs: name of the twin -> its log

    Raises:
        UsageError: E510 if the folder cannot be written, E512 if another process uses it
        CheckpointError: E501, E502, E505, E509 if the store or a log cannot be read or written
    """

    def __init__(self, out: Path, site: SitePhantomRule = NO_SITE_RULE) -> None:
        self.out = out
        self._site = site
        self.store = IngestStore(out)
        self.logs: dict[str, DeviceLog] = {}
        try:
            self._restore()
        except BaseException:
            self.store.close()
            raise

    def __enter__(self) -> DicomIngest:
        return self

    def __exit__(self, *exception: object) -> None:
        self.store.close()

    def log_path(self, name: str) -> Path:
        """Return the path of a twin's log."""
        return self.out / f"{name}{DEVICE_LOG_SUFFIX}"

    def ingest_file(
        self, path: Path, where: str, now: float, previous_outcome: str = "", twin: str = ""
    ) -> IngestResult:
        """Read one DICOM image or dose report and store its metadata and measurements.

        Args:
            where: label for the file in messages, used because the path may contain a patient's
                name
            now: time of arrival, POSIX seconds
            previous_outcome: outcome of the same file when it was read before, so that it is not
                counted twice
            twin: name of the twin that the file belongs to. If "", the twin is found or created
                from the header.
        """
        new_phantom = False
        readings = []
        try:
            with open_dicom_or_raise(path, where) as file:
                content = self._read(file, where)
                if isinstance(content, list) and content[0].phantom:
                    new_phantom = not self.store.was_key_seen(content[0].instance)
                    if new_phantom:
                        readings = measure_received_phantom(file, content, now, where)
        except DataError as problem:
            result = IngestResult(classify_read_error(path, problem.code))
        else:
            if isinstance(content, str):
                result = IngestResult(content)
            elif isinstance(content, rdsr.DoseReport):
                result = self._add_dose_report(content, now, previous_outcome, twin)
            else:
                result = self._add_image(content, now, previous_outcome, twin)
                for reading in readings:
                    self.store.save_reading(result.twin, content[0].study, now, reading)
                if new_phantom and not readings:
                    self.store.count_outcome(UNJUDGED_PHANTOM)
        # Update the outcome counts, so that a file that is read again still counts once.
        counted_before = is_successful_read(previous_outcome)
        if result.outcome == FILE_GONE or (result.outcome == "again" and counted_before):
            return result
        if previous_outcome and not counted_before:
            # the file is complete now, or has another error
            self.store.count_outcome(previous_outcome, -1)
        self.store.count_outcome(result.outcome)
        return result

    def register_scanner(self, image: AcquisitionParameters, now: float, name: str = "") -> str:
        """Return the name of the twin of an image's scanner, without ingesting the image.

        Args:
            name: name that the twin must have. By default, a new twin is named after its vendor.

        Raises:
            UsageError: E613 if the scanner or the name belongs to another twin
        """
        identity = image.device
        t = image.estimate_time(now)
        if not name:
            return self._find_or_add_device(identity, image.study, t, "").name
        owner = self.store.find_device(identity.key)
        device = self._find_or_add_device(identity, image.study, t, name)
        # A node assigns files by their sender, so its twins have no keys.
        is_free = owner is None and not self.store.has_device_key(name)
        if owner != name and not (is_free and device.model == identity.model):
            problem = f"the phantom scan is from {owner or 'another scanner'}, not from {name}"
            raise UsageError(codes.INVALID_OPTIONS, problem, fix="check --scanner and --phantom")
        for key in filter(None, (identity.key, identity.station_key)):
            self.store.bind_device_key(key, name)
        return name

    def finish_series(
        self, now: float, *, series_timeout: float = 0.0, report_timeout: float = 0.0
    ) -> None:
        """Log the scan settings and X-ray exposures of image series that have fully arrived.

        The file counts are updated too.

        Args:
            now: present time, POSIX seconds
            series_timeout: seconds without a new image after which the configuration is recorded
            report_timeout: seconds without a new image after which the exposures are recorded
        """
        unfinished = self.store.unfinished_series()
        complete = [
            series
            for series in unfinished
            if series.stage == SERIES_OPEN
            and series.seconds_since_last_image(now) >= series_timeout
        ]
        for series in sorted(complete, key=lambda series: _rank_series(series, now)):
            self._record_configuration(series.name, series.series_summary.study, now)
            self.store.save_series(replace(series, stage=SERIES_DESCRIBED))
        report_timeout = max(report_timeout, series_timeout)
        for series in unfinished:
            if series.seconds_since_last_image(now) >= report_timeout:
                self.store.save_series(replace(series, stage=SERIES_DONE))
                self.store.mark_exam_changed(series.name, series.series_summary.study, now)
        for name, device in sorted(self.store.device_records.items()):
            record_changed_exams(self.store, device, self._get_state(name))
            self._record_counts(device, now)

    def queue_log_entry(
        self, name: str, kind: str, t: float, source: str, data: Mapping[str, object]
    ) -> None:
        """Queue an entry for a scanner's log, to be written by the next `commit`."""
        self.store.queue_log_entry(self.store.device_records[name], kind, t, source, data)

    def commit(self) -> None:
        """Save the store and append the queued entries to the device logs.

        Raises:
            CheckpointError: E509 if a file cannot be written
        """
        # Commit the queue first and empty it last, so that `_restore` can finish after a crash.
        self.store.commit()
        pending = self.store.pending_log_entries()
        if not pending:
            return
        heads = {}
        for name in sorted({fact.name for fact in pending}):
            log = self.logs.get(name)
            since = 0 if log is None else len(log)
            for fact in pending:
                if fact.name != name:
                    continue
                if log is None:
                    log = DeviceLog.create(name, fact.t, source=fact.source)
                elif fact.entry >= len(log):  # else it was written before a crash
                    is_observed = fact.kind == "observed"
                    data = shorten_observation(log.state, fact.data) if is_observed else fact.data
                    log.append_event(fact.kind, fact.t, fact.source, data)
            if log is not None:
                append_log_entries(self.log_path(name), log, since)
                self.logs[name] = log
                heads[name] = log.head_hash
        self.store.dequeue_written_entries(pending, heads)
        self.store.commit()

    # ------------------------------------------------------------------ reading

    def _read(
        self, file: BinaryIO, where: str
    ) -> list[AcquisitionParameters] | rdsr.DoseReport | str:
        """Parse a file into image frames or a dose report, or return the reason to skip it."""
        header = read_dicom_header(file, where)
        salt = self.store.salt
        match kind := header.kind:
            case "image":
                return headers.parse_frames(header, where, salt, self._site)
            case "report":
                return rdsr.parse_dose_report(header.elements, where, salt, self._site)
            case "screenshot" if is_dose_page(header.elements):
                return parse_dose_page(header.elements, salt, self._site)
            case "document" | "foreign":
                problem = "the file is not a CT image or CT dose report"
                raise DataError(codes.NOT_A_CT_SLICE, problem, where=where, fix="leave it out")
        return kind

    def _add_image(
        self, frames: list[AcquisitionParameters], now: float, previous_outcome: str, twin: str
    ) -> IngestResult:
        image = frames[0]
        t = image.estimate_time(now)
        device = self._find_or_add_device(image.device, image.study, t, twin)
        if image.phantom:  # a site may put all its phantom scans into one study
            is_new = self.store.mark_key_seen(image.instance)
        else:
            is_closed = any(map(self.store.is_closed, (image.study, image.series)))
            is_new = not is_closed and self.store.mark_key_seen(image.instance, image.study)
        if not is_new:
            return self._count_duplicate(device, previous_outcome)
        self.store.save_study(image.study, device.name)
        self._count_odd_values(name for frame in frames for name in frame.odd_values)
        known = self.store.find_series(device.name, image.series)
        candidates = [_extract_image_values(frame) for frame in frames]
        if known is None:
            device.studies += 1
            summary = SeriesSummary.from_image(image)
        else:
            summary = known.series_summary.add_image(image)
            candidates.append(known.image)
        for frame in frames[1:]:
            summary = summary.add_image(frame)
        # a finished series is opened again, so that a pause in the transfer changes no value
        values = min(candidates, key=_make_image_sort_key)
        self.store.save_series(SeriesRecord(device.name, summary, SERIES_OPEN, now, values))
        device.images += 1
        device.phantoms += image.phantom
        if image.t is not None and (device.last_header is None or image.t > device.last_header):
            device.last_header = image.t
            device.lag_s = now - image.t
        self.store.mark_changed(device)
        return IngestResult("phantom" if image.phantom else "image", device.name)

    def _add_dose_report(
        self, report: rdsr.DoseReport, now: float, previous_outcome: str, twin: str
    ) -> IngestResult:
        t = now if report.t is None else report.t
        device = self._find_or_add_device(report.device, report.study, t, twin)
        if self.store.is_closed(report.study) or not self.store.mark_key_seen(report.instance):
            return self._count_duplicate(device, previous_outcome)
        self.store.save_study(report.study, device.name)
        self.store.save_report(device.name, report, now)
        self._count_odd_values(report.odd_values)
        device.gaps = (device.gaps or 0) + report.missing_events
        device.last_rdsr = max(t, t if device.last_rdsr is None else device.last_rdsr)
        self.store.mark_changed(device)
        return IngestResult("report", device.name)

    def _count_odd_values(self, names: Iterable[str]) -> None:
        for name in set(names):
            self.store.count_outcome(ODD_VALUE + name)

    def _get_state(self, name: str) -> DeviceState:
        return self.logs[name].state if name in self.logs else DeviceState()

    def _count_duplicate(self, device: DeviceRecord, previous_outcome: str) -> IngestResult:
        if not is_successful_read(previous_outcome):
            device.duplicates += 1
        self.store.mark_changed(device)
        return IngestResult("again", device.name)

    def _find_or_add_device(
        self, file: DeviceIdentity, study: str, t: float, twin: str
    ) -> DeviceRecord:
        """Return the device record that a file belongs to, creating the record if necessary.

        Unless `twin` is given, the following are tried in order:

        1. The device key.
        2. The station, if that twin has no serial number yet. GE writes the serial number into dose
           reports but not into images.
        3. The study, if the file or the twin does not identify its scanner.
        """
        devices = self.store.device_records
        if twin:
            return devices.get(twin) or devices[self._add_device(file, t, twin)]
        name = self.store.find_device(file.key)
        at_station = self.store.find_device(file.station_key or "") if name is None else None
        if at_station and devices[at_station].serial is None:
            name = at_station
            devices[at_station].serial = file.serial
            values = {"attributes.serial_hmac": file.serial}
            self.store.queue_log_entry(devices[name], "observed", t, "header", {"values": values})
        if name is None and (known := self.store.find_study(study)):
            candidate = devices[known]
            if candidate.vendor == file.vendor and (candidate.anonymous or file.anonymous):
                name = candidate.name
        if name is None:
            name = self._add_device(file, t)
        for key in filter(None, (file.key, file.station_key)):
            self.store.bind_device_key(key, name)
        return devices[name]

    def _add_device(self, file: DeviceIdentity, t: float, name: str = "") -> str:
        """Add a twin and return its name. The default name follows the vendor: siemens-1."""
        vendors = [device.vendor for device in self.store.device_records.values()]
        numbers = itertools.count(1 + vendors.count(file.vendor))
        defaults = (f"{file.vendor.lower()}-{number}" for number in numbers)
        name = name or next(one for one in defaults if one not in self.store.device_records)
        device = DeviceRecord(name, file.vendor, file.model, file.serial, file.anonymous)
        self.store.add_device(device)
        self.store.queue_log_entry(device, "created", t, "header", {})
        values = {
            "attributes.vendor": file.vendor,
            "attributes.model": file.model,
            "attributes.serial_hmac": file.serial,
        }
        self.store.queue_log_entry(device, "observed", t, "header", {"values": values})
        return name

    # ------------------------------------------------------------------ recording

    def _record_configuration(self, name: str, study: str, now: float) -> None:
        """Record the scan settings of a study's newest series, unless newer ones are known.

        Phantoms and reformatted series are skipped.
        """
        device = self.store.device_records[name]
        candidates = [
            series
            for series in self.store.series_of_study(name, study)
            if series.series_summary.original and not series.series_summary.phantom
        ]
        if not candidates:
            return
        series = max(candidates, key=lambda series: _rank_series(series, now))
        summary = series.series_summary
        configuration = _rank_series(series, now)
        t = configuration[0]
        last = device.last_configuration
        # Skip unchanged or older settings. Only the study that was recorded last may correct its
        # settings to an earlier time.
        if configuration == last or (
            last and configuration < last and study != device.configured_by
        ):
            return
        measured, derived = self._select_configuration_values(device.name, series.image)
        for path, value in summary.averages().items():
            for values in (measured, derived):
                if path in values:
                    values[path] = value
        self.store.queue_log_entry(device, "observed", t, "header", {"values": measured})
        self.store.queue_log_entry(
            device, "observed", t, "header", {"values": derived, "quality": "derived"}
        )
        device.last_configuration = configuration
        device.configured_by = study
        device.missing = sorted(
            path
            for path, value in {**measured, **derived}.items()
            if value is None and derived.get(path) is None
        )
        self.store.mark_changed(device)

    def _select_configuration_values(
        self, name: str, image: SeriesImage
    ) -> tuple[dict[str, object], dict[str, object]]:
        """Choose which of an image's measured and derived settings to record for its scanner.

        A missing value is dropped if it would overwrite a known scanner attribute or a measured
        value.
        """
        state = self._get_state(name)
        measured = {
            path: value
            for path, value in image["values"].items()
            if value is not None or not path.startswith("attributes.") or state.get(path) is None
        }
        derived = {
            path: value
            for path, value in image["derived"].items()
            if value is not None or image["values"].get(path) is None
        }
        return measured, derived

    def _record_counts(self, device: DeviceRecord, now: float) -> None:
        values = {f"sync.{name}": getattr(device, name) for name in _COUNTS + _LATEST}
        if values != device.recorded_counts:
            self.store.queue_log_entry(device, "observed", now, "log", {"values": values})
            device.recorded_counts = values

    # ------------------------------------------------------------------ after a stop

    def _restore(self) -> None:
        """Load the device logs and write any entries that were still queued at a crash."""
        pending = self.store.pending_log_entries()
        incomplete = {fact.name for fact in pending}
        for name, device in self.store.device_records.items():
            if name in incomplete:
                _remove_partial_line(self.log_path(name))
                if not self.log_path(name).exists():
                    continue
            log = self.logs[name] = load_device_log(self.log_path(name))
            written = device.entry_count - sum(fact.name == name for fact in pending)
            hashes = {entry.hash for entry in log.entries}
            if len(log) < written or (device.head_hash and device.head_hash not in hashes):
                raise CheckpointError(
                    codes.DAMAGED_STATE,
                    "the end of the device log is missing, or the log was replaced",
                    where=self.log_path(name).name,
                    fix="restore the complete log",
                )
            if name not in incomplete:
                # entries may have been added by another program
                device.entry_count = len(log)
                device.head_hash = log.head_hash
                self.store.mark_changed(device)
        self.commit()


def _extract_image_values(image: AcquisitionParameters) -> SeriesImage:
    """Extract the header values that are stored for a series' representative image."""
    return {
        "t": image.t,
        "day": image.day,
        "z": image.z,
        "values": {path: value for path, value in image.values.items() if path not in _EXAM_PATHS},
        "derived": dict(image.derived),
    }


def _make_image_sort_key(image: SeriesImage) -> tuple[float, float, str]:
    """Return a key that sorts images by time and then by position.

    The first image in this order represents its series.
    """
    numbers = [image["values"].get(path) for path in headers.NUMERIC_ATTRIBUTES]
    return (image["t"] or 0.0, image["z"] or 0.0, repr(numbers))


def _rank_series(series: SeriesRecord, now: float) -> tuple[float, str]:
    summary = series.series_summary
    return now if summary.t0 is None else summary.t0, summary.content_key


def _remove_partial_line(path: Path) -> None:
    """Remove a log line left incomplete by a crash. The entry is still queued in the store."""
    if not path.exists():
        return
    data = path.read_bytes()
    complete = data.rfind(b"\n") + 1
    if complete == 0:
        path.unlink()
    elif complete < len(data):
        with path.open("r+b") as file:
            file.truncate(complete)
