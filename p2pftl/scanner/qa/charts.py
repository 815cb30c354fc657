"""Control charts that detect slow drift in the daily water phantom scans.

The single-day limits (5 HU for water, 20 % for noise) detect a drift only after weeks, and never
detect a 20 % loss of tube output. Control charts detect both, because they accumulate small
deviations from the *baseline*, the average of the first 20 scans.

- The cumulative sum (CUSUM) tracks the water mean. Each day it adds the deviation in standard
  deviations and subtracts a slack. There is one sum per direction, and neither falls below 0.
- The exponentially weighted moving average (EWMA) tracks ln(noise / baseline noise).

Example with the defaults: water shifts by 1.8 HU, which is 3 standard deviations. With a slack of
1 the upper CUSUM grows by 2 a day, so it exceeds the threshold of 6 on the fourth day. A 20 %
loss of output raises the noise by 12 %. The EWMA is then 0.022 and 0.040, so it exceeds its limit
of 0.0385 on the second day.

The textbook's slack of 0.5 assumes that the baseline is exact. Twenty scans miss it by about a
quarter of a standard deviation, and a sound scanner wanders as far within a year. That would use up
the slack, and quarantine a sound scanner more than once a year.

Reference: Montgomery, Introduction to Statistical Quality Control (tabular CUSUM, and EWMA with
steady-state limits).
"""

import math
from dataclasses import dataclass, replace
from typing import Annotated

from annotated_types import Ge, Gt, Interval

from p2pftl.scanner.qa.protocol import PhantomReading


@dataclass(frozen=True)
class ChartPolicy:
    """Parameters of the CUSUM and EWMA control charts.

    Attributes:
        slack: daily deviation of the water mean that the cumulative sum (CUSUM) chart tolerates
            (k), in units of `mean_sd`
        threshold: alarm threshold h of the CUSUM, in units of `mean_sd`
        mean_sd: day-to-day standard deviation of the water mean, HU
        weight: weight (lambda) of the newest day in the exponentially weighted moving average
            (EWMA) of the log noise
        width: alarm limit L of the EWMA, in standard deviations
        ln_sd: day-to-day standard deviation of the logarithm of the noise
        days: number of daily phantom scans that make up the baseline
    """

    slack: Annotated[float, Ge(0)] = 1.0
    threshold: Annotated[float, Gt(0)] = 6.0
    mean_sd: Annotated[float, Gt(0)] = 0.6
    weight: Annotated[float, Interval(gt=0, le=1)] = 0.2
    width: Annotated[float, Gt(0)] = 3.3
    ln_sd: Annotated[float, Gt(0)] = 0.035
    days: Annotated[int, Ge(2)] = 20

    @property
    def ewma_limit(self) -> float:
        """The alarm limit for the moving average of the image noise.

        This is the steady-state limit of the EWMA of ln(sd / baseline).
        """
        return self.width * self.ln_sd * math.sqrt(self.weight / (2 - self.weight))


@dataclass(frozen=True)
class PhantomBaseline:
    """Reference values from `n` phantom scans: water mean and geometric mean noise, in HU."""

    mean: float = 0.0
    sd: float = 0.0
    n: int = 0

    def add_reading(self, reading: PhantomReading) -> PhantomBaseline:
        """Return a new baseline that includes one more phantom reading."""
        n = self.n + 1
        log_sd = (math.log(self.sd) * self.n if self.n else 0.0) + math.log(reading.sd)
        return PhantomBaseline((self.mean * self.n + reading.mean) / n, math.exp(log_sd / n), n)


@dataclass(frozen=True)
class ControlCharts:
    """The control chart state: two CUSUMs of the water mean and an EWMA of the log noise."""

    cusum_up: float = 0.0
    cusum_down: float = 0.0
    ewma: float = 0.0

    def update(
        self,
        reading: PhantomReading,
        baseline: PhantomBaseline,
        policy: ChartPolicy = ChartPolicy(),
    ) -> ControlCharts:
        """Return the control charts updated with one day's phantom reading."""
        z = (reading.mean - baseline.mean) / policy.mean_sd
        noise = math.log(reading.sd / baseline.sd)
        return ControlCharts(
            cusum_up=max(0.0, self.cusum_up + z - policy.slack),
            cusum_down=max(0.0, self.cusum_down - z - policy.slack),
            ewma=(1 - policy.weight) * self.ewma + policy.weight * noise,
        )

    def alarms(self, policy: ChartPolicy = ChartPolicy()) -> tuple[str, ...]:
        """Return the alarm name for each control limit that is exceeded."""
        exceeded = {
            "HU above baseline": self.cusum_up > policy.threshold,
            "HU below baseline": self.cusum_down > policy.threshold,
            "more noise": self.ewma > policy.ewma_limit,
            "less noise": self.ewma < -policy.ewma_limit,
        }
        return tuple(name for name, alarm in exceeded.items() if alarm)

    def reset_alarms(self, alarms: tuple[str, ...]) -> ControlCharts:
        """Return a copy in which the charts that raised `alarms` are reset to zero."""
        mean = any(name.startswith("HU") for name in alarms)
        noise = any(name.endswith("noise") for name in alarms)
        return replace(
            self,
            cusum_up=0.0 if mean else self.cusum_up,
            cusum_down=0.0 if mean else self.cusum_down,
            ewma=0.0 if noise else self.ewma,
        )
