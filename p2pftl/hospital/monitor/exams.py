"""Compute the dose and tube load of one exam from its dose reports and images.

The result does not depend on the order in which files arrive or on the key used to hash UIDs.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from p2pftl.hospital.readers.irradiation import (
    IrradiationEvent,
    SeriesSummary,
    estimate_irradiations,
)
from p2pftl.hospital.readers.protocol_names import label_protocol
from p2pftl.hospital.readers.rdsr import DoseReport
from p2pftl.scanner.state.exam_doses import PHANTOM_PROTOCOL, ExamDose

TOTAL_TOLERANCE = 0.02  # scanners round the total, some to whole mGy cm


@dataclass(frozen=True)
class Exam:
    """Dose and tube load of one exam.

    Attributes:
        source: "rdsr" for a radiation dose structured report, "header" for image headers
        ssde: size specific dose estimate of the main scan, mGy; None if unknown
        exposures: the irradiation events that load the tube, each with a time
    """

    dose: ExamDose
    source: str
    ssde: float | None
    exposures: tuple[IrradiationEvent, ...]


def assess_exam(
    reports: Sequence[DoseReport], series: Sequence[SeriesSummary], arrived: float
) -> Exam | None:
    """Compute an exam's radiation dose from its dose reports and image headers.

    The result is None if there is neither a report nor an exposure.

    Args:
        arrived: fallback exam time if the files contain no time, POSIX seconds
    """
    estimates = estimate_irradiations(series)
    reports = _drop_superseded_reports(reports)
    reported = list({event.key: event for report in reports for event in report.events}.values())
    if not reports and not estimates:
        return None
    # Prefer reported events to estimates from image headers.
    events = reported or estimates
    dlp, complete, notes = _total_dlp(reports, events)
    times = [event.t for event in events] + [report.t for report in reports]
    t = min((time for time in times if time is not None), default=arrived)
    main = _select_main_scan(events)
    from_images = _select_main_scan(estimates)
    protocol = label_protocol(
        [*(report.protocol for report in reversed(reports)), main.protocol, from_images.protocol],
        main.region or from_images.region,
        main.mode,
    )
    if any(item.phantom for item in reports) or any(item.phantom for item in series):
        protocol = PHANTOM_PROTOCOL
    dose = ExamDose(
        t, protocol, dlp, main.ctdi, main.ctdi_phantom, not complete, len(events), notes
    )
    # Reports made from dose screenshots contain only doses. Take the tube load from the images.
    if estimates and not any(event.first_tube_load for event in reported):
        events = estimates
    exposures = tuple(replace(event, t=t) if event.t is None else event for event in events)
    return Exam(dose, "rdsr" if reports else "header", main.ssde, exposures)


def _drop_superseded_reports(reports: Sequence[DoseReport]) -> list[DoseReport]:
    """Drop dose reports whose events all appear in another report, and sort the rest by time.

    Siemens sends a growing report after each scan, but a separate one for a continued study.
    """
    reports = [report for report in reports if not report.dose_page] or reports
    ordered = sorted(
        reports,
        key=lambda report: (
            len(report.events),
            report.written or 0.0,
            report.total_dlp or 0.0,
            [event.content_key for event in report.events],
        ),
    )
    keys = [{event.key for event in report.events} for report in ordered]
    kept = [
        report
        for number, report in enumerate(ordered)
        if not any(keys[number] <= later for later in keys[number + 1 :])
    ]
    return sorted(kept, key=lambda report: report.written or 0.0)


def _total_dlp(
    reports: Sequence[DoseReport], events: Sequence[IrradiationEvent]
) -> tuple[float | None, bool, tuple[str, ...]]:
    """Return the total dose-length product (mGy cm), whether it is fully measured, and notes."""
    notes = sorted({f"left out: {name}" for report in reports for name in report.odd_values})
    missing = sum(report.missing_events for report in reports)
    if missing:
        notes.append(f"exposures missing in the report: {missing}")
    doses = [event.dlp for event in events if event.dlp is not None]
    summed = round(math.fsum(doses), 4) if doses else None
    # GE and Canon give no dose for scouts
    complete = not missing and all(
        event.source == "rdsr" and (event.dlp or event.mode == "constant angle") for event in events
    )
    # Use the totals of the reports only if every report has one and no event appears twice.
    totals = [report.total_dlp for report in reports if report.total_dlp is not None]
    overlap = sum(len(report.events) for report in reports) > len(events)
    if not reports or len(totals) < len(reports) or overlap:
        return summed, complete and bool(events), tuple(notes)
    total = round(math.fsum(totals), 4)
    if complete and summed and abs(total - summed) > max(1.0, TOTAL_TOLERANCE * total):
        notes.append(f"the exposures add up to {summed:g} mGy cm, not to the report's total")
    return total, True, tuple(notes)


def _select_main_scan(events: Sequence[IrradiationEvent]) -> IrradiationEvent:
    """Return the scan with the largest dose-length product (DLP), ignoring scout views.

    If a scan with table movement has no DLP, the longest scan is chosen instead, so that bolus
    tracking is not mistaken for the main scan. If there are only scouts, an empty event is
    returned.
    """
    scans = [event for event in events if event.mode != "constant angle"]
    by_dose = all(event.dlp or event.mode == "stationary" for event in scans)
    return max(
        scans,
        key=lambda event: (event.dlp or 0.0 if by_dose else 0.0, event.length_mm or 0.0),
        default=IrradiationEvent("", "", None, "header", None, ()),
    )
