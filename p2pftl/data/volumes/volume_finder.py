"""Find the volumes among a patient's files, and warn about skipped or changed data."""

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import explain_unsupported_file, find_archive, list_files_and_zip_members
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.cohort import Window
from p2pftl.data.dicom.folder import COPY, FolderReader, ListedSlice, group_by_series
from p2pftl.data.dicom.pixels import read_hounsfield
from p2pftl.data.dicom.slice_file import open_slices
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.files import check_regular_file
from p2pftl.data.findings import DataWarning, SkipReason, Unit, raise_if_error
from p2pftl.data.volumes.dicom_series import FileKind, KindDecoder, explain_invalid_series
from p2pftl.data.volumes.formats import get_stem, is_volume_file
from p2pftl.data.volumes.itk_files import list_detached_files
from p2pftl.data.volumes.odd_slices import select_consistent_slices
from p2pftl.data.volumes.scales import (
    NORMALISED,
    check_intensity_scale,
    choose_expected_scale,
    find_window_scale,
)
from p2pftl.data.volumes.volume_reader import VolumeFiles, VolumeMetadata

VOLUME_FILE = "volume file"  # NIfTI, MetaImage or NRRD
MASK_KINDS = (VOLUME_FILE, "RTSTRUCT", "SEG")
# File names that identify the volume in a folder that also holds its masks.
IMAGE_NAME = re.compile(r"(?!.*(mask|seg|label))(ct|image|volume)([^a-z].*)?", re.IGNORECASE)
_OTHER_FILE = SkipReason(codes.NOT_A_CT_SLICE, "left out: neither CT slices nor volumes nor masks")
_ODD = SkipReason(
    codes.INCONSISTENT_SERIES,
    "left out: in another plane or size than their series, or at the position of another slice",
)
_NOT_MASKED = SkipReason(codes.SERIES_SELECTION, "left out: no mask refers to their series")


@dataclass
class VolumeFinder(FolderReader):
    """Find the volumes of one data set, counting skipped files and slices.

    Attributes:
        scale: the intensity scale (see `scales.SCALES`) that all volumes should have, or "" until
            it has been inferred from the volumes
        unit: what the warnings call the volumes
    """

    scale: str = ""
    unit: Literal["volumes", "images"] = "volumes"

    def __post_init__(self) -> None:
        super().__post_init__()
        self.volume_count = 0  # volumes accepted by `check_volumes`
        self._doubts: dict[SkipReason, list[int]] = {}
        self._kinds: dict[Path, dict[Path, FileKind] | DataError] = {}
        self._headers: dict[Path, list[SliceHeader] | DataError] = {}
        self._series: dict[object, Sequence[ListedSlice]] = {}

    def index_files(self, places: Iterable[tuple[Path, str]]) -> None:
        """Identify the files of all cases in one call, so that they are read in parallel.

        A path that cannot be listed is ignored here. `identify_files` raises its error.
        """
        listed = {}
        for path, where in dict(places).items():
            if path not in self._kinds:
                try:
                    listed[path] = [
                        ListedFile(file, where) for file in self._list_place(path, where)
                    ]
                except DataError as error:
                    self._kinds[path] = error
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
        return raise_if_error(self._kinds[path])

    def find_volumes(
        self,
        kinds: Mapping[Path, FileKind],
        named: Path,
        where: str,
        masked_series: frozenset[str] = frozenset(),
    ) -> list[VolumeFiles]:
        """Return the NIfTI volumes and the selected DICOM series among the given files.

        Args:
            kinds: the files, from `identify_files`
            named: the file or folder that the user has named
            masked_series: UIDs of the series that masks refer to. If any of these series is
                present, all other series are skipped.
        """
        self.notes.totals["files"] += len(kinds)
        unclear = []  # unidentified files, such as a truncated slice; `read_headers` reports them
        detached = {voxels for path in kinds for voxels in list_detached_files(path)}
        for path, kind in kinds.items():
            if path in detached:
                continue
            if is_volume_file(path) and find_archive(path):
                error = DataError(
                    codes.UNREADABLE_IMAGE,
                    "MHA, NRRD or NIfTI in a zip file is not supported",
                    where=where,
                    fix="unpack the zip file",
                )
                self.notes.record_fault("files", error, file=path)
            elif not kind.name and path in self._headers:
                unclear.append(path)
            elif kind.name not in ("CT", *MASK_KINDS):
                self.notes.reasons["files"] += explain_unsupported_file(path, _OTHER_FILE)
        # Prefer the series that the masks refer to, then apply the series filter.
        ct = [path for path, kind in kinds.items() if kind.name == "CT"]
        masked = [path for path in ct if kinds[path].series in masked_series] or ct
        self.notes.reasons["files"] += [_NOT_MASKED] * (len(ct) - len(masked))
        slices = self.read_headers([ListedFile(path, where) for path in (*masked, *unclear)])
        if self.broken == "skip":  # drop invalid series first, so that the filter cannot pick one
            slices = [entry for series in self._sort_series(slices, where) for entry in series]
        chosen = self._sort_series(self.choose_series(slices), where)
        volume_files = [
            path
            for path, kind in kinds.items()
            if kind.name == VOLUME_FILE and (path == named or IMAGE_NAME.fullmatch(get_stem(path)))
        ]
        series = {tuple((s.file.path, s.header.frame) for s in own): own for own in chosen}
        self._series.update(series.items())
        return [
            *(VolumeFiles(where, file=path) for path in volume_files),
            *(VolumeFiles(where, slices=places) for places in series),
        ]

    def get_slices(self, volume: VolumeFiles) -> Sequence[ListedSlice]:
        """Return the DICOM slices of a volume from `find_volumes`, or () for a NIfTI volume."""
        return self._series[volume.slices] if volume.slices else ()

    def check_volumes(
        self,
        volumes: Sequence[VolumeFiles],
        results: Sequence[VolumeMetadata | DataError],
        window: Window,
        *,
        independent: bool = False,
    ) -> dict[int, VolumeMetadata]:
        """Validate decoded volumes, record warnings, and return the usable volumes' metadata.

        A volume whose intensity scale differs from the rest is recorded as fault E320.

        Args:
            volumes: all volumes of the data set, or any subset if `scale` is already known
            results: for each volume, the metadata from `read_volume` or the error that it raised
            window: the network's intensity window as (centre, width)
            independent: whether the window alone sets the expected scale, so that no volume can
                exclude another
        """
        scales = [result.scale for result in results if isinstance(result, VolumeMetadata)]
        trained = self.scale
        if NORMALISED in scales:  # all volumes are read in the same way
            self.scale = NORMALISED
        elif independent:
            self.scale = find_window_scale(window)
        self.scale = self.scale or choose_expected_scale(scales, window)
        used = {}
        for k, (volume, result) in enumerate(zip(volumes, results, strict=True)):
            unit: Unit = "slices" if volume.slices else "files"
            with self.notes.skip_on_error(
                unit,
                len(volume.slices) or 1,
                file=volume.paths[0],
                other_file=next(iter(volume.masks), None),
            ):
                facts = raise_if_error(result)
                doubts = check_intensity_scale(
                    facts.scale,
                    self.scale,
                    window,
                    self.assume_hu,
                    volume.where,
                    by_window=independent,
                )
                if facts.scale == trained:
                    doubts = []  # they concern the window, which is fixed in a trained model
                if volume.is_picture:
                    doubts = []  # grey values have no scale
                used[k] = facts
                self.volume_count += 1
                for reason in (*facts.reasons, *doubts):
                    self._doubts.setdefault(reason, []).append(self.volume_count)
                listed = (reason for entry in self.get_slices(volume) for reason in entry.reasons)
                self.notes.reasons["slices"] += (*facts.slice_reasons, *listed)
        return used

    def format_notes(self) -> tuple[str, ...]:
        """Return all warnings about skipped, changed or suspicious data as text."""
        return self.notes.format_warnings(self.list_doubts())

    def list_doubts(self) -> list[DataWarning]:
        """Return the warnings about the volumes that `check_volumes` has accepted."""
        return [self._count_volumes(*own) for own in sorted(self._doubts.items())]

    def _list_place(self, path: Path, where: str) -> list[Path]:
        """List the visible files in a folder or zip file, or just `path` if it is a plain file."""
        if path.is_dir() or find_archive(path):
            return [*filter(self.cache.is_visible, list_files_and_zip_members(path, where))]
        check_regular_file(path, where)
        return [path]

    def _count_volumes(self, reason: SkipReason, numbers: Sequence[int]) -> DataWarning:
        """Build one warning for all volumes with the same problem, without naming any file."""
        total = self.volume_count
        first = f" (the first is number {numbers[0]})" if len(numbers) < total else ""
        return DataWarning(reason.code, reason.text + first, len(numbers), total, self.unit)

    def _identify(self, files: Sequence[ListedFile]) -> dict[Path, FileKind]:
        """Classify the NIfTI and DICOM files, and keep the DICOM headers for later use."""
        paths = [file.path for file in files]
        kinds = {
            p: FileKind(VOLUME_FILE) for p in paths if is_volume_file(p) and not find_archive(p)
        }
        others = self.find_non_dicom_files([path for path in paths if not is_volume_file(path)])
        dicom = [
            file for file in files if not is_volume_file(file.path) and file.path not in others
        ]
        no_slices = []
        for file, headers in zip(dicom, super()._index_headers(dicom), strict=True):
            self._headers[file.path] = headers
            if isinstance(headers, DataError):
                no_slices.append(file)
            else:
                kinds[file.path] = FileKind("CT", headers[0].series)
        # Files without a usable CT slice may be masks, so read their modality.
        results = self.cache.decode_and_index(KindDecoder(), no_slices)
        for file, kind in zip(no_slices, results, strict=True):
            kinds[file.path] = FileKind() if isinstance(kind, DataError) else kind
        return kinds

    def _index_headers(self, files: Sequence[ListedFile]) -> list[list[SliceHeader] | DataError]:
        return [self._headers[file.path] for file in files]

    def _sort_series(
        self, slices: Sequence[ListedSlice], where: str
    ) -> list[tuple[ListedSlice, ...]]:
        """Return the series that form valid volumes, each sorted by slice position."""
        volumes = []
        for group in group_by_series(slices):
            # Drop duplicates: slices with the same UID, frame and position.
            unique = {
                (s.header.instance or id(s), s.header.frame, s.header.corner): s for s in group
            }
            self.notes.reasons["slices"] += [COPY] * (len(group) - len(unique))
            ordered = tuple(sorted(unique.values(), key=lambda s: s.header.position or 0.0))
            fault = explain_invalid_series([entry.header for entry in ordered])
            if fault and (stack := _drop_odd_slices(ordered)):
                self.notes.reasons["slices"] += [_ODD] * (len(ordered) - len(stack))
                volumes.append(stack)
            elif fault:
                fix = "remove that series, choose another by data.series, or set broken: skip"
                error = DataError(codes.INVALID_VOLUME, fault, where=where, fix=fix)
                self.notes.record_fault(
                    "slices", error, len(ordered), file=ordered[0].file.path.parent
                )
            else:
                volumes.append(ordered)
        return volumes


def _drop_odd_slices(slices: Sequence[ListedSlice]) -> tuple[ListedSlice, ...]:
    """Drop a series' outlier slices, or return () if the rest do not form a volume."""

    def read_pixel_bytes(entry: ListedSlice) -> bytes:
        with open_slices(entry.file.path, entry.file.where) as (_, data):
            return read_hounsfield(entry.header, data, entry.file.where)[0].tobytes()

    def are_equal(first: int, second: int) -> bool:
        with suppress(DataError):
            return read_pixel_bytes(slices[first]) == read_pixel_bytes(slices[second])
        return False

    stack = tuple(
        slices[k] for k in select_consistent_slices([entry.header for entry in slices], are_equal)
    )
    return () if explain_invalid_series([entry.header for entry in stack]) else stack
