"""Download LIDC-IDRI, and build lidc_nodules/ and luna_boxes/ for the studies.

Finished patients are kept, so the same command continues after an interruption.
"""

import argparse
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError, P2pftlError, UsageError
from p2pftl.core.utils.progress import track_items
from p2pftl.reporting.report.terminal.progress_bar import show_progress
from studies.lidc.output import BOXES, CROPS, LICENCE, Output
from studies.lidc.scans import PATIENTS, build_scans
from studies.lidc.series import Series, choose_series, list_series


def build(chosen: Sequence[Series], folder: Path) -> None:
    """Fetch the series that `folder` lacks, and write both data sets.

    Raises:
        UsageError: if a download fails, or the folder is taken
        DataError: E301, after writing the others, if some series cannot be read
    """
    output = Output(folder)
    with output.lock():
        missing = [series for series in chosen if not output.holds(series)]
        size = sum(series.megabytes for series in missing) / 1000
        print(f"To download: {size:.1f} GB, {len(missing)} of {len(chosen)} patients.", flush=True)
        _fetch(missing, output)
        if done := [series for series in chosen if output.holds(series)]:
            output.write(done)
            print(f"Wrote {folder / CROPS} and {folder / BOXES} from {len(done)} patients.")
    if len(done) < len(chosen):
        problem = f"{len(chosen) - len(done)} of {len(chosen)} patients are left out"
        fix = "the same command tries them again"
        raise DataError(codes.DATA_NOT_FOUND, problem, where=str(folder), fix=fix)


def _fetch(missing: Sequence[Series], output: Output) -> None:
    with show_progress():
        for series in track_items("downloading patients", missing):
            try:
                output.fetch(series)
            except DataError as error:  # one odd series must not keep users from all the others
                print(f"{error.code} {series.patient}: {error.problem}", file=sys.stderr)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m studies.lidc", description=__doc__)
    parser.add_argument("out", type=Path, help="the folder of the studies' data, $P2PFTL_DATA")
    add = parser.add_mutually_exclusive_group().add_argument
    add("--scans", action="store_true", help="build lidc_series/, with four whole scans, instead")
    add("--patients", type=int, metavar="N", help="only N, from the scanners in turn; default: all")
    given = parser.parse_args(arguments)
    if given.patients is not None and given.patients < 1:
        parser.error("--patients must be at least 1")
    if not (find_spec("idc_index") and find_spec("pylidc")):
        parser.error("idc-index and pylidc are needed: pip install -c constraints.txt -e '.[lidc]'")
    print(LICENCE, flush=True)
    try:
        chosen = choose_series(list_series(), given.patients)
        if given.scans:
            build_scans([series for series in chosen if series.patient in PATIENTS], given.out)
        else:
            build(chosen, given.out)
    except P2pftlError as error:
        print(error, file=sys.stderr)
        return 2
    except OSError as failure:
        problem = f"cannot be written ({failure.strerror})"
        fix = "free space, or choose another"
        where = str(given.out)
        print(UsageError(codes.OUTPUT_NOT_WRITABLE, problem, where=where, fix=fix), file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("Stopped; the same command continues.", file=sys.stderr)
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
