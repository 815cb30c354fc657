"""CT volumes and masks in NIfTI and DICOM files (data source `volumes`)."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Interval

from p2pftl import codes
from p2pftl.data.class_names import check_missing_names
from p2pftl.data.cohort import Catalogue, Sample, SiteSource, Window
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.findings import Finding, make_empty_error
from p2pftl.data.kernel_table import BuiltInKernel
from p2pftl.data.patients import hash_samples, name_by_path, pseudonymize_keys
from p2pftl.data.scanner import Scanner
from p2pftl.data.volumes.case_reader import find_case_files, read_case
from p2pftl.data.volumes.cases import NNUNET_FILE, Case, CaseList, SiteKind, list_cases
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.data.volumes.grid import choose_grid, find_box, resample_image, resample_labels
from p2pftl.data.volumes.nifti import require_volume_readers
from p2pftl.data.volumes.volume_finder import VolumeFinder, identify_volumes
from p2pftl.data.volumes.volume_reader import VolumeFacts, VolumeFiles, read_volume
from p2pftl.errors import DataError, suggest_name

Spacing = Annotated[float, Interval(ge=0.1, le=50)]
MAX_STRUCTURES = 255


@dataclass(frozen=True)
class Volumes(SiteSource):
    """CT volumes with masks of their structures, in NIfTI or DICOM files.

    All volumes are brought to one orientation and spacing, and borders that the window shows black
    are cut off. A structure that a mask lacks was not contoured: it is unknown, not background.

    Attributes:
        path: folder with one folder per patient, which holds the volume and its masks; or a folder
            of nnU-Net with dataset.json, or of TotalSegmentator with meta.csv; or a table
            `image,mask[,patient][,site][,split][,structures]`
        manifest: such a table, if its files are relative to `path` and not to its own folder
        structures: structure -> regular expression for its whole name: a region of an RTSTRUCT, a
            segment of a DICOM SEG, the name of a mask file, or a label's name or number. Of
            structures that overlap the last one counts. Default: the labels of nnU-Net.
        complete: structures that were looked for in every patient: where a mask lacks one, there is
            none
        spacing: distance of the voxels in mm: slices, rows, columns
        window: (centre, width) in HU
        series: which DICOM series are used; null: all
        kernels: name in DICOM headers -> group, for kernels that are not known or not grouped right
        site_by: whether a site of TotalSegmentator is an institute, or a scanner's maker and model
        sites: the sites whose cases are used, of a table or TotalSegmentator; empty: all
        broken: refuse the data if a file is bad or a series is no volume, or skip and count it
        assume_hu: take values for HU whose DICOM header says that their unit is unspecified
    """

    path: str
    manifest: str | None = None
    structures: dict[str, str] = field(default_factory=dict)
    complete: tuple[str, ...] = ()
    spacing: tuple[Spacing, Spacing, Spacing] = (3.0, 3.0, 3.0)
    window: Window = (40.0, 400.0)
    series: SeriesChoice | None = None
    kernels: dict[str, BuiltInKernel] = field(default_factory=dict)
    broken: Literal["refuse", "skip"] = "refuse"
    assume_hu: bool = False
    site_by: SiteKind = "institute"
    sites: tuple[str, ...] = ()
    has_masks: ClassVar[bool] = True
    classes_key: ClassVar[str] = "structures"

    @property
    def size(self) -> int:
        """0, as volumes have different sizes."""
        return 0

    def list_samples(self, scanners: Mapping[str, Scanner], seed: int) -> Catalogue:
        """List the volumes, and check that each has a mask.

        Raises:
            DataError: E3xx
        """
        require_volume_readers()
        listing = list_cases(self.path, self.manifest, self.site_by).select_sites(self.sites)
        patterns = self._compile_patterns(listing)
        structures = tuple(patterns)
        if self.at_site:
            _check_labels(patterns, listing.labels, f"{self.path}: {NNUNET_FILE}")
        finder = self._make_finder()
        finder.findings += listing.findings
        finder.index_files((path, c.where) for c in listing.cases for path in (c.image, c.mask))
        found = []
        for index, case in enumerate(listing.cases):
            _check_names(case, structures)
            if files := find_case_files(case, finder):
                found.append((index, files.volume))
        volumes = [volume for _, volume in found]
        used = finder.check_volumes(volumes, list(map(_inspect_volume, volumes)), self.window)
        indices, volumes = [found[k][0] for k in used], [volumes[k] for k in used]
        fingerprints = [facts.fingerprints for facts in used.values()]
        if not volumes:
            raise make_empty_error("volume", finder.omissions, self.path)
        if unused := len(listing.cases) - len(volumes):
            problem = "have no volume that is used"
            finder.findings.append(
                Finding(codes.INVALID_VOLUME, problem, unused, len(listing.cases), "cases")
            )
        cases = [listing.cases[index] for index in indices]
        keys = [case.patient for case in cases]
        paths = [name_by_path(case.image, self.path) for case in cases]
        names = keys if listing.names_patients else paths
        identities = identify_volumes(volumes, fingerprints, names, listing.names_patients)
        keys = finder.group_patients(volumes, fingerprints, keys, listing.names_patients)
        samples = tuple(
            Sample(str(case.image), index, 0, key, case.site or volume.scanner, case.split)
            for index, case, volume, key in zip(
                indices, cases, volumes, pseudonymize_keys(keys), strict=True
            )
        )
        checksum = hash_samples(samples, (facts.checksum for facts in used.values()))
        return Catalogue(
            samples,
            structures,
            False,
            "HU",
            finder.list_notes(),
            checksum=checksum,
            identities=identities,
            scale=finder.scale,
        )

    def read(  # type: ignore[override]
        self, samples: Sequence[Sample]
    ) -> VolumeCohort:
        """Read volumes and masks, and resample them to `spacing`.

        Raises:
            DataError: E3xx
        """
        listing = list_cases(self.path, self.manifest, self.site_by).select_sites(self.sites)
        patterns = self._compile_patterns(listing)
        names = tuple(patterns)
        volumes, masks = [], []
        contoured = np.zeros((len(samples), len(names)), np.bool_)
        for row, sample in enumerate(samples):
            case = listing.cases[sample.index]
            files = find_case_files(case, self._make_finder())
            if files is None:
                raise DataError(
                    codes.INVALID_VOLUME, "has lost its volume", where=case.where, fix="run again"
                )
            volume = read_case(files, list(patterns.values()), listing.labels)
            contoured[row] = volume.contoured | np.isin(names, self.complete)
            if case.structures:
                contoured[row] &= np.isin(names, case.structures)
            if not contoured[row].any():
                raise DataError(
                    codes.INVALID_LABEL,
                    "the masks have none of the structures",
                    where=case.where,
                    fix="check the names in data.structures, or leave this patient out",
                )
            box = find_box(volume.hu, volume.mask, self.window[0] - self.window[1] / 2)
            geometry = volume.facts.geometry
            grid = choose_grid(geometry, box, self.spacing)
            volumes.append(resample_image(volume.hu, geometry, grid))
            mask = resample_labels(volume.mask, geometry, grid)
            masks.append(np.multiply(mask, np.insert(contoured[row], 0, False)[mask], out=mask))
        return VolumeCohort(volumes, masks, contoured, self.spacing, self.window, names)

    def find_present_classes(self, samples: Sequence[Sample]) -> set[int]:
        """Return the positions of the structures with a mask; read cases until all are found."""
        listing = list_cases(self.path, self.manifest, self.site_by).select_sites(self.sites)
        patterns = self._compile_patterns(listing)
        names = tuple(patterns)
        found = np.zeros(len(names), np.bool_)
        for case in (listing.cases[sample.index] for sample in samples):
            if not found.all() and (files := find_case_files(case, self._make_finder())):
                volume = read_case(files, list(patterns.values()), listing.labels)
                found |= volume.contoured & np.isin(names, case.structures or names)
        return set(np.flatnonzero(found).tolist())

    def _make_finder(self) -> VolumeFinder:
        choice = self.series or SeriesChoice()
        return VolumeFinder(
            self.broken, self.assume_hu, self.kernels, self.open_cache(), choice=choice
        )

    def _compile_patterns(self, listing: CaseList) -> dict[str, re.Pattern[str]]:
        """Return structure -> pattern of its names.

        Raises:
            DataError: E333 for structures that are missing, unknown, or no regular expression
        """
        problem, fix = "", ""
        texts = self.structures or {
            name: re.escape(name) for name in listing.labels or listing.structures
        }
        patterns = {}
        for name, text in texts.items():
            try:
                patterns[name] = re.compile(text)
            except re.error:
                problem = f"{name}: is not a regular expression"
                fix = "escape brackets and other signs with \\"
        unknown = sorted(set(self.complete) - set(texts))
        if not texts:
            problem, fix = "no structures are named", "for example structures: {liver: (?i)liver}"
        elif len(texts) > MAX_STRUCTURES:
            problem, fix = f"{len(texts)} structures", f"allowed: 1..{MAX_STRUCTURES}"
        elif unknown:
            problem = f"complete: {unknown[0]} is not one of the structures"
            fix = suggest_name(unknown[0], texts)
        if problem:
            raise DataError(codes.INVALID_LABEL, problem, where="data.structures", fix=fix)
        return patterns


def _inspect_volume(files: VolumeFiles) -> VolumeFacts | DataError:
    """Return the facts of `read_volume`, or its error."""
    try:
        return read_volume(files)[1]
    except DataError as error:
        return error.with_traceback(None)


def _check_labels(
    patterns: Mapping[str, re.Pattern[str]], labels: Collection[str], where: str
) -> None:
    """Check that nnU-Net's labels have no structure under a name that its pattern misses."""
    missing = [
        name for name, pattern in patterns.items() if not any(map(pattern.fullmatch, labels))
    ]
    unused = [name for name in labels if not any(p.fullmatch(name) for p in patterns.values())]
    check_missing_names(missing, unused, where)


def _check_names(case: Case, structures: Sequence[str]) -> None:
    """Check that the structures which count in a case exist.

    Raises:
        DataError: E333 if one does not
    """
    for name in case.structures:
        if name not in structures:
            raise DataError(
                codes.INVALID_LABEL,
                f"{name} is not one of the structures",
                where=case.where,
                fix=suggest_name(name, structures),
            )
