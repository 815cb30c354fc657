"""CT scans whose lesions are given by position and diameter (data source `volume_boxes`)."""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Annotated, ClassVar, cast

import numpy as np
from annotated_types import Interval

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.boxes import BoxCohort, Boxes, label_images
from p2pftl.data.cache.decode_cache import DecodedItem
from p2pftl.data.cells import parse_numbers
from p2pftl.data.cohort import Catalogue, Sample, Window
from p2pftl.data.grouping import group_by
from p2pftl.data.manifest import ManifestRow, parse_manifest
from p2pftl.data.patients import name_patient_by_path
from p2pftl.data.series_boxes import SlicePlacement
from p2pftl.data.slice_geometry import PADDING_HU
from p2pftl.data.sources.dicom import LESION_CLASSES
from p2pftl.data.sources.listing import ListedItem, Listing
from p2pftl.data.sources.volume_source import VolumeSample, VolumeSource, build_volume_listing
from p2pftl.data.stored_scan import Rescanner, StoredScan
from p2pftl.data.tables import read_table
from p2pftl.data.volumes.geometry import Affine, Geometry
from p2pftl.data.volumes.grid import Grid, choose_grid, resample_image
from p2pftl.data.volumes.volume_finder import VolumeFinder
from p2pftl.data.volumes.volume_reader import (
    VolumeDecoder,
    VolumeFiles,
    VolumeMetadata,
    read_volume,
)

type _Lesions = Sequence[Sequence[float]]
"""x, y, z and the diameter of each lesion, in mm."""

MIN_SECTION = 0.5  # of the diameter; a smaller section of a lesion is hardly visible, and ignored
_WHOLE = (slice(None),) * 3


@dataclass(frozen=True)
class AxialDecoder(VolumeDecoder[VolumeMetadata]):
    """Decode a volume to the array "hu" of upright axial slices [D, size, size] int16."""

    size: int
    types: ClassVar[tuple[type, ...]] = (VolumeMetadata, Geometry)

    def decode(
        self, item: VolumeFiles, rescan: Rescanner | None = None
    ) -> DecodedItem[VolumeMetadata]:
        hu, facts = read_volume(item)
        image = resample_image(hu, facts.geometry, self.choose_grid(facts.geometry))
        return DecodedItem(facts, {"hu": np.maximum(image, PADDING_HU, out=image)})

    def choose_grid(self, geometry: Geometry) -> Grid:
        """Return the grid of square slices that covers a volume, at its own slice distance."""
        native = choose_grid(geometry, _WHOLE, None)
        affine = np.array(native.affine)
        steps = np.linalg.norm(affine[:3, :3], axis=0)
        centre = affine[:3, :3] @ (np.subtract(native.shape, 1) / 2) + affine[:3, 3]
        affine[:3, 1:3] *= (steps * native.shape)[1:].max() / self.size / steps[1:]
        shape = (native.shape[0], self.size, self.size)
        affine[:3, 3] = centre - affine[:3, :3] @ (np.subtract(shape, 1) / 2)
        return Grid(shape, tuple(map(tuple, affine.tolist())), native.limits)


@dataclass(frozen=True)
class _ScanSample(VolumeSample):
    """A scan with its lesions. In a catalogue, `index` is one of its slices."""

    grid: Grid = field(kw_only=True, repr=False, compare=False)
    lesions: _Lesions = field(kw_only=True, repr=False, compare=False)


@dataclass(frozen=True)
class VolumeBoxes(VolumeSource):
    """Whole CT scans with the position and the diameter of each lesion, as in LUNA16.

    A lesion is a sphere, and each axial slice gets the box of its section. Sections of less than
    half the diameter count neither as lesions nor as background.

    Attributes:
        path: the folder to which the files of `manifest` are relative
        manifest: table `file,lesions[,patient][,site][,split]`. `file` is a NIfTI, MHA or NRRD
            file, or the folder of a DICOM series. `lesions` is `x y z diameter` in mm, in DICOM's
            patient coordinates (LPS). `;` separates several, and an empty cell means none.
        size: side length in pixels to which the slices are resampled
        window: intensity window as (centre, width) in HU
    """

    path: str
    manifest: str
    size: Annotated[int, Interval(ge=64, le=512)] = 256
    window: Window = (-550.0, 1500.0)
    has_boxes: ClassVar[bool] = True

    @property
    def declared_scan(self) -> StoredScan | None:  # type: ignore[override]
        return None

    def get_declared_classes(self) -> tuple[str, ...]:
        return LESION_CLASSES

    def find_items(self) -> Listing:
        """List the scans, and decode any that are not cached yet.

        Raises:
            DataError: E3xx
        """
        finder = self._make_finder()
        notes = finder.notes
        table = read_table(self.manifest, allow_ragged=True, checks_numbers=False)
        table.require_columns(("file", "lesions"), "file,lesions")
        manifest = parse_manifest(
            table, self.path, (), allow_ids=False, has_labels=False, notes=notes
        )
        notes.findings += manifest.findings
        cells = {f"{table.name}:{number}": row["lesions"] for number, row in table.lines}
        finder.index_files((row.file, row.where) for row in manifest.rows)
        found = []
        for row in manifest.rows:
            with notes.skip_on_error("lines", file=row.file):
                lesions = _parse_lesions(cells[row.where], row.where)
                found.append((row, _find_scan(row, finder), lesions))
        volumes = [files for _, files, _ in found]
        results = finder.cache.decode_and_index(AxialDecoder(self.size), volumes)
        used = finder.check_volumes(
            volumes, results, self.window, independent=self.independent_patients
        )
        items = {}
        for k, facts in used.items():
            with notes.skip_on_error("lines", file=found[k][0].file):
                items[k] = self._make_item(*found[k], facts)
        if not items:
            raise notes.make_no_usable_data_error("volume", self.manifest)
        are_named = bool(manifest.rows[0].patient)
        listing = build_volume_listing(
            [*items.values()], [volumes[k] for k in items], finder, are_named, self
        )
        return replace(listing, classes=LESION_CLASSES)

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """Clean the data scan by scan, and then list each slice as a sample."""
        catalogue = super().list_samples(scanners, seed)
        scans = cast("Sequence[_ScanSample]", catalogue.samples)
        owners = [k for k, scan in enumerate(scans) for _ in range(scan.grid.shape[0])]
        samples = (
            replace(scan, index=z, label=int(len(_cut_lesions(scan, z)[0]) > 0))
            for scan in scans
            for z in range(scan.grid.shape[0])
        )

        def repeat[Item](values: tuple[Item, ...]) -> tuple[Item, ...]:
            return values and tuple(values[k] for k in owners)

        return replace(
            catalogue,
            samples=tuple(samples),
            identities=repeat(catalogue.identities),
            copy_groups=repeat(catalogue.copy_groups),
            fold_groups=repeat(catalogue.fold_groups),
        )

    def read(self, samples: Sequence[Sample]) -> BoxCohort:
        """Read boxes, and pixels as [N, size, size] int16 HU.

        Raises:
            DataError: E3xx; E341 if files have changed since they were listed
        """
        slices = cast("Sequence[_ScanSample]", samples)
        pixels = self.open_cache().allocate_array((len(slices), self.size, self.size), np.int16)
        scans = group_by(range(len(slices)), lambda row: slices[row].file).values()
        entries = self._load(AxialDecoder(self.size), [slices[rows[0]] for rows in scans])
        for rows, decoded in zip(scans, entries, strict=True):
            pixels[rows] = decoded.arrays["hu"][[slices[row].index for row in rows]]
        sections = [_cut_lesions(one, one.index) for one in slices]
        kinds = tuple(np.ones(len(boxes), np.int64) for boxes, _ in sections)
        placements = tuple(map(_place_slice, slices))
        return BoxCohort(
            pixels,
            label_images(kinds),
            "HU",
            window=self.window,
            boxes=tuple(boxes for boxes, _ in sections),
            kinds=kinds,
            ignored=tuple(np.insert(faint, 4, 1, axis=1) for _, faint in sections),
            spacings=tuple(float(np.linalg.norm(one.steps[0])) for one in placements),
            placements=placements,
        )

    def _read_metadata(self, sample: Sample) -> VolumeMetadata:
        return cast("VolumeMetadata", next(self._load(AxialDecoder(self.size), [sample])).facts)

    def _make_item(
        self, row: ManifestRow, files: VolumeFiles, lesions: _Lesions, facts: VolumeMetadata
    ) -> ListedItem:
        """Build the item of a scan, or raise E333 if a lesion lies outside it."""
        grid = AxialDecoder(self.size).choose_grid(facts.geometry)
        indices = _locate_lesions(lesions, np.array(grid.affine))
        if ((indices < -1) | (indices > grid.shape)).any():
            problem = "a lesion lies outside its scan"
            fix = "give mm in DICOM's patient coordinates (LPS); for RAS, negate x and y"
            raise DataError(codes.INVALID_LABEL, problem, where=row.where, fix=fix)
        return ListedItem(
            row.file,
            0,
            row.where,
            facts.fingerprints,
            content=(facts.checksum, lesions),
            patient=row.patient or row.where,
            names=(row.patient or name_patient_by_path(row.file, self.path),),
            row=row,
            class_name=LESION_CLASSES[bool(lesions)],
            label=int(bool(lesions)),
            make_sample=partial(
                _ScanSample, files=files, checksum=facts.checksum, grid=grid, lesions=lesions
            ),
            slice_mm=float(np.median(facts.geometry.thicknesses)),
            signature=facts.signature,
            key=row.patient or str(row.file),
        )


def _find_scan(row: ManifestRow, finder: VolumeFinder) -> VolumeFiles:
    volumes = finder.find_volumes(finder.identify_files(row.file, row.where), row.file, row.where)
    if len(volumes) != 1:
        problem = f"the path holds {len(volumes)} CT volumes, but its lesions need exactly one"
        fix = "name one volume file, or the folder of one DICOM series"
        raise DataError(codes.INVALID_VOLUME, problem, where=row.where, fix=fix)
    return volumes[0]


def _parse_lesions(cell: str, where: str) -> _Lesions:
    parts = [part.split() for part in cell.split(";") if part.strip()]
    lesions = [parse_numbers(part) for part in parts]
    lengths = {*map(len, parts), *map(len, lesions)}
    if lengths - {4} or any(one[3] <= 0 for one in lesions):
        problem = "a lesion is not given by three coordinates and a diameter above 0"
        fix = "write x y z diameter in mm, as in -128.7 -175.3 -298.4 5.7"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    return lesions


def _locate_lesions(lesions: _Lesions, affine: Affine) -> Affine:
    """Return the fractional slice, row and column of each centre, [k, 3]."""
    centres = np.reshape(lesions, (-1, 4))[:, :3]
    return np.asarray(np.linalg.solve(affine[:3, :3], (centres - affine[:3, 3]).T).T, np.float64)


def _cut_lesions(scan: _ScanSample, z: int) -> tuple[Boxes, Boxes]:
    """Return the boxes [k, 4] of the lesions' sections with slice `z`: the clear and the faint."""
    affine = np.array(scan.grid.affine)
    thickness, pixel, _ = np.linalg.norm(affine[:3, :3], axis=0)
    indices = _locate_lesions(scan.lesions, affine)
    radii = np.reshape(scan.lesions, (-1, 4))[:, 3] / 2
    # A slice shows the widest section within its thickness, so every lesion has a box.
    distances = (np.abs(indices[:, 0].clip(0, scan.grid.shape[0] - 1) - z) - 0.5).clip(0)
    sections = np.sqrt((radii**2 - (thickness * distances) ** 2).clip(0))
    centres = indices[:, :0:-1] + 0.5
    halves = sections[:, None] / pixel
    boxes = np.hstack((centres - halves, centres + halves)).clip(0, scan.grid.shape[1])
    is_clear = sections >= MIN_SECTION * radii
    return boxes[is_clear].astype(np.float32), boxes[~is_clear & (sections > 0)].astype(np.float32)


def _place_slice(sample: _ScanSample) -> SlicePlacement:
    affine = np.array(sample.grid.affine)
    thickness = float(np.linalg.norm(affine[:3, 0]))
    return SlicePlacement(
        hashlib.sha256(sample.checksum + sample.patient.encode()).digest(),
        sample.index * thickness,
        thickness,
        tuple((affine @ (sample.index, -0.5, -0.5, 1))[:3].tolist()),
        tuple(map(tuple, affine[:3, 2:0:-1].T.tolist())),
    )
