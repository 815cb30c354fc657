"""Logs of a made-up department with three scanners, for tests and the picture in the docs.

`python -m tests.support.reporting.department DIR` writes them; `p2pftl twin page DIR` shows them.
"""

import sys
import time
from dataclasses import asdict
from pathlib import Path

import numpy as np

from p2pftl.hospital.qa.limits import LimitRule, QaProtocol, SitePolicy
from p2pftl.hospital.qa.protocol_charts import PhantomScan, record_phantom_scan
from p2pftl.scanner.qa import lifecycle
from p2pftl.scanner.qa.lifecycle import LifecycleTransition
from p2pftl.scanner.state.exam_doses import ExamDose
from p2pftl.scanner.state.log import DeviceLog
from p2pftl.scanner.state.text_view import DEVICE_LOG_SUFFIX
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

POLICY = SitePolicy(rules=(LimitRule(kvp=80.0, limits={"mean_hu": 7.0}),))
MODELS = {"ge-1": "Revolution EVO", "philips-1": "Brilliance 16", "siemens-1": "SOMATOM Force"}
DOSES = {"chest": (310.0, "body"), "abdomen pelvis": (620.0, "body"), "head": (880.0, "head")}


def write_department(folder: Path, end: float, days: int = 120, note: str = "") -> None:
    """Write logs of `days` days before `end`: ge-1 is serviced midway and drifts at the end."""
    folder.mkdir(parents=True, exist_ok=True)
    start = (end // SECONDS_PER_DAY - days) * SECONDS_PER_DAY + 7 * 3600
    for seed, (name, model) in enumerate(MODELS.items()):
        log, rng = DeviceLog.create(name, start, source="header"), np.random.default_rng(seed)
        values = {"attributes.vendor": name[:-2].upper(), "attributes.model": model}
        log.append_event("observed", start, "header", {"values": values})
        for day in range(days):
            t = start + day * SECONDS_PER_DAY
            if name != "philips-1":
                _scan_phantoms(log, t, day, days, rng, note)
            for protocol, (dlp, phantom) in DOSES.items():
                for number in range(3):
                    size = float(rng.lognormal(0, 0.08 if phantom == "head" else 0.3))
                    dose = ExamDose(t, protocol, dlp * size, dlp * size / 30, phantom, False, 2)
                    fields = {key: value for key, value in asdict(dose).items() if key != "t"}
                    exam = {"exam": f"{day} {protocol} {number}", "dose": fields}
                    log.append_event("exam", t + 3600 * (number + 1), "rdsr", exam)
        (folder / f"{name}{DEVICE_LOG_SUFFIX}").write_bytes(log.to_json_lines())


def _scan_phantoms(
    log: DeviceLog, t: float, day: int, days: int, rng: np.random.Generator, note: str
) -> None:
    drifts, middle = log.state.name == "ge-1", days // 2
    if drifts and day == middle + 1:
        lifecycle.record_transition(log, t - 3600, LifecycleTransition("maintenance", "service"))
        lifecycle.record_maintenance(log, t - 3600, "water_cal", by="engineer", note=note)
        lifecycle.record_transition(log, t - 3600, LifecycleTransition("verifying", "serviced"))
    offset = drifts * (6.0 * (day == middle) + max(0.0, 6.0 - 0.8 * (days - 1 - day)))
    for kvp, sd in ((120.0, 5.6), (80.0, 10.4))[: 1 + (day % 3 == 0)]:
        values = {
            "mean": offset + rng.normal(0, 0.35),
            "sd": sd * rng.lognormal(0, 0.02),
            "unif": abs(rng.normal(0.8, 0.25)),
            "air": rng.normal(-1000, 1),
            "ring": abs(rng.normal(0.3, 0.05)),
            "mtf50": rng.normal(0.51, 0.003),
            "nps_f": 0.35,
        }
        protocol = QaProtocol(kvp, "STANDARD", "standard", 5.0, diameter_cm=20)
        record_phantom_scan(log, PhantomScan(protocol, t, 1, values), POLICY, ())
    if day % 14 == 0:
        protocol = QaProtocol(120.0, "STANDARD", "standard", 5.0, "ACR module 1")
        nominal = {"air": -990, "polyethylene": -95, "water": 0, "acrylic": 121, "bone": 910}
        inserts = {material: rng.normal(hu, 1.5) for material, hu in nominal.items()}
        record_phantom_scan(log, PhantomScan(protocol, t + 600, 1, inserts), POLICY, ())


if __name__ == "__main__":
    write_department(Path(sys.argv[1]), time.time())
