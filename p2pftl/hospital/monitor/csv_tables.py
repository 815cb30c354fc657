"""Export the scanners' phantom scans, inserts, doses and incidents as CSV tables."""

import csv
import io
from collections.abc import Callable, Iterator, Sequence

from p2pftl.core.utils.csv_cells import escape_formula
from p2pftl.reporting.results.scanners.record import ScannerRecord

# time, then the cells after "scanner" and "time"
Rows = Iterator[tuple[float, Sequence[object]]]
# column -> value of a `qa` fact; the columns are valid macro names of QATrack+
WATER_VALUES = {
    "water_hu": "last.mean",
    "noise_hu": "last.sd",
    "uniformity_hu": "last.unif",
    "air_hu": "last.air",
    "ring_hu": "last.ring",
    "mtf50_per_mm": "last.mtf50",
    "nps_per_mm": "last.nps_f",
    "baseline_water_hu": "baseline.mean",
    "baseline_noise_hu": "baseline.sd",
    "cusum_up": "cusum.up",
    "cusum_down": "cusum.dn",
    "ewma": "ewma",
}


def format_csv_table(name: str, scanners: Sequence[ScannerRecord]) -> str:
    """Return the named table as CSV text, grouped by scanner and sorted by time."""
    columns, list_rows = CSV_TABLES[name]
    text = io.StringIO()
    text.write("\ufeff")  # Excel needs the byte order mark to detect UTF-8
    writer = csv.writer(text)
    writer.writerow(("scanner", "time", *columns))
    for scanner in scanners:
        for t, cells in sorted(list_rows(scanner), key=lambda row: row[0]):
            row = (scanner.name, scanner.history.format_time(t), *cells)
            writer.writerow(map(_format_cell, row))
    return text.getvalue()


def _format_cell(value: object) -> object:
    return round(value, 4) if isinstance(value, float) else escape_formula(value)


def _list_water_rows(scanner: ScannerRecord) -> Rows:
    for label, scans in scanner.protocols.items():
        for scan in (scan for scan in scans if not scan.insert_ct_numbers):
            values = scan.values
            limits = scan.read_policy(scanner.policy).limits
            measured = (values[key] for key in WATER_VALUES.values())
            allowed = limits.mean_hu, 100 * limits.sd_share, limits.unif_hu
            yield scan.t, (label, values["status"], values["reason"], *measured, *allowed)


def _list_insert_rows(scanner: ScannerRecord) -> Rows:
    for label, scans in scanner.protocols.items():
        for scan in scans:
            for material, hu in scan.insert_ct_numbers.items():
                yield scan.t, (label, material, hu, *scan.data["ranges"].get(material, ("", "")))


def _list_dose_rows(scanner: ScannerRecord) -> Rows:
    for exam in scanner.exams:
        dose = exam.dlp, exam.ctdi, exam.ctdi_phantom, "yes" if exam.estimated else "no"
        yield exam.t, (exam.protocol, *dose, exam.exposures, "; ".join(exam.notes))


def _list_incident_rows(scanner: ScannerRecord) -> Rows:
    for t, kind, text in scanner.history.list_events():
        yield t, (kind, text)


# file -> its columns after "scanner" and "time", and the function that lists its rows
CSV_TABLES: dict[str, tuple[Sequence[str], Callable[[ScannerRecord], Rows]]] = {
    "phantoms.csv": (
        (
            *("protocol", "status", "reason", *WATER_VALUES),
            *("limit_water_hu", "limit_noise_percent", "limit_uniformity_hu"),
        ),
        _list_water_rows,
    ),
    "inserts.csv": (("protocol", "material", "hu", "lowest_hu", "highest_hu"), _list_insert_rows),
    "doses.csv": (
        (
            *("protocol", "dlp_mgy_cm", "ctdivol_mgy", "ctdi_phantom"),
            *("lower_bound", "exposures", "notes"),
        ),
        _list_dose_rows,
    ),
    "incidents.csv": (("kind", "text"), _list_incident_rows),
}
