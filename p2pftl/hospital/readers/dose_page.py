"""Read Philips dose screenshots (dose pages), which older models send instead of a report.

The page is a screenshot whose header repeats the numbers in ExposureDoseSequence (0040,030E), with
the DLP in the private element (00E1,1021). OpenREM reads the same elements (ct_philips.py).
"""

from p2pftl.data.dicom.elements import DicomElements
from p2pftl.hospital.readers.headers import (
    DEVICE_KEYWORDS,
    NUMERIC_ATTRIBUTES,
    HeaderValues,
    NumericAttribute,
    SitePhantomRule,
    identify_device,
    parse_dicom_datetime,
)
from p2pftl.hospital.readers.irradiation import IrradiationEvent, ScanMode, TubeLoad
from p2pftl.hospital.readers.protocol_names import clean_body_region
from p2pftl.hospital.readers.rdsr import DoseReport
from p2pftl.scanner.header_text import HashSalt

_DLP = NumericAttribute("DLP", 1e-4, 500_000, "mGy cm", private_tag=0x00E11021)
_CURRENT = NumericAttribute("XRayTubeCurrentInuA", 1e3, 3e6, "uA")
_LENGTH = NumericAttribute("ScanLength", 0.05, 5000, "mm")
_MODES: dict[str, ScanMode] = {
    "SPIRAL": "spiral",
    "SEQUENCED": "sequenced",
    "CONSTANT_ANGLE": "constant angle",
    "STATIONARY": "stationary",
    "FREE": "free",
}


def is_dose_page(data: DicomElements) -> bool:
    """Return whether a DICOM screenshot is a Philips dose summary page."""
    return data.get_text(0x00E10010) == "ELSCINT1" and "ExposureDoseSequence" in data


def parse_dose_page(data: DicomElements, salt: HashSalt, site: SitePhantomRule) -> DoseReport:
    """Build a dose report from the header of a Philips dose summary page."""
    header = HeaderValues(data)
    study = header.hash_study(salt, "SOPInstanceUID")
    rows = [HeaderValues(item) for item in data.get_sequence_items("ExposureDoseSequence")]
    # exposures have no UIDs here; a later page of the study repeats them in the same order
    events = tuple(
        _parse_exposure(row, header, study, salt.hash_text(study, f"page {number}"))
        for number, row in enumerate(rows)
    )
    total = header.read_number(_DLP)
    model, serial, station = map(header.text, DEVICE_KEYWORDS[1:])
    return DoseReport(
        device=identify_device("PHILIPS", model, serial, station, salt),
        instance=salt.hash_text("instance", header.text("SOPInstanceUID") or repr(events)),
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
    row: HeaderValues, header: HeaderValues, study: str, key: str
) -> IrradiationEvent:
    kvp, milliseconds, ctdi = (
        row.read_number(NUMERIC_ATTRIBUTES[f"config.{name}"])
        for name in ("kvp", "exposure_ms", "ctdi_mGy")
    )
    microamperes = row.read_number(_CURRENT)
    return IrradiationEvent(
        key=key,
        study=study,
        t=parse_dicom_datetime(row.text("AcquisitionDateTime"), header.utc_offset()),
        source="rdsr",
        seconds=milliseconds and milliseconds / 1000,
        loads=(TubeLoad(kvp, microamperes and microamperes / 1000),),
        mode=_MODES.get(row.text("AcquisitionType")),
        length_mm=row.read_number(_LENGTH),
        ctdi=ctdi,
        dlp=row.read_number(_DLP),
        ctdi_phantom=row.ctdi_phantom_type(),
        region=clean_body_region(header.text("BodyPartExamined")),
    )
