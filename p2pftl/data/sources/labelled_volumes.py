"""CT volumes with one label for each series, study or patient (data source `labelled_volumes`)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, ClassVar, Literal, cast

import numpy as np
from annotated_types import Interval

from p2pftl import codes
from p2pftl.data.cache.decode_cache import Decoded, Decoder
from p2pftl.data.class_names import number_classes, unify_spellings
from p2pftl.data.cohort import Catalogue, Cohort, Sample, SiteSource, Window, stack_targets
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.findings import Finding, Reason, make_empty_error
from p2pftl.data.kernel_table import BuiltInKernel
from p2pftl.data.manifest import ManifestRow, find_amounts, read_manifest
from p2pftl.data.patients import hash_samples, name_by_path, pseudonymize_keys
from p2pftl.data.scanner import Scanner
from p2pftl.data.sources.volumes import Spacing
from p2pftl.data.volumes.dicom_series import make_changed_error
from p2pftl.data.volumes.geometry import Array, Geometry
from p2pftl.data.volumes.grid import choose_grid, copy_centred, find_box, resample_image
from p2pftl.data.volumes.nifti import require_volume_readers
from p2pftl.data.volumes.volume_finder import NIFTI, VolumeFinder, identify_volumes
from p2pftl.data.volumes.volume_reader import VolumeFacts, VolumeFiles, read_volume
from p2pftl.errors import DataError

AIR_HU = -500.0  # what is darker does not count for where the patient lies
_OTHER_NIFTI = Reason(
    codes.NOT_A_CT_SLICE, "left out: NIfTI masks, or files not called ct, image or volume"
)


@dataclass(frozen=True)
class _ListedVolume:
    """One of the volumes that a line of the table names.

    Attributes:
        index: its position among the volumes of that line
        files: where it is
    """

    row: ManifestRow
    index: int
    files: VolumeFiles


@dataclass(frozen=True)
class _VolumeSample(Sample):
    """A sample that brings its files along, so that no twin lists them again.

    Attributes:
        checksum: `VolumeFacts.checksum` at the time of the listing
    """

    files: VolumeFiles = field(kw_only=True, repr=False, compare=False)
    checksum: bytes = field(kw_only=True, repr=False, compare=False)


@dataclass(frozen=True)
class BoxDecoder(Decoder[VolumeFiles, VolumeFacts]):
    """Decode a volume to the array "hu": the box around the middle of the patient, int16 HU.

    Attributes:
        shape: slices, rows and columns of the box
        spacing: distance of its voxels in mm
        window: (centre, width) in HU; the box is filled up with what it shows black
    """

    shape: tuple[int, int, int]
    spacing: tuple[float, float, float]
    window: Window
    task: ClassVar[str] = "volumes"
    types: ClassVar[tuple[type, ...]] = (VolumeFacts, Geometry)

    def list_files(self, item: VolumeFiles) -> Sequence[Path]:
        return item.paths

    def describe_item(self, item: VolumeFiles) -> str:
        return repr([entry.header.frame for entry in item.slices])

    def decode(self, item: VolumeFiles) -> Decoded[VolumeFacts]:
        hu, facts = read_volume(item)
        return Decoded(facts, {"hu": self.fit_box(hu, facts.geometry)})

    def fit_box(self, hu: Array, geometry: Geometry) -> Array:
        """Return the box of a volume from `read_volume`."""
        black = self.window[0] - self.window[1] / 2
        body = find_box(hu, max(black, AIR_HU))
        grid = choose_grid(geometry, body, self.spacing)
        box = np.full(self.shape, np.clip(np.floor(black), -1000, 2**15 - 1), np.int16)
        copy_centred(resample_image(hu, geometry, grid), box)
        return box


@dataclass(frozen=True)
class LabelledVolumes(SiteSource):
    """CT volumes in NIfTI or DICOM files with one class or set of values per volume.

    All are brought to one orientation and spacing. The network sees a box of `slices` x `size` x
    `size` voxels around the middle of the patient: what lies outside is cut off.

    Attributes:
        manifest: CSV table `file,label[,patient][,split][,scanner]`; `file` is a NIfTI file, or the
            folder of a series, a study or a patient, whose volumes all get the label
        path: folder to which `file` is relative, null for the folder of the table
        classes: class names in label order; default: those found, in natural order
        targets: columns with numbers, instead of `label`; an empty cell is an unknown value
        spacing: distance of the voxels in mm: slices, rows, columns
        slices: slices of the box
        size: rows and columns of the box
        window: (centre, width) in HU
        series: which DICOM series are used; null: all
        kernels: name in DICOM headers -> group, for kernels that are not known or not grouped right
        broken: refuse the data if a file is bad or a series is no volume, or skip and count it
        assume_hu: take values for HU whose DICOM header says that their unit is unspecified
    """

    manifest: str
    path: str | None = None
    classes: tuple[str, ...] | None = None
    targets: tuple[str, ...] = ()
    spacing: tuple[Spacing, Spacing, Spacing] = (6.0, 6.0, 6.0)
    slices: Annotated[int, Interval(ge=8, le=1024)] = 64
    size: Annotated[int, Interval(ge=16, le=1024)] = 64
    window: Window = (-550.0, 1500.0)
    series: SeriesChoice | None = None
    kernels: dict[str, BuiltInKernel] = field(default_factory=dict)
    broken: Literal["refuse", "skip"] = "refuse"
    assume_hu: bool = False

    @property
    def volume_slices(self) -> int:
        return self.slices

    def list_samples(self, scanners: Mapping[str, Scanner], seed: int) -> Catalogue:
        """List the volumes of the table, and decode those that the cache lacks.

        Raises:
            DataError: E3xx
        """
        require_volume_readers()
        manifest = read_manifest(self.manifest, self.path, self.targets, at_site=self.at_site)
        cache, choice = self.open_cache(), self.series or SeriesChoice()
        finder = VolumeFinder(self.broken, self.assume_hu, self.kernels, cache, choice=choice)
        finder.findings += manifest.findings
        finder.index_files((row.file, row.where) for row in manifest.rows)
        volumes = [
            _ListedVolume(row, index, files)
            for row in manifest.rows
            for index, files in enumerate(_find_row_volumes(row, finder))
        ]
        _check_listed_once(volumes)
        files = [volume.files for volume in volumes]
        results = cache.index(self._make_decoder(), files)
        used = finder.check_volumes(files, results, self.window)
        volumes, checksums = [volumes[k] for k in used], [own.checksum for own in used.values()]
        if not volumes:
            raise make_empty_error("volume", finder.omissions, self.manifest)
        rows, files = [v.row for v in volumes], [v.files for v in volumes]
        if unused := len(manifest.rows) - len(set(rows)):
            problem = "of the table have no volume that is used"
            finder.findings.append(
                Finding(codes.INVALID_MANIFEST, problem, unused, len(manifest.rows), "lines")
            )
        classes, labels = self.targets, [0] * len(volumes)
        if not self.targets:
            names, sites = [row.label for row in rows], [row.scanner for row in rows]
            names, renamings = unify_spellings(names, sites, self.classes, "volumes")
            finder.findings += renamings
            places = [row.where for row in rows]
            classes, labels = number_classes(
                names, self.classes, places, self.manifest, self.at_site
            )
        keys = [row.patient or row.where for row in rows]
        are_named = bool(rows[0].patient)
        hashes = [facts.fingerprints for facts in used.values()]
        keys = finder.group_patients(files, hashes, keys, are_named)
        names = [row.patient or name_by_path(row.file, self.path or self.manifest) for row in rows]
        identities = identify_volumes(files, hashes, names, are_named)
        samples = tuple(
            _VolumeSample(
                str(r.file),
                v.index,
                label,
                key,
                r.scanner or v.files.scanner,
                r.split,
                r.targets,
                files=v.files,
                checksum=checksum,
            )
            for v, r, label, key, checksum in zip(
                volumes, rows, labels, pseudonymize_keys(keys), checksums, strict=True
            )
        )
        amounts = find_amounts(self.targets, rows)
        checksum = hash_samples(samples, checksums)
        notes = finder.list_notes()
        return Catalogue(
            samples,
            classes,
            False,
            "HU",
            notes,
            amounts=amounts,
            checksum=checksum,
            identities=identities,
            scale=finder.scale,
        )

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Return samples of `list_samples` as [N, slices, size, size] int16 HU, maybe mapped.

        Raises:
            DataError: E3xx; E341 if files have changed since they were listed
        """
        cache, decoder = self.open_cache(), self._make_decoder()
        listed = cast("Sequence[_VolumeSample]", samples)
        voxels = cache.allocate((len(samples), *decoder.shape), np.int16)
        entries = cache.load(decoder, [sample.files for sample in listed])
        for box, sample, decoded in zip(voxels, listed, entries, strict=True):
            if decoded.facts.checksum != sample.checksum:
                raise make_changed_error(sample.files.where)
            box[:] = decoded.arrays["hu"]
        labels = np.array([sample.label for sample in samples], np.int64)
        targets = stack_targets(samples)
        return Cohort(voxels, labels, "HU", self.window, self.spacing[-1], targets, self.targets)

    def _make_decoder(self) -> BoxDecoder:
        return BoxDecoder((self.slices, self.size, self.size), self.spacing, self.window)


def _find_row_volumes(row: ManifestRow, finder: VolumeFinder) -> list[VolumeFiles]:
    """Return the volumes that a line names; `finder` counts the series that are left out.

    Raises:
        DataError: E3xx; E341 if the line names neither a NIfTI volume nor a CT file
    """
    kinds = finder.identify_files(row.file, row.where)
    volumes = finder.find_volumes(kinds, row.file, row.where)
    niftis = {path for path, kind in kinds.items() if kind.name == NIFTI}
    finder.file_omissions += [_OTHER_NIFTI] * len(niftis - {volume.nifti for volume in volumes})
    if not volumes and finder.broken == "refuse" and all(k.name != "CT" for k in kinds.values()):
        raise DataError(
            codes.INVALID_VOLUME,
            "holds no CT volume",
            where=row.where,
            fix="name a NIfTI file, or a folder with DICOM series, ct.nii.gz or image.nii.gz",
        )
    return volumes


def _check_listed_once(volumes: Sequence[_ListedVolume]) -> None:
    """Check that no volume has two lines, such as that of its study and that of its patient.

    Raises:
        DataError: E334
    """
    first: dict[Path, ManifestRow] = {}
    for volume in volumes:
        path = volume.files.nifti or volume.files.slices[0].file.path
        other = first.setdefault(path.resolve(), volume.row)
        if other is not volume.row:
            problem = f"one of its volumes is already in {other.where}"
            raise DataError(
                codes.INVALID_MANIFEST, problem, where=volume.row.where, fix="keep one of the lines"
            )
