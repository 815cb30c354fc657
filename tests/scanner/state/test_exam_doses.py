from dataclasses import asdict, replace

from p2pftl.scanner.state.exam_doses import (
    ExamDose,
    Quartiles,
    read_exam_doses,
    summarize_protocol_doses,
)
from p2pftl.scanner.state.log import DeviceLog

CHEST = ExamDose(10.0, "Chest", 290.0, 8.0, "body", estimated=False, exposures=2)


def test_read_exam_doses_uses_latest_entry_per_exam() -> None:
    log = DeviceLog.create("ge-1", 0.0, source="header")
    earlier = replace(CHEST, t=5.0, notes=("a note",))
    estimate = replace(CHEST, dlp=20.0, estimated=True)
    for key, exam in (("a", estimate), ("b", earlier), ("c", estimate), ("a", CHEST)):
        dose = asdict(exam)
        log.append_event("exam", dose.pop("t"), "rdsr", {"exam": key, "dose": dose})
    log.append_event("exam", 10.0, "rdsr", {"exam": "c", "dose": None})
    assert read_exam_doses(log) == [earlier, CHEST]


def test_dose_quartiles_are_split_by_ctdi_phantom_and_estimated_flag() -> None:
    exams = [replace(CHEST, dlp=dlp) for dlp in (100.0, 200.0, None, 300.0, 1000.0)]
    exams += [replace(CHEST, estimated=True, ctdi=None), replace(CHEST, ctdi_phantom="head")]
    body, head, estimated = summarize_protocol_doses(exams)
    assert (body.n, body.dlp) == (5, Quartiles(4, 175, 250, 475))
    assert (head.n, head.ctdi_phantom) == (1, "head")
    assert (estimated.estimated, estimated.ctdi) == (True, None)
