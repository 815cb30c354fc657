"""Radiation dose per exam and per protocol, read from the log of a monitored scanner.

    exams = read_exam_doses(load_device_log(path))
    protocols = summarize_protocol_doses(exams)

An entry of kind "exam" replaces earlier ones of the same exam, e.g. when its dose report is late.
"""

from collections.abc import Iterable
from dataclasses import astuple, dataclass

import numpy as np

from p2pftl.scanner.state.log import DeviceLog

PHANTOM_PROTOCOL = "QA phantom"


@dataclass(frozen=True)
class ExamDose:
    """The radiation dose of one exam (study) on one scanner. Unknown values are None.

    Attributes:
        t: time of its first exposure by the scanner's clock, POSIX seconds
        protocol: name of the protocol, without patient data (docs/how-to/monitor-scanner.md)
        dlp: total dose length product, mGy cm
        ctdi: CTDIvol of the main scan, which is the one with the largest DLP, mGy
        ctdi_phantom: phantom that this CTDIvol refers to, "head" (16 cm) or "body" (32 cm)
        estimated: whether the DLP is a lower bound, from image headers or an incomplete report
        exposures: number of irradiation events
        notes: remarks on missing, invalid or inconsistent values
    """

    t: float
    protocol: str
    dlp: float | None
    ctdi: float | None
    ctdi_phantom: str | None
    estimated: bool
    exposures: int
    notes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Quartiles:
    """First quartile, median and third quartile of `n` values, linearly interpolated."""

    n: int
    q1: float
    median: float
    q3: float


@dataclass(frozen=True)
class ProtocolDose:
    """Dose statistics over the exams of one protocol.

    Attributes:
        ctdi_phantom: "head", "body" or None, as in `ExamDose`
        dlp: quartiles of the total dose-length product, mGy cm, or None if unknown
        ctdi: quartiles of CTDIvol, mGy, or None if unknown
    """

    protocol: str
    ctdi_phantom: str | None
    estimated: bool
    n: int
    dlp: Quartiles | None
    ctdi: Quartiles | None


def read_exam_doses(log: DeviceLog) -> list[ExamDose]:
    """Return the latest recorded dose of each exam in a device log, oldest exam first."""
    facts = (entry.fact for entry in log.entries if entry.fact.kind == "exam")
    latest = {fact.data["exam"]: fact for fact in facts}
    exams = [
        ExamDose(t=fact.t, **{**dose, "notes": tuple(dose["notes"])})
        for fact in latest.values()
        if (dose := fact.data["dose"])
    ]
    return sorted(exams, key=lambda exam: (exam.t, repr(astuple(exam))))


def summarize_protocol_doses(exams: Iterable[ExamDose]) -> list[ProtocolDose]:
    """Return dose quartiles for each protocol, with the most frequent protocol first.

    Estimated exams get rows of their own, since lower bounds would pull the median down. So do
    exams of another CTDI phantom: the same scan has about twice the dose in the head phantom.
    """
    groups: dict[tuple[str, str | None, bool], list[ExamDose]] = {}
    for exam in exams:
        groups.setdefault((exam.protocol, exam.ctdi_phantom, exam.estimated), []).append(exam)
    rows = [
        ProtocolDose(
            *key,
            n=len(group),
            dlp=_compute_quartiles(exam.dlp for exam in group),
            ctdi=_compute_quartiles(exam.ctdi for exam in group),
        )
        for key, group in groups.items()
    ]
    return sorted(
        rows, key=lambda row: (-row.n, row.protocol, row.estimated, row.ctdi_phantom or "")
    )


def _compute_quartiles(values: Iterable[float | None]) -> Quartiles | None:
    known = [value for value in values if value is not None]
    if not known:
        return None
    q1, median, q3 = np.percentile(known, (25, 50, 75)).tolist()
    return Quartiles(len(known), q1, median, q3)
