"""What the intake gives to the twins of the scanners, and the status that it publishes."""

import math
import time
from pathlib import Path
from typing import Any, get_args

import pytest
from pydicom import dcmread

from p2pftl.data.dicom.kernels import KernelGroup
from p2pftl.hospital.monitor.service import record_service
from p2pftl.hospital.pacs.settings import QaSettings
from p2pftl.scanner.qa.lifecycle import LIFECYCLE_TRANSITIONS
from p2pftl.scanner.state.device_state import DeviceState, ValueRecord
from p2pftl.scanner.state.text_view import load_twin_log
from p2pftl.twin.interfaces import DeviceStatus
from p2pftl.twin.quarantine import ScannerStatus, describe_scanner
from p2pftl.twin.transport.wire_format import read_message_header
from tests.support.hospital.pacs_studies import ANSWERS, TWIN, list_files, make_series, open_bench
from tests.support.scanner.ct_headers import event, report
from tests.support.scanner.phantom_files import at, phantom
from tests.support.twin.mail import EXPECTED, message

WHOLE = [("complete", 6)]
MEASURED = {
    "qa.last.sd": 5.0,
    "qa.last.nps_f": 0.3,
    "qa.last.mtf50": 0.4,
    "qa.last.unif": 1.0,
    "config.slice_mm": 5.0,
    "config.kvp": 120.0,
}


def send_to_peer(status: ScannerStatus) -> DeviceStatus:
    """Return the status as a peer reads it; MessageError if that would accuse the sender."""
    sent = DeviceStatus(status.fingerprint, status.quality, status.lifecycle, status.kernel_group)
    return read_message_header(*message(device_status=sent), EXPECTED).device_status


@pytest.mark.parametrize(
    ("values", "numbers"),
    [
        *(({"lifecycle.state": name, "learning.q": 1}, 6) for name in LIFECYCLE_TRANSITIONS),
        *(({"config.kernel_group": name}, 6) for name in (*get_args(KernelGroup), None)),
        ({"qa.last.unif": 0}, 6),
        ({"qa.last.unif": 2e6}, 0),
        ({"qa.last.mtf50": math.nan}, 0),
        ({"qa.last.sd": math.inf}, 0),
        ({"qa.last.sd": 0.0}, 0),
    ],
)
def test_scanner_status_passes_peer_validation_in_any_device_state(
    values: dict[str, Any], numbers: int
) -> None:
    records = {k: ValueRecord(v, "", 0.0, "qa", "measured") for k, v in (MEASURED | values).items()}
    assert len(send_to_peer(describe_scanner(DeviceState(records=records))).fingerprint) == numbers


@pytest.mark.slow
@pytest.mark.parametrize(
    ("elements", "numbers"),
    [
        ({}, 6),
        ({"ConvolutionKernel": "Kern \xc4 17"}, 6),
        ({"ConvolutionKernel": "", "KVP": 1e9}, 0),
        ({"RescaleSlope": 1e7}, 0),
    ],
)
def test_scanner_status_passes_peer_validation_after_abnormal_phantom_scan(
    tmp_path: Path, elements: dict[str, Any], numbers: int
) -> None:
    data = dcmread(phantom(tmp_path / "in", 0)[0])
    data.update(elements)
    with open_bench(tmp_path / "site") as bench:
        assert send_to_peer(bench.store.get_scanner_status(TWIN)).quality == 1
        bench.receive([data, *make_series(AcquisitionDate="20240201", **elements)[:1]])
        bench.work(later=4000)  # the protocol is that of a patient's series, after its dose report
        assert len(send_to_peer(bench.store.get_scanner_status(TWIN)).fingerprint) == numbers


def test_published_scanner_log_is_immutable_snapshot_of_log_file(tmp_path: Path) -> None:
    with open_bench(tmp_path) as bench:
        published = []
        for study in range(2):
            bench.receive(make_series(study=study)[:1])
            bench.work(later=31 * (study + 1))
            published.append(bench.twins.logs[TWIN])
        assert [log.state.get("sync.images") for log in published] == [1, 2]
        assert (
            published[1].to_json_lines()
            == load_twin_log(bench.store.scanners, TWIN).to_json_lines()
        )


def test_failed_first_phantom_scan_backdates_quarantine_by_only_one_week(tmp_path: Path) -> None:
    with open_bench(tmp_path / "site") as bench:
        bench.receive(make_series(AcquisitionDate="20200201"))
        bench.work()
        bench.receive([dcmread(path) for path in phantom(tmp_path / "in", 0, offset=12.0)])
        bench.work(later=4000)
        status = bench.store.get_scanner_status(TWIN)
        assert not status.was_quarantined(bench.store.query("SELECT acquired FROM series")[0][0])
        assert [status.was_quarantined(at(day)) for day in (-8, -6, 1)] == [False, True, True]


def test_phantom_scans_and_dose_reports_update_twin_but_are_not_stored_as_studies(
    tmp_path: Path,
) -> None:
    dose = report([event()])
    dose.StationName = "SYNTH"
    with open_bench(tmp_path, qa=QaSettings(phantom_patient="qa*"), answers=ANSWERS) as bench:
        for _ in range(2):
            assert bench.receive([dose, *make_series("QA daily")[:1]]) == [0, 0]
            assert bench.work() == []
        state = load_twin_log(bench.store.scanners, TWIN).state
        assert (state.get("sync.phantoms"), bool(state.get("sync.last_rdsr"))) == (1, True)
        assert list_files(bench.store.studies) == list_files(bench.store.identified) == []


@pytest.mark.slow
def test_scanner_quarantine_starts_on_failed_phantom_and_ends_after_maintenance(
    tmp_path: Path,
) -> None:
    with open_bench(tmp_path / "site") as bench:

        def scan(day: int, offset: float = 0.0) -> None:
            bench.receive([dcmread(path) for path in phantom(tmp_path / "in", day, offset)])

        scan(0)
        bench.work()
        scan(1, offset=12.0)
        bench.receive(make_series(AcquisitionDate="20240201"))
        assert bench.work(later=0) == [("open", 6)]
        assert bench.work() == WHOLE
        status = bench.store.get_scanner_status(TWIN)
        assert (status.is_out_of_service, status.quality, status.qa) == (True, 0, "fail")
        assert send_to_peer(status).lifecycle == "quarantined"
        assert status.was_quarantined(bench.store.query("SELECT acquired FROM series")[0][0])
        assert sum(f"twin service {bench.store.scanners} {TWIN}" in s for s in bench.lines) == 1
        assert record_service(bench.store.scanners, TWIN, "water_cal", at(1.5), by="QA") is None
        bench.work(later=40)
        for day in (2, 3, 4):
            scan(day)
            bench.work(later=40 * day)
        status = bench.store.get_scanner_status(TWIN)
        assert (status.is_out_of_service, status.quality) == (False, 0.5)  # phantoms of 2024
        assert not status.was_quarantined(time.time())
        assert sum("back in service" in line for line in bench.lines) == 1
