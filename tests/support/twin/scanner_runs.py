"""Toy runs whose twins mirror scanners."""

from typing import Any

from p2pftl.policies.mixing import Similarity
from p2pftl.scanner.simulator.faults import ScheduledFault
from p2pftl.scanner.synthetic.study_stream import StudyArrivalSettings
from p2pftl.topology.topologies import Ring
from tests.support.toys import Judged, Toy, Ward, toy

FOUR = Ring(twins=4).build(1)
BROKEN = {
    "ct-02": (ScheduledFault("hu_step", 26.5, params={"hu": 8.0}),)
}  # seen on day 27, virtual 2 s; repaired, verified and back by 6 s
UPGRADED = {"ct-02": (ScheduledFault("software_upgrade", 27, params={"kernel": "bone"}),)}


def ward(**more: Any) -> Ward:
    return Ward(**{"arrivals": StudyArrivalSettings(rate=10_000)} | more)


def make_scanner_run(rounds: int = 20, *, device_link: Ward | None = None, **more: Any) -> Toy:
    chosen = {
        "mixing": Similarity(),
        "device_link": device_link or ward(troubles=BROKEN),
        "task": Judged,
        "rate": 0.2,
    }
    return toy(FOUR, rounds=rounds, **chosen | more)
