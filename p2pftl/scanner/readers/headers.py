"""Read the configuration, dose and geometry of a scanner from the header of a CT image.

A missing value is None, never zero; so is a value that no scanner can have, and its attribute is
named in `odd_values`. Texts are only kept if `header_text` or `protocol_names` knows them.
"""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase
from itertools import zip_longest
from typing import Any, BinaryIO

from pydicom.dataset import Dataset

from p2pftl import codes
from p2pftl.data.dicom.kernels import (
    KernelGroup,
    Vendor,
    find_added_kernel,
    parse_kernel,
    parse_vendor,
)
from p2pftl.errors import DataError
from p2pftl.scanner.readers.dicom_header import (
    decode_text,
    read_bytes,
    read_dicom_header,
    read_items,
    read_text,
    split_frames,
)
from p2pftl.scanner.readers.header_text import (
    Salt,
    classify_reconstruction,
    clean_beam_filter,
    clean_model_name,
    clean_modulation,
    clean_software_version,
    normalize_model_name,
)
from p2pftl.scanner.readers.protocol_names import clean_body_region, clean_protocol_name

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_FIX = "export the file again, or leave it out"


@dataclass(frozen=True)
class NumericAttribute:
    """A numeric DICOM attribute and its valid range.

    Attributes:
        low: smallest valid value
        high: largest valid value
        unit: unit, "" for none
        signed: whether the sign only gives a direction and is dropped
    """

    keyword: str
    tag: int
    vr: str
    low: float
    high: float
    unit: str
    signed: bool = False


# path in the device state -> attribute; the limits are far outside
# those of any scanner on the market
NUMERIC_ATTRIBUTES = {
    "config.kvp": NumericAttribute("KVP", 0x00180060, "DS", 20, 200, "kV"),
    "config.ma": NumericAttribute("XRayTubeCurrent", 0x00181151, "IS", 1, 3000, "mA"),
    "config.exposure_ms": NumericAttribute("ExposureTime", 0x00181150, "IS", 1, 600_000, "ms"),
    "config.exposure_header": NumericAttribute("Exposure", 0x00181152, "IS", 0.01, 100_000, "mAs"),
    "config.slice_mm": NumericAttribute("SliceThickness", 0x00180050, "DS", 0.05, 100, "mm"),
    "config.spacing_mm": NumericAttribute(
        "SpacingBetweenSlices", 0x00180088, "DS", 0.01, 500, "mm", signed=True
    ),
    "config.fov": NumericAttribute("ReconstructionDiameter", 0x00181100, "DS", 10, 2000, "mm"),
    "config.collection_mm": NumericAttribute(
        "DataCollectionDiameter", 0x00180090, "DS", 10, 2000, "mm"
    ),
    "config.pitch": NumericAttribute("SpiralPitchFactor", 0x00189311, "FD", 0.01, 10, ""),
    "config.rotation_s": NumericAttribute("RevolutionTime", 0x00189305, "FD", 0.05, 60, "s"),
    "config.collimation_single_mm": NumericAttribute(
        "SingleCollimationWidth", 0x00189306, "FD", 0.05, 200, "mm"
    ),
    "config.collimation_mm": NumericAttribute(
        "TotalCollimationWidth", 0x00189307, "FD", 0.05, 400, "mm"
    ),
    "config.table_speed": NumericAttribute(
        "TableSpeed", 0x00189309, "FD", 0.01, 2000, "mm/s", signed=True
    ),
    "config.table_feed": NumericAttribute(
        "TableFeedPerRotation", 0x00189310, "FD", 0.01, 2000, "mm", signed=True
    ),
    "config.ctdi_mGy": NumericAttribute("CTDIvol", 0x00189345, "FD", 0.001, 5000, "mGy"),
    "config.wed_mm": NumericAttribute("WaterEquivalentDiameter", 0x00181271, "FD", 10, 2000, "mm"),
    "attributes.detector.sid": NumericAttribute(
        "DistanceSourceToPatient", 0x00181111, "DS", 100, 2000, "mm"
    ),
    "attributes.detector.sdd": NumericAttribute(
        "DistanceSourceToDetector", 0x00181110, "DS", 100, 3000, "mm"
    ),
    "attributes.tube.power_kW": NumericAttribute(
        "GeneratorPower", 0x00181170, "IS", 0.1, 300_000, "kW"
    ),
}
_ENHANCED_CURRENT = NumericAttribute("XRayTubeCurrentInmA", 0x00189330, "FD", 1, 3000, "mA")
_TEXTS = {
    "instance": 0x00080018,
    "series": 0x0020000E,
    "study": 0x0020000D,
    "position": 0x00200032,
    "orientation": 0x00200037,
    "spacing": 0x00280030,
    "body part": 0x00180015,
    "acquisition type": 0x00189302,
    "frame acquired": 0x00189074,
    "patient": 0x00100020,  # only compared with the pattern of a site, never stored
    "protocol": 0x00181030,
    "offset": 0x00080201,
    "manufacturer": 0x00080070,
    "station": 0x00081010,
    "model": 0x00081090,
    "serial": 0x00181000,
    "software": 0x00181020,
    "kernel": 0x00181210,
    "filter": 0x00181160,
    "focal": 0x00181190,
    "modulation": 0x00189323,
    "event": 0x00083010,
    "recon": 0x00189769,
    "options": 0x00180022,
    "image type": 0x00080008,
    "quality control": 0x00280300,
    "calibrated": 0x00181200,
    "calibrated at": 0x00181201,
    "detector calibrated": 0x0018700C,
    "installed": 0x00181205,
    "made": 0x00181204,
    "acquired": 0x0008002A,
}
_TIMES = (
    (0x00080022, 0x00080032),
    (0x00080023, 0x00080033),
    (0x00080021, 0x00080031),
    (0x00080020, 0x00080030),
)
_PHANTOM, _COLUMNS = 0x00189346, 0x00280011
CTDI_PHANTOMS = {"113690": "head", "113691": "body"}
# vendors whose ExposureTime is that of one rotation
_ROTATION_VENDORS = frozenset({"SIEMENS", "GE", "TOSHIBA"})
# vendors whose Exposure is the tube load per rotation, divided by the pitch
_EFFECTIVE_VENDORS = frozenset({"SIEMENS", "PHILIPS"})


@dataclass(frozen=True)
class SitePhantomRule:
    """Rule that identifies images of phantoms which the scanner does not mark as such.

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
        """Return whether one of the patterns matches."""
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
        phantom: whether it shows a phantom, by its header or the rule of the site
        original: whether it is not reformatted from other images
        helical: whether it is from a spiral scan, None if unknown
        values: state path -> value in the header, None if missing
        derived: state path -> value computed from others, None if that is not possible
        kernel_key: keyed hash of the kernel's text, which tells unknown kernels apart
        protocol: name of the protocol, see `protocol_names.clean_protocol_name`
        region: body part, "" if unknown
        odd_values: attributes whose values were left out, in words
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

    def get(self, path: str) -> Any:
        """Return the value at `path`, else the derived one, else None."""
        value = self.values.get(path)
        return self.derived.get(path) if value is None else value


def read_frames(
    file: BinaryIO, where: str, salt: Salt, site: SitePhantomRule = NO_SITE_RULE
) -> list[AcquisitionParameters]:
    """Read the acquisition parameters of each frame of a CT image.

    Args:
        where: name of the file for error messages
        salt: key of the keyed hashes
        site: rule by which the site marks images of phantoms

    Raises:
        DataError: E319 if it is not a CT slice; others as `dicom_header.read_dicom_header`
    """
    kind, data = read_dicom_header(file, where)
    if kind != "image":
        raise DataError(codes.NOT_A_CT_SLICE, "is not a CT slice", where=where, fix="leave it out")
    return parse_frames(data, where, salt, site)


def parse_frames(
    data: Dataset, where: str, salt: Salt, site: SitePhantomRule
) -> list[AcquisitionParameters]:
    """Parse each frame in the header `data`; the other arguments are as in `read_frames`.

    Raises:
        DataError: E311 if the image has no UIDs
    """
    if not all(read_text(data, _TEXTS[name]) for name in ("instance", "series")):
        raise DataError(
            codes.MALFORMED_HEADER,
            "SOPInstanceUID or SeriesInstanceUID (0008,0018; 0020,000E) is missing",
            where=where,
            fix=_FIX,
        )
    return [_parse_acquisition(HeaderElements(frame), salt, site) for frame in split_frames(data)]


def _parse_values(
    text: HeaderElements, maker: Vendor, salt: Salt, site: SitePhantomRule
) -> dict[str, Any]:
    values: dict[str, Any] = {
        path: text.number(number) for path, number in NUMERIC_ATTRIBUTES.items()
    }
    values["config.ma"] = text.number(_ENHANCED_CURRENT) or values["config.ma"]
    spacing = text.numbers("spacing", 1e-3, 100)
    kernel = text.text("kernel").split("\\")[0]
    name, group = find_added_kernel(kernel, site.kernels) or parse_kernel(maker, kernel)
    has_kernel = bool(text.text("kernel"))
    values["attributes.tube.power_kW"] = _convert_generator_power(
        maker, values["attributes.tube.power_kW"]
    )
    return values | {
        "config.kernel": name if has_kernel else None,
        "config.kernel_group": group if has_kernel else None,
        "config.software": clean_software_version(
            maker, text.text("software").split("\\")[0], salt
        ),
        "config.filter": clean_beam_filter(text.text("filter")),
        "config.modulation": clean_modulation(text.text("modulation")),
        "config.focal_mm": text.numbers("focal", 0.05, 10),
        "config.recon": classify_reconstruction(text.text("recon"), text.text("kernel"), maker),
        "config.ctdi_phantom": text.dose_phantom(),
        "config.pixel_mm": spacing[-1] if spacing else None,
        "config.size": text.columns(),
        "calibration.last_any": text.latest_date("calibrated", "calibrated at"),
        "calibration.last_detector": text.latest_date("detector calibrated", ""),
        "attributes.installed": text.latest_date("installed", ""),
        "attributes.manufactured": text.latest_date("made", ""),
    }


def _parse_acquisition(
    text: HeaderElements, salt: Salt, site: SitePhantomRule
) -> AcquisitionParameters:
    maker = parse_vendor(text.text("manufacturer"))
    values = _parse_values(text, maker, salt, site)
    kinds = text.text("image type").upper().split("\\")
    event = text.text("event")
    return AcquisitionParameters(
        device=identify_device(
            maker, text.text("model"), text.text("serial"), text.text("station"), salt
        ),
        instance=salt.hash_text("instance", text.text("instance")),
        series=salt.hash_text("series", text.text("series")),
        study=salt.hash_text("study", text.text("study") or text.text("series")),
        event=salt.hash_text("event", event) if event else None,
        t=text.acquisition_time(),
        z=text.slice_position(),
        phantom=text.is_phantom(site),
        original="DERIVED" not in kinds and "SECONDARY" not in kinds,
        helical=_detect_helical_scan(text, values),
        values=values,
        derived=_derive_parameters(maker, values),
        kernel_key=salt.hash_text("kernel", text.text("kernel")),
        protocol=text.protocol_name(site),
        region=clean_body_region(text.text("body part")),
        odd_values=tuple(text.odd_values),
    )


def identify_device(
    maker: Vendor, model_text: str, serial: str, station: str, salt: Salt
) -> DeviceIdentity:
    """Identify a scanner by vendor, model and serial number, or station name without a serial."""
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
    """Compute values by the conventions of the vendor, else None."""
    rotation, exposure_ms = values["config.rotation_s"], values["config.exposure_ms"]
    if rotation is None and exposure_ms and maker in _ROTATION_VENDORS and exposure_ms <= 3000:
        rotation = exposure_ms / 1000
    current, feed = values["config.ma"], values["config.table_feed"]
    effective = values["config.exposure_header"] if maker in _EFFECTIVE_VENDORS else None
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

    GE writes W. TOSHIBA writes the power of this scan, which is no property of the device.
    """
    if value is None or maker == "TOSHIBA":
        return None
    return value / 1000 if value > 300 else value


def _detect_helical_scan(text: HeaderElements, values: Mapping[str, Any]) -> bool | None:
    options = (text.text("acquisition type") or text.text("options")).upper()
    if options in ("SEQUENCED", "STATIONARY"):
        return False
    if "HELI" in options or "SPIRAL" in options or values["config.pitch"]:
        return True
    return False if "AXIAL" in options or "SEQ" in options else None


class HeaderElements:
    """Reader for the numbers, texts and times in the raw bytes of a header.

    Args:
        layers: data sets; an attribute is taken from the first one that has a value for it

    Attributes:
        odd_values: attributes whose values `number` left out, in words
    """

    def __init__(self, layers: Sequence[Dataset]) -> None:
        self._layers = layers
        self.odd_values: list[str] = []

    def text(self, name: str) -> str:
        return self._text(_TEXTS[name])

    def number(self, attribute: NumericAttribute) -> float | None:
        """Return the value of a numeric attribute.

        None if it is missing, empty, or 0, which scanners write for "unknown"; also for a value
        that no scanner can have.
        """
        raw, order = self._raw(attribute.tag)
        if attribute.vr == "FD":
            value = struct.unpack(f"{order}d", raw[:8])[0] if len(raw) >= 8 else None
        else:
            raw = raw.strip(b" \0")
            value = parse_decimal(raw.decode("latin-1").split("\\")[0])
        if not raw or value == 0:
            return None
        value = abs(value) if value and attribute.signed else value
        if value is not None and attribute.low <= value <= attribute.high:
            return float(value)
        tag = f"({attribute.tag >> 16:04X},{attribute.tag & 0xFFFF:04X})"
        allowed = f"{attribute.low:g}..{attribute.high:g} {attribute.unit}".rstrip()
        self.odd_values.append(f"{attribute.keyword} {tag} is not within {allowed}")
        return None

    def numbers(self, name: str, low: float, high: float) -> list[float] | None:
        """Return a list of numbers, None if one is no number or outside low..high."""
        numbers = [parse_decimal(part) for part in self.text(name).split("\\")]
        valid = [number for number in numbers if number is not None and low <= number <= high]
        return valid if len(valid) == len(numbers) else None

    def columns(self) -> int | None:
        raw, order = self._raw(_COLUMNS)
        return struct.unpack(f"{order}H", raw)[0] if len(raw) == 2 else None

    def slice_position(self) -> float | None:
        """Return the position along the slice normal, mm, None if unknown."""
        cosines = self.numbers("orientation", -1.01, 1.01) or []
        corner = self.numbers("position", -1e5, 1e5) or []
        if (len(cosines), len(corner)) != (6, 3):
            return None
        a, b, c, d, e, f = cosines
        normal = (b * f - c * e, c * d - a * f, a * e - b * d)
        if abs(math.hypot(*normal) - 1) > 0.02:
            return None
        return sum(n * p for n, p in zip(normal, corner, strict=True))

    def protocol_name(self, site: SitePhantomRule) -> str:
        """Return ProtocolName without patient data, "" if there is none."""
        name = decode_text(self.text("protocol"), self._layers[-1])
        return clean_protocol_name(name, site.shown_protocols)

    def utc_offset(self) -> timedelta:
        return _parse_utc_offset(self.text("offset"))

    def content_time(self) -> float | None:
        """Return the time when the content of the file was made, POSIX seconds, None if missing."""
        date, time = map(self._text, _TIMES[1])
        return _combine_date_and_time(date, time, self.utc_offset())

    def acquisition_time(self) -> float | None:
        """Return the time of acquisition, POSIX seconds, None if missing.

        It is taken from the first of six attributes that has a date and a time.
        """
        zone = self.utc_offset()
        t = parse_dicom_datetime(self.text("frame acquired") or self.text("acquired"), zone)
        for date, time in _TIMES:
            if t is not None:
                break
            t = _combine_date_and_time(self._text(date), self._text(time), zone)
        return t

    def latest_date(self, date: str, time: str) -> float | None:
        """Return the latest of several dates, POSIX seconds, None if missing.

        Args:
            date: name of the attribute with the dates
            time: name of the attribute with their times, "" for none; midnight without a time
        """
        dates, times = self.text(date).split("\\"), self.text(time).split("\\") if time else []
        zone = self.utc_offset()
        moments = [
            _combine_date_and_time(day, hour or "000000", zone)
            for day, hour in zip_longest(dates, times[: len(dates)])
        ]
        return max((t for t in moments if t is not None), default=None)

    def is_phantom(self, site: SitePhantomRule) -> bool:
        """Return whether this is an image of a phantom."""
        return self.text("quality control") in ("YES", "BOTH") or site.matches(
            self.text("patient"), self.text("protocol")
        )

    def dose_phantom(self) -> str | None:
        """Return the phantom that CTDIvol refers to: code 113690 head, 113691 body."""
        items = [item for layer in self._layers for item in read_items(layer, _PHANTOM)]
        return CTDI_PHANTOMS.get(read_text(items[0], 0x00080100)) if items else None

    def _text(self, tag: int) -> str:
        return self._raw(tag)[0].decode("latin-1").strip(" \0")

    def _raw(self, tag: int) -> tuple[bytes, str]:
        """Return the bytes of an element and their order, < or > as for `struct`."""
        for layer in self._layers:
            if value := read_bytes(layer, tag):
                return value, "<" if getattr(layer.get_item(tag), "is_little_endian", True) else ">"
        return b"", "<"


def parse_decimal(text: str) -> float | None:
    """Parse a DS or IS value, None if it is invalid."""
    text = text.strip(" \0")
    # float() alone would also accept "1_0" and "infinity"
    valid = re.fullmatch(r"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d{1,3})?", text, re.ASCII)
    return float(text) if valid else None


def parse_dicom_datetime(stamp: str, zone: timedelta = timedelta()) -> float | None:
    """Convert a DT value to POSIX seconds, None if it is invalid.

    Args:
        zone: offset from UTC if the value has none
    """
    if offset := re.search(r"[+-]\d{4}$", stamp):
        zone = _parse_utc_offset(offset[0])
    return _combine_date_and_time(stamp[:8], stamp[8:].split("+")[0].split("-")[0], zone)


def _combine_date_and_time(date: str, time: str, offset: timedelta) -> float | None:
    """Convert DA and TM values to POSIX seconds, None if one is invalid."""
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
