"""Daily summary of a device state: health values, remaining tube life, fingerprint and quality."""

import math
from dataclasses import replace
from typing import TypedDict

from p2pftl.scanner.qa.lifecycle import compute_device_quality
from p2pftl.scanner.qa.verdicts import QaPolicy, compute_qa_freshness, is_phantom_overdue
from p2pftl.scanner.state.device_state import DeviceState
from p2pftl.scanner.state.tube import SECONDS_PER_DAY, Tube

WORN_TUBE_DAYS = 90.0  # the tube's health falls when the 10th percentile of its life is below this


def summarize_health(
    state: DeviceState, now: float, day_s: float, policy: QaPolicy, per_day: float = 0.0
) -> dict[str, object]:
    """Compute a scanner's health scores, remaining X-ray tube life and image quality.

    Args:
        now: present time, s
        day_s: length of a device day, s
        per_day: mean tube damage per device day, equivalent seconds; 0 if unknown, which leaves the
            remaining life out
    """
    values: dict[str, object] = compute_health(state, now, day_s, policy)
    if per_day > 0:
        life = estimate_tube_state_with_ageing(state, now).remaining_life(per_day)
        values |= {
            "tube.rul_days.p10": life.p10,
            "tube.rul_days.p50": life.p50,
            "tube.rul_days.p90": life.p90,
            "tube.per_day": per_day,
        }
    stale = is_phantom_overdue(state.get("sync.last_qa"), now, day_s, policy.limits)
    values["learning.q"] = compute_device_quality(state, stale=stale)
    if (fingerprint := compute_device_fingerprint(state)) is not None:
        values["learning.fingerprint"] = fingerprint
    return values


class SharedStatus(TypedDict):
    """The scanner status that is sent to peers. `q` is the quality score, from 0 to 1."""

    fingerprint: list[float] | None
    q: float
    lifecycle: str
    kernel_group: str


def build_shared_status(state: DeviceState) -> SharedStatus:
    """Build the status sent to peers: fingerprint, quality, lifecycle state and kernel group."""
    return {
        "fingerprint": compute_device_fingerprint(state),
        # learning.q is recorded once a day; a later fault counts at once
        "q": min(state.get("learning.q", 1.0), compute_device_quality(state)),
        "lifecycle": state.lifecycle,
        "kernel_group": state.get("config.kernel_group", "unknown"),
    }


def estimate_tube_state_with_ageing(state: DeviceState, now: float) -> Tube:
    """Return the X-ray tube's state, with at least the wear that its age alone would cause.

    The log of a real scanner counts only exposures. A simulated scanner already includes ageing.
    """
    tube = state.tube
    since = state.get("tube.installed")
    if since is None or state.get("tube.source") == "sim":
        return tube
    by_age = (now - since) / SECONDS_PER_DAY * tube.wear.ageing_per_day
    return replace(tube, damage=max(tube.damage, by_age))


def compute_daily_tube_damage(state: DeviceState, now: float, day_s: float) -> float:
    """Return the X-ray tube's mean daily wear, or 0 if unknown or under a week is recorded.

    Wear from before the log began is not included, so the remaining life of an older tube is
    overestimated.
    """
    since = state.get("tube.installed")
    days = 0.0 if since is None else (now - since) / day_s
    return float(state.get("tube.damage", 0.0) / days) if days >= 7 else 0.0


def compute_health(
    state: DeviceState, now: float, day_s: float, policy: QaPolicy
) -> dict[str, object]:
    """Compute the `health.*` scores: 1 is ideal, 0 is at or past a limit, None is unknown."""
    limits = policy.limits
    mean, sd, unif = (state.get(f"qa.last.{name}") for name in ("mean", "sd", "unif"))
    baseline_sd = state.get("qa.baseline.sd")
    scores: dict[str, float | None] = dict.fromkeys(("calibration", "noise", "uniformity"))
    if mean is not None:
        scores["calibration"] = _score_margin(abs(mean), limits.mean_hu)
    if sd is not None and baseline_sd:
        scores["noise"] = _score_margin(abs(sd / baseline_sd - 1), limits.sd_share)
    if unif is not None:
        scores["uniformity"] = _score_margin(unif, limits.unif_hu)
    scores["tube"] = _score_tube_life(state)
    scores["data_freshness"] = compute_qa_freshness(state.get("sync.last_qa"), now, day_s, limits)
    known = {name: score for name, score in scores.items() if score is not None}
    worst = min(known, key=lambda name: known[name])
    reason = "good" if known[worst] > 0.5 else f"{worst} {100 * known[worst]:.0f} %"
    return {**{f"health.{name}": score for name, score in scores.items()}, "health.reason": reason}


def compute_device_fingerprint(state: DeviceState) -> list[float] | None:
    """Return six features of a scanner's image quality, or None if any is missing.

    They are [ln sd, nps_f, mtf50, ln slice thickness, kV / 20, unif], from the last phantom and the
    protocol.
    """
    sd, nps, mtf, unif = (state.get(f"qa.last.{name}") for name in ("sd", "nps_f", "mtf50", "unif"))
    slice_mm = state.get("config.slice_mm")
    kvp = state.get("config.kvp")
    if None in (sd, nps, mtf, unif, slice_mm, kvp) or not sd > 0 or not slice_mm > 0:
        return None
    return [math.log(sd), nps, mtf, math.log(slice_mm), kvp / 20, unif]


def _score_tube_life(state: DeviceState) -> float | None:
    p10 = state.get("tube.rul_days.p10")
    return None if p10 is None else min(1.0, max(0.0, p10 / WORN_TUBE_DAYS))


def _score_margin(value: float, limit: float) -> float:
    return max(0.0, 1 - value / limit)
