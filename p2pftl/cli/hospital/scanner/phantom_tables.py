"""Print the results of `p2pftl twin qa` and `import`, and the unused entries of a limits file."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from p2pftl.core.utils.terminal_text import print_text
from p2pftl.reporting.results.formatting import format_count

if TYPE_CHECKING:
    from p2pftl.hospital.monitor.external_phantoms import PhantomCheckReport
    from p2pftl.hospital.monitor.history_import import HistoryImport
    from p2pftl.hospital.monitor.phantoms import PhantomCheck
    from p2pftl.hospital.qa.limits import LimitRule
    from p2pftl.scanner.qa.verdicts import QaPolicy

# The column heading and number of decimals for each measurement.
_WATER_COLUMNS = {
    "mean": ("water HU", 1),
    "sd": ("noise HU", 2),
    "unif": ("edge HU", 1),
    "air": ("air HU", 0),
    "ring": ("ring HU", 2),
    "mtf50": ("MTF50/mm", 3),
    "nps_f": ("NPS/mm", 3),
}


def print_phantom_checks(report: PhantomCheckReport, policy: QaPolicy | None) -> None:
    """Print a table of QA results per scanner and protocol, and count the skipped images."""
    for number, (title, checks) in enumerate(report.checks.items()):
        print_text(("\n" if number else "") + title)
        _print_table(checks)
    if any(checks[0].ranges is None for checks in report.checks.values()):
        print_text("Noise is judged only against earlier scans. MTF50 and NPS have no limit.")
    for reason, count in sorted(report.left_out.items()):
        print_text(f"not judged: {format_count(count, 'image')}, {reason}")
    _print_unused_rules(policy, report.rules)


def print_history_import(result: HistoryImport) -> None:
    """Print how many rows were imported, and the resulting baseline of each protocol."""
    count = sum(len(protocol.verdicts) for protocol in result.protocols.values())
    services = format_count(result.service_count, "service")
    print_text(f"{result.twin}: imported {format_count(count, 'phantom scan')} and {services}")
    for label, protocol in result.protocols.items():
        verdicts = protocol.verdicts
        failed = sum(verdict.status == "fail" for verdict in verdicts)
        print_text(f"{label}: {format_count(len(verdicts), 'scan')}, {failed} outside the limits")
        baseline = protocol.baseline
        line = f"  baseline: {baseline.n} of {protocol.policy.charts.days} scans"
        if baseline.n:
            line += f", water {baseline.mean:+z.1f} HU, noise {baseline.sd:.2f} HU"
        if protocol.keeps_own_baseline:
            line += " (unchanged, because the twin has enough scans of its own)"
        print_text(line)
        if verdicts and verdicts[-1].reasons:
            print_text(f"  the latest imported scan fails: {'; '.join(verdicts[-1].reasons)}")
    for note in result.notes:
        print_text(f"note: {note}")


def print_unused_limits(policy: QaPolicy | None, out: Path) -> None:
    """Print the entries of a limits file that match no phantom scan logged in `out`."""
    if policy is None:
        return
    from p2pftl.hospital.qa.limits import QaProtocol, find_rules
    from p2pftl.scanner.state.log import load_device_log
    from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX

    used = []
    for log in map(load_device_log, out.glob(f"*{DEVICE_LOG_SUFFIX}")):
        state = log.state
        facts = [entry.fact.data for entry in log.entries]
        names = (state.name, state.get("attributes.model"), state.get("attributes.vendor"))
        for protocol in {QaProtocol(**data["settings"]) for data in facts if "settings" in data}:
            used += find_rules(policy, names, protocol)
    _print_unused_rules(policy, used)


def _print_unused_rules(policy: QaPolicy | None, used: Sequence[LimitRule]) -> None:
    from p2pftl.hospital.qa.limits import SitePolicy

    if not isinstance(policy, SitePolicy):
        return
    for rule in policy.rules:
        kvp = rule.kvp and f"{rule.kvp:g} kV"
        slice_mm = rule.slice_mm and f"{rule.slice_mm:g} mm"
        subject = ", ".join(part for part in (rule.scanner, kvp, rule.kernel, slice_mm) if part)
        if subject and rule not in used and (rule.limits or rule.charts or rule.inserts):
            print_text(f"note: the limits for {subject} were not used: no such phantom")


def _print_table(checks: Sequence[PhantomCheck]) -> None:
    """Print one row per phantom check, followed by the allowed HU ranges of any inserts."""
    from p2pftl.scanner.state.tube import SECONDS_PER_DAY

    start = checks[0].t or 0.0
    ranges = checks[0].ranges
    columns = _WATER_COLUMNS
    if ranges is not None:
        columns = {name: (f"{name} HU".rjust(11), 1) for check in checks for name in check.values}
    print_text("  ".join(["   day  images", *(title for title, _ in columns.values()), "status"]))
    for check in checks:
        day = "     ?" if check.t is None else f"{(check.t - start) / SECONDS_PER_DAY:6.1f}"
        cells = [day, f"{check.image_count:6}"]
        for name, (title, digits) in columns.items():
            value = check.values.get(name, math.nan)
            cells.append(("-" if math.isnan(value) else f"{value:.{digits}f}").rjust(len(title)))
        reasons = [*check.reasons]
        if not check.is_charted:
            cause = "no date in the header" if check.t is None else "same time as the one before"
            reasons.append(f"{cause}, so not on the control charts")
        print_text("  ".join(filter(None, (*cells, check.status, "; ".join(reasons)))))
    if ranges is not None:
        allowed = {name: f"{low:g}..{high:g}" for name, (low, high) in ranges.items()}
        cells = [
            allowed.get(name, "no limit").rjust(len(title)) for name, (title, _) in columns.items()
        ]
        print_text("  ".join(["allowed".rjust(14), *cells]))
