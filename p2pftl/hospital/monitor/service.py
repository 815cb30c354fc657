"""Record maintenance of a monitored scanner and update its lifecycle state."""

import json
from pathlib import Path
from typing import TypedDict

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, UsageError, suggest_name
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.hospital.monitor.ingest import DicomIngest
from p2pftl.scanner.qa import lifecycle
from p2pftl.scanner.qa.lifecycle import REBASELINING_SERVICES, LifecycleTransition
from p2pftl.scanner.state.device_state import DeviceState
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.text_view import STORE_FILE, load_twin_log

QUEUED_SERVICE_SUFFIX = ".service.json"


class ServiceRequest(TypedDict):
    """The details of one maintenance visit. See `record_service` for the fields."""

    t: float
    kind: str
    by: str
    part: str
    note: str
    downtime_h: float


def record_service(
    out: Path,
    name: str,
    kind: str,
    t: float,
    *,
    by: str,
    part: str = "",
    note: str = "",
    downtime_h: float = 0.0,
) -> DeviceState | None:
    """Record a maintenance visit and return the new device state.

    If a running `twin watch` has locked the folder, the visit is queued for that process and None
    is returned.

    A scanner that was quarantined or offline must pass phantom scans before it is trusted again. A
    trusted scanner starts a new baseline after a service that changes its images.

    Args:
        kind: one of `lifecycle.SERVICE_KINDS`
        t: time of the service, POSIX seconds
        by: role of the person who performed the service
        part: part that was replaced or changed
        downtime_h: hours for which the scanner was out of use

    Raises:
        CheckpointError: E501 if the folder has no watched twins
        UsageError: E510 if the folder cannot be written, E613 for an unknown name or kind
    """
    if not (out / STORE_FILE).is_file():
        raise CheckpointError(
            codes.RUN_NOT_FOUND,
            "no watched scanners in this folder: it is not an output of `p2pftl twin watch`",
            where=out.name,
            fix="give the --out of p2pftl twin watch",
        )
    if not by.strip():
        raise UsageError(
            codes.INVALID_OPTIONS,
            "the service record must state who performed the service",
            fix="give their role with --by",
        )
    service: ServiceRequest = {
        "t": t,
        "kind": kind,
        "by": by,
        "part": part,
        "note": note,
        "downtime_h": downtime_h,
    }
    try:
        with DicomIngest(out) as ingest:
            record_queued_services(ingest)
            return _add_service(ingest, name, service)
    except UsageError as problem:
        if problem.code != codes.FOLDER_LOCKED:
            raise
    # Another process has locked the folder. Validate the service on a copy of the log, then queue
    # it in a file.
    _update_serviced_log(load_twin_log(out, name), **service)
    try:
        request = out / f"{t:.6f}-{name}{QUEUED_SERVICE_SUFFIX}"
        write_atomically(request, json.dumps([name, service]), durable=True)
    except OSError:
        raise UsageError(
            codes.OUTPUT_NOT_WRITABLE,
            "cannot record the maintenance: the folder of the twins cannot be written",
            where=out.name,
            fix="check its permissions and the free disk space",
        ) from None
    return None


def record_queued_services(ingest: DicomIngest) -> None:
    """Record the maintenance visits that were queued while the folder was locked.

    Raises:
        CheckpointError: E502 if a queued file is damaged or cannot be removed
    """
    for request in sorted(ingest.out.glob(f"*{QUEUED_SERVICE_SUFFIX}")):
        try:
            name, service = json.loads(request.read_bytes())
            # a crash may have come between recording and removing it
            if all(known["t"] != service["t"] for known in ingest.logs[name].state.maintenance):
                _add_service(ingest, name, service)
            request.unlink()
        except OSError, ValueError, TypeError, KeyError:
            raise CheckpointError(
                codes.DAMAGED_STATE,
                "the queued service record cannot be read or removed",
                where=request.name,
                fix="delete it, and report the service again as the user who runs the watch",
            ) from None


def _add_service(ingest: DicomIngest, name: str, service: ServiceRequest) -> DeviceState:
    if name not in ingest.logs:
        raise UsageError(
            codes.INVALID_OPTIONS,
            f"there is no twin {name} in this folder",
            fix=suggest_name(name, ingest.logs),
        )
    log = ingest.logs[name].copy()
    known = len(log)
    _update_serviced_log(log, **service)
    for entry in log.entries[known:]:
        ingest.queue_log_entry(
            name, entry.fact.kind, entry.fact.t, entry.fact.source, entry.fact.data
        )
    ingest.commit()
    return log.state


def _update_serviced_log(
    log: DeviceLog, t: float, kind: str, by: str, part: str, note: str, downtime_h: float
) -> None:
    """Append a maintenance visit and the resulting lifecycle transitions to a device log."""
    out_of_use = log.state.lifecycle in ("quarantined", "offline", "maintenance")
    if log.state.lifecycle in ("quarantined", "offline"):
        lifecycle.record_transition(
            log, t, LifecycleTransition("maintenance", "service was here"), source="manual"
        )
    lifecycle.record_maintenance(log, t, kind, part=part, by=by, note=note, downtime_h=downtime_h)
    if out_of_use:
        awaited = "; ".join(sorted(log.state.failed_protocols))
        reason = "phantoms must pass first" + (f": {awaited}" if awaited else "")
        lifecycle.record_transition(
            log, t, LifecycleTransition("verifying", reason), source="manual"
        )
    elif kind in REBASELINING_SERVICES and log.state.lifecycle in ("active", "warn"):
        lifecycle.record_transition(
            log, t, LifecycleTransition("baseline", kind.replace("_", " ")), source="manual"
        )
