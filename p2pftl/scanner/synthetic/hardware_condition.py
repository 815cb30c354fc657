"""Faults of the hardware of a scanner; artefacts.py applies them to images."""

import math
from dataclasses import dataclass
from typing import Annotated

from annotated_types import Ge, Gt, Interval, Le

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError

# HU of the ring at 50 mm from the centre, for one channel with a gain error of 0.1 %
RING_AT_50_MM = {"soft": 0.67, "standard": 1.03, "bone": 3.6, "lung": 4.31}
MIN_RING_RADIUS_MM = 3.0  # the 1/sqrt(r) law does not hold nearer to the centre


@dataclass(frozen=True)
class HardwareCondition:
    """The hardware faults that affect a scanner's images. The defaults mean no faults.

    Attributes:
        output: photons per mA s relative to a new tube
        gain: relative gain error, on HU + 1000
        offset: offset in HU
        cupping: HU by which the centre is lower than the edge
        ring: standard deviation of the rings at 50 mm from the centre, in HU
        channels: number of faulty detector channels, 0 for all
        pattern: seed that selects the faulty channels and their errors
    """

    output: Annotated[float, Gt(0), Le(2)] = 1.0
    gain: Annotated[float, Interval(ge=-0.5, le=0.5)] = 0.0
    offset: Annotated[float, Interval(ge=-500, le=500)] = 0.0
    cupping: Annotated[float, Interval(ge=-200, le=200)] = 0.0
    ring: Annotated[float, Ge(0), Le(500)] = 0.0
    channels: Annotated[int, Ge(0)] = 0
    pattern: int = 0

    @property
    def is_artefact_free(self) -> bool:
        """Whether the scanner produces no image artefacts. Extra noise does not count."""
        return not (self.gain or self.offset or self.cupping or self.ring)


NO_FAULTS = HardwareCondition()


def check_condition(condition: HardwareCondition) -> None:
    """Check that a hardware condition is within the range of the simulation.

    Raises:
        ScenarioError: E118
    """
    values = {"output": condition.output, "gain": condition.gain, "offset": condition.offset}
    values |= {"cupping": condition.cupping, "ring": condition.ring}
    for name, value in values.items():
        if not math.isfinite(value):
            problem = f"the scanner's {name} = {value:g} is not finite"
            raise ScenarioError(codes.OUT_OF_RANGE, problem, fix="allowed: a finite number")
    if not 0 < condition.output <= 2:
        problem = f"the relative tube output = {condition.output:g} is out of range"
        raise ScenarioError(codes.OUT_OF_RANGE, problem, fix="allowed: above 0, at most 2")
    if condition.ring < 0 or condition.channels < 0:
        problem = "the ring amplitude or the number of faulty channels is negative"
        raise ScenarioError(codes.OUT_OF_RANGE, problem, fix="allowed: 0 or more")


def compute_ring_peak_hu(gain_error: float, kernel: str, r_mm: float) -> float:
    """Return the peak HU of the ring artefact that one faulty detector channel causes."""
    decay = math.sqrt(50 / max(r_mm, MIN_RING_RADIUS_MM))
    return RING_AT_50_MM[kernel] * (gain_error / 0.001) * decay
