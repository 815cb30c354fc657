"""Import a table of earlier QA values and services into a twin."""

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core.errors import DataError, UsageError
from p2pftl.hospital.monitor.external_phantoms import read_latest_water_scan
from p2pftl.hospital.monitor.history_import import HistoryImport, import_history
from p2pftl.hospital.monitor.ingest import DicomIngest
from p2pftl.scanner.state.device_state import DeviceState
from p2pftl.scanner.state.text_view import load_twin_log
from tests.support.cases import slow
from tests.support.cli.twin_commands import run_twin_command
from tests.support.scanner.drawn_phantoms import Drawing
from tests.support.scanner.phantom_files import QUICK, at, phantom, took

HEADER = "date,water_hu,noise_hu,service\n"
TABLE = HEADER + "2024-01-10,0,6,\n2024-01-11,0.3,6,\n2024-01-12,0.6,6,\n"


def import_text(folder: Path, text: str, **options: Any) -> HistoryImport:
    (folder / "qa.csv").write_text(text)
    options.setdefault("phantom", phantom(folder / "in", 0)[0])
    return import_history(folder / "qa.csv", folder / "out", at(5), policy=QUICK, **options)


def read_baselines(folder: Path) -> list[tuple[float, ...]]:
    charts = load_twin_log(folder / "out", "siemens-1").state.protocols.values()
    keys = ("qa.baseline.n", "qa.baseline.mean", "qa.baseline.sd")
    return [tuple(round(chart.get(key, 0), 3) for key in keys) for chart in charts]


def scan_phantom(folder: Path, day: int, **change: Any) -> DeviceState:
    return took(folder / "out", phantom(folder / "in", day, size=256, **change), at(day + 0.5))


@pytest.mark.parametrize(
    ("change", "status", "lifecycle"),
    [
        ({}, "pass", "active"),
        slow({"offset": 4}, "warn", "commissioning"),
        slow({"mas": 80}, "fail", "quarantined"),
    ],
)
def test_first_phantom_scan_is_judged_against_imported_qa_baseline(
    tmp_path: Path, change: dict[str, float], status: str, lifecycle: str
) -> None:
    import_text(tmp_path, TABLE)
    state = scan_phantom(tmp_path, 0, **change)
    assert (state.get("qa.status"), state.lifecycle) == (status, lifecycle)


def test_imported_qa_baseline_ignores_old_tube_and_failed_scans_without_quarantine(
    tmp_path: Path,
) -> None:
    import_text(tmp_path, TABLE + "2024-01-09,12,6,\n2024-01-05,2,9,Tube replace\n")
    assert read_baselines(tmp_path) == [(3, 0.3, 6)]
    state = scan_phantom(tmp_path, 0)
    assert (state.quarantine, len(state.maintenance)) == ((), 1)


def test_typo_in_first_imported_qa_row_does_not_become_baseline(tmp_path: Path) -> None:
    (result,) = import_text(tmp_path, TABLE + "2024/01/09,0,60,\n").protocols.values()
    assert [verdict.status for verdict in result.verdicts] == ["fail", "pass", "pass", "pass"]
    assert read_baselines(tmp_path) == [(3, 0.3, 6)]


def test_phantom_scan_at_time_of_last_imported_qa_row_marks_scanner_active(tmp_path: Path) -> None:
    files = phantom(tmp_path / "in", 0, size=256)
    header = read_latest_water_scan(files).headers[0]
    assert header.t is not None
    import_text(tmp_path, f"{TABLE}{datetime.fromtimestamp(header.t, UTC).isoformat()},0,6,\n")
    assert scan_phantom(tmp_path, 0).lifecycle == "active"


def test_second_qa_history_import_adds_only_new_rows_and_updates_baseline(tmp_path: Path) -> None:
    import_text(tmp_path, TABLE)
    longer = TABLE + "2024-01-11,,,detector\n"
    import_text(tmp_path, longer, phantom=None)
    assert read_baselines(tmp_path) == [(1, 0.6, 6)]
    before = load_twin_log(tmp_path / "out", "siemens-1").head_hash
    import_text(tmp_path, longer)
    assert load_twin_log(tmp_path / "out", "siemens-1").head_hash == before


@pytest.mark.parametrize(("own_scans", "is_imported"), [(1, True), slow(3, False)])
def test_qa_history_import_replaces_existing_baseline_only_if_incomplete(
    tmp_path: Path, own_scans: int, is_imported: bool
) -> None:
    for day in range(own_scans):
        scan_phantom(tmp_path, day)
    import_text(tmp_path, TABLE + "2024-01-01,,,tube_replace\n", phantom=None)
    assert (read_baselines(tmp_path) == [(3, 0.3, 6)]) == is_imported
    assert scan_phantom(tmp_path, 3).lifecycle == "active"


def test_qa_history_import_does_not_end_scanner_quarantine(tmp_path: Path) -> None:
    scan_phantom(tmp_path, 0, offset=9)
    import_text(tmp_path, TABLE + "2024-01-01,,,baseline\n2024-02-03,0,6,water_cal\n")
    state = load_twin_log(tmp_path / "out", "siemens-1").state
    assert (state.lifecycle, state.get("qa.status")) == ("quarantined", "fail")
    assert state.failed_protocols


def test_imported_qa_spreadsheet_is_split_by_scanner_and_protocol(tmp_path: Path) -> None:
    text = (
        "Scanner;Date;Time;kV;Water (HU);Noise\n"
        "siemens-1;5.1.2024;7:30;120;-0,5;3,5\n"
        "siemens-1;5.1.2024;7:35;80;1,5;11\n"
        "ge-1;5.1.2024;7:00;120;4;4\n"
    )
    result = import_text(tmp_path, text)
    assert read_baselines(tmp_path) == [(1, -0.5, 3.5), (1, 1.5, 11)]
    assert any("differs from the baseline" in note for note in result.notes)


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ("1/2/2024,0,6,", "date"),
        slow("45300,0,6,", "date"),
        slow("2024-01-01 7.30,0,6,", "time"),
        slow("2024-01-01 0.3125,0,6,", "time"),
        slow("2099-01-01,0,6,", "future"),
        slow("2024-01-01,0,0,", "noise_hu"),
        slow("2024-01-01,0,,", "noise_hu"),
        slow("2024-01-01,TRUE,6,", "water_hu"),
        slow("2024-01-01,,,oil", "service"),
    ],
)
def test_invalid_qa_history_row_is_reported_by_line_and_nothing_is_imported(
    tmp_path: Path, row: str, message: str
) -> None:
    with pytest.raises(DataError, match=f"E334.*qa.csv:5.*{message}"):
        import_text(tmp_path, TABLE + row)
    with DicomIngest(tmp_path / "out") as ingest:
        assert not ingest.logs


def test_twin_named_in_qa_import_accepts_only_scans_of_its_own_scanner(tmp_path: Path) -> None:
    import_text(tmp_path, TABLE, name="siemens-2")
    other = tmp_path / "other.dcm"
    Drawing(96).water().write(other, DeviceSerialNumber="other")
    for options in ({"name": "room-1"}, {"name": "siemens-2", "phantom": other}):
        with pytest.raises(UsageError, match="E613"):
            import_text(tmp_path, TABLE, **options)
    with DicomIngest(tmp_path / "out") as ingest:
        files = [*phantom(tmp_path / "in", 1), other]
        twins = [ingest.ingest_file(file, "a file", at(2)).twin for file in files]
    assert twins == ["siemens-2", "siemens-3"]


@pytest.mark.slow
def test_exported_phantom_table_can_be_imported_again(tmp_path: Path) -> None:
    table = tmp_path / "qa.csv"
    table.write_text(TABLE + "2024-01-13,0,9,\n")
    (scan,) = phantom(tmp_path / "in", 0)
    exports = []
    for out in (tmp_path / "first", tmp_path / "second"):
        assert run_twin_command("import", table, "--phantom", scan, "--out", out)[0] == 0
        table = out / "pages" / "phantoms.csv"
        exports.append(table.read_text())
    assert exports[0] == exports[1]
    assert exports[0].count("imported") == 4
