"""Read a table of a scanner's earlier water phantom values and services."""

import math
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cells import parse_numbers
from p2pftl.data.columns import read_cell
from p2pftl.data.dicom.kernels import UNKNOWN_KERNEL, Vendor, parse_kernel
from p2pftl.data.faults import Fault, summarize_faults
from p2pftl.data.tables import Table, read_table
from p2pftl.hospital.qa.limits import QaProtocol
from p2pftl.importing.synonyms import accept_synonyms
from p2pftl.scanner.qa.lifecycle import SERVICE_KINDS
from p2pftl.scanner.qa.protocol import PhantomReading
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

# Column -> lowest and highest plausible value. The measurements are named as in phantoms.csv.
_NUMBER_COLUMNS = {
    "water_hu": (-500, 500),
    "noise_hu": (0.01, 500),
    "uniformity_hu": (-500, 500),
    "air_hu": (-1500, -500),
    "ring_hu": (0, 500),
    "mtf50_per_mm": (0.01, 2.5),
    "nps_per_mm": (0.01, 2.5),
    "kvp": (20, 200),
    "slice_mm": (0.05, 100),
    "hours": (0, 100_000),
}
_TEXT_COLUMNS = ("date", "time", "scanner", "protocol", "kernel", "service", "by", "part", "note")
_ALIASES = {
    "water": "water_hu",
    "noise": "noise_hu",
    "uniformity": "uniformity_hu",
    "kv": "kvp",
    "slice_thickness": "slice_mm",
}
_FIRST_LINE = "date,water_hu,noise_hu,uniformity_hu,service"
_PROTOCOL_LABEL = re.compile(r"(\d+) kV, ([^,]+), (\d+(?:\.\d+)?) mm, water ([1-9]\d) cm")


@dataclass(frozen=True)
class DatedReading:
    """The measurements of one water phantom scan, with its time and scan protocol.

    `t` is in POSIX seconds. Missing values are NaN.
    """

    t: float
    protocol: QaProtocol
    reading: PhantomReading


@dataclass
class QaTable:
    """The phantom measurements and service visits read from a scanner's QA history table.

    Attributes:
        services: time in POSIX seconds, and the data of a `maintained` log entry
        notes: the parts of the table that were not used
    """

    readings: list[DatedReading] = field(default_factory=list)
    services: list[tuple[float, dict[str, Any]]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class TargetScanner:
    """The scanner whose rows are to be read from a table of QA results.

    Attributes:
        name: name of its twin
        protocol: supplies the settings that a row does not give, None if unknown
        other_names: names of the other twins, whose rows must not be taken
    """

    name: str
    vendor: Vendor
    protocol: QaProtocol | None
    other_names: Collection[str]


def read_qa_table(path: Path, subject: TargetScanner, now: float) -> QaTable:
    """Read one scanner's phantom measurements and service visits from a CSV table.

    A row holds a phantom scan, a service or both.

    Raises:
        DataError: E334 with the first invalid line and the number of others; others as `read_table`
    """
    table = _standardize_columns(accept_synonyms(read_table(str(path)), ["scanner"]))
    if "time" not in table.columns:
        table.require_columns(["date"], _FIRST_LINE)
    if "service" not in table.columns or {"water_hu", "noise_hu"} & {*table.columns}:
        table.require_columns(["water_hu", "noise_hu"], _FIRST_LINE)
    rows = _select_scanner_rows(table, subject)
    filled = [row for row in rows if row.has_reading or row.get_text("service")]
    if not filled:
        problem = "the table has no phantom values and no services"
        fix = f"add rows below the first line: {_FIRST_LINE}"
        raise DataError(codes.INVALID_MANIFEST, problem, where=table.name, fix=fix)
    content = QaTable()
    faults = []
    for row in filled:
        try:
            t = row.read_time(now)
            if row.has_reading:
                protocol = row.read_protocol(subject)
                content.readings.append(DatedReading(t, protocol, row.read_measurements()))
            if row.get_text("service"):
                content.services.append((t, row.read_service()))
        except DataError as error:
            faults.append(Fault(error))
    if faults:
        raise summarize_faults(faults)
    known = {"", *_NUMBER_COLUMNS, *_TEXT_COLUMNS}
    if unused := [column for column in table.columns if column not in known]:
        content.notes.append(f"columns that were not read: {', '.join(unused)}")
    if skipped := len(table.lines) - len(filled):
        content.notes.append(f"rows without values, or of other scanners: {skipped}")
    return content


def _standardize_columns(table: Table) -> Table:
    """Rename columns such as "Water (HU)" to `water_hu`."""
    names = {}
    for column in table.columns:
        name = "_".join(re.findall(r"[^\W_]+", column))
        names[column] = _ALIASES.get(name, name)
    for name in (*_NUMBER_COLUMNS, *_TEXT_COLUMNS):
        if list(names.values()).count(name) > 1:
            problem = f"the table has several columns for {name}"
            where = f"{table.name}:1"
            raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix="keep one")
    lines = tuple(
        (number, {names[column]: cell for column, cell in cells.items()})
        for number, cells in table.lines
    )
    return replace(table, columns=tuple(names.values()), lines=lines)


def _select_scanner_rows(table: Table, subject: TargetScanner) -> list[_Row]:
    """Select the rows of a QA history table that belong to one scanner.

    These are the rows that name the twin, or all rows if the table is about a single scanner.
    """
    rows = [_Row(table, number, cells) for number, cells in table.lines]
    names = {row.get_text("scanner").casefold() for row in rows} - {""}
    if len(names) <= 1 and names.isdisjoint(map(str.casefold, subject.other_names)):
        return rows
    if subject.name.casefold() not in names:
        problem = f"the column scanner names other scanners, but not {subject.name}"
        fix = "use the same name in that column and in --scanner"
        raise DataError(codes.INVALID_MANIFEST, problem, where=table.name, fix=fix)
    return [row for row in rows if row.get_text("scanner").casefold() == subject.name.casefold()]


@dataclass(frozen=True)
class _Row:
    """One line of a scanner's QA history table, with methods that parse its cells.

    The `read` methods raise E334 for an invalid cell.
    """

    table: Table
    number: int
    cells: Mapping[str, str]

    @property
    def has_reading(self) -> bool:
        return any(map(self.get_text, ("water_hu", "noise_hu", "uniformity_hu")))

    def get_text(self, column: str) -> str:
        return " ".join(self.cells.get(column, "").split())

    def read_time(self, now: float) -> float:
        """Parse the row's date and time as a POSIX timestamp.

        As in DICOM headers, a time without an offset counts as UTC.
        """
        text = f"{self.get_text('date')} {self.get_text('time')}".strip()
        text = re.sub(r"^(\d\d?)\.(\d\d?)\.(\d{4})", r"\3-\2-\1", text)
        text = re.sub(r"^(\d{4})/(\d\d?)/", r"\1-\2-", text)
        text = re.sub(r"(?<=[- ])(\d)\b", r"0\1", text)  # 2024-3-5 7:30
        if re.search(r"[ T]\d\d[.,]", text):  # Python would read 7.30 as 7:00 and 0.3 seconds
            raise self._make_error("the time has an unknown format", "write it like 07:30")
        with suppress(ValueError):
            moment = datetime.fromisoformat(text)
            t = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
            if not 0 < t < now + SECONDS_PER_DAY:
                raise self._make_error("the date is in the future or before 1970", "correct it")
            return t
        fix = "write 2024-03-05, 2024-03-05 07:30 or 5.3.2024 (3/5/2024 is ambiguous)"
        raise self._make_error(
            "the date is missing, or the date or time has an unknown format", fix
        )

    def read_measurements(self) -> PhantomReading:
        for column in ("water_hu", "noise_hu"):
            if not self.get_text(column):
                problem = f"the phantom scan has no {column}"
                raise self._make_error(problem, "fill in the cell, or delete the row")
        return PhantomReading(
            mean=self._read_number("water_hu"),
            sd=self._read_number("noise_hu"),
            unif=abs(self._read_number("uniformity_hu")),
            air=self._read_number("air_hu"),
            ring=self._read_number("ring_hu"),
            mtf50=self._read_number("mtf50_per_mm"),
            nps_f=self._read_number("nps_per_mm"),
        )

    def read_protocol(self, subject: TargetScanner) -> QaProtocol:
        """Read the scan settings, such as tube voltage and kernel, of the row's phantom scan.

        Settings that the row does not give come from the scanner's phantom protocol.
        """
        protocol = subject.protocol
        kernel = self.get_text("kernel")
        label = self.get_text("protocol")
        if label and not (protocol and label == protocol.label):
            parts = _PROTOCOL_LABEL.fullmatch(label)
            if not parts:
                fix = (
                    'write it like "120 kV, STANDARD, 5 mm, water 20 cm", or replace the column by'
                    " kvp, kernel and slice_mm"
                )
                raise self._make_error(
                    "the protocol column does not state the settings of the phantom scan", fix
                )
            kernel = parts[2]
            protocol = QaProtocol(
                float(parts[1]), None, None, float(parts[3]), diameter_cm=int(parts[4])
            )
        if protocol is None:
            fix = "give a scan of the same phantom and protocol with --phantom"
            raise self._make_error("the protocol of the phantom scan is unknown", fix)
        if self.get_text("kvp"):
            protocol = replace(protocol, kvp=self._read_number("kvp"))
        if self.get_text("slice_mm"):
            protocol = replace(protocol, slice_mm=self._read_number("slice_mm"))
        if kernel and kernel.casefold() != (protocol.kernel or "").casefold():
            name, group = parse_kernel(subject.vendor, kernel)
            name = kernel if name == UNKNOWN_KERNEL else name
            protocol = replace(protocol, kernel=name, kernel_group=group)
        return protocol

    def read_service(self) -> dict[str, Any]:
        kind = self.get_text("service").lower().replace(" ", "_")
        if kind not in SERVICE_KINDS:
            raise self._make_error(
                "the service column names an unknown kind of scanner maintenance",
                f"write one of {', '.join(SERVICE_KINDS)}",
            )
        texts = {column: self.get_text(column) for column in ("by", "part", "note")}
        return {"kind": kind, **texts, "downtime_h": self._read_number("hours", default=0.0)}

    def _read_number(self, column: str, default: float = math.nan) -> float:
        cell = read_cell(self.table, self.cells, column)
        if not cell:
            return default
        lowest, highest = _NUMBER_COLUMNS[column]
        numbers = [] if cell.isalpha() else parse_numbers([cell])  # TRUE is not a measurement
        if not numbers or not lowest <= numbers[0] <= highest:
            problem = f"{column} is not a number from {lowest:g} to {highest:g}"
            raise self._make_error(problem, "check the value, and write it without its unit")
        return numbers[0]

    def _make_error(self, problem: str, fix: str) -> DataError:
        where = f"{self.table.name}:{self.number}"
        return DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
