"""Model of the X-ray tube: heat, damage, failures, arcs, output and remaining life.

Each exposure heats the anode, which then cools by Newton's law. Wear is called *damage* and is
counted in *equivalent seconds*: seconds of scanning at the reference power of 24 kW. For example,
10 s at 120 kV and 200 mA on a cool tube add 10 equivalent seconds, and 10 s at 400 mA add 28.

The damage at which a tube fails follows a Weibull distribution. Each day adds a minimum amount of
damage, because vacuum, bearing and oil age even in an idle tube. All constants are assumptions and
are fields of `TubeConstants`. Published tube lifetimes differ by a factor of 2 to 4.
Units: kV, mA, s, J; 1 heat unit (HU) = 0.71 J.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

J_PER_HEAT_UNIT = 0.71
SECONDS_PER_DAY = 86_400.0


@dataclass(frozen=True)
class TubeConstants:
    """Thermal and wear constants of one type of X-ray tube.

    Attributes:
        cap_MHU: heat capacity of the anode, MHU
        cool_MHU_min: largest cooling rate, MHU/min
        power_W: power at which one second of scanning is one second of damage, W
        exponent: exponent by which the damage grows with the power
        eta_s: scale of the Weibull distribution of tube life, equivalent seconds
        beta: shape of the Weibull distribution of tube life
        arcs_per_s: arcs of a new tube per second of exposure
        arcs_growth: the arc rate grows as exp(arcs_growth * damage / eta_s)
        loss: fraction of the output that is lost at damage `eta_s`
        limit: fraction of the heat capacity above which the scanner waits for the tube to cool
        calendar_years: median life of a tube that is hardly used, years; the upper end of the 4 to
            7 years that suppliers name
    """

    cap_MHU: float = 8.0  # noqa: N815
    cool_MHU_min: float = 1.0  # noqa: N815
    power_W: float = 24e3  # noqa: N815
    exponent: float = 1.5
    eta_s: float = 5e5
    beta: float = 3.0
    arcs_per_s: float = 2e-5
    arcs_growth: float = 5.0
    loss: float = 0.08
    limit: float = 0.9
    calendar_years: float = 7.0

    @property
    def ageing_per_day(self) -> float:
        """Minimum damage per day, even for an idle tube, in equivalent seconds."""
        return float(self.eta_s * math.log(2) ** (1 / self.beta) / (365 * self.calendar_years))

    @property
    def heat_capacity(self) -> float:
        """Heat capacity of the anode, J."""
        return self.cap_MHU * 1e6 * J_PER_HEAT_UNIT

    @property
    def cooling_constant(self) -> float:
        """The anode's exponential cooling constant in 1/s, derived from its peak cooling rate."""
        return self.cool_MHU_min / self.cap_MHU / 60


@dataclass(frozen=True)
class RemainingLife:
    """The 10th, 50th and 90th percentiles of an X-ray tube's remaining life, in days."""

    p10: float
    p50: float
    p90: float


@dataclass(frozen=True)
class Tube:
    """State of one tube at time `t`; the totals count from its installation.

    Attributes:
        t: time of this state, s
        heat_J: heat in the anode, J
        scan_s: exposure time, s
        mAs: tube load, mA s
        energy_J: energy, J
        damage: equivalent seconds of scanning
    """

    wear: TubeConstants = TubeConstants()
    t: float = 0.0
    heat_J: float = 0.0  # noqa: N815
    scan_s: float = 0.0
    mAs: float = 0.0  # noqa: N815
    energy_J: float = 0.0  # noqa: N815
    exposures: int = 0
    arcs: int = 0
    damage: float = 0.0

    @property
    def relative_damage(self) -> float:
        """The X-ray tube's wear as a fraction of its typical lifetime."""
        return self.damage / self.wear.eta_s

    @property
    def relative_photon_output(self) -> float:
        """Photons per mA s relative to a new tube."""
        return 1 - self.wear.loss * min(self.relative_damage, 1.5)

    def cool_until(self, until: float) -> Tube:
        """Return the X-ray tube's state after cooling until `until`, if that is later."""
        if until <= self.t:
            return self
        return replace(
            self,
            t=until,
            heat_J=self.heat_J * math.exp(-self.wear.cooling_constant * (until - self.t)),
        )

    def apply_exposure(self, kvp: float, ma: float, seconds: float) -> Tube:
        """Return the X-ray tube's state after an exposure that begins now.

        Args:
            kvp: tube voltage, kV
            ma: tube current, mA
            seconds: duration, s

        Raises:
            ValueError: if a value is negative or not finite
        """
        if not all(math.isfinite(value) and value >= 0 for value in (kvp, ma, seconds)):
            raise ValueError(
                "the kV, mA and duration of an exposure must be finite and not negative"
            )
        power = kvp * ma  # kV x mA = W
        heat = self._heat_after(power, seconds)
        return replace(
            self,
            t=self.t + seconds,
            heat_J=heat,
            scan_s=self.scan_s + seconds,
            mAs=self.mAs + ma * seconds,
            energy_J=self.energy_J + power * seconds,
            exposures=self.exposures + 1,
            damage=self.damage + compute_tube_damage(self.wear, power, seconds, heat),
        )

    def arc_rate(self) -> float:
        """Return the expected number of electrical arcs per second of exposure."""
        return self.wear.arcs_per_s * math.exp(
            self.wear.arcs_growth * min(self.relative_damage, 1.5)
        )

    def remaining_life(self, per_day: float) -> RemainingLife:
        """Estimate the remaining life of the tube, given that it has not failed yet.

        Args:
            per_day: mean damage per device day, equivalent seconds, above 0
        """
        if not per_day > 0:
            raise ValueError("the daily X-ray tube wear per_day must be above 0")
        rate = max(per_day, self.wear.ageing_per_day)
        return RemainingLife(*(self._remaining_damage(share) / rate for share in (0.1, 0.5, 0.9)))

    def _remaining_damage(self, share: float) -> float:
        """Return a quantile of the further wear that this X-ray tube can take before failing."""
        eta = self.wear.eta_s
        beta = self.wear.beta
        return float(
            eta * (self.relative_damage**beta - math.log1p(-share)) ** (1 / beta) - self.damage
        )

    def _heat_after(self, power: float, seconds: float) -> float:
        k = self.wear.cooling_constant
        return self.heat_J * math.exp(-k * seconds) + power / k * -math.expm1(-k * seconds)


def compute_tube_damage(wear: TubeConstants, power: float, seconds: float, heat: float) -> float:
    """Return the X-ray tube wear from one exposure, in seconds of use at reference power.

    A tube above half of its heat capacity wears faster.

    Args:
        power: power of the exposure, W
        seconds: duration, s
        heat: heat in the anode at the end of the exposure, J
    """
    return float(seconds * (power / wear.power_W) ** wear.exponent) * (
        1 + max(0.0, heat / wear.heat_capacity - 0.5)
    )


def sample_tube_lifetime(wear: TubeConstants, generator: np.random.Generator) -> float:
    """Sample the lifetime of a new X-ray tube, in seconds of use at reference power."""
    return float(wear.eta_s * generator.exponential() ** (1 / wear.beta))


@dataclass(frozen=True)
class ExposureSummary:
    """Result of a series of exposures.

    Attributes:
        peak_heat_share: highest heat relative to the heat capacity
        refused: exposures that are too long for the tube at any temperature
    """

    tube: Tube
    peak_heat_share: float = 0.0
    refused: int = 0


def simulate_exposures(
    tube: Tube,
    starts: Sequence[float],
    kvp: Sequence[float],
    ma: Sequence[float],
    seconds: Sequence[float],
) -> ExposureSummary:
    """Simulate exposures in order; each begins when the tube is free and cool enough.

    This applies the formulas of `Tube.cool_until` and `Tube.apply_exposure` in one loop over plain
    numbers for speed, since a simulated tube life has 50,000 exposures.

    Args:
        starts: planned start times, s, ascending
        kvp: tube voltages, kV
        ma: tube currents, mA
        seconds: durations, s
    """
    wear = tube.wear
    k = tube.wear.cooling_constant
    ceiling = tube.wear.limit * tube.wear.heat_capacity
    t = tube.t
    heat = tube.heat_J
    damage = tube.damage
    peak = tube.heat_J
    scan_s = tube.scan_s
    load = tube.mAs
    energy = tube.energy_J
    done = 0
    for start, kv, current, length in zip(starts, kvp, ma, seconds, strict=True):
        if start > t:
            heat *= math.exp(-k * (start - t))
            t = start
        power = kv * current
        fall = math.exp(-k * length)
        added = power / k * (1 - fall)
        # If the exposure would overheat the anode, wait until it is cool enough. Skip an exposure
        # that would overheat even a cold anode.
        if heat * fall + added > ceiling:
            allowed = (ceiling - added) / fall
            if allowed <= 0:
                continue
            t = t + math.log(heat / allowed) / k
            heat = allowed
        heat = heat * fall + added
        t = t + length
        peak = max(peak, heat)
        done = done + 1
        scan_s = scan_s + length
        load = load + current * length
        energy = energy + power * length
        damage += compute_tube_damage(wear, power, length, heat)
    after = replace(
        tube,
        t=t,
        heat_J=heat,
        scan_s=scan_s,
        mAs=load,
        energy_J=energy,
        exposures=tube.exposures + done,
        damage=damage,
    )
    return ExposureSummary(after, peak / wear.heat_capacity, len(starts) - done)
