"""Exam doses from DICOM files, with the oddities of OpenREM's sample reports."""

import itertools
from pathlib import Path
from typing import Any

import pytest
from pydicom.dataset import Dataset, FileDataset

from p2pftl.hospital.monitor.service import record_service
from p2pftl.scanner.state.exam_doses import ExamDose, read_exam_doses
from p2pftl.scanner.state.text_view import (
    format_device_history,
    format_protocol_doses,
    load_twin_log,
)
from tests.support.cases import slow
from tests.support.data.ct_file import SECRET, text
from tests.support.scanner.ct_headers import (
    KVP,
    NOW,
    SERIAL,
    a_series,
    drop,
    event,
    image,
    number,
    report,
    save,
    source,
    states,
    take,
)

SCOUT, STATIONARY = "113805", "113806"


def totalled(events: list[Dataset], dlp: float | None, **more: Any) -> FileDataset:
    data = report(events, **more)
    data.ContentSequence[3].ContentSequence[1] = number("113813", dlp, "mGycm")
    return data


def exams(out: Path, name: str = "siemens-1") -> list[ExamDose]:
    return read_exam_doses(load_twin_log(out, name))


def exam_of(tmp_path: Path, *reports: FileDataset) -> ExamDose:
    take(tmp_path / "out", [save(data, tmp_path, str(n)) for n, data in enumerate(reports)])
    (exam,) = exams(tmp_path / "out")
    return exam


def test_exam_dose_uses_reported_total_dlp_and_ctdi_of_main_scan(tmp_path: Path) -> None:
    events = [
        event("1.2.9.1", mode=SCOUT, ctdi=0.14, dlp=11.51, seconds=8.37),
        event("1.2.9.2", ctdi=9.91, dlp=708.2, seconds=16.01),
        event("1.2.9.3", mode=STATIONARY, ctdi=36.1, dlp=4.81, seconds=1.5),
    ]
    exam = exam_of(tmp_path, totalled(events, 724.52, ProtocolName=f"Thorax^TAP {SECRET}"))
    assert exam == ExamDose(1709201700, "Thorax TAP * (spiral)", 724.52, 9.91, None, False, 3)
    log = load_twin_log(tmp_path / "out", "siemens-1")
    assert (log.state.get("config.dlp_mGy_cm"), log.state.get("config.ctdi_mGy")) == (724.52, 9.91)
    loads = [entry.fact.data["s"] for entry in log.entries if entry.fact.kind == "exposed"]
    assert loads == [8.37, 16.01, 1.5]
    assert "Thorax TAP * (spiral)  1      724.52       9.91" in format_protocol_doses(log)


def test_dose_report_keeps_ge_scout_exposure_despite_invalid_collimation(tmp_path: Path) -> None:
    scout = event(mode=SCOUT, ctdi=None, dlp=None)
    scout.ContentSequence[2].ContentSequence[3] = number("113827", 560, "mm")
    exam = exam_of(tmp_path, totalled([scout, event("1.2.9.2")], None))
    assert (exam.dlp, exam.estimated) == (280, False)
    assert "Collimation" in exam.notes[0]
    assert states(tmp_path / "out")["siemens-1"].get("tube.exposures") == 2


@pytest.mark.parametrize(("total", "dlp", "estimated"), [(300, 300, False), (None, 4, True)])
def test_negative_dlp_does_not_corrupt_exam_total_or_main_scan_choice(
    tmp_path: Path, total: float | None, dlp: float, estimated: bool
) -> None:
    tracking = event("1.2.9.2", mode=STATIONARY, ctdi=40, dlp=4)
    tracking.ContentSequence[2].ContentSequence[1] = number("113825", 10, "mm")
    exam = exam_of(tmp_path, totalled([tracking, event(dlp=-1)], total))
    assert (exam.dlp, exam.estimated, exam.ctdi) == (dlp, estimated, 8)


def test_dose_report_warns_when_total_contradicts_exposures(tmp_path: Path) -> None:
    exam = exam_of(tmp_path, totalled([event()], 999))
    assert exam.dlp == 999
    assert " 280" in exam.notes[0]


@pytest.mark.parametrize(
    ("second", "more", "dlp"),
    [
        pytest.param([1, 2], {}, 560, id="grows"),
        slow([2], {"begun": "20240229102500"}, 560, id="continued"),
        slow([1], {"study": 2}, 280, id="under another study"),
    ],
)
@pytest.mark.parametrize("step", [1, slow(-1)])
def test_two_dose_reports_of_one_exam_count_each_exposure_once(
    tmp_path: Path, second: list[int], more: dict[str, Any], dlp: float, step: int
) -> None:
    events = [event(f"1.2.9.{n}") for n in second]
    reports = totalled([event()], 280), totalled(events, 280 * len(events), instance="1.5", **more)
    assert exam_of(tmp_path, *reports[::step]).dlp == dlp
    assert states(tmp_path / "out")["siemens-1"].get("tube.exposures") == dlp / 280


def test_reused_irradiation_event_uid_does_not_merge_exposures_or_exams(tmp_path: Path) -> None:
    reports = [totalled([event(), event()], 560, instance="1.5")] + [
        totalled([event()], 280, study=n, instance=f"1.{n}", begun=f"2024030{n}10") for n in (2, 3)
    ]
    take(tmp_path / "out", [save(data, tmp_path, str(n)) for n, data in enumerate(reports)])
    assert [exam.dlp for exam in exams(tmp_path / "out")] == [560, 280, 280]


def test_late_dose_report_replaces_estimate_by_appending_log_entries(tmp_path: Path) -> None:
    out = tmp_path / "out"
    take(out, a_series(tmp_path, tags={0x00181030: ("LO", text("5.1 Routine Chest"))}))
    before = load_twin_log(out, "siemens-1").to_json_lines()
    assert [(exam.dlp, exam.estimated) for exam in exams(out)] == [(7.125, True)]
    take(out, [save(totalled([event()], 280), tmp_path)])
    log = load_twin_log(out, "siemens-1")
    assert log.to_json_lines().startswith(before)
    # as with GE, only the images name the protocol
    assert exams(out) == [ExamDose(1709201700, "5.1 Routine Chest", 280, 8, None, False, 1)]
    assert log.state.get_record("tube.mAs").quality == "measured"
    assert "replaces the estimate" in format_device_history(log)


def test_late_dose_report_adds_no_wear_to_replacement_tube(tmp_path: Path) -> None:
    out = tmp_path / "out"
    take(out, a_series(tmp_path))
    record_service(out, "siemens-1", "tube_replace", NOW, by="engineer")
    take(out, [save(report([event()]), tmp_path)])
    assert states(out)["siemens-1"].get("tube.mAs") == 0


def test_tube_load_falls_back_to_image_headers_when_dose_report_is_incomplete(
    tmp_path: Path,
) -> None:
    dose = save(totalled([event(seconds=None)], 280), tmp_path)
    take(tmp_path / "out", [*a_series(tmp_path), dose])
    state = states(tmp_path / "out")["siemens-1"]
    assert (state.get("config.dlp_mGy_cm"), state.get("tube.source")) == (280, "header")


@pytest.mark.slow
def test_exam_doses_are_independent_of_file_order_and_batching(tmp_path: Path) -> None:
    hot = [event(f"1.2.9.{n}", seconds=40, sources=[source(ma=700)], dlp=n) for n in (1, 2)]
    thick = {0x00180050: ("DS", text("5")), SERIAL: None}
    later = {"study": 3, "hour": "120000"}
    files = [
        save(totalled(hot[:1], 1), tmp_path, "first"),
        save(totalled(hot[1:], 2, study=2, instance="1.5", begun="20240229110000"), tmp_path),
        drop(tmp_path, "of the first", image()),
        drop(tmp_path, "thin", image(series=1, **later)),
        drop(tmp_path, "thin too", image(2, series=1, z=9.0, tags={KVP: None}, **later)),
        drop(tmp_path, "thick", image(series=2, tags=thick, **later)),
    ]
    results = []
    for n, order in enumerate(itertools.islice(itertools.permutations(files), 0, None, 143)):
        out = tmp_path / f"out{n}"
        for batch in [[file] for file in order] if n else [list(order)]:
            take(out, batch)
        (state,) = states(out).values()
        records = {p: r for p, r in state.records.items() if p.startswith(("config", "tube"))}
        results.append((records, exams(out)))
        assert results[-1] == results[0]
    assert [exam.dlp for exam in results[0][1]] == [1, 2, 7.875]


def test_phantom_dose_is_not_recorded_as_patient_dose(tmp_path: Path) -> None:
    out = tmp_path / "out"
    take(out, [save(report([event()], ProtocolName="Head"), tmp_path)])
    take(out, a_series(tmp_path, 1, tags={0x00280300: ("CS", text("YES"))}))
    assert [exam.protocol for exam in exams(out)] == ["QA phantom"]
    assert states(out)["siemens-1"].get("config.dlp_mGy_cm") is None


def test_philips_dose_screen_is_used_until_structured_dose_report_arrives(tmp_path: Path) -> None:
    page, row = report([], Manufacturer="Philips", instance="1.5"), Dataset()
    page.SOPClassUID, page.Modality = "1.2.840.10008.5.1.4.1.1.7", "CT"
    row.KVP, row.ExposureTime, row.XRayTubeCurrentInuA, row.CTDIvol = 120, 5000, 200_000, 9.3
    page.ExposureDoseSequence = [row]
    for data in (page, row):
        data.private_block(0x00E1, "ELSCINT1", create=True).add_new(0x21, "DS", "657.85")
    out = tmp_path / "out"
    take(out, [save(page, tmp_path)])
    assert [(exam.dlp, exam.ctdi) for exam in exams(out, "philips-1")] == [(657.85, 9.3)]
    assert states(out)["philips-1"].get("tube.mAs") == 1000
    take(out, [save(totalled([event()], 280, Manufacturer="Philips"), tmp_path)])
    assert [exam.dlp for exam in exams(out, "philips-1")] == [280]
