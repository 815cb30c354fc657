from pathlib import Path

import pytest

from p2pftl.hospital.monitor.ingest import DicomIngest
from tests.support.data.ct_file import text, uid
from tests.support.scanner.ct_headers import (  # fmt: skip
    CURRENT,
    DATE,
    EVENT,
    HOUR,
    KERNEL,
    KVP,
    NOW,
    SPEED,
    a_series,
    drop,
    event,
    image,
    report,
    save,
    source,
    states,
    take,
)


def test_exposure_time_is_estimated_from_scan_length_and_table_speed(tmp_path: Path) -> None:
    take(tmp_path / "out", a_series(tmp_path / "a", 11))
    state = states(tmp_path / "out")["siemens-1"]
    assert state.get("tube.scan_s") == pytest.approx((20 + 1.5) / 40)
    assert state.get("tube.mAs") == pytest.approx(200 * 21.5 / 40)
    assert state.get_record("tube.scan_s").quality == "derived"
    assert state.get("tube.source") == "header"
    assert state.get("config.dlp_mGy_cm") == pytest.approx(7.5 * 2.15)


def test_exposure_time_falls_back_to_slice_timestamps_without_table_speed(tmp_path: Path) -> None:
    tags = {SPEED: None}
    files = [
        drop(tmp_path, f"{i}", image(i, z=2 * i, hour=f"1015{i:02d}", tags=tags)) for i in range(5)
    ]
    take(tmp_path / "out", files)
    assert states(tmp_path / "out")["siemens-1"].get("tube.scan_s") == pytest.approx(5)


@pytest.mark.parametrize("tag", [KVP, CURRENT, SPEED])
def test_exposure_with_missing_parameter_has_unknown_rather_than_zero_tube_load(
    tmp_path: Path, tag: int
) -> None:
    with DicomIngest(tmp_path / "out") as intake:
        for path in a_series(tmp_path / "a", tags={tag: None}):
            intake.ingest_file(path, "a file", NOW)
        intake.finish_series(NOW)
        intake.commit()
        assert intake.store.outcome_counts() == {"image": 5, "no load": 1}
        assert intake.logs["siemens-1"].state.get_record("tube.scan_s").recorded_value is None


def test_reconstructions_of_one_scan_count_as_one_exposure(tmp_path: Path) -> None:
    files = [
        path
        for series in range(4)
        for path in a_series(
            tmp_path / "a", series=series, tags={KERNEL: ("SH", text(f"B{series + 3}0f"))}
        )
    ]
    files += a_series(
        tmp_path / "a", series=7, tags={0x00080008: ("CS", text("DERIVED\\SECONDARY\\MPR"))}
    )
    take(tmp_path / "out", files)
    assert states(tmp_path / "out")["siemens-1"].get("tube.exposures") == 1


def test_series_without_timestamps_are_grouped_into_exposures_by_position(tmp_path: Path) -> None:
    tags = {DATE: None, HOUR: None}
    files = a_series(tmp_path / "a", series=1, tags=tags) + a_series(
        tmp_path / "a", series=2, tags=tags
    )
    files += [
        drop(tmp_path, f"x{i}", image(50 + i, series=3, z=500 + 2 * i, tags=tags)) for i in range(3)
    ]
    take(tmp_path / "out", files)
    assert states(tmp_path / "out")["siemens-1"].get("tube.exposures") == 2


def test_series_are_grouped_into_exposures_by_irradiation_event_uid(tmp_path: Path) -> None:
    def shared(number: int) -> dict[int, object]:
        return {EVENT: ("UI", uid(f"1.2.9.{number}"))}

    files = a_series(tmp_path, series=1, tags=shared(1)) + a_series(
        tmp_path, series=2, hour="103000", tags=shared(1)
    )
    files += a_series(tmp_path, series=3, tags=shared(2))
    take(tmp_path / "out", files)
    assert states(tmp_path / "out")["siemens-1"].get("tube.exposures") == 2


def test_late_reconstruction_does_not_count_as_second_exposure(tmp_path: Path) -> None:
    take(tmp_path / "out", a_series(tmp_path / "a"))
    take(tmp_path / "out", a_series(tmp_path / "b", series=2))
    assert states(tmp_path / "out")["siemens-1"].get("tube.exposures") == 1


@pytest.mark.parametrize("first", ["images", "report"])
def test_dose_report_overrides_tube_load_estimated_from_headers(tmp_path: Path, first: str) -> None:
    files, dose = (
        a_series(tmp_path / "a"),
        [save(report([event(), event("1.2.9.2", seconds=2)], begun="20240229101500"), tmp_path)],
    )
    take(tmp_path / "out", files + dose if first == "images" else dose + files)
    state = states(tmp_path / "out")["siemens-1"]
    assert state.get("tube.exposures") == 2
    assert state.get("tube.scan_s") == 6
    assert state.get_record("tube.scan_s").quality == "measured"
    assert state.get("tube.source") == "rdsr"
    assert state.get("config.dlp_mGy_cm") == 560
    assert state.get("sync.gaps") == 0


def test_late_dose_report_replaces_committed_tube_load_estimate(
    tmp_path: Path,
) -> None:
    take(tmp_path / "out", a_series(tmp_path / "a"))
    with DicomIngest(tmp_path / "out") as intake:
        intake.ingest_file(save(report([event()]), tmp_path), "a file", NOW)
        intake.finish_series(NOW)
        intake.commit()
        assert intake.store.outcome_counts()["late"] == 1
        assert intake.logs["siemens-1"].state.get("tube.exposures") == 1
        assert intake.logs["siemens-1"].state.get("tube.mAs") == 210 * 4


def test_cumulative_dose_report_adds_only_new_exposures(tmp_path: Path) -> None:
    one = save(report([event()]), tmp_path, "1.dcm")
    two = save(
        report([event(), event("1.2.9.2", seconds=3)], instance="1.2.8.2"), tmp_path, "2.dcm"
    )
    take(tmp_path / "out", [one, two])
    state = states(tmp_path / "out")["siemens-1"]
    assert (state.get("tube.exposures"), state.get("tube.scan_s")) == (2, 7)


def test_dual_source_scanner_is_detected_and_wear_is_tracked_for_first_tube(tmp_path: Path) -> None:
    take(
        tmp_path / "out",
        [save(report([event(sources=[source("A", 140, 80), source("B", 80, 300)])]), tmp_path)],
    )
    state = states(tmp_path / "out")["siemens-1"]
    assert state.get("attributes.tube.sources") == 2
    assert state.get("tube.mAs") == 80 * 4


def test_ingest_counts_events_missing_from_dose_report_as_gaps(tmp_path: Path) -> None:
    take(tmp_path / "out", [save(report([event()], total=4), tmp_path)])
    assert states(tmp_path / "out")["siemens-1"].get("sync.gaps") == 3
