"""CT volumes and masks in NIfTI and DICOM files (data source `volumes`)."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Literal, cast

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
from p2pftl.data.volumes.accounts import explain_accounts, format_counts
from p2pftl.data.volumes.case_reader import CaseDecoder, CaseFacts, CaseFiles, find_case_files
from p2pftl.data.volumes.cases import NNUNET_FILE, Case, CaseList, SiteKind, list_cases
from p2pftl.data.volumes.cohort import VolumeCohort
from p2pftl.data.volumes.nifti import require_volume_readers
from p2pftl.data.volumes.volume_finder import VolumeFinder, identify_volumes
from p2pftl.errors import DataError, suggest_name

Spacing = Annotated[float, Interval(ge=0.1, le=50)]
MAX_STRUCTURES = 255


@dataclass(frozen=True)
class _ListedCase:
    """A case, and all that `Volumes.read` needs to find it in the cache.

    Attributes:
        index: its position in the listing
        contoured: the structures that are known in it, also to be absent
    """

    index: int
    case: Case
    files: CaseFiles
    decoder: CaseDecoder
    facts: CaseFacts
    contoured: tuple[str, ...]

    def has_voxels(self, structure: str) -> bool:
        """Return whether the masks of the case have some voxel of a structure."""
        return any(start < stop for start, stop in self.facts.boxes.get(structure, ()))


@dataclass(frozen=True)
class _CaseSample(Sample):
    """A sample that brings its case along, so that no twin lists the files again."""

    listed: _ListedCase = field(kw_only=True, repr=False, compare=False)

    @classmethod
    def from_case(cls, own: _ListedCase, patient: str) -> _CaseSample:
        site = own.case.site or own.files.volume.scanner
        return cls(str(own.case.image), own.index, 0, patient, site, own.case.split, listed=own)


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
            segment of a DICOM SEG, the name of a mask file, or a label's name or number.
            Structures may overlap. Default: the labels of nnU-Net.
        complete: structures that were looked for in every patient: where a mask lacks one, there is
            none. The labels of nnU-Net always are.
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
        """List the volumes, and decode those that the cache lacks.

        Raises:
            DataError: E3xx
        """
        require_volume_readers()
        listing = self._list_cases()
        patterns = self._choose_patterns(listing)
        decoder = CaseDecoder(patterns, listing.labels, self.spacing, self.window)
        finder = self._make_finder()
        finder.findings += listing.findings
        cases = self._index_cases(listing, decoder, finder)
        finder.findings += explain_accounts([own.facts.account for own in cases])
        finder.findings += _explain_missing_structures(cases, tuple(patterns))
        volumes = [own.files.volume for own in cases]
        fingerprints = [own.facts.volume.fingerprints for own in cases]
        keys = [own.case.patient for own in cases]
        paths = [name_by_path(own.case.image, self.path) for own in cases]
        names = keys if listing.names_patients else paths
        identities = identify_volumes(volumes, fingerprints, names, listing.names_patients)
        keys = finder.group_patients(volumes, fingerprints, keys, listing.names_patients)
        samples = tuple(map(_CaseSample.from_case, cases, pseudonymize_keys(keys)))
        contents = (own.facts.checksum + repr(own.contoured).encode() for own in cases)
        return Catalogue(
            samples,
            tuple(patterns),
            False,
            "HU",
            finder.list_notes(),
            checksum=hash_samples(samples, contents),
            identities=identities,
            scale=finder.scale,
        )

    def read(  # type: ignore[override]
        self, samples: Sequence[Sample]
    ) -> VolumeCohort:
        """Return samples of `list_samples` at `spacing`, memory-mapped from the cache.

        Raises:
            DataError: E3xx; E341 if files have changed since they were listed
        """
        cases = [cast("_CaseSample", sample).listed for sample in samples]
        if not cases:
            names = tuple(self.structures or self._choose_patterns(self._list_cases()))
            return VolumeCohort(
                [], [], np.ones((0, len(names)), bool), self.spacing, self.window, names
            )
        decoder = replace(cases[0].decoder, spacing=self.spacing, window=self.window)
        volumes, masks, originals = [], [], []
        entries = self.open_cache().load(decoder, [own.files for own in cases])
        for own, decoded in zip(cases, entries, strict=True):
            if decoded.facts.checksum != own.facts.checksum:
                problem = "its files have changed since the start of the run"
                raise DataError(
                    codes.INVALID_VOLUME, problem, where=own.case.where, fix="run again"
                )
            volumes.append(decoded.arrays["image"])
            masks.append(decoded.arrays["labels"])
            originals.append(decoder.get_original(decoded, own.contoured))
        names = tuple(decoder.patterns)
        contoured = np.array([np.isin(names, own.contoured) for own in cases])
        return VolumeCohort(volumes, masks, contoured, self.spacing, self.window, names, originals)

    def find_present_classes(self, samples: Sequence[Sample]) -> set[int]:
        """Return the positions of the structures that have voxels in some mask."""
        cases = [cast("_CaseSample", sample).listed for sample in samples]
        return {
            k
            for own in cases
            for k, name in enumerate(own.decoder.patterns)
            if own.has_voxels(name)
        }

    def _list_cases(self) -> CaseList:
        return list_cases(self.path, self.manifest, self.site_by).select_sites(self.sites)

    def _index_cases(
        self, listing: CaseList, decoder: CaseDecoder, finder: VolumeFinder
    ) -> list[_ListedCase]:
        """Return the cases that are used; `finder` notes what is left out.

        Raises:
            DataError: E3xx
        """
        finder.index_files((path, c.where) for c in listing.cases for path in (c.image, c.mask))
        found = []
        for index, case in enumerate(listing.cases):
            _check_names(case, tuple(decoder.patterns))
            if files := find_case_files(case, finder):
                found.append((index, case, files))
        decoded = self.open_cache().index(decoder, [files for _, _, files in found])
        complete = {*self.complete, *_find_complete(listing, decoder.patterns, decoded)}
        results = [
            facts if isinstance(facts, DataError) else _list_case(*own, decoder, facts, complete)
            for own, facts in zip(found, decoded, strict=True)
        ]
        used = finder.check_volumes(
            [files.volume for _, _, files in found],
            [own if isinstance(own, DataError) else own.facts.volume for own in results],
            self.window,
        )
        if not used:
            raise make_empty_error("volume", finder.omissions, self.path)
        if unused := len(listing.cases) - len(used):
            problem = "have no volume that is used"
            finder.findings.append(
                Finding(codes.INVALID_VOLUME, problem, unused, len(listing.cases), "cases")
            )
        return [cast("_ListedCase", results[k]) for k in used]

    def _make_finder(self) -> VolumeFinder:
        choice = self.series or SeriesChoice()
        return VolumeFinder(
            self.broken, self.assume_hu, self.kernels, self.open_cache(), choice=choice
        )

    def _choose_patterns(self, listing: CaseList) -> dict[str, str]:
        """Return structure -> pattern of its names.

        Raises:
            DataError: E333 for structures that are missing, unknown, or no regular expression
        """
        problem, fix = "", ""
        texts = self.structures or {
            name: re.escape(name) for name in listing.labels or listing.structures
        }
        for name, text in texts.items():
            try:
                re.compile(text)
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
        if self.at_site:
            _check_labels(texts, listing.labels, f"{self.path}: {NNUNET_FILE}")
        return texts


def _find_complete(
    listing: CaseList, patterns: Mapping[str, str], decoded: Sequence[CaseFacts | DataError]
) -> set[str]:
    """Return the structures that a complete data set knows; of any other it says nothing."""
    if not listing.complete:
        return set()
    found = {name for facts in decoded if isinstance(facts, CaseFacts) for name in facts.boxes}
    return found | _match_labels(patterns, listing.labels)


def _match_labels(patterns: Mapping[str, str], labels: Collection[str]) -> set[str]:
    """Return the structures whose pattern matches one of some names."""
    return {name for name in patterns for label in labels if re.fullmatch(patterns[name], label)}


def _list_case(
    index: int,
    case: Case,
    files: CaseFiles,
    decoder: CaseDecoder,
    facts: CaseFacts,
    complete: Collection[str],
) -> _ListedCase | DataError:
    """Return a case with its contoured structures, or E333 if it has none."""
    known = {*facts.boxes, *complete} & set(case.structures or decoder.patterns)
    if not known:
        return DataError(
            codes.INVALID_LABEL,
            "the masks have none of the structures",
            where=case.where,
            fix="check the names in data.structures; if the patient has none, name them in"
            " data.complete; else set broken: skip",
        )
    contoured = tuple(name for name in decoder.patterns if name in known)
    return _ListedCase(index, case, files, decoder, facts, contoured)


def _explain_missing_structures(
    cases: Sequence[_ListedCase], names: Sequence[str]
) -> list[Finding]:
    """Return notes on the structures that no mask has, and on those that some masks lack."""
    findings = []
    if nowhere := [name for name in names if not any(own.has_voxels(name) for own in cases)]:
        problem = f"no mask has a voxel of {', '.join(nowhere)}; check data.structures"
        findings.append(Finding(codes.INVALID_LABEL, problem))
    lacking = [
        [name for name in own.case.structures or names if name not in (*own.contoured, *nowhere)]
        for own in cases
    ]
    if counts := Counter(name for own in lacking for name in own):
        problem = (
            "lack structures, which are unknown there, so that false findings are not scored"
            f" (if they are absent, set data.complete): {format_counts(counts)}"
        )
        volumes = sum(map(bool, lacking))
        findings.append(Finding(codes.PARTIAL_CONTOURS, problem, volumes, len(cases), "volumes"))
    return findings


def _check_labels(patterns: Mapping[str, str], labels: Collection[str], where: str) -> None:
    """Check that nnU-Net's labels have no structure under a name that its pattern misses."""
    matched = _match_labels(patterns, labels)
    missing = [name for name in patterns if name not in matched]
    unused = [label for label in labels if not _match_labels(patterns, [label])]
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
