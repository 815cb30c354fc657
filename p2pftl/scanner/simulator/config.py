"""Settings of a simulated scanner: patients, ageing, quality assurance, tube and calendar.

The defaults are assumptions.
"""

from dataclasses import dataclass, field
from typing import Literal

from p2pftl.scanner.qa.protocol import PhantomProtocol
from p2pftl.scanner.qa.verdicts import QaPolicy
from p2pftl.scanner.state.tube import SECONDS_PER_DAY, TubeConstants

Range = tuple[float, float]


@dataclass(frozen=True)
class PatientWorkload:
    """The distribution from which a simulated scanner's daily patient exposures are drawn.

    Attributes:
        exams: mean number of examinations per day (Poisson distribution)
        ma: mean and standard deviation of the tube current, mA
        seconds: mean and standard deviation of the exposure time, s
        kvp: tube voltages to choose from, kV; one that is listed twice is twice as likely
    """

    exams: float = 40.0
    ma: Range = (220.0, 50.0)
    seconds: Range = (7.0, 2.0)
    kvp: tuple[float, ...] = (100.0, 120.0, 120.0, 140.0)

    def mean_daily_damage(self, wear: TubeConstants) -> float:
        """Return the expected daily tube damage with a cool anode, in equivalent seconds."""
        watts = [kv * self.ma[0] for kv in self.kvp]
        # effect of the varying current, to second order
        spread = 1 + 0.5 * wear.exponent * (wear.exponent - 1) * (self.ma[1] / self.ma[0]) ** 2
        return float(
            self.exams
            * self.seconds[0]
            * spread
            * sum((power / wear.power_W) ** wear.exponent for power in watts)
            / len(watts)
        )


@dataclass(frozen=True)
class Ageing:
    """Rates of gradual hardware drift, and the timing of calibrations and repairs.

    Attributes:
        day_hu: day-to-day standard deviation of the water mean, HU
        walk_hu: random walk of the water mean, HU per square root of a day
        ring_hu: growth of ring artefacts, HU per square root of a day
        air_days: days between routine air calibrations
        service_days: days from quarantine until service begins
        repair_h: shortest and longest duration of a repair, hours
        tube_h: shortest and longest duration of a tube replacement, hours
    """

    day_hu: float = 0.6
    walk_hu: float = 0.01
    ring_hu: float = 0.02
    air_days: int = 7
    service_days: int = 1
    repair_h: Range = (2.0, 8.0)
    tube_h: Range = (24.0, 72.0)


@dataclass(frozen=True)
class SimulationConfig:
    """Settings of a simulated scanner.

    Attributes:
        day_s: length of a device day, virtual seconds
        measure: "image" simulates and measures phantom images; "sampled" draws the measured values,
            which is 200 times faster (see `phantom_sampling`)
        policy: limits and control charts for phantoms
        workload: exposures of a day
        history: device days simulated before virtual time 0, so that day d begins at
            (d - history) * day_s
    """

    day_s: float = SECONDS_PER_DAY
    measure: Literal["sampled", "image"] = "sampled"
    protocol: PhantomProtocol = field(default_factory=PhantomProtocol)
    policy: QaPolicy = field(default_factory=QaPolicy)
    workload: PatientWorkload = field(default_factory=PatientWorkload)
    ageing: Ageing = field(default_factory=Ageing)
    wear: TubeConstants = field(default_factory=TubeConstants)
    history: int = 0
