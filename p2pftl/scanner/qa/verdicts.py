"""Check a phantom reading against single-day limits and multi-day control charts.

The status is one of:

- fail: a limit is exceeded, or a repeated phantom confirmed the alarm of a control chart
- warn: a control chart is in alarm, or the air value or the ring artefacts are unusual
- stale: the last phantom is too old
- pass: none of these
"""

import math
from dataclasses import asdict, dataclass, field
from typing import Annotated, Any, Literal

from annotated_types import Gt

from p2pftl.scanner.qa.charts import ChartPolicy, ControlCharts, PhantomBaseline
from p2pftl.scanner.qa.protocol import PhantomReading
from p2pftl.scanner.state.device_state import DeviceState

QaStatus = Literal["pass", "warn", "fail", "stale"]


@dataclass(frozen=True)
class QaLimits:
    """Limits for the values measured in one phantom image.

    Attributes:
        mean_hu: maximum deviation of water from 0 HU
        sd_share: maximum relative change of the noise from the baseline (0.2 is 20 %)
        unif_hu: maximum difference between the centre and the edge of the phantom, HU
        air_hu: deviation of air from -1000 HU above which a warning is given, HU
        ring_hu: ring artefact strength above which a warning is given, HU
        stale_days: age at which the last phantom scan counts as overdue, device days
    """

    mean_hu: Annotated[float, Gt(0)] = 5.0
    sd_share: Annotated[float, Gt(0)] = 0.2
    unif_hu: Annotated[float, Gt(0)] = 5.0
    air_hu: Annotated[float, Gt(0)] = 10.0
    ring_hu: Annotated[float, Gt(0)] = 1.0
    stale_days: Annotated[float, Gt(0)] = 2.0


@dataclass(frozen=True)
class QaPolicy:
    """The rules that decide whether a phantom scan passes quality assurance (QA).

    Attributes:
        limits: limits for the values measured in a single phantom scan
        charts: control charts, which detect slow drifts
        repeats: number of consecutive phantom scans that must pass before a serviced scanner is
            trusted again
    """

    limits: QaLimits = field(default_factory=QaLimits)
    charts: ChartPolicy = field(default_factory=ChartPolicy)
    repeats: Annotated[int, Gt(0)] = 3


@dataclass(frozen=True)
class QaVerdict:
    """The QA result of one phantom scan, with the updated charts and baseline.

    Attributes:
        charts: control charts for the next day
        baseline: baseline for the next day
        alarms: control charts in alarm
    """

    status: QaStatus
    reasons: tuple[str, ...]
    charts: ControlCharts
    baseline: PhantomBaseline
    alarms: tuple[str, ...] = ()


def assess_phantom_reading(
    reading: PhantomReading,
    baseline: PhantomBaseline,
    charts: ControlCharts,
    policy: QaPolicy,
    repeat: PhantomReading | None = None,
) -> QaVerdict:
    """Check one day's phantom reading against the limits and the control charts.

    While the baseline has fewer than `policy.charts.days` phantoms, each phantom within the limits
    is added to it, and the control charts are not used.

    Args:
        baseline: baseline before this day
        charts: control charts before this day
        repeat: second phantom of the same device day, which confirms or clears an alarm
    """
    violations = find_limit_violations(reading, baseline, policy.limits)
    warnings = _find_warnings(reading, policy)
    if baseline.n < policy.charts.days:
        if violations:
            return QaVerdict("fail", violations, charts, baseline)
        status: QaStatus = "warn" if warnings else "pass"
        return QaVerdict(status, warnings, charts, baseline.add_reading(reading))
    updated = charts.update(reading, baseline, policy.charts)
    alarms = updated.alarms(policy.charts)
    if alarms and repeat is not None:
        # Add the repeat's violations once per quantity, which is the first word of each text.
        reported = {text.split()[0] for text in violations}
        violations += tuple(
            text
            for text in find_limit_violations(repeat, baseline, policy.limits)
            if text.split()[0] not in reported
        )
        # An alarm is confirmed if the repeat, used instead of the first reading, raises it too.
        repeat_alarms = charts.update(repeat, baseline, policy.charts).alarms(policy.charts)
        confirmed = tuple(f"{name}, confirmed" for name in alarms if name in repeat_alarms)
        if confirmed:
            return QaVerdict("fail", (*violations, *confirmed), updated, baseline, alarms)
        updated = updated.reset_alarms(alarms)
        alarms = ()
    if violations:
        return QaVerdict("fail", violations, updated, baseline, alarms)
    reasons = (*alarms, *warnings)
    return QaVerdict("warn" if reasons else "pass", reasons, updated, baseline, alarms)


def find_limit_violations(
    reading: PhantomReading, baseline: PhantomBaseline, limits: QaLimits
) -> tuple[str, ...]:
    """Describe each limit that `reading` exceeds. Noise is checked only against a baseline.

    A value of NaN counts as exceeding its limit.
    """
    violations = []
    if not abs(reading.mean) <= limits.mean_hu:
        violations.append(f"water {reading.mean:+.1f} HU, allowed {limits.mean_hu:g}")
    if baseline.n and not abs(reading.sd / baseline.sd - 1) <= limits.sd_share:
        change = 100 * (reading.sd / baseline.sd - 1)
        violations.append(f"noise {change:+.0f} %, allowed {100 * limits.sd_share:g} %")
    if not reading.unif <= limits.unif_hu:
        violations.append(f"edge {reading.unif:.1f} HU from the centre, allowed {limits.unif_hu:g}")
    return tuple(violations)


def compute_qa_freshness(last: float | None, now: float, day_s: float, limits: QaLimits) -> float:
    """Score how recent the last phantom scan is, from 1 (within a day) to 0 (overdue).

    Args:
        last: time of the last phantom, s; None if there is none
        now: present time, s
        day_s: length of a device day, s
    """
    if last is None:
        return 0.0
    age = max(0.0, now - last) / day_s
    return max(0.0, min(1.0, 1 - (age - 1) / max(limits.stale_days - 1, 1e-9)))


def is_phantom_overdue(last: float | None, now: float, day_s: float, limits: QaLimits) -> bool:
    """Return whether the last phantom scan is too old or missing. Times are in seconds."""
    return last is None or now - last > limits.stale_days * day_s


def build_qa_log_values(
    reading: PhantomReading, verdict: QaVerdict, t: float, sd_expected: float | None
) -> dict[str, Any]:
    """Build the values of a `qa` log entry, replacing NaN by None.

    `t` is the scan time in seconds, and `sd_expected` is the predicted noise in HU.
    """
    values = {
        **{f"last.{name}": value for name, value in asdict(reading).items()},
        "last.t": t,
        "last.sd_expected": sd_expected,
        "status": verdict.status,
        "reason": "; ".join(verdict.reasons),
        "alarms": list(verdict.alarms),
        "cusum.up": verdict.charts.cusum_up,
        "cusum.dn": verdict.charts.cusum_down,
        "ewma": verdict.charts.ewma,
        "baseline.mean": verdict.baseline.mean if verdict.baseline.n else None,
        "baseline.sd": verdict.baseline.sd if verdict.baseline.n else None,
        "baseline.n": verdict.baseline.n,
    }
    if verdict.status == "pass":
        values["last_pass"] = t
    return {
        name: None if isinstance(value, float) and math.isnan(value) else value
        for name, value in values.items()
    }


def restore_qa_charts(state: DeviceState) -> tuple[PhantomBaseline, ControlCharts]:
    """Read the QA baseline and control charts from a scanner's recorded state."""
    baseline = PhantomBaseline(
        state.get("qa.baseline.mean", 0.0),
        state.get("qa.baseline.sd", 0.0),
        state.get("qa.baseline.n", 0),
    )
    charts = ControlCharts(
        state.get("qa.cusum.up", 0.0), state.get("qa.cusum.dn", 0.0), state.get("qa.ewma", 0.0)
    )
    return baseline, charts


def _find_warnings(reading: PhantomReading, policy: QaPolicy) -> tuple[str, ...]:
    warnings = []
    if abs(reading.air + 1000) > policy.limits.air_hu:  # NaN: no air in the field of view
        warnings.append(f"air {reading.air:.0f} HU")
    if reading.ring > policy.limits.ring_hu:
        warnings.append(f"rings of {reading.ring:.1f} HU")
    return tuple(warnings)
