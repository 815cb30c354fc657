"""Read the irradiation events of a CT dose report (X-Ray Radiation Dose SR, PS3.16 TID 10011).

Vendors nest the items differently and omit some, so each value is searched for anywhere below its
container. Implausible values are dropped and listed in `odd_values`. The only free text that is
kept is the names of protocols and body regions, after filtering by `protocol_names`.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import cached_property
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.dicom.elements import DicomElements, parse_decimal
from p2pftl.data.dicom.kernels import parse_vendor
from p2pftl.hospital.readers.headers import (
    CTDI_PHANTOMS,
    DEVICE_KEYWORDS,
    DeviceIdentity,
    HeaderValues,
    SitePhantomRule,
    identify_device,
    parse_dicom_datetime,
)
from p2pftl.hospital.readers.irradiation import IrradiationEvent, ScanMode, TubeLoad
from p2pftl.hospital.readers.protocol_names import clean_body_region, clean_protocol_name
from p2pftl.scanner.header_text import HashSalt

MAX_TREE_DEPTH = 24
MAX_TREE_ITEMS = 50_000

# concept names, by their codes
_ROOT = "113701"
_EVENT = "113819"
_ACCUMULATED = "113811"
_SOURCE = "113831"
_EVENT_UID = "113769"
_STARTED = "111526"
_FIRST = "113809"
_TYPE = "113820"
_PROTOCOL = "125203"
_REGION = "123014"
_CTDI_PHANTOM = "113835"
_OBSERVER = ("121014", "121015", "121016", "121013")  # manufacturer, model, serial number, name

_MODES: dict[str, ScanMode] = {
    "P5-08001": "spiral",
    "116152004": "spiral",
    "C0860888": "spiral",
    "113804": "sequenced",
    "113805": "constant angle",
    "113806": "stationary",
    "113807": "free",
}


@dataclass(frozen=True)
class DoseQuantity:
    """A numeric item of a dose report.

    Attributes:
        units: unit name without separators -> conversion factor to the first unit listed
    """

    code: str
    name: str
    units: dict[str, float]
    low: float
    high: float


_S = {"s": 1.0, "ms": 1e-3, "min": 60.0}
_MM = {"mm": 1.0, "cm": 10.0, "m": 1000.0}
_MGY = {"mGy": 1.0, "uGy": 1e-3, "cGy": 10.0, "Gy": 1000.0}
_MGYCM = {"mGycm": 1.0, "Gycm": 1000.0, "cGycm": 10.0, "uGycm": 1e-3, "mGymm": 0.1}
_NO_UNIT = ("{ratio}", "1", "{1}", "ratio", "{events}", "events", "nounits")
_ONE = dict.fromkeys(_NO_UNIT, 1.0) | {"%": 0.01}

EXPOSURE_TIME = DoseQuantity("113824", "Exposure Time", _S, 1e-3, 600)
SCANNING_LENGTH = DoseQuantity("113825", "Scanning Length", _MM, 0.05, 5000)
COLLIMATION = DoseQuantity("113827", "Nominal Total Collimation Width", _MM, 0.05, 400)
PITCH = DoseQuantity("113828", "Pitch Factor", _ONE, 0.01, 10)
KVP = DoseQuantity("113733", "KVP", {"kV": 1.0, "V": 1e-3, "kVp": 1.0}, 20, 200)
TUBE_CURRENT = DoseQuantity(
    "113734", "X-Ray Tube Current", {"mA": 1.0, "uA": 1e-3, "A": 1000.0}, 1, 3000
)
ROTATION_TIME = DoseQuantity("113834", "Exposure Time per Rotation", _S, 0.05, 60)
CTDI = DoseQuantity("113830", "Mean CTDIvol", _MGY, 1e-4, 5000)
DLP = DoseQuantity("113838", "DLP", _MGYCM, 1e-4, 100_000)
TOTAL_DLP = DoseQuantity("113813", "CT Dose Length Product Total", _MGYCM, 1e-4, 500_000)
SSDE = DoseQuantity("113930", "Size Specific Dose Estimation", _MGY, 1e-4, 5000)
EVENT_COUNT = DoseQuantity("113812", "Total Number of Irradiation Events", _ONE, 1, 10_000)


@dataclass(frozen=True)
class DoseReport:
    """Content of one dose report.

    Attributes:
        instance: keyed hash of the report's UID
        study: keyed hash of the study UID
        t: time of the first irradiation, POSIX seconds, None if missing
        expected_events: number of events in the totals of the report, None if missing
        total_dlp: dose length product in the totals of the report, mGy cm, None if missing
        written: time when the report was made, POSIX seconds, None if missing
        protocol: name of the exam's protocol without patient data, "" if unknown
        phantom: whether the exam is a phantom scan
        odd_values: descriptions of the items whose values were dropped as invalid
        dose_page: whether the values come from a dose screenshot. A structured report takes
            precedence.
    """

    device: DeviceIdentity
    instance: str
    study: str
    t: float | None
    events: tuple[IrradiationEvent, ...]
    expected_events: int | None
    total_dlp: float | None
    written: float | None
    protocol: str
    phantom: bool
    odd_values: tuple[str, ...]
    dose_page: bool = False

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> DoseReport:
        """Restore a report from the JSON values of its fields."""
        events = tuple(
            IrradiationEvent(**event | {"loads": tuple(TubeLoad(**one) for one in event["loads"])})
            for event in values["events"]
        )
        nested = {"device": DeviceIdentity(**values["device"]), "events": events}
        return cls(**{**values, **nested, "odd_values": tuple(values["odd_values"])})

    @property
    def missing_events(self) -> int:
        """Number of events that the report's totals count but the report does not list."""
        return max(0, (self.expected_events or 0) - len(self.events))


def parse_dose_report(
    data: DicomElements, where: str, salt: HashSalt, site: SitePhantomRule
) -> DoseReport:
    """Parse a CT radiation dose structured report (RDSR).

    Raises:
        DataError: E319 if it is not a CT dose report, E324 if it is too large
    """
    header = HeaderValues(data)
    context = _ReportContext(where, header.utc_offset(), site, set())
    root = ContentItem(data, context)
    items = list(root.iterate_descendants()) if root.code == _ROOT else []
    if not any(item.code in (_EVENT, _ACCUMULATED) for item in items):
        problem = "the structured report is not a CT dose report"
        raise DataError(codes.NOT_A_CT_SLICE, problem, where=where, fix="leave it out")
    study = header.hash_study(salt, "SOPInstanceUID")
    start = root.find_datetime(_FIRST)
    event_items = [item for item in items if item.code == _EVENT]
    event_names = _name_events(event_items, f"{study} {start}")
    t = header.acquisition_time() if start is None else start
    events = tuple(
        _parse_irradiation_event(item, salt.hash_text("event", name), study, t)
        for item, name in zip(event_items, event_names, strict=True)
    )
    expected = root.find_number(EVENT_COUNT)
    total = root.find_number(TOTAL_DLP)
    names = [item.find_text(_PROTOCOL) for item in event_items]
    return DoseReport(
        device=_identify_scanner(header, root, salt),
        instance=salt.hash_text("instance", header.text("SOPInstanceUID") or repr(events)),
        study=study,
        t=t,
        events=events,
        expected_events=round(expected) if expected else None,
        total_dlp=total,
        written=header.content_time(),
        protocol=header.protocol_name(site),
        phantom=header.is_phantom(site) or any(site.matches("", name) for name in names if name),
        odd_values=tuple(sorted(context.odd_values)),
    )


def _name_events(items: Sequence[ContentItem], report: str) -> list[str]:
    """Return a unique identifier for each X-ray exposure in a dose report.

    A missing or repeated UID is replaced by `report` and the exposure's index.
    """
    uids = [item.find_text(_EVENT_UID, "UID") for item in items]
    counts = Counter(uids)
    return [uid if uid and counts[uid] == 1 else f"{report} {n}" for n, uid in enumerate(uids)]


def _identify_scanner(header: HeaderValues, root: ContentItem, salt: HashSalt) -> DeviceIdentity:
    """Identify the scanner from the header, or from the content of a third-party report."""
    texts = [header.text(name) for name in DEVICE_KEYWORDS]
    observer = [root.find_text(code) for code in _OBSERVER]
    if parse_vendor(texts[0]) == "OTHER" and parse_vendor(observer[0]) != "OTHER":
        texts = observer
    maker, model, serial, station = texts
    return identify_device(parse_vendor(maker), model, serial, station, salt)


def _parse_irradiation_event(
    item: ContentItem, key: str, study: str, start: float | None
) -> IrradiationEvent:
    """Parse one X-ray exposure from a dose report.

    `start` is the time to use if the exposure has none, in POSIX seconds.
    """
    t = item.find_datetime(_STARTED)
    mode = _MODES.get(item.find_code(_TYPE))
    sources = [child for child in item.descendants if child.code == _SOURCE] or [item]
    loads = tuple(
        TubeLoad(
            source.find_number(KVP),
            source.find_number(TUBE_CURRENT),
            source.find_number(ROTATION_TIME),
        )
        for source in sources
    )
    return IrradiationEvent(
        key=key,
        study=study,
        t=start if t is None else t,
        source="rdsr",
        seconds=item.find_number(EXPOSURE_TIME),
        loads=loads,
        mode=mode,
        length_mm=item.find_number(SCANNING_LENGTH),
        collimation_mm=item.find_number(COLLIMATION),
        pitch=item.find_number(PITCH),
        ctdi=item.find_number(CTDI),
        dlp=item.find_number(DLP),
        ssde=item.find_number(SSDE),
        ctdi_phantom=CTDI_PHANTOMS.get(item.find_code(_CTDI_PHANTOM)),
        protocol=item.find_protocol_name(),
        region=clean_body_region(item.find_code(_REGION, "CodeMeaning")),
    )


@dataclass(frozen=True)
class _ReportContext:
    """Parsing context shared by the items of a report. `odd_values` collects invalid values."""

    where: str
    zone: timedelta
    site: SitePhantomRule
    odd_values: set[str]


class ContentItem:
    """One content item of a structured report."""

    def __init__(self, data: DicomElements, context: _ReportContext) -> None:
        self._data = data
        self._context = context
        scheme = _read_code(data, "ConceptNameCodeSequence", "CodingSchemeDesignator")
        self.code = _read_code(data, "ConceptNameCodeSequence") if scheme in ("DCM", "") else ""

    @cached_property
    def descendants(self) -> list[ContentItem]:
        """All nested report items, breadth-first, except those inside an X-ray exposure."""
        return list(self.iterate_descendants(skip=(_EVENT,)))

    def iterate_descendants(self, skip: tuple[str, ...] = ()) -> Iterator[ContentItem]:
        """Yield nested items breadth-first, not descending into items with a code in `skip`."""
        level = [self]
        count = 0
        for _ in range(MAX_TREE_DEPTH):
            children = [
                ContentItem(data, self._context) for item in level for data in item._read_children()
            ]
            count += len(children)
            if count > MAX_TREE_ITEMS:
                break
            yield from children
            level = [item for item in children if item.code not in skip]
            if not level:
                return
        problem = "the dose report has too many content items or nesting levels"
        fix = "export the report again"
        raise DataError(codes.SEQUENCES_TOO_DEEP, problem, where=self._context.where, fix=fix)

    def find_text(self, code: str, keyword: str = "TextValue") -> str:
        """Return the text of the outermost item with concept `code`, or "" if there is none."""
        return next((data.get_text(keyword) for data in self._find(code)), "")

    def find_code(self, code: str, keyword: str = "CodeValue") -> str:
        """Find a coded item in the report, and return its value or meaning ("" if missing)."""
        return next(
            (_read_code(data, "ConceptCodeSequence", keyword) for data in self._find(code)), ""
        )

    def find_protocol_name(self) -> str:
        """Return the Acquisition Protocol without patient data, "" if missing."""
        name = self.find_text(_PROTOCOL)
        return clean_protocol_name(name, self._context.site.shown_protocols)

    def find_datetime(self, code: str) -> float | None:
        """Return the value of a DATETIME item, POSIX seconds, None if missing."""
        return parse_dicom_datetime(self.find_text(code, "DateTime"), self._context.zone)

    def find_number(self, quantity: DoseQuantity) -> float | None:
        """Return the value of a numeric item, or None if it is missing, zero or invalid."""
        found = (
            data.get_sequence_items("MeasuredValueSequence") for data in self._find(quantity.code)
        )
        values = next((items for items in found if items), [])
        text = values[0].get_text("NumericValue").split("\\")[0] if values else ""
        value = parse_decimal(text)
        if not text or value == 0:
            return None
        written_unit = _read_code(values[0], "MeasurementUnitsCodeSequence")
        factor = quantity.units.get(re.sub(r"[ .*-]", "", written_unit))
        if factor and value and quantity.low <= value * factor <= quantity.high:
            return value * factor
        unit = "" if quantity.units is _ONE else next(iter(quantity.units))
        fault = f"is not within {quantity.low:g}..{quantity.high:g} {unit}".rstrip()
        fault = fault if factor else "has no known unit"
        self._context.odd_values.add(f"{quantity.name} ({quantity.code}, DCM) {fault}")
        return None

    def _read_children(self) -> Sequence[DicomElements]:
        children = self._data.get_sequence_items("ContentSequence")
        if not children and self._data.get_bytes("ContentSequence"):
            self._context.odd_values.add("a damaged ContentSequence (0040,A730)")
        return children

    def _find(self, code: str) -> Iterator[DicomElements]:
        return (item._data for item in self.descendants if item.code == code)


def _read_code(data: DicomElements, sequence: str, keyword: str = "CodeValue") -> str:
    """Read one field of the first item in a DICOM code sequence, or return "" if missing."""
    return next((code.get_text(keyword) for code in data.get_sequence_items(sequence)), "")
