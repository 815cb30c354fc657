"""Read the configuration, dose and geometry of a scanner from the header of a CT image.

A missing value is None, never zero. An implausible value is also None, and its attribute is listed
in `odd_values`. Free text is kept only if `header_text` or `protocol_names` recognises it.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase
from itertools import zip_longest
from typing import Any, BinaryIO

from pydicom.datadict import dictionary_VR

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.dicom.dicom_file import UNDEFINED_LENGTH, DicomHeader, read_dicom_header
from p2pftl.data.dicom.elements import DicomElements, get_tag, parse_decimal
from p2pftl.data.dicom.file_kinds import require_image
from p2pftl.data.dicom.header_parser import read_plane
from p2pftl.data.dicom.kernels import (
    EFFECTIVE_EXPOSURE_VENDORS,
    ROTATION_TIME_VENDORS,
    KernelGroup,
    Vendor,
    find_user_defined_kernel,
    parse_kernel,
    parse_vendor,
)
from p2pftl.hospital.readers.protocol_names import clean_body_region, clean_protocol_name
from p2pftl.scanner.header_text import (
    HashSalt,
    classify_reconstruction,
    clean_beam_filter,
    clean_model_name,
    clean_modulation,
    clean_software_version,
    normalize_model_name,
)
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_PROJECTION_TYPES = re.compile(r"\b(MIP|MIN ?IP|MAXIMUM|MINIMUM)\b")  # words in ImageType
_DATED_EVENTS = ("Acquisition", "Content", "Series", "Study")
_FIX = "export the file again, or leave it out"


@dataclass(frozen=True)
class NumericAttribute:
    """A numeric DICOM attribute and its valid range.

    Attributes:
        signed: whether the sign only gives a direction and is dropped
        private_tag: tag of a private DS element, whose `keyword` is only a name
    """

    keyword: str
    low: float
    high: float
    unit: str
    signed: bool = False
    private_tag: int = 0

    @property
    def tag(self) -> int:
        return self.private_tag or get_tag(self.keyword)


# path in the device state -> attribute; the limits are far outside
# those of any scanner on the market
NUMERIC_ATTRIBUTES = {
    "config.kvp": NumericAttribute("KVP", 20, 200, "kV"),
    "config.ma": NumericAttribute("XRayTubeCurrent", 1, 3000, "mA"),
    "config.exposure_ms": NumericAttribute("ExposureTime", 1, 600_000, "ms"),
    "config.exposure_header": NumericAttribute("Exposure", 0.01, 100_000, "mAs"),
    "config.slice_mm": NumericAttribute("SliceThickness", 0.05, 100, "mm"),
    "config.spacing_mm": NumericAttribute("SpacingBetweenSlices", 0.01, 500, "mm", signed=True),
    "config.fov": NumericAttribute("ReconstructionDiameter", 10, 2000, "mm"),
    "config.collection_mm": NumericAttribute("DataCollectionDiameter", 10, 2000, "mm"),
    "config.pitch": NumericAttribute("SpiralPitchFactor", 0.01, 10, ""),
    "config.rotation_s": NumericAttribute("RevolutionTime", 0.05, 60, "s"),
    "config.collimation_single_mm": NumericAttribute("SingleCollimationWidth", 0.05, 200, "mm"),
    "config.collimation_mm": NumericAttribute("TotalCollimationWidth", 0.05, 400, "mm"),
    "config.table_speed": NumericAttribute("TableSpeed", 0.01, 2000, "mm/s", signed=True),
    "config.table_feed": NumericAttribute("TableFeedPerRotation", 0.01, 2000, "mm", signed=True),
    "config.ctdi_mGy": NumericAttribute("CTDIvol", 0.001, 5000, "mGy"),
    "config.wed_mm": NumericAttribute("WaterEquivalentDiameter", 10, 2000, "mm"),
    "attributes.detector.sid": NumericAttribute("DistanceSourceToPatient", 100, 2000, "mm"),
    "attributes.detector.sdd": NumericAttribute("DistanceSourceToDetector", 100, 3000, "mm"),
    "attributes.tube.power_kW": NumericAttribute("GeneratorPower", 0.1, 300_000, "kW"),
}
_ENHANCED_CURRENT = NumericAttribute("XRayTubeCurrentInmA", 1, 3000, "mA")
DEVICE_KEYWORDS = ("Manufacturer", "ManufacturerModelName", "DeviceSerialNumber", "StationName")
CTDI_PHANTOMS = {"113690": "head", "113691": "body"}


@dataclass(frozen=True)
class SitePhantomRule:
    """A site's patterns for recognising phantom images that the scanner does not flag.

    Scanners can mark them in the attribute QualityControlImage. Patterns are shell patterns that
    ignore case.

    Attributes:
        patient: pattern for PatientID, "" for none
        protocol: pattern for ProtocolName, "" for none
        shown_protocols: patterns of protocol names that hold no patient data and are kept whole
        kernels: name -> group of the kernels that the site has added
    """

    patient: str = ""
    protocol: str = ""
    shown_protocols: tuple[str, ...] = ()
    kernels: Mapping[str, KernelGroup] = field(default_factory=dict)

    def matches(self, patient: str, protocol: str) -> bool:
        """Return whether the patient ID or the protocol name matches its phantom pattern."""
        pairs = (self.patient, patient), (self.protocol, protocol)
        return any(
            pattern and fnmatchcase(text.lower(), pattern.lower()) for pattern, text in pairs
        )


NO_SITE_RULE = SitePhantomRule()


@dataclass(frozen=True)
class DeviceIdentity:
    """Identity of the scanner that wrote a file.

    Attributes:
        model: model name, or a hash of an unknown one
        key: keyed hash of vendor, model and serial number, or station name without a serial number
        serial: keyed hash of the serial number
        anonymous: whether serial number and station name are missing, so that two scanners of one
            model look the same
        station_key: the `key` that a file of this scanner has without its serial number
    """

    vendor: Vendor
    model: str | None
    key: str
    serial: str | None = None
    anonymous: bool = False
    station_key: str | None = None


@dataclass(frozen=True)
class AcquisitionParameters:
    """Acquisition parameters from the header of one CT image.

    Attributes:
        instance: keyed hash of the image UID
        series: keyed hash of the series UID
        study: keyed hash of the study UID
        event: keyed hash of the irradiation event UID, None if missing
        t: time of acquisition by the scanner's clock, POSIX seconds, None if missing
        z: position along the slice normal, mm
        phantom: whether the image shows a phantom, according to its header or the site's rule
        original: whether the image is an original rather than a reformat of other images
        projection: whether the image is a maximum or minimum intensity projection
        helical: whether the image is from a spiral scan, None if unknown
        values: state path -> value in the header, None if missing
        derived: state path -> value computed from others, None if that is not possible
        kernel_key: keyed hash of the kernel's text, which tells unknown kernels apart
        protocol: name of the protocol, see `protocol_names.clean_protocol_name`
        region: body part, "" if unknown
        odd_values: descriptions of the attributes whose values were dropped as implausible
        day: start of the day of acquisition, POSIX seconds, None if the header has no date
    """

    device: DeviceIdentity
    instance: str
    series: str
    study: str
    event: str | None
    t: float | None
    z: float | None
    phantom: bool
    original: bool
    helical: bool | None
    values: Mapping[str, Any] = field(default_factory=dict)
    derived: Mapping[str, Any] = field(default_factory=dict)
    kernel_key: str = ""
    protocol: str = ""
    region: str = ""
    odd_values: tuple[str, ...] = ()
    day: float | None = None
    projection: bool = False

    def estimate_time(self, arrived: float) -> float:
        """Return the time of acquisition, or an estimate if the header has none, POSIX seconds.

        The estimate is the time of arrival, unless the header names another day.
        """
        if self.t is not None:
            return self.t
        if self.day is None or 0 <= arrived - self.day < SECONDS_PER_DAY:
            return arrived
        return self.day

    def get(self, path: str) -> Any:
        """Return a scan parameter as read from the header, else as derived, else None."""
        value = self.values.get(path)
        return self.derived.get(path) if value is None else value


def read_frames(
    file: BinaryIO, where: str, salt: HashSalt, site: SitePhantomRule = NO_SITE_RULE
) -> list[AcquisitionParameters]:
    """Read the acquisition parameters of each frame of a CT image.

    Raises:
        DataError: E319 if it is not a CT slice; others as `read_dicom_header` and `parse_frames`
    """
    header = read_dicom_header(file, where)
    require_image(header.kind, where)
    return parse_frames(header, where, salt, site)


def parse_frames(
    header: DicomHeader, where: str, salt: HashSalt, site: SitePhantomRule
) -> list[AcquisitionParameters]:
    """Extract the acquisition parameters of each frame from a parsed DICOM header.

    The pixels are not decoded. This function therefore accepts images that training rejects, such
    as images with no available decoder, with values not in HU, or with burnt-in text.

    Raises:
        DataError: E311 if the image has no UIDs; E312, E314 if the file is not complete
    """
    elements = header.elements
    pixels = header.bulk
    if pixels is None:
        raise DataError(
            codes.NO_PIXEL_DATA, "the DICOM image has no pixel data", where=where, fix=_FIX
        )
    if pixels.remaining < pixels.length != UNDEFINED_LENGTH:
        raise DataError(codes.DAMAGED_PIXEL_DATA, "PixelData is cut short", where=where, fix=_FIX)
    if not (elements.get_text("SOPInstanceUID") and elements.get_text("SeriesInstanceUID")):
        problem = "SOPInstanceUID or SeriesInstanceUID (0008,0018; 0020,000E) is missing"
        raise DataError(codes.MALFORMED_HEADER, problem, where=where, fix=_FIX)
    frames = elements.split_frames(where)
    return [_parse_acquisition(HeaderValues(frame), salt, site) for frame in frames]


def _parse_values(
    text: HeaderValues, maker: Vendor, salt: HashSalt, site: SitePhantomRule
) -> dict[str, Any]:
    values: dict[str, Any] = {
        path: text.read_number(number) for path, number in NUMERIC_ATTRIBUTES.items()
    }
    values["config.ma"] = text.read_number(_ENHANCED_CURRENT) or values["config.ma"]
    spacing = text.elements.get_numbers("PixelSpacing", low=1e-3, high=100)
    focal = text.elements.get_numbers("FocalSpots", low=0.05, high=10)
    kernel = text.text("ConvolutionKernel").split("\\")[0]
    name, group = find_user_defined_kernel(kernel, site.kernels) or parse_kernel(maker, kernel)
    has_kernel = bool(text.text("ConvolutionKernel"))
    software = text.text("SoftwareVersions").split("\\")[0]
    power = values["attributes.tube.power_kW"]
    return values | {
        "config.kernel": name if has_kernel else None,
        "config.kernel_group": group if has_kernel else None,
        "config.software": clean_software_version(maker, software, salt),
        "config.filter": clean_beam_filter(text.text("FilterType")),
        "config.modulation": clean_modulation(text.text("ExposureModulationType")),
        "config.focal_mm": list(focal) if focal else None,
        "config.recon": classify_reconstruction(
            text.text("IterativeReconstructionMethod"), text.text("ConvolutionKernel"), maker
        ),
        "config.ctdi_phantom": text.ctdi_phantom_type(),
        "config.pixel_mm": spacing[-1] if spacing else None,
        "config.size": text.elements.unpack_binary("Columns", "H"),
        "calibration.last_any": text.latest_date("DateOfLastCalibration", "TimeOfLastCalibration"),
        "calibration.last_detector": text.latest_date("DateOfLastDetectorCalibration"),
        "attributes.tube.power_kW": _convert_generator_power(maker, power),
        "attributes.installed": text.latest_date("DateOfInstallation"),
        "attributes.manufactured": text.latest_date("DateOfManufacture"),
    }


def _parse_acquisition(
    text: HeaderValues, salt: HashSalt, site: SitePhantomRule
) -> AcquisitionParameters:
    maker = parse_vendor(text.text("Manufacturer"))
    values = _parse_values(text, maker, salt, site)
    event = text.text("IrradiationEventUID")
    model, serial, station = map(text.text, DEVICE_KEYWORDS[1:])
    return AcquisitionParameters(
        device=identify_device(maker, model, serial, station, salt),
        instance=salt.hash_text("instance", text.text("SOPInstanceUID")),
        series=salt.hash_text("series", text.text("SeriesInstanceUID")),
        study=text.hash_study(salt, "SeriesInstanceUID"),
        event=salt.hash_text("event", event) if event else None,
        t=text.acquisition_time(),
        z=read_plane(text.elements)[2],
        phantom=text.is_phantom(site),
        original=not {"DERIVED", "SECONDARY"} & set(text.text("ImageType").upper().split("\\")),
        helical=_detect_helical_scan(text, values),
        values=values,
        derived=_derive_parameters(maker, values),
        kernel_key=salt.hash_text("kernel", text.text("ConvolutionKernel")),
        protocol=text.protocol_name(site),
        region=clean_body_region(text.text("BodyPartExamined")),
        odd_values=tuple(text.odd_values),
        day=text.acquisition_day(),
        projection=bool(_PROJECTION_TYPES.search(text.text("ImageType").upper())),
    )


def identify_device(
    maker: Vendor, model_text: str, serial: str, station: str, salt: HashSalt
) -> DeviceIdentity:
    """Identify a scanner by its vendor, model and serial number.

    The station name is used if there is no serial number.
    """
    model = ("device", maker, normalize_model_name(model_text))
    station_key = salt.hash_text(*model, "station", station)
    return DeviceIdentity(
        vendor=maker,
        model=clean_model_name(maker, model_text, salt),
        key=salt.hash_text(*model, "serial", serial) if serial else station_key,
        serial=salt.hash_text("serial", serial) if serial else None,
        anonymous=not (serial or station),
        station_key=station_key if station else None,
    )


def _derive_parameters(maker: Vendor, values: Mapping[str, Any]) -> dict[str, Any]:
    """Derive mAs, rotation time and table speed by the vendor's conventions, where possible."""
    rotation = values["config.rotation_s"]
    exposure_ms = values["config.exposure_ms"]
    if rotation is None and exposure_ms and maker in ROTATION_TIME_VENDORS and exposure_ms <= 3000:
        rotation = exposure_ms / 1000
    current = values["config.ma"]
    feed = values["config.table_feed"]
    effective = values["config.exposure_header"] if maker in EFFECTIVE_EXPOSURE_VENDORS else None
    derived = {
        "config.mas": current * rotation if current and rotation else None,
        "config.mas_effective": effective,
    }
    if values["config.rotation_s"] is None:
        derived["config.rotation_s"] = rotation
    if values["config.table_speed"] is None:
        derived["config.table_speed"] = feed / rotation if feed and rotation else None
    return derived


def _convert_generator_power(maker: Vendor, value: float | None) -> float | None:
    """Return the generator power in kW.

    GE writes watts. TOSHIBA writes the power of the scan rather than the device, so it is ignored.
    """
    if value is None or maker == "TOSHIBA":
        return None
    return value / 1000 if value > 300 else value


def _detect_helical_scan(text: HeaderValues, values: Mapping[str, Any]) -> bool | None:
    options = (text.text("AcquisitionType") or text.text("ScanOptions")).upper()
    if options in ("SEQUENCED", "STATIONARY"):
        return False
    if "HELI" in options or "SPIRAL" in options or values["config.pitch"]:
        return True
    return False if "AXIAL" in options or "SEQ" in options else None


class HeaderValues:
    """Reads numbers, times and names from a header, listing invalid values in `odd_values`."""

    def __init__(self, elements: DicomElements) -> None:
        self.elements = elements
        self.text = elements.get_text
        self.odd_values: list[str] = []

    def read_number(self, attribute: NumericAttribute) -> float | None:
        """Return the value of a numeric attribute.

        Returns None if the value is missing, empty, outside the valid range, or 0, which scanners
        write for "unknown".
        """
        tag = attribute.tag
        if not attribute.private_tag and dictionary_VR(tag) == "FD":
            given = bool(self.elements.get_bytes(tag))
            value = self.elements.unpack_binary(tag, "d")
        else:
            given = bool(self.text(tag))
            value = parse_decimal(self.text(tag).split("\\")[0])
        if not given or value == 0:
            return None
        value = abs(value) if value and attribute.signed else value
        if value is not None and attribute.low <= value <= attribute.high:
            return float(value)
        name = f"{attribute.keyword} ({tag >> 16:04X},{tag & 0xFFFF:04X})"
        allowed = f"{attribute.low:g}..{attribute.high:g} {attribute.unit}".rstrip()
        self.odd_values.append(f"{name} is not within {allowed}")
        return None

    def hash_study(self, salt: HashSalt, fallback: str) -> str:
        """Return the keyed hash of the study UID, or of `fallback` if the UID is missing."""
        return salt.hash_text("study", self.text("StudyInstanceUID") or self.text(fallback))

    def protocol_name(self, site: SitePhantomRule) -> str:
        """Return ProtocolName without patient data, "" if there is none."""
        return clean_protocol_name(self.text("ProtocolName"), site.shown_protocols)

    def utc_offset(self) -> timedelta:
        return _parse_utc_offset(self.text("TimezoneOffsetFromUTC"))

    def content_time(self) -> float | None:
        """Return the time when the content of the file was made, POSIX seconds, None if missing."""
        date = self.text("ContentDate")
        time = self.text("ContentTime")
        return _combine_date_and_time(date, time, self.utc_offset())

    def acquisition_time(self) -> float | None:
        """Return the time of acquisition, POSIX seconds, None if missing.

        It is taken from the first of six attributes that has a date and a time.
        """
        zone = self.utc_offset()
        t = parse_dicom_datetime(
            self.text("FrameAcquisitionDateTime") or self.text("AcquisitionDateTime"), zone
        )
        for name in _DATED_EVENTS:
            if t is not None:
                break
            t = _combine_date_and_time(self.text(f"{name}Date"), self.text(f"{name}Time"), zone)
        return t

    def acquisition_day(self) -> float | None:
        """Return the start of the day of acquisition, POSIX seconds, None if there is no date."""
        dates = [self.text("FrameAcquisitionDateTime")[:8], self.text("AcquisitionDateTime")[:8]]
        dates += [self.text(f"{name}Date") for name in _DATED_EVENTS]
        days = (_combine_date_and_time(date, "00", self.utc_offset()) for date in dates)
        return next((day for day in days if day is not None), None)

    def latest_date(self, date: str, time: str = "") -> float | None:
        """Return the latest date of a multi-valued attribute in POSIX seconds, or None.

        Args:
            time: keyword of the attribute with their times, "" for none; midnight without a time
        """
        dates = self.text(date).split("\\")
        times = self.text(time).split("\\") if time else []
        zone = self.utc_offset()
        moments = [
            _combine_date_and_time(day, hour or "000000", zone)
            for day, hour in zip_longest(dates, times[: len(dates)])
        ]
        return max((t for t in moments if t is not None), default=None)

    def is_phantom(self, site: SitePhantomRule) -> bool:
        """Return whether this is an image of a phantom."""
        return self.text("QualityControlImage") in ("YES", "BOTH") or site.matches(
            self.text("PatientID"), self.text("ProtocolName")
        )

    def ctdi_phantom_type(self) -> str | None:
        """Return which reference phantom (head or body) the dose index CTDIvol refers to."""
        items = self.elements.get_sequence_items("CTDIPhantomTypeCodeSequence")
        return CTDI_PHANTOMS.get(items[0].get_text("CodeValue")) if items else None


def parse_dicom_datetime(stamp: str, zone: timedelta = timedelta()) -> float | None:
    """Convert a DICOM date-time to POSIX seconds, or None if invalid.

    `zone` is the UTC offset to use if the value does not include one.
    """
    if offset := re.search(r"[+-]\d{4}$", stamp):
        zone = _parse_utc_offset(offset[0])
    return _combine_date_and_time(stamp[:8], stamp[8:].split("+")[0].split("-")[0], zone)


def _combine_date_and_time(date: str, time: str, offset: timedelta) -> float | None:
    """Convert a DICOM date and time to POSIX seconds, or None if either is invalid."""
    day = re.fullmatch(r"(\d{4})\.?(\d\d)\.?(\d\d)", date.strip(), re.ASCII)
    hour = re.fullmatch(r"(\d\d):?(\d\d)?:?(\d\d)?(?:\.(\d{1,6}))?", time.strip(), re.ASCII)
    if not day or not hour:
        return None
    try:
        year, month, date_ = map(int, day.groups())
        moment = datetime(year, month, date_, int(hour[1]), int(hour[2] or 0), tzinfo=UTC)
    except ValueError:
        return None
    seconds = min(int(hour[3] or 0), 59) + float(f"0.{hour[4] or 0}")  # 60 is a leap second
    return (moment - offset - EPOCH).total_seconds() + seconds


def _parse_utc_offset(text: str) -> timedelta:
    """Parse an offset such as +0100; 0 if it is missing or invalid."""
    parts = re.fullmatch(r"([+-])(\d\d)(\d\d)", text.strip(), re.ASCII)
    if not parts:
        return timedelta()
    offset = timedelta(hours=int(parts[2]), minutes=int(parts[3]))
    return -offset if parts[1] == "-" else offset
