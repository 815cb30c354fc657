"""CT volumes with one label for each series, study or patient (data source `labelled_volumes`)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
from annotated_types import Interval

from p2pftl import codes
from p2pftl.data.class_names import number_classes, unify_spellings
from p2pftl.data.cohort import Catalogue, Cohort, Sample, SiteSource, Window, stack_targets
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.findings import Finding, Reason, make_empty_error
from p2pftl.data.kernel_table import BuiltInKernel
from p2pftl.data.manifest import ManifestRow, find_amounts, read_manifest
from p2pftl.data.patients import hash_samples, name_by_path, pseudonymize_keys
from p2pftl.data.scanner import Scanner
from p2pftl.data.sources.volumes import Spacing
from p2pftl.data.volumes.geometry import Array
from p2pftl.data.volumes.grid import allocate, choose_grid, copy_centred, find_box, resample_image
from p2pftl.data.volumes.nifti import require_volume_readers
from p2pftl.data.volumes.volume_finder import NIFTI, VolumeFinder, identify_volumes
from p2pftl.data.volumes.volume_reader import VolumeFiles, inspect_volume, read_volume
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
        """List the volumes from the table and the DICOM headers.

        Raises:
            DataError: E3xx
        """
        require_volume_readers()
        manifest = read_manifest(self.manifest, self.path, self.targets, at_site=self.at_site)
        finder = self._make_finder()
        finder.findings += manifest.findings
        volumes = [
            _ListedVolume(row, index, files)
            for row in manifest.rows
            for index, files in enumerate(_find_row_volumes(row, finder))
        ]
        files = [volume.files for volume in volumes]
        used = finder.check_volumes(files, list(map(inspect_volume, files)), self.window)
        volumes = [volumes[k] for k in used]
        if not volumes:
            raise make_empty_error("volume", finder.omissions, self.manifest)
        _check_listed_once(volumes)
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
            Sample(
                str(r.file), v.index, label, key, r.scanner or v.files.scanner, r.split, r.targets
            )
            for v, r, label, key in zip(volumes, rows, labels, pseudonymize_keys(keys), strict=True)
        )
        amounts = find_amounts(self.targets, rows)
        checksum = hash_samples(samples, (facts.checksum for facts in used.values()))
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
        )

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read the volumes as [N, slices, size, size] int16 HU, memory-mapped if they are large.

        Raises:
            DataError: E3xx
        """
        manifest = read_manifest(self.manifest, self.path, self.targets, at_site=True)
        rows = {str(row.file): row for row in manifest.rows}
        find_volumes = cache(lambda file: _find_row_volumes(rows[file], self._make_finder()))
        voxels = allocate((len(samples), self.slices, self.size, self.size), np.int16)
        for box, sample in zip(voxels, samples, strict=True):
            self.read_into(box, find_volumes(sample.file)[sample.index])
        labels = np.array([sample.label for sample in samples], np.int64)
        targets = stack_targets(samples)
        return Cohort(voxels, labels, "HU", self.window, self.spacing[-1], targets, self.targets)

    def _make_finder(self) -> VolumeFinder:
        choice = self.series or SeriesChoice()
        return VolumeFinder(self.broken, self.assume_hu, self.kernels, choice=choice)

    def read_into(self, box: Array, files: VolumeFiles) -> None:
        """Fill `box` [slices, size, size] with the middle of a patient, at `spacing`."""
        hu, facts = read_volume(files)
        black = self.window[0] - self.window[1] / 2
        body = find_box(hu, np.broadcast_to(0, hu.shape), max(black, AIR_HU))
        grid = choose_grid(facts.geometry, body, self.spacing)
        box[:] = np.clip(np.floor(black), -1000, 2**15 - 1)
        copy_centred(resample_image(hu, facts.geometry, grid), box)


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
