"""Download whole scans, and write the table of their nodules' boxes on every slice."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from studies.lidc.download import download_series
from studies.lidc.pixels import SliceFiles
from studies.lidc.series import Series
from studies.tables import write_table

SCANS = "lidc_series"
PATIENTS = ("LIDC-IDRI-0001", "LIDC-IDRI-0003", "LIDC-IDRI-0005", "LIDC-IDRI-0007")
COLUMNS = ("patient", "nodule", "readers", "file", "left", "top", "right", "bottom")


def build_scans(chosen: Sequence[Series], folder: Path) -> None:
    """Write `lidc_series/` into `folder`. It appears only when it is complete.

    Raises:
        UsageError: E601 if it exists already, E301 if a download fails
        DataError: if a series does not fit its annotations
    """
    target = folder / SCANS
    if target.exists():
        fix = "move it, or choose another folder"
        raise UsageError(codes.OUTPUT_EXISTS, "exists already", where=str(target), fix=fix)
    folder.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix="scratch-", dir=folder) as scratch:
        new = Path(scratch, SCANS)
        rows: list[dict[str, object]] = []
        for series in chosen:
            print(f"Downloading {series.megabytes:.0f} MB.", flush=True)
            (new / series.patient).mkdir(parents=True)
            download_series(series, new / series.patient)
            rows += _list_boxes(series, new)
        write_table(new / "nodules.csv", COLUMNS, rows)
        new.rename(target)
    print(f"Wrote {target} from {len(chosen)} patients.")


def _list_boxes(series: Series, folder: Path) -> Iterator[dict[str, object]]:
    files = SliceFiles(folder / series.patient, series.patient)
    for number, nodule in enumerate(series.scan.nodules, 1):
        for z in nodule.positions:
            file = files.find_file(z).relative_to(folder)
            values = series.patient, number, len(nodule.readings), file, *nodule.find_box(z)
            yield dict(zip(COLUMNS, values, strict=True))
