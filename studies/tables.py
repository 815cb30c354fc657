"""Read and write the CSV tables of the studies."""

import csv
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from p2pftl.data.tables import read_table

Row = dict[str, str]


def read_manifest(folder: Path) -> list[Row]:
    """Return the rows of a data set's manifest.csv; a missing one raises a `DataError`."""
    return [dict(row) for _, row in read_table(str(folder / "manifest.csv")).lines]


def write_table(file: Path, columns: Sequence[str], rows: Iterable[Mapping[str, object]]) -> None:
    """Write these columns of the rows; a missing value is empty."""
    with file.open("w", newline="", encoding="utf-8") as stream:
        writer = csv.DictWriter(stream, columns, extrasaction="ignore", lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
