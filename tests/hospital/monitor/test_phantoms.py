"""Water phantoms in a watched folder: measurement, verdicts and lifecycle transitions."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from pydicom import dcmread

from p2pftl.core.errors import CheckpointError, UsageError
from p2pftl.hospital.monitor.external_phantoms import check_phantom_files
from p2pftl.hospital.monitor.ingest import DicomIngest
from p2pftl.hospital.monitor.phantoms import check_pending_phantom_scans
from p2pftl.hospital.monitor.service import record_service
from p2pftl.hospital.monitor.watch import collect_ingest_totals, watch_folder
from p2pftl.hospital.readers.headers import SitePhantomRule
from p2pftl.reporting.results.scanners.record import ScannerRecord
from p2pftl.scanner.qa import water_phantom
from p2pftl.scanner.qa.lifecycle import compute_device_quality
from p2pftl.scanner.state.log import DeviceLog, load_device_log
from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX, format_device_history
from tests.support.cases import slow
from tests.support.data.ct_file import SECRET, text
from tests.support.data.hospital import make_enhanced, save
from tests.support.data.wording import has_parts
from tests.support.scanner.ct_headers import a_series, drop, image
from tests.support.scanner.phantom_files import PROTOCOL, QUICK, at, phantom, took


def test_passing_phantom_scans_activate_scanner_and_failing_scan_quarantines_it(
    tmp_path: Path,
) -> None:
    for day in range(4):
        state = took(tmp_path / "out", phantom(tmp_path / "in", day), at(day + 0.3))
    assert state.lifecycle == "active"
    assert state.get("qa.baseline.n") == 3
    assert state.get("qa.last.t") == at(3) + 7 * 3600
    assert state.get("qa.last.sd_expected") == pytest.approx(
        water_phantom.predict_phantom_noise(PROTOCOL), rel=0.01
    )
    assert abs(state.get("sync.noise_residual_pct")) < 15
    assert compute_device_quality(state) == 1
    state = took(tmp_path / "out", phantom(tmp_path / "in", 4, offset=9.0), at(4.3))
    assert state.lifecycle == "quarantined"
    assert state.quarantine[0]["since"] == at(3) + 7 * 3600  # from the last phantom that passed
    assert compute_device_quality(state) == 0
    assert load_device_log(tmp_path / "out" / f"siemens-1{DEVICE_LOG_SUFFIX}").state == state


def test_multi_slice_phantom_study_counts_once_in_baseline_even_if_resent(tmp_path: Path) -> None:
    paths = phantom(tmp_path / "in", 0, slices=3) + phantom(tmp_path / "in", 1, slices=2)
    assert took(tmp_path / "out", paths, at(1.5)).get("qa.baseline.n") == 2
    again = took(tmp_path / "out", paths, at(1.6))
    assert again.get("qa.baseline.n") == 2
    assert again.get("sync.duplicates") == 5


@pytest.mark.slow
def test_enhanced_ct_phantom_gives_same_noise_as_single_frame_files(tmp_path: Path) -> None:
    paths = phantom(tmp_path / "in", 0, slices=3)
    enhanced = make_enhanced([dcmread(path) for path in paths])
    enhanced.QualityControlImage = "YES"
    file = save(enhanced, tmp_path / "all.dcm")
    single, whole = took(tmp_path / "a", paths, at(0.5)), took(tmp_path / "b", [file], at(0.5))
    assert whole.get("qa.last.sd") == single.get("qa.last.sd") > 0


@pytest.mark.slow
def test_qa_results_are_independent_of_phantom_file_order_within_batch(
    tmp_path: Path,
) -> None:
    paths = [
        path for day in range(5) for path in phantom(tmp_path / "in", day, 3.0 if day > 2 else 0.0)
    ]
    one, other = (
        took(tmp_path / name, order, at(6)) for name, order in (("a", paths), ("b", paths[::-1]))
    )
    assert {
        path: leaf.recorded_value for path, leaf in one.records.items() if path.startswith("qa.")
    } == {
        path: leaf.recorded_value for path, leaf in other.records.items() if path.startswith("qa.")
    }


@pytest.mark.parametrize(
    ("second", "state", "status"),
    [(0.0, "active", "pass"), (4.5, "quarantined", "fail"), (None, "warn", "warn")],
)
@pytest.mark.slow
def test_same_day_repeat_phantom_scan_confirms_or_clears_alarm(
    tmp_path: Path, second: float | None, state: str, status: str
) -> None:
    for day in range(4):
        took(tmp_path / "out", phantom(tmp_path / "in", day), at(day + 0.3))
    alarmed = took(tmp_path / "out", phantom(tmp_path / "in", 4, 4.5), at(4.3))
    assert (alarmed.lifecycle, alarmed.get("qa.alarms")) == ("warn", ["HU above baseline"])
    decided = took(
        tmp_path / "out",
        [] if second is None else phantom(tmp_path / "in", 4, second, hour=8),
        at(4.4),
    )
    assert (decided.lifecycle, decided.get("qa.status")) == (state, status)


def test_outdated_or_unmeasurable_phantom_scans_are_counted_but_not_evaluated(
    tmp_path: Path,
) -> None:
    known = took(tmp_path / "out", phantom(tmp_path / "in", 2), at(2.3))
    odd = phantom(tmp_path / "in", 1)
    odd.append(
        drop(
            tmp_path / "in",
            "dry.dcm",
            image(tags={0x00280300: ("CS", text("YES")), 0x00181000: None, 0x00081010: None}),
        )
    )
    state = took(tmp_path / "out", odd, at(3.3))
    assert state.get("qa.last.t") == known.get("qa.last.t")
    with DicomIngest(tmp_path / "out") as intake:
        assert collect_ingest_totals(intake).unjudged == 2
        assert any("not judged: 2" in line for line in collect_ingest_totals(intake).format_lines())


@pytest.mark.slow
def test_phantom_failure_in_second_protocol_quarantines_scanner(tmp_path: Path) -> None:
    paths = []
    for day in range(3):
        paths += phantom(tmp_path / "in", day, 15.0 if day else 0.0, kvp=80.0, size=256)
        paths += phantom(tmp_path / "in", day, hour=8, size=256)
    state = took(tmp_path / "out", paths, at(2.5))
    assert (state.lifecycle, state.get("lifecycle.since")) == ("quarantined", at(1) + 7 * 3600)
    assert (state.get("qa.status"), state.get("health.calibration")) == ("fail", 0)
    assert "HU at 80 kV, allowed 5" in state.get("qa.reason")
    state = record_service(tmp_path / "out", "siemens-1", "water_cal", at(3), by="vendor")
    assert "first: 80 kV" in state.get("lifecycle.reason")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "site",
    [
        SitePhantomRule(patient="*qa"),
        SitePhantomRule(protocol="* Daily *"),
        SitePhantomRule("nobody", "*check"),
    ],
)
def test_site_rule_detects_unmarked_phantoms_by_patient_or_protocol_pattern(
    tmp_path: Path, site: SitePhantomRule
) -> None:
    paths = phantom(tmp_path / "in", 0, marked=False)
    assert took(tmp_path / "a", paths, at(0.3)).get("sync.phantoms") == 0
    state = took(tmp_path / "b", [*paths, *a_series(tmp_path / "patients")], at(0.3), site)
    assert (state.get("sync.phantoms"), state.get("qa.baseline.n")) == (1, 1)
    written = b"".join(path.read_bytes() for path in (tmp_path / "b").iterdir())
    assert SECRET.encode() not in written


def test_overdue_phantom_scan_warns_once_and_only_for_scanners_with_qa_history(
    tmp_path: Path,
) -> None:
    for day in range(3):
        took(tmp_path / "out", phantom(tmp_path / "in", day), at(day + 0.3))
    late = took(tmp_path / "out", [], at(5))
    assert (late.lifecycle, late.get("qa.status"), late.get("health.data_freshness")) == (
        "warn",
        "stale",
        0,
    )
    assert took(tmp_path / "out", [], at(6)) == late
    took(tmp_path / "other", a_series(tmp_path / "patients"), at(0))
    assert took(tmp_path / "other", [], at(9)).get("qa.status") is None


@pytest.mark.slow
def test_tube_output_is_estimated_from_daily_phantom_scans(tmp_path: Path) -> None:
    paths = [path for day in range(12) for path in phantom(tmp_path / "in", day)]
    assert took(tmp_path / "out", paths, at(11.5)).get("tube.output_hat") == pytest.approx(
        1, abs=0.12
    )
    dim = [path for day in range(12, 15) for path in phantom(tmp_path / "in", day, mas=200.0)]
    assert took(tmp_path / "out", dim, at(14.5)).get("tube.output_hat") == pytest.approx(
        1, abs=0.12
    )


def test_watch_once_evaluates_existing_phantom_scans_and_prints_totals_once(tmp_path: Path) -> None:
    for day in range(4):
        phantom(tmp_path / "in", day)
    said: list[str] = []
    found = watch_folder(
        tmp_path / "in", tmp_path / "out", every=0.01, once=True, policy=QUICK, say=said.append
    )
    assert (found.phantoms, found.unjudged) == (4, 0)
    assert said == ["4 images (4 of phantoms), 0 dose reports, 0 came again", "siemens-1: 4 images"]
    log: DeviceLog = load_device_log(tmp_path / "out" / f"siemens-1{DEVICE_LOG_SUFFIX}")
    assert [entry.fact.data["to"] for entry in log.entries if entry.fact.kind == "lifecycle"] == [
        "baseline",
        "active",
        "warn",
    ]


def test_pending_phantom_scan_is_evaluated_after_restart(tmp_path: Path) -> None:
    with DicomIngest(tmp_path / "out") as intake:
        for path in phantom(tmp_path / "in", 0):
            intake.ingest_file(path, "a file", at(0.3))
        intake.finish_series(at(0.3))
        intake.commit()
        check_pending_phantom_scans(intake, at(0.3) + 1, series_timeout=5.0)  # more images may come
        intake.commit()
        assert intake.logs["siemens-1"].state.get("qa.status") is None
    assert took(tmp_path / "out", [], at(0.4)).get("qa.status") == "pass"


@pytest.mark.slow
@pytest.mark.parametrize(("second", "status"), [(0.0, "pass"), slow(4.5, "fail")])
def test_phantom_file_check_uses_repeat_scan_to_confirm_or_clear_warning(
    tmp_path: Path, second: float, status: str
) -> None:
    for day in range(5):
        phantom(tmp_path, day, 4.5 if day == 4 else 0.0)
    phantom(tmp_path, 4, second, hour=8)
    (checks,) = check_phantom_files([tmp_path], QUICK).checks.values()
    assert [check.status for check in checks] == ["pass"] * 4 + ["warn", status]


# ---------------------------------------------------------------------- the way back


def quarantined(out: Path, folder: Path) -> None:
    for day in range(5):
        took(out, phantom(folder, day, 9.0 if day == 4 else 0.0), at(day + 0.3))


@pytest.mark.slow
def test_quarantine_ends_after_maintenance_and_three_passing_phantom_scans(tmp_path: Path) -> None:
    quarantined(tmp_path / "out", tmp_path / "in")
    state = record_service(
        tmp_path / "out", "siemens-1", "water_cal", at(5), by="A. Engineer", downtime_h=4
    )
    assert (state.lifecycle, compute_device_quality(state)) == ("verifying", 0)
    ways = [
        took(tmp_path / "out", phantom(tmp_path / "in", day), at(day + 0.3)) for day in (5, 6, 7)
    ]
    assert [way.lifecycle for way in ways] == ["verifying", "verifying", "active"]
    assert ways[-1].quarantine[0]["until"] == at(7) + 7 * 3600
    assert ways[-1].maintenance[0]["by"] == "A. Engineer"
    assert load_device_log(tmp_path / "out" / f"siemens-1{DEVICE_LOG_SUFFIX}").state == ways[-1]


@pytest.mark.slow
def test_tube_replacement_resets_qa_baseline_and_allows_new_protocol(tmp_path: Path) -> None:
    quarantined(tmp_path / "out", tmp_path / "in")
    assert (
        record_service(tmp_path / "out", "siemens-1", "tube_replace", at(5), by="vendor").get(
            "qa.baseline.n"
        )
        == 0
    )
    paths = [path for day in range(5, 8) for path in phantom(tmp_path / "in", day, kernel="soft")]
    assert took(tmp_path / "out", paths, at(7.5)).get("qa.baseline.n") == 3


def test_software_update_restarts_qa_baseline_but_air_calibration_does_not(
    tmp_path: Path,
) -> None:
    for day in range(4):
        took(tmp_path / "out", phantom(tmp_path / "in", day), at(day + 0.3))
    assert (
        record_service(tmp_path / "out", "siemens-1", "air_cal", at(4), by="operator").lifecycle
        == "active"
    )
    assert (
        record_service(
            tmp_path / "out", "siemens-1", "software", at(4), by="vendor", part="VA50"
        ).lifecycle
        == "baseline"
    )


def test_record_service_rejects_unknown_folder_scanner_kind_or_blank_author(
    tmp_path: Path,
) -> None:
    with pytest.raises(CheckpointError, match="E501"):
        record_service(tmp_path, "siemens-1", "air_cal", 0.0, by="x")
    took(tmp_path / "out", phantom(tmp_path / "in", 0), at(0.3))
    for name, kind, by in (
        ("siemens-2", "air_cal", "x"),
        ("siemens-1", "oil", "x"),
        ("siemens-1", "air_cal", " "),
    ):
        with pytest.raises(UsageError, match="E613"):
            record_service(tmp_path / "out", name, kind, at(1), by=by)
        with DicomIngest(tmp_path / "out"), pytest.raises(UsageError, match="E613"):
            record_service(tmp_path / "out", name, kind, at(1), by=by)


@pytest.mark.parametrize("offsets", [(0.0, 8.0), (8.0, 0.0)])
def test_phantom_failure_is_not_masked_by_passing_scan_with_same_timestamp(
    tmp_path: Path, offsets: tuple[float, float]
) -> None:
    for offset in offsets:
        # another mAs makes it another study of the same protocol
        state = took(tmp_path / "out", phantom(tmp_path, 0, offset, mas=200 + offset), at(0.3))
    assert (state.lifecycle, state.get("qa.status")) == ("quarantined", "fail")


def test_late_failing_phantom_scan_is_logged_without_quarantine(tmp_path: Path) -> None:
    took(tmp_path / "out", phantom(tmp_path, 1), at(1.3))
    assert took(tmp_path / "out", phantom(tmp_path, 0, 8.0), at(1.4)).lifecycle == "baseline"
    log = (tmp_path / "out" / f"siemens-1{DEVICE_LOG_SUFFIX}").read_text()
    assert has_parts(log, "late", "fails: water +")


@pytest.mark.parametrize(
    "change",
    ["UPDATE meta SET value = x'33' WHERE name = 'format'", "ALTER TABLE seen DROP study"],
    ids=["format 3", "version 0.4.0"],
)
def test_ingest_rejects_database_with_old_format_version(tmp_path: Path, change: str) -> None:
    with DicomIngest(tmp_path) as intake:
        intake.commit()
    with closing(sqlite3.connect(tmp_path / "sync.sqlite")) as db, db:
        db.execute(change)
    with pytest.raises(CheckpointError, match=r"E505 .* has format 3"):
        DicomIngest(tmp_path)


def test_device_history_prints_none_values_as_missing() -> None:
    log = DeviceLog.create("ge-1", 0.0, source="rdsr")
    log.append_event("observed", 0.0, "rdsr", {"values": {"config.ctdi_mGy": None}})
    assert format_device_history(log).endswith("config.ctdi_mGy missing  (rdsr)")


def test_scanner_record_excludes_phantom_scans_from_patient_exams(tmp_path: Path) -> None:
    took(tmp_path, phantom(tmp_path / "in", 0), at(0.3))
    log = load_device_log(tmp_path / f"siemens-1{DEVICE_LOG_SUFFIX}")
    scanner = ScannerRecord.from_log("siemens-1", log, at(0.3))
    assert (len(scanner.exams), scanner.patient_exams) == (1, [])
