"""Control charts over daily phantoms: CUSUM of the water mean, EWMA of the logarithm of the noise.

The limits for a single day (5 HU, 20 % noise) detect a drift only after weeks, and a 20 % loss of
tube output never; control charts detect both. Definitions: Montgomery, Introduction to Statistical
Quality Control (tabular CUSUM; EWMA with its steady-state limits).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Annotated

from annotated_types import Ge, Gt, Interval

from p2pftl.scanner.qa.protocol import PhantomReading


@dataclass(frozen=True)
class ChartPolicy:
    """Parameters of the CUSUM and EWMA control charts.

    Attributes:
        slack: slack k of the CUSUM, in units of `mean_sd`
        threshold: alarm threshold h of the CUSUM, in units of `mean_sd`
        mean_sd: day-to-day standard deviation of the water mean, HU
        weight: weight lambda of the newest day in the EWMA
        width: alarm limit L of the EWMA, in standard deviations
        ln_sd: day-to-day standard deviation of the logarithm of the noise
        days: phantoms needed for a baseline, one per day
    """

    slack: Annotated[float, Ge(0)] = 0.5
    threshold: Annotated[float, Gt(0)] = 6.0
    mean_sd: Annotated[float, Gt(0)] = 0.6
    weight: Annotated[float, Interval(gt=0, le=1)] = 0.2
    width: Annotated[float, Gt(0)] = 3.3
    ln_sd: Annotated[float, Gt(0)] = 0.035
    days: Annotated[int, Ge(2)] = 20

    @property
    def ewma_limit(self) -> float:
        """Steady-state alarm limit of the EWMA of ln(sd / baseline)."""
        return self.width * self.ln_sd * math.sqrt(self.weight / (2 - self.weight))


@dataclass(frozen=True)
class PhantomBaseline:
    """Average phantom of a new or serviced scanner: mean of water, geometric mean of noise, HU."""

    mean: float = 0.0
    sd: float = 0.0
    n: int = 0

    def add_reading(self, reading: PhantomReading) -> PhantomBaseline:
        """Return the baseline with one more phantom."""
        n = self.n + 1
        log_sd = (math.log(self.sd) * self.n if self.n else 0.0) + math.log(reading.sd)
        return PhantomBaseline((self.mean * self.n + reading.mean) / n, math.exp(log_sd / n), n)


@dataclass(frozen=True)
class ControlCharts:
    """The charts after a day: both CUSUMs of the water mean, the EWMA of ln(sd / baseline)."""

    cusum_up: float = 0.0
    cusum_down: float = 0.0
    ewma: float = 0.0

    def update(
        self,
        reading: PhantomReading,
        baseline: PhantomBaseline,
        policy: ChartPolicy = ChartPolicy(),
    ) -> ControlCharts:
        """Return the charts after the phantom of one more day."""
        z = (reading.mean - baseline.mean) / policy.mean_sd
        noise = math.log(reading.sd / baseline.sd)
        return ControlCharts(
            cusum_up=max(0.0, self.cusum_up + z - policy.slack),
            cusum_down=max(0.0, self.cusum_down - z - policy.slack),
            ewma=(1 - policy.weight) * self.ewma + policy.weight * noise,
        )

    def alarms(self, policy: ChartPolicy = ChartPolicy()) -> tuple[str, ...]:
        """Return the names of the alarms."""
        exceeded = {
            "HU above baseline": self.cusum_up > policy.threshold,
            "HU below baseline": self.cusum_down > policy.threshold,
            "more noise": self.ewma > policy.ewma_limit,
            "less noise": self.ewma < -policy.ewma_limit,
        }
        return tuple(name for name, alarm in exceeded.items() if alarm)

    def reset_alarms(self, alarms: tuple[str, ...]) -> ControlCharts:
        """Return the charts with those of `alarms` reset, after a repeat did not confirm them."""
        mean = any(name.startswith("HU") for name in alarms)
        noise = any(name.endswith("noise") for name in alarms)
        return replace(
            self,
            cusum_up=0.0 if mean else self.cusum_up,
            cusum_down=0.0 if mean else self.cusum_down,
            ewma=0.0 if noise else self.ewma,
        )
