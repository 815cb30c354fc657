"""The classes of scanner incidents."""

from p2pftl.topology.device_incidents import (
    AirCalibration,
    Cupping,
    DeviceIncident,
    DoseChange,
    GainDrift,
    HuDrift,
    HuStep,
    KernelChange,
    KvpChange,
    MissedQa,
    RingArtefact,
    SoftwareUpgrade,
    TubeFailure,
    TubeReplace,
    TubeWear,
    WaterCalibration,
)

A = "ct-01"
SENTENCES: list[tuple[DeviceIncident, str]] = [
    (HuDrift(A, 300, rate=0.5), "The CT numbers of ct-01 drift by +0.5 HU per day from 300 s on."),
    (
        HuDrift(A, day=30, until_day=40, rate=-1),
        "The CT numbers of ct-01 drift by -1 HU per day from device day 30 to 40.",
    ),
    (HuStep(A, 0, 60, hu=8), "The CT numbers of ct-01 are off by +8 HU from 0 s to 60 s."),
    (GainDrift(A, 5, rate=0.001), "The gain of ct-01 drifts by +0.1 % per day from 5 s on."),
    (RingArtefact(A, 5, hu=6), "The images of ct-01 have rings (6 HU) from 5 s on."),
    (
        RingArtefact(A, 5, eps=0.002),
        "The images of ct-01 have rings (channels 0.2 % off) from 5 s on.",
    ),
    (Cupping(A, 5, hu=6), "The images of ct-01 are cupped by 6 HU from 5 s on."),
    (TubeWear(A, 5, share=0.5), "The tube of ct-01 wears by 0.5 of its life at 5 s."),
    (TubeFailure(A, 5), "The tube of ct-01 fails at 5 s."),
    (TubeReplace(A, 5), "ct-01 gets a new tube at 5 s."),
    (AirCalibration(A, 5), "ct-01 is calibrated in air at 5 s."),
    (WaterCalibration(A, 5), "ct-01 is calibrated in water at 5 s."),
    (SoftwareUpgrade(A, 5, kernel="bone"), "ct-01 gets new software and the bone kernel at 5 s."),
    (SoftwareUpgrade(A, 5), "ct-01 gets new software at 5 s."),
    (
        DoseChange(A, 300, 400, factor=0.5),
        "ct-01 scans with 0.5 times its dose from 300 s to 400 s.",
    ),
    (KvpChange(A, 5, kvp=100), "ct-01 scans with 100 kV from 5 s on."),
    (KernelChange(A, 5, kernel="bone"), "ct-01 reconstructs with the bone kernel from 5 s on."),
    (MissedQa(A, day=4), "Nobody scans the phantom of ct-01 from device day 4 on."),
]
CLASSES = {type(incident) for incident, _ in SENTENCES}
