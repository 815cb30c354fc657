"""False-alarm rates and detection delays of the control charts, by simulation."""

import math
from dataclasses import replace

import numpy as np
import pytest
from scipy import special

from p2pftl.core.utils.rng import make_generator
from p2pftl.scanner.qa import verdicts as qa
from p2pftl.scanner.qa.charts import ChartPolicy, ControlCharts, PhantomBaseline
from p2pftl.scanner.qa.protocol import PhantomReading
from p2pftl.scanner.qa.verdicts import QaLimits, QaPolicy, assess_phantom_reading

POLICY = ChartPolicy()
BASE = PhantomBaseline(0.0, 5.7, 20)
SOUND = PhantomReading(mean=0.0, sd=5.7, unif=0.2, air=-1000.0, ring=0.27, mtf50=0.51, nps_f=0.35)
TEXTBOOK = replace(POLICY, slack=0.5)


def first_alarms(policy, mean, noise, days, runs, kind):
    """First day (1 is the first) on which a chart of `kind` alarms in each of `runs` runs.

    Infinity for none.
    """
    generator = make_generator(1, "charts", kind, str(mean(1)), str(noise), policy.threshold)
    z = generator.standard_normal((runs, days, 2))
    found = []
    for run in range(runs):
        charts, day = ControlCharts(), math.inf
        for number in range(days):
            hu = mean(number + 1) + policy.mean_sd * z[run, number, 0]
            sd = BASE.sd * math.exp(noise + policy.ln_sd * z[run, number, 1])
            charts = charts.update(replace(SOUND, mean=hu, sd=sd), BASE, policy)
            if any(kind in name for name in charts.alarms(policy)):
                day = number + 1
                break
        found.append(day)
    return np.array(found)


def still(_):
    return 0.0


def count_false_alarms(policy, years):
    """Confirmed alarms per year of sound scanners that wander, and learn their own baseline."""
    generator = make_generator(1, "sound scanners")
    count = 0
    for _ in range(years):
        baseline, charts = PhantomBaseline(), ControlCharts()
        offsets = np.cumsum(0.01 * generator.standard_normal(385))
        # A repeated scan shares the day's offset, and has the noise of a new image.
        days = offsets + 0.54 * generator.standard_normal(385)
        for means in days[:, None] + 0.27 * generator.standard_normal((385, 2)):
            first, second = (replace(SOUND, mean=mean) for mean in means.tolist())
            verdict = assess_phantom_reading(
                first, baseline, charts, QaPolicy(charts=policy), second
            )
            baseline, charts = verdict.baseline, verdict.charts.reset_alarms(verdict.alarms)
            count += verdict.status == "fail"
    return count / years


@pytest.mark.slow
def test_sound_scanner_is_quarantined_about_once_in_ten_years():
    assert count_false_alarms(POLICY, 200) < 0.15
    assert count_false_alarms(TEXTBOOK, 50) > 1


@pytest.mark.parametrize(
    ("change", "delay"),
    [
        (lambda d: 0.1 * d, 14),
        (lambda d: 0.25 * d, 8),
        (lambda d: 0.5 * d, 5),
        (lambda d: 1.0 * d, 3),
        (lambda d: 1.0, 9),
        (lambda d: 2.0, 3),
    ],
    ids=["0.1 HU/d", "0.25 HU/d", "0.5 HU/d", "1 HU/d", "1 HU", "2 HU"],
)
def test_cusum_detects_hu_drift_or_step_with_documented_delay(change, delay):
    assert abs(np.median(first_alarms(POLICY, change, 0.0, 60, 201, "HU")) - delay) <= 1


@pytest.mark.slow
def test_ewma_false_alarm_rate_matches_documented_value():
    days = first_alarms(POLICY, still, 0.0, 100, 500, "noise")
    assert np.isfinite(days).mean() == pytest.approx(0.07, abs=0.04)


@pytest.mark.parametrize(
    ("output", "delay", "near"), [(0.95, 20, 4), (0.90, 5, 1), (0.80, 2, 1), (0.50, 1, 0)]
)
def test_ewma_detects_tube_output_loss_with_documented_delay(output, delay, near):
    days = first_alarms(POLICY, still, -0.5 * math.log(output), 300, 201, "noise")
    assert abs(np.median(days) - delay) <= near


@pytest.mark.parametrize(("rate", "delay"), [(0.1, 45), (0.25, 19), (0.5, 10), (1.0, 5)])
def test_fixed_daily_qa_limit_detects_hu_drift_with_expected_delay(rate, delay):
    generator = make_generator(2, "limit", rate)
    days = [
        next(
            d
            for d in range(1, 200)
            if qa.find_limit_violations(
                replace(SOUND, mean=rate * d + 0.6 * generator.standard_normal()), BASE, QaLimits()
            )
        )
        for _ in range(101)
    ]
    assert abs(np.median(days) - delay) <= 2


def test_ewma_control_limit_is_about_4_percent():
    assert POLICY.ewma_limit == pytest.approx(0.039, abs=0.001)


def test_repeat_phantom_scan_clears_false_alarm_and_confirms_true_alarm():
    policy, near = QaPolicy(), ControlCharts(cusum_up=5.8)
    off = replace(SOUND, mean=1.0)
    assert assess_phantom_reading(off, BASE, near, policy).status == "warn"
    cleared = assess_phantom_reading(off, BASE, near, policy, repeat=SOUND)
    assert (cleared.status, cleared.alarms, cleared.charts.cusum_up) == ("pass", (), 0.0)
    confirmed = assess_phantom_reading(off, BASE, near, policy, repeat=off)
    assert confirmed.status == "fail"
    assert "confirmed" in confirmed.reasons[0]
    broken = assess_phantom_reading(
        replace(off, mean=9.0), BASE, near, policy, repeat=replace(off, mean=8.5)
    )
    assert [reason.split(",")[0] for reason in broken.reasons] == [
        "water +9.0 HU",
        "HU above baseline",
    ], "a limit is named once"


def test_qa_baseline_uses_first_passing_scans_and_excludes_failures():
    policy, baseline, charts = QaPolicy(), PhantomBaseline(), ControlCharts()
    for number in range(30):
        reading = replace(SOUND, mean=40.0 if number == 3 else 0.5)
        verdict = assess_phantom_reading(reading, baseline, charts, policy)
        baseline, charts = verdict.baseline, verdict.charts
        assert verdict.status == ("fail" if number == 3 else "pass")
    assert baseline.n == policy.charts.days
    assert baseline.mean == pytest.approx(0.5)
    assert baseline.sd == pytest.approx(5.7)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"mean": 5.1}, "fail"),
        ({"mean": -5.1}, "fail"),
        ({"sd": 6.9}, "fail"),
        ({"sd": 4.5}, "fail"),
        ({"unif": 5.1}, "fail"),
        ({"mean": float("nan")}, "fail"),
        ({"ring": 1.1}, "warn"),
        ({"air": -985.0}, "warn"),
        ({}, "pass"),
    ],
)
def test_phantom_reading_outside_daily_limits_warns_or_fails(change, expected):
    assert (
        assess_phantom_reading(replace(SOUND, **change), BASE, ControlCharts(), QaPolicy()).status
        == expected
    )


def test_phantom_scan_is_overdue_after_two_days():
    limits = QaLimits()
    assert not qa.is_phantom_overdue(100.0, 100.0 + 2 * 60, 60.0, limits)
    assert qa.is_phantom_overdue(100.0, 100.0 + 2 * 60 + 1, 60.0, limits)
    assert qa.is_phantom_overdue(None, 0.0, 60.0, limits)
    assert [
        qa.compute_qa_freshness(0.0, days * 60.0, 60.0, limits) for days in (0, 1, 1.5, 2, 9)
    ] == [1, 1, 0.5, 0, 0]


# ---------------------------------------------------------------------- against the literature


def run_length(step, transition):
    """Mean run length of a chart by Brook and Evans (Biometrika 1972, 59, 539): its states as a
    Markov chain until the alarm.
    """
    return np.linalg.solve(np.eye(len(transition)) - transition, np.ones(len(transition)))[step]


def normal(x):
    return special.ndtr(x)


def cusum_run_length(threshold, slack, shift, states=400):
    """Mean days to the alarm of a two-sided CUSUM, from zero, standardised mean `shift`."""
    width = 2 * threshold / (2 * states - 1)
    here, there = np.arange(states)[:, None], np.arange(states)[None]
    one_sided = []
    for sign in (1, -1):
        upper = normal((there - here + 0.5) * width + slack - sign * shift)
        lower = np.where(
            there == 0, 0.0, normal((there - here - 0.5) * width + slack - sign * shift)
        )
        one_sided.append(run_length(0, upper - lower))
    return 1 / (1 / one_sided[0] + 1 / one_sided[1])


def ewma_run_length(width, weight, shift, states=401):
    """Mean days to the alarm of an EWMA with steady-state limits, from zero (Lucas and Saccucci,
    Technometrics 1990, 32, 1).
    """
    limit = width * math.sqrt(weight / (2 - weight))
    step = 2 * limit / states
    centre = -limit + (np.arange(states) + 0.5) * step
    edges = (centre[None] + step / 2 - (1 - weight) * centre[:, None]) / weight - shift
    return run_length(states // 2, normal(edges) - normal(edges - step / weight))


# Two-sided, k = 0.5: Lucas and Crosier, Technometrics 1982, 24, 199; Montgomery, table of CUSUM run
# lengths.
@pytest.mark.parametrize(
    ("threshold", "shift", "published"),
    [
        (4, 0, 168),
        (4, 1, 8.38),
        (4, 2, 3.34),
        (5, 0, 465),
        (5, 0.5, 38.0),
        (5, 1, 10.4),
        (5, 2, 4.01),
    ],
)
def test_reference_cusum_run_lengths_match_literature(threshold, shift, published):
    assert cusum_run_length(threshold, 0.5, shift) == pytest.approx(published, rel=0.01)


# Lucas and Saccucci 1990, table 3, and Crowder's 370 for L = 2.860.
@pytest.mark.parametrize(
    ("width", "weight", "shift", "published"),
    [(2.962, 0.2, 0, 500), (2.962, 0.2, 1, 10.5), (2.86, 0.2, 0, 370)],
)
def test_reference_ewma_run_lengths_match_literature(width, weight, shift, published):
    assert ewma_run_length(width, weight, shift) == pytest.approx(published, rel=0.02)


@pytest.mark.parametrize(
    ("threshold", "hu"), [(4.0, 0.0), (6.0, 0.6), (6.0, 1.0), (6.0, 2.0), (5.0, -1.0)]
)
@pytest.mark.slow
def test_cusum_chart_average_run_length_matches_theory(threshold, hu):
    days = first_alarms(
        replace(TEXTBOOK, threshold=threshold), lambda _: hu, 0.0, 1500, 400 if hu else 120, "HU"
    )
    expected = cusum_run_length(threshold, TEXTBOOK.slack, hu / POLICY.mean_sd)
    assert days.mean() == pytest.approx(expected, rel=0.1 if hu else 0.25)


@pytest.mark.parametrize("output", [0.95, 0.90, 0.80, 0.50])
def test_ewma_noise_chart_average_run_length_matches_theory(output):
    noise = -0.5 * math.log(output)
    days = first_alarms(POLICY, still, noise, 1500, 400, "noise")
    assert days.mean() == pytest.approx(
        ewma_run_length(POLICY.width, POLICY.weight, noise / POLICY.ln_sd), rel=0.12
    )


def test_ewma_false_alarm_rate_matches_its_theoretical_run_length():
    assert 1 - math.exp(-100 / ewma_run_length(POLICY.width, POLICY.weight, 0)) == pytest.approx(
        0.07, abs=0.01
    )
