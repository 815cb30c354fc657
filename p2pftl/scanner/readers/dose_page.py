"""Read the dose page of a Philips scanner; older models (Brilliance) write no dose report.

The page is a screenshot whose header repeats the numbers in ExposureDoseSequence (0040,030E), with
the DLP in the private element (00E1,1021). OpenREM reads the same elements (ct_philips.py).
"""

from __future__ import annotations

from pydicom.dataset import Dataset

from p2pftl.scanner.readers.dicom_header import read_items
from p2pftl.scanner.readers.header_text import Salt
from p2pftl.scanner.readers.headers import (
    NUMERIC_ATTRIBUTES,
    HeaderElements,
    NumericAttribute,
    SitePhantomRule,
    identify_device,
    parse_dicom_datetime,
)
from p2pftl.scanner.readers.irradiation import IrradiationEvent, ScanMode, TubeLoad
from p2pftl.scanner.readers.protocol_names import clean_body_region
from p2pftl.scanner.readers.rdsr import DoseReport

_EXPOSURES = 0x0040030E
_DLP = NumericAttribute("DLP", 0x00E11021, "DS", 1e-4, 500_000, "mGy cm")
_CURRENT = NumericAttribute("XRayTubeCurrentInuA", 0x00188151, "DS", 1e3, 3e6, "uA")
_LENGTH = NumericAttribute("ScanLength", 0x00181302, "IS", 0.05, 5000, "mm")
_MODES: dict[str, ScanMode] = {
    "SPIRAL": "spiral",
    "SEQUENCED": "sequenced",
    "CONSTANT_ANGLE": "constant angle",
    "STATIONARY": "stationary",
    "FREE": "free",
}


def parse_dose_page(data: Dataset, salt: Salt, site: SitePhantomRule) -> DoseReport:
    """Parse the header of a dose page.

    Args:
        data: its elements, from `dicom_header.read_dicom_header`
        salt: key of the keyed hashes
        site: rules of the site for phantoms and protocol names
    """
    header = HeaderElements([data])
    study = salt.hash_text("study", header.text("study") or header.text("instance"))
    rows = [HeaderElements([item]) for item in read_items(data, _EXPOSURES)]
    # exposures have no UIDs here; a later page of the study repeats them in the same order
    events = tuple(
        _parse_exposure(row, header, study, salt.hash_text(study, f"page {number}"))
        for number, row in enumerate(rows)
    )
    total = header.number(_DLP)
    model, serial, station = (header.text(name) for name in ("model", "serial", "station"))
    return DoseReport(
        device=identify_device("PHILIPS", model, serial, station, salt),
        instance=salt.hash_text("instance", header.text("instance") or repr(events)),
        study=study,
        t=header.acquisition_time(),
        events=events,
        expected_events=None,
        total_dlp=total,
        written=header.content_time(),
        protocol=header.protocol_name(site),
        phantom=header.is_phantom(site),
        odd_values=tuple(sorted({name for row in (header, *rows) for name in row.odd_values})),
        dose_page=True,
    )


def _parse_exposure(
    row: HeaderElements, header: HeaderElements, study: str, key: str
) -> IrradiationEvent:
    kvp, milliseconds, ctdi = (
        row.number(NUMERIC_ATTRIBUTES[f"config.{name}"])
        for name in ("kvp", "exposure_ms", "ctdi_mGy")
    )
    microamperes = row.number(_CURRENT)
    return IrradiationEvent(
        key=key,
        study=study,
        t=parse_dicom_datetime(row.text("acquired"), header.utc_offset()),
        source="rdsr",
        seconds=milliseconds and milliseconds / 1000,
        loads=(TubeLoad(kvp, microamperes and microamperes / 1000),),
        mode=_MODES.get(row.text("acquisition type")),
        length_mm=row.number(_LENGTH),
        ctdi=ctdi,
        dlp=row.number(_DLP),
        ctdi_phantom=row.dose_phantom(),
        region=clean_body_region(header.text("body part")),
    )
