"""CT volumes with one label for each series, study or patient (data source `labelled_volumes`)."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Annotated, ClassVar, cast

import numpy as np
from annotated_types import Interval

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.bags import group_rows
from p2pftl.data.cache.decode_cache import DecodedItem
from p2pftl.data.cohort import Cohort, Sample
from p2pftl.data.findings import SkipReason, WarningCollector
from p2pftl.data.manifest import ManifestRow, read_manifest
from p2pftl.data.patients import name_patient_by_path
from p2pftl.data.sources.listing import (
    ListedItem,
    Listing,
)
from p2pftl.data.sources.volume_source import (
    Spacing,
    VolumeSample,
    VolumeSource,
    build_volume_listing,
)
from p2pftl.data.stored_scan import Rescanner
from p2pftl.data.volumes.geometry import Array, Geometry
from p2pftl.data.volumes.grid import choose_grid, copy_centred, find_foreground_box, resample_image
from p2pftl.data.volumes.normalisation import PER_IMAGE, WindowSetting, resolve_window
from p2pftl.data.volumes.volume_finder import VOLUME_FILE, VolumeFinder
from p2pftl.data.volumes.volume_reader import (
    VolumeDecoder,
    VolumeFiles,
    VolumeMetadata,
    read_volume,
    rescan_volume,
)

_RowVolume = tuple[ManifestRow, int, VolumeFiles]
"""A manifest row, and the number and files of one of its volumes."""

AIR_HU = -500.0  # darker voxels are ignored when locating the patient
_OTHER_FILE = SkipReason(
    codes.NOT_A_CT_SLICE, "left out: NIfTI masks, or files not called ct, image or volume"
)


@dataclass(frozen=True)
class BoxDecoder(VolumeDecoder[VolumeMetadata]):
    """Decode a volume to the array "hu", a fixed-size int16 crop centred on the patient.

    Attributes:
        shape: slices, rows and columns of the crop
        spacing: voxel spacing of the crop in mm
        window: (centre, width) in HU, or "per_image". The crop is padded with the window's lower
            limit, but not below -1000 HU.
    """

    shape: tuple[int, int, int]
    spacing: tuple[float, float, float]
    window: WindowSetting
    types: ClassVar[tuple[type, ...]] = (VolumeMetadata, Geometry)

    def decode(
        self, item: VolumeFiles, rescan: Rescanner | None = None
    ) -> DecodedItem[VolumeMetadata]:
        hu, facts = read_volume(item, normalise=self.window == PER_IMAGE)
        hu = rescan_volume(hu, item, facts, rescan)
        return DecodedItem(facts, {"hu": self.crop_around_patient(hu, facts.geometry)})

    def crop_around_patient(self, hu: Array, geometry: Geometry) -> Array:
        """Resample a volume, and crop or pad it to `shape` around the patient's centre."""
        centre, width = resolve_window(self.window)
        black = centre - width / 2
        body = find_foreground_box(hu, max(black, AIR_HU))
        grid = choose_grid(geometry, body, self.spacing)
        box = np.full(self.shape, np.clip(np.floor(black), -1000, 2**15 - 1), np.int16)
        copy_centred(resample_image(hu, geometry, grid), box)
        return box


@dataclass(frozen=True)
class LabelledVolumes(VolumeSource):
    """CT volumes in NIfTI or DICOM files with one class or set of targets per volume.

    All volumes are resampled to a common orientation and spacing, then cropped or padded to
    `slices` x `size` x `size` voxels around the centre of the patient.

    Attributes:
        manifest: CSV table `file,label[,patient][,split][,scanner]`. `file` is a NIfTI file, or the
            folder of a series, study or patient. All volumes in a folder get the row's label.
        path: folder to which `file` is relative, null for the folder of the table
        classes: class names in label order. By default, all classes found, in natural sort order.
        targets: numeric manifest columns to predict instead of `label`. An empty cell is an unknown
            value.
        spacing: voxel spacing in mm after resampling, as (slices, rows, columns)
        slices: number of slices of the crop
        size: number of rows and columns of the crop
        window: intensity window as (centre, width) in HU. `per_image` gives each volume a window
            from its own values, for MR, PET and other images without a common unit.
    """

    manifest: str
    path: str | None = None
    classes: tuple[str, ...] | None = None
    targets: tuple[str, ...] = ()
    spacing: tuple[Spacing, Spacing, Spacing] = (6.0, 6.0, 6.0)
    slices: Annotated[int, Interval(ge=8, le=1024)] = 64
    size: Annotated[int, Interval(ge=16, le=1024)] = 64
    window: WindowSetting = (-550.0, 1500.0)

    @property
    def volume_slices(self) -> int:
        return self.slices

    def find_items(self) -> Listing:
        """List the volumes in the manifest, and decode any that are not cached yet.

        Raises:
            DataError: E3xx
        """
        finder = self._make_finder()
        manifest = read_manifest(
            self.manifest,
            self.path,
            self.targets,
            further=self.columns,
            notes=finder.notes,
        )
        notes = finder.notes
        lines = len(manifest.rows)
        notes.findings += manifest.findings
        # Find the volumes of each row. A folder can hold several.
        finder.index_files((row.file, row.where) for row in manifest.rows)
        found = []
        for row in manifest.rows:
            with notes.skip_on_error("lines", file=row.file):
                own = _find_row_volumes(row, finder)
                found += [(row, index, files) for index, files in enumerate(own)]
        found = _drop_repeated_volumes(found, notes)
        volumes = [files for _, _, files in found]
        # Decode the volumes, and keep those that are usable.
        results = finder.cache.decode_and_index(self._make_decoder(), volumes)
        used = finder.check_volumes(
            volumes, results, resolve_window(self.window), independent=self.independent_patients
        )
        if not used:
            raise notes.make_no_usable_data_error("volume", self.manifest)
        items = [self._make_item(*found[k], facts) for k, facts in used.items()]
        unused = lines - len({item.row for item in items})
        problem = "of the table have no volume that is used"
        notes.add_counted_warning(codes.INVALID_MANIFEST, problem, unused, lines, "lines")
        are_named = bool(items[0].row.patient)
        return build_volume_listing(items, [volumes[k] for k in used], finder, are_named, self)

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read volumes as [N, slices, size, size] int16 HU, possibly memory-mapped.

        Raises:
            DataError: E3xx; E341 if files have changed since they were listed
        """
        decoder = self._make_decoder()
        pixel_mm = self.spacing[-1]
        voxels = self.open_cache().allocate_array((len(samples), *decoder.shape), np.int16)
        for box, decoded in zip(voxels, self._load(decoder, samples), strict=True):
            box[:] = decoded.arrays["hu"]
        window = resolve_window(self.window)
        return self._make_cohort(samples, voxels, "HU", window=window, pixel_mm=pixel_mm)

    def _read_metadata(self, sample: Sample) -> VolumeMetadata:
        return cast("VolumeMetadata", next(self._load(self._make_decoder(), [sample])).facts)

    def describe_preprocessing(self) -> dict[str, object]:
        return {"spacing": self.spacing, **super().describe_preprocessing()}

    def _make_item(
        self, row: ManifestRow, index: int, files: VolumeFiles, facts: VolumeMetadata
    ) -> ListedItem:
        """Build the catalogue item for volume number `index` of a manifest row."""
        return ListedItem(
            row.file,
            index,
            row.where,
            facts.fingerprints,
            content=facts.checksum,
            patient=row.patient or row.where,
            names=(row.patient or name_patient_by_path(row.file, self.path or self.manifest),),
            row=row,
            class_name=row.label,
            make_sample=partial(VolumeSample, files=files, checksum=facts.checksum),
            slice_mm=float(np.median(facts.geometry.thicknesses)),
            signature=facts.signature,
            key=row.patient or str(row.file),
        )

    def _make_decoder(self) -> BoxDecoder:
        return BoxDecoder((self.slices, self.size, self.size), self.spacing, self.window)


def _find_row_volumes(row: ManifestRow, finder: VolumeFinder) -> list[VolumeFiles]:
    """Return the volumes of a manifest row, and record skipped series in `finder`.

    Raises:
        DataError: E3xx; E341 if the line names neither a NIfTI volume nor a CT file
    """
    kinds = finder.identify_files(row.file, row.where)
    volumes = finder.find_volumes(kinds, row.file, row.where)
    volume_files = {path for path, kind in kinds.items() if kind.name == VOLUME_FILE}
    finder.notes.reasons["files"] += [_OTHER_FILE] * len(
        volume_files - {own.file for own in volumes}
    )
    if not volumes and finder.broken == "refuse" and all(k.name != "CT" for k in kinds.values()):
        raise DataError(
            codes.INVALID_VOLUME,
            "the path in the manifest holds no CT volume",
            where=row.where,
            fix="name a NIfTI file, or a folder with DICOM series, ct.nii.gz or image.nii.gz",
        )
    return volumes


def _drop_repeated_volumes(
    found: Sequence[_RowVolume], notes: WarningCollector
) -> list[_RowVolume]:
    """Record E334 for each volume that matches a second row, such as its study's and patient's.

    The volume stays with its first row if the rows agree, and is left out otherwise.
    """
    dropped: set[int] = set()
    for group in group_rows(files.paths[0].resolve() for _, _, files in found):
        first = found[group[0]][0]
        for k in group:
            row = found[k][0]
            if row.where == first.where:
                continue
            problem = "a volume of this line is also in an earlier line"
            dropped.add(k)
            if replace(row, where=first.where, file=first.file) != first:
                problem += ", with different values"
                dropped.update(group)
            fix = f"it is already in {first.where}; keep one of the lines"
            error = DataError(codes.INVALID_MANIFEST, problem, where=row.where, fix=fix)
            notes.record_conflict(error, file=row.file, other_file=first.file)
    return [volume for k, volume in enumerate(found) if k not in dropped]
