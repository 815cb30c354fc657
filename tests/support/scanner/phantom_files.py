"""Write and ingest phantom scans."""

from dataclasses import replace
from datetime import date, timedelta
from pathlib import Path
from typing import Any

from p2pftl.core.utils.rng import make_generator
from p2pftl.hospital.monitor.ingest import DicomIngest
from p2pftl.hospital.monitor.phantoms import check_pending_phantom_scans
from p2pftl.hospital.readers.headers import SitePhantomRule
from p2pftl.scanner.qa import water_phantom
from p2pftl.scanner.qa.protocol import PhantomProtocol
from p2pftl.scanner.qa.verdicts import QaPolicy
from p2pftl.scanner.state.device_state import DeviceState
from p2pftl.scanner.state.tube import SECONDS_PER_DAY
from p2pftl.scanner.synthetic.dicom_write import DicomStudy, create_ct_slice
from p2pftl.scanner.synthetic.hardware_condition import HardwareCondition
from tests.support.data.ct_file import SECRET

FIRST = date(2024, 2, 1)
# coarse and fast: what is measured in a phantom is tested elsewhere
PROTOCOL = PhantomProtocol(size=128)
QUICK = replace(QaPolicy(), charts=replace(QaPolicy().charts, days=3, threshold=4.0))


def phantom(
    folder: Path,
    day: int,
    offset: float = 0.0,
    *,
    hour: int = 7,
    marked: bool = True,
    slices: int = 1,
    **change: Any,
) -> list[Path]:
    """A study of the water phantom on `day`, as a SIEMENS scanner writes it."""
    protocol = replace(PROTOCOL, **change)
    seen = water_phantom.scan_water_phantom(
        protocol, make_generator(1, day, hour), HardwareCondition(offset=offset), images=slices
    )
    study = DicomStudy("WATER", ("phantom", day, hour, str(protocol)), "O", 0, "water phantom")
    paths = []
    for number, hu in enumerate(seen, 1):
        data = create_ct_slice(
            hu,
            protocol.scanner,
            study,
            number,
            5.0 * number,
            protocol.pixel_mm,
            quality_control=marked,
        )
        data.PatientID, data.ProtocolName = f"{SECRET} QA", f"{SECRET} daily check"
        for what in ("Study", "Series", "Acquisition", "Content"):
            setattr(data, f"{what}Date", f"{FIRST + timedelta(days=day):%Y%m%d}")
            setattr(data, f"{what}Time", f"{hour:02}0000")
        folder.mkdir(parents=True, exist_ok=True)
        paths.append(folder / f"{SECRET}-{protocol.kernel}-{day}-{hour}-{number}.dcm")
        data.save_as(paths[-1], enforce_file_format=True)
    return paths


def took(
    out: Path, paths: list[Path], now: float, site: SitePhantomRule | None = None
) -> DeviceState:
    """The state after these files came, were found complete and were judged."""
    with DicomIngest(out, site or SitePhantomRule()) as intake:
        for path in paths:
            intake.ingest_file(path, "a file", now)
        intake.finish_series(now)
        intake.commit()
        check_pending_phantom_scans(intake, now, policy=QUICK)
        intake.commit()
        return intake.logs["siemens-1"].state


def at(day: float) -> float:
    return (FIRST - date(1970, 1, 1)).days * SECONDS_PER_DAY + day * SECONDS_PER_DAY
