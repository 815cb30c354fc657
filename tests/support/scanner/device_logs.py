"""Build device logs with phantom scans."""

from p2pftl.hospital.qa.limits import QaProtocol
from p2pftl.hospital.qa.protocol_charts import PhantomScan, record_phantom_scan
from p2pftl.scanner.state.log import DeviceLog
from tests.support.scanner.phantom_files import QUICK, at

WATER = {"sd": 5.0, "unif": 0.3, "air": -1000.0, "ring": 0.2, "mtf50": 0.5, "nps_f": 0.35}


def scan(log: DeviceLog, day: float, mean: float = 0.0, kvp: float = 120.0) -> None:
    protocol = QaProtocol(kvp, "STANDARD", "standard", 5.0, diameter_cm=20)
    record_phantom_scan(log, PhantomScan(protocol, at(day), 1, {**WATER, "mean": mean}), QUICK, ())


def make_log(*means: float, name: str = "ge-1") -> DeviceLog:
    """A real scanner with one phantom a day from 1 February 2024 on."""
    log = DeviceLog.create(name, at(0), source="header")
    for day, mean in enumerate(means):
        scan(log, day, mean)
    return log
