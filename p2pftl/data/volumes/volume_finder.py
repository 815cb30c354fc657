"""Find the volumes among a patient's files, and note what is skipped or changed."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import explain_other_file, find_archive, unfold_archives
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.cohort import Window
from p2pftl.data.dicom.folder import COPY, FolderReader, ListedSlice, group_by_series
from p2pftl.data.dicom.pixels import read_hounsfield
from p2pftl.data.dicom.slice_file import open_slices
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.files import check_regular_file, list_files
from p2pftl.data.findings import DataWarning, Reason, Unit, unwrap
from p2pftl.data.volumes.dicom_series import FileKind, KindDecoder, find_series_fault
from p2pftl.data.volumes.nifti import get_stem, is_nifti
from p2pftl.data.volumes.odd_slices import select_stack
from p2pftl.data.volumes.scales import expect_scale, judge_scale
from p2pftl.data.volumes.volume_reader import VolumeFacts, VolumeFiles

NIFTI = "NIfTI"
MASK_KINDS = (NIFTI, "RTSTRUCT", "SEG")
# names of the volume in a folder where it lies beside its masks
IMAGE_NAME = re.compile(r"(?!.*(mask|seg|label))(ct|image|volume)([^a-z].*)?", re.IGNORECASE)
_OTHER_FILE = Reason(codes.NOT_A_CT_SLICE, "left out: neither CT slices nor volumes nor masks")
_ODD = Reason(
    codes.INCONSISTENT_SERIES,
    "left out: in another plane or size than their series, or at the position of another slice",
)
_NOT_MASKED = Reason(codes.SERIES_SELECTION, "left out: no mask refers to their series")


@dataclass
class VolumeFinder(FolderReader):
    """Find the volumes of one data set, counting skipped files and slices.

    Attributes:
        scale: that of `scales.SCALES` on which all volumes should be; "" until they have shown it
    """

    scale: str = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.volume_count = 0  # of those that `check_volumes` has accepted
        self._doubts: dict[Reason, list[int]] = {}
        self._kinds: dict[Path, dict[Path, FileKind]] = {}
        self._headers: dict[Path, list[SliceHeader] | DataError] = {}
        self._series: dict[object, Sequence[ListedSlice]] = {}

    def index_files(self, places: Iterable[tuple[Path, str]]) -> None:
        """Identify the files of all cases at once, so that all cores read what the cache lacks.

        Raises:
            DataError: E301, E307, E308
        """
        listed = {
            path: [ListedFile(file, where) for file in _list_place(path, where)]
            for path, where in dict(places).items()
            if path not in self._kinds
        }
        if not listed:
            return
        kinds = self._identify([*{f.path: f for files in listed.values() for f in files}.values()])
        for path, files in listed.items():
            self._kinds[path] = {file.path: kinds.get(file.path, FileKind()) for file in files}

    def identify_files(self, path: Path, where: str) -> dict[Path, FileKind]:
        """Return the kind of a file, or of all files in a folder or zip file.

        Raises:
            DataError: E301, E307, E308
        """
        self.index_files([(path, where)])
        return self._kinds[path]

    def find_volumes(
        self,
        kinds: Mapping[Path, FileKind],
        named: Path,
        where: str,
        masked_series: frozenset[str] = frozenset(),
    ) -> list[VolumeFiles]:
        """Return the NIfTI volumes and the wanted DICOM series among some files, by their headers.

        Args:
            kinds: the files, from `identify_files`
            named: the file or folder that the user has named
            masked_series: UIDs of the series to which masks refer; if one is there, only they count

        Raises:
            DataError: E3xx; E341 for a series that is no volume
        """
        self.notes.totals["files"] += len(kinds)
        unclear = []  # such as a slice that is cut short: `read_headers` tells what is wrong
        for path, kind in kinds.items():
            if is_nifti(path) and find_archive(path):
                error = DataError(
                    codes.UNREADABLE_IMAGE, "is NIfTI in a zip file", where=where, fix="unpack it"
                )
                self.notes.leave_out("files", error)
            elif not kind.name and path in self._headers:
                unclear.append(path)
            elif kind.name not in ("CT", *MASK_KINDS):
                self.notes.reasons["files"] += explain_other_file(path, _OTHER_FILE)
        ct = [path for path, kind in kinds.items() if kind.name == "CT"]
        masked = [path for path in ct if kinds[path].series in masked_series] or ct
        self.notes.reasons["files"] += [_NOT_MASKED] * (len(ct) - len(masked))
        slices = self.read_headers([ListedFile(path, where) for path in (*masked, *unclear)])
        if self.broken == "skip":  # so that a series that is no volume is never picked
            slices = [entry for series in self._sort_series(slices, where) for entry in series]
        chosen = self._sort_series(self.choose_series(slices), where)
        niftis = [
            path
            for path, kind in kinds.items()
            if kind.name == NIFTI and (path == named or IMAGE_NAME.fullmatch(get_stem(path)))
        ]
        series = {tuple((s.file.path, s.header.frame) for s in own): own for own in chosen}
        self._series.update(series.items())
        return [
            *(VolumeFiles(where, nifti=path) for path in niftis),
            *(VolumeFiles(where, slices=places) for places in series),
        ]

    def get_slices(self, volume: VolumeFiles) -> Sequence[ListedSlice]:
        """Return the slices of a volume from `find_volumes`; none for NIfTI."""
        return self._series[volume.slices] if volume.slices else ()

    def check_volumes(
        self,
        volumes: Sequence[VolumeFiles],
        results: Sequence[VolumeFacts | DataError],
        window: Window,
    ) -> dict[int, VolumeFacts]:
        """Return position -> facts of the volumes that are used, and note what reading has shown.

        Args:
            volumes: all volumes of the data set; any number at a time if `scale` is known
            results: the facts of each from `read_volume`, or the error that it has raised
            window: (centre, width) through which the network sees them

        Raises:
            DataError: an error in `results`; E320 for values on another scale than the others
        """
        scales = [result.scale for result in results if isinstance(result, VolumeFacts)]
        trained = self.scale
        self.scale = self.scale or expect_scale(scales, window)
        used = {}
        for k, (volume, result) in enumerate(zip(volumes, results, strict=True)):
            unit: Unit = "slices" if volume.slices else "files"
            with self.notes.skipping(unit, len(volume.slices) or 1):
                facts = unwrap(result)
                doubts = judge_scale(facts.scale, self.scale, window, self.assume_hu, volume.where)
                doubts *= facts.scale != trained  # a model's window can no longer be changed
                used[k] = facts
                self.volume_count += 1
                for reason in (*facts.reasons, *doubts):
                    self._doubts.setdefault(reason, []).append(self.volume_count)
                listed = (reason for entry in self.get_slices(volume) for reason in entry.reasons)
                self.notes.reasons["slices"] += (*facts.slice_reasons, *listed)
        return used

    def format_notes(self) -> tuple[str, ...]:
        """Return all that was left out, changed, guessed or is in doubt."""
        return self.notes.format(self._count_volumes(*own) for own in sorted(self._doubts.items()))

    def _count_volumes(self, reason: Reason, numbers: Sequence[int]) -> DataWarning:
        """Return a note on some volumes; it tells where to look without naming a file."""
        total = self.volume_count
        first = f" (the first is number {numbers[0]})" * (len(numbers) < total)
        return DataWarning(reason.code, reason.text + first, len(numbers), total, "volumes")

    def _identify(self, files: Sequence[ListedFile]) -> dict[Path, FileKind]:
        """Return the kind of the files that are NIfTI or DICOM, and keep the DICOM headers."""
        paths = [file.path for file in files]
        kinds = {p: FileKind(NIFTI) for p in paths if is_nifti(p) and not find_archive(p)}
        others = self.find_other_formats([path for path in paths if not is_nifti(path)])
        dicom = [file for file in files if not is_nifti(file.path) and file.path not in others]
        no_slices = []
        for file, headers in zip(dicom, super()._index_headers(dicom), strict=True):
            self._headers[file.path] = headers
            if isinstance(headers, DataError):
                no_slices.append(file)
            else:
                kinds[file.path] = FileKind("CT", headers[0].series)
        results = self.cache.index(KindDecoder(), no_slices)
        for file, kind in zip(no_slices, results, strict=True):
            kinds[file.path] = FileKind() if isinstance(kind, DataError) else kind
        return kinds

    def _index_headers(self, files: Sequence[ListedFile]) -> list[list[SliceHeader] | DataError]:
        return [self._headers[file.path] for file in files]

    def _sort_series(
        self, slices: Sequence[ListedSlice], where: str
    ) -> list[tuple[ListedSlice, ...]]:
        """Return the series that are volumes, each in the order of its positions."""
        volumes = []
        for group in group_by_series(slices):
            unique = {
                (s.header.instance or id(s), s.header.frame, s.header.corner): s for s in group
            }
            self.notes.reasons["slices"] += [COPY] * (len(group) - len(unique))
            ordered = tuple(sorted(unique.values(), key=lambda s: s.header.position or 0.0))
            fault = find_series_fault([entry.header for entry in ordered])
            if fault and (stack := _drop_odd_slices(ordered)):
                self.notes.reasons["slices"] += [_ODD] * (len(ordered) - len(stack))
                volumes.append(stack)
            elif fault:
                fix = "remove that series, choose another by data.series, or set broken: skip"
                error = DataError(codes.INVALID_VOLUME, fault, where=where, fix=fix)
                self.notes.leave_out("slices", error, len(ordered))
            else:
                volumes.append(ordered)
        return volumes


def _drop_odd_slices(slices: Sequence[ListedSlice]) -> tuple[ListedSlice, ...]:
    """Return the volume that is left without a few odd slices, () if there is none."""

    def read(entry: ListedSlice) -> bytes:
        with open_slices(entry.file.path, entry.file.where) as (_, data):
            return read_hounsfield(entry.header, data, entry.file.where)[0].tobytes()

    def are_equal(first: int, second: int) -> bool:
        with suppress(DataError):
            return read(slices[first]) == read(slices[second])
        return False

    stack = tuple(slices[k] for k in select_stack([entry.header for entry in slices], are_equal))
    return () if find_series_fault([entry.header for entry in stack]) else stack


def _list_place(path: Path, where: str) -> list[Path]:
    """Return a file, or all files in a folder or zip file."""
    if not path.is_dir() and not find_archive(path):
        check_regular_file(path, where)
    return unfold_archives(list_files(path, where) if path.is_dir() else [path])
