"""Keep the images of each finished series, and write the two data sets from them."""

import io
import json
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from PIL import Image

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.atomic_write import remove_unfinished_files, write_atomically
from p2pftl.core.utils.file_lock import lock_file
from studies.lidc import tables
from studies.lidc.download import download_series
from studies.lidc.pixels import TAGS, Array, apply_window, extract_images
from studies.lidc.series import Series
from studies.tables import write_table

CROPS = "lidc_nodules"
BOXES = "luna_boxes"
PROGRESS = "lidc_progress"
LICENCE = """\
LIDC-IDRI is licensed under CC BY 3.0 and TCIA's data usage policy: never try to identify anybody.
Cite Armato et al. 2011 (doi:10.1118/1.3528204), the data (doi:10.7937/K9/TCIA.2015.LO9QL9SX) and
Clark et al. 2013 (TCIA), and acknowledge the NCI and the Foundation for the NIH."""
_SOURCE = f"{LICENCE}\n\nSelected, cut or resized, and windowed by p2pftl (docs/how-to/lidc.md).\n"


class Output:
    """The folder with the two data sets, and with one file for each finished series."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._progress = folder / PROGRESS

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Create and lock the folder, and remove what a killed process has left.

        Raises:
            UsageError: E601 if it holds these data sets from elsewhere, E512 if it is in use
        """
        for folder in (self._folder / CROPS, self._folder / BOXES):
            source = folder / "SOURCE.md"
            if folder.exists() and not (
                source.is_file() and source.read_bytes() == _SOURCE.encode()
            ):
                problem = "was not made by this command"
                fix = "move it, or choose another folder"
                raise UsageError(codes.OUTPUT_EXISTS, problem, where=str(folder), fix=fix)
        self._progress.mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            try:
                stack.enter_context(lock_file(self._progress / "lock", wait=False))
            except BlockingIOError:
                problem = "another process builds these data"
                where = str(self._folder)
                raise UsageError(codes.FOLDER_LOCKED, problem, where=where, fix="wait") from None
            remove_unfinished_files(self._progress)
            for left in self._progress.glob("scratch-*"):
                shutil.rmtree(left, ignore_errors=True)  # its download may still be running
            yield

    def holds(self, series: Series) -> bool:
        """Return whether a series is finished."""
        return self._locate(series).exists()

    def fetch(self, series: Series) -> None:
        """Download a series, keep its crops and slices, and delete its DICOM files."""
        with self._make_scratch() as scratch:
            download_series(series, Path(scratch))
            arrays: dict[str, Any] = extract_images(series, Path(scratch))
        buffer = io.BytesIO()
        np.savez_compressed(buffer, **arrays)
        write_atomically(self._locate(series), buffer.getvalue(), durable=True)

    def write(self, chosen: Sequence[Series]) -> None:
        """Replace both data sets by those of these finished series; each appears as a whole."""
        for name, write_set in ((CROPS, self._write_crops), (BOXES, self._write_slices)):
            with self._make_scratch() as scratch:
                new = Path(scratch, "new")
                target = self._folder / name
                (new / "img").mkdir(parents=True)
                (new / "SOURCE.md").write_text(_SOURCE)
                write_set(chosen, new)
                if target.exists():
                    target.rename(Path(scratch, "old"))
                new.rename(target)

    def _write_crops(self, chosen: Sequence[Series], folder: Path) -> None:
        rows = tables.list_crops(chosen)
        crops = list(self._load(chosen, "crops"))
        for row, hu, tags in zip(rows, crops, self._load(chosen, "crop_tags"), strict=True):
            row.update(zip(TAGS, tags, strict=True))
            Image.fromarray(apply_window(hu)).save(folder / row["file"])
        np.savez_compressed(folder / "hu.npz", hu=np.array(crops))
        write_table(folder / "manifest_all.csv", tables.CROP_COLUMNS, rows)
        certain = [row for row in rows if row["label"] != "uncertain"]
        write_table(folder / "manifest.csv", tables.CROP_COLUMNS, certain)

    def _write_slices(self, chosen: Sequence[Series], folder: Path) -> None:
        (rows, boxes), slices = tables.list_slices(chosen), self._load(chosen, "slices")
        for row, grey, tags in zip(rows, slices, self._load(chosen, "slice_tags"), strict=True):
            row.update(zip(TAGS, tags, strict=True))
            Image.fromarray(grey).save(folder / row["file"], quality=90)
        write_table(folder / "manifest.csv", tables.SLICE_COLUMNS, rows)
        (folder / "coco.json").write_text(json.dumps(tables.make_coco(rows, boxes)))
        (folder / "ignore.json").write_text(json.dumps([box for box in boxes if box["iscrowd"]]))

    def _load(self, chosen: Sequence[Series], name: str) -> Iterator[Array]:
        for series in chosen:
            with np.load(self._locate(series), allow_pickle=False) as arrays:
                yield from arrays[name]

    def _locate(self, series: Series) -> Path:
        return self._progress / f"{series.uid}.npz"

    def _make_scratch(self) -> TemporaryDirectory[str]:
        return TemporaryDirectory(prefix="scratch-", dir=self._progress, ignore_cleanup_errors=True)
