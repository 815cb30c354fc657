"""Record exams in a scanner's device log, and correct them when more files arrive.

The log is append-only, so a correction is a new "exam" entry. If exposures were withdrawn or
arrived out of order, a "recounted" entry follows with the recomputed totals of the X-ray tube.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict

from p2pftl.hospital.monitor.exams import Exam, assess_exam
from p2pftl.hospital.monitor.ingest_store import DeviceRecord, IngestStore, StoredExam
from p2pftl.scanner.state.device_state import TUBE_TOTALS, DeviceState
from p2pftl.scanner.state.exam_doses import PHANTOM_PROTOCOL
from p2pftl.scanner.state.tube import Tube

# (time in POSIX seconds, number within its exam, kV, mA, s, source)
Load = tuple[float, int, float, float, float, str]
_QUALITY = {"rdsr": "measured", "header": "derived"}


def record_changed_exams(store: IngestStore, device: DeviceRecord, state: DeviceState) -> None:
    """Queue log entries for every exam of a scanner that has received new files."""
    changes = []
    for study, arrived, old in store.changed_exams(device.name):
        exam = _assess_study(store, device.name, study, arrived)
        changes.append((study, old, _serialize_exam(exam) if exam else {}))
    if not changes:
        return
    # Compare the exposures of each exam before and after, to update the tube totals.
    added: Counter[Load] = Counter()
    withdrawn: Counter[Load] = Counter()
    for study, old, new in sorted(changes, key=lambda change: _rank_exam(change[2])):
        _record_exam(store, device, study, old, new)
        before = Counter(_list_loads([old]))
        after = Counter(_list_loads([new]))
        added += after - before
        withdrawn += before - after
    _record_tube_loads(store, device, state, sorted(added.elements()), bool(withdrawn))
    _record_newest_dose(store, device)


def _assess_study(store: IngestStore, name: str, study: str, arrived: float) -> Exam | None:
    reports = store.reports_of_exam(name, study)
    if not reports and store.has_report(name, study):
        return None  # its exposures were reported under another study before
    records = store.series_of_study(name, study)
    # An exam whose headers have a date but no time belongs to that date.
    days = [day for record in records if (day := record.image.get("day")) is not None]
    series = [record.series_summary for record in records]
    return assess_exam(reports, series, min(days, default=arrived))


def _serialize_exam(exam: Exam) -> StoredExam:
    dose = {**asdict(exam.dose), "notes": list(exam.dose.notes)}
    loads = [
        [event.t, number, *event.first_tube_load, event.source]
        for number, event in enumerate(exam.exposures)
        if event.first_tube_load
    ]
    return {
        "t": dose.pop("t"),
        "dose": dose,
        "source": exam.source,
        "ssde": exam.ssde,
        "loads": loads,
        "no load": len(exam.exposures) - len(loads),
        "sources": max((len(event.loads) for event in exam.exposures), default=1),
    }


def _rank_exam(exam: StoredExam) -> tuple[float, str]:
    return exam.get("t", 0.0), repr(exam)


def _list_loads(exams: Iterable[StoredExam]) -> list[Load]:
    return [tuple(load) for exam in exams for load in exam.get("loads", ())]


def _record_exam(
    store: IngestStore,
    device: DeviceRecord,
    study: str,
    old: StoredExam,
    new: StoredExam,
) -> None:
    """Save an exam, and log its radiation dose if the dose is new or has changed.

    An empty `old` or `new` means that there is no exam.
    """
    is_patient = bool(new) and new["dose"]["protocol"] != PHANTOM_PROTOCOL
    store.save_exam(device.name, study, new["t"] if is_patient else None, new)
    store.count_outcome("no load", new.get("no load", 0) - old.get("no load", 0))
    if old.get("source") == "header" and new.get("source") == "rdsr":
        store.count_outcome("late")
    if any(old.get(key) != new.get(key) for key in ("t", "dose")):
        data = {"exam": study, "dose": new.get("dose")}
        if old:
            data["replaces"] = "estimate" if old["source"] == "header" else "report"
        store.queue_log_entry(device, "exam", (new or old)["t"], new.get("source", "rdsr"), data)
    if new.get("sources", 1) > old.get("sources", 1):
        values = {"attributes.tube.sources": new["sources"]}
        store.queue_log_entry(device, "observed", new["t"], "rdsr", {"values": values})


def _record_tube_loads(
    store: IngestStore,
    device: DeviceRecord,
    state: DeviceState,
    added: list[Load],
    withdrawn: bool,
) -> None:
    """Log new X-ray exposures, and keep the X-ray tube's total wear up to date.

    The totals are recomputed if an exposure was withdrawn or arrived out of order.

    The order matters because heat, and therefore wear, depends on the pauses between exposures.
    """
    for t, _, kvp, ma, seconds, source in added:
        load = {"kvp": kvp, "ma": ma, "s": seconds, "quality": _QUALITY[source]}
        store.queue_log_entry(device, "exposed", t, source, load)
    installed = state.get("tube.installed")
    last = device.last_exposure
    in_order = not added or all(t is None or t < added[0][0] for t in (installed, last))
    if added:
        device.last_exposure = added[-1][0] if last is None else max(last, added[-1][0])
    if in_order and not withdrawn:
        return
    # Replay every exposure since the current tube was installed.
    loads = sorted(_list_loads(store.all_exams(device.name)))
    loads = [load for load in loads if installed is None or load[0] >= installed]
    if loads:
        t = loads[-1][0]
        source = loads[-1][5]
    else:
        t = installed or last or 0.0
        source = "rdsr"
    tube = Tube(wear=state.wear, t=loads[0][0] if loads else t)
    for start, _, kvp, ma, seconds, _ in loads:
        tube = tube.cool_until(start).apply_exposure(kvp, ma, seconds)
    totals = {name: getattr(tube, name) for name in ("t", *TUBE_TOTALS)}
    store.queue_log_entry(
        device, "recounted", t, source, {"tube": totals, "quality": _QUALITY[source]}
    )


def _record_newest_dose(store: IngestStore, device: DeviceRecord) -> None:
    """Record the dose of the most recent patient exam, regardless of the order of arrival."""
    exam = max(store.newest_exams(device.name), key=_rank_exam, default=StoredExam())
    dose = exam.get("dose", {})
    shown = [exam[key] for key in ("t", "source", "dose", "ssde")] if exam else []
    if shown == device.recorded_dose:
        return
    if exam:
        t = exam["t"]
        source = exam["source"]
    else:
        t, source = device.recorded_dose[:2]
    device.recorded_dose = shown
    store.mark_changed(device)
    values = {
        "config.ctdi_mGy": dose.get("ctdi"),
        "config.ctdi_phantom": dose.get("ctdi_phantom"),
        "config.ssde_mGy": exam.get("ssde"),
    }
    store.queue_log_entry(device, "observed", t, source, {"values": values})
    quality = "derived" if dose.get("estimated") else "measured"
    total = {"config.dlp_mGy_cm": dose.get("dlp")}
    store.queue_log_entry(device, "observed", t, source, {"values": total, "quality": quality})
