"""CT volumes or pictures with segmentation masks (data source `volumes`)."""

import re
import shutil
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean, median
from typing import Any, ClassVar, cast

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError, suggest_name
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.archives import is_folder, list_files_and_zip_members
from p2pftl.data.cells import normalize_category
from p2pftl.data.cohort import Catalogue, Sample, Window
from p2pftl.data.files import is_text_file
from p2pftl.data.findings import DataWarning, WarningCollector
from p2pftl.data.grouping import take_most_common
from p2pftl.data.image_file import FORMATS
from p2pftl.data.manifest import ManifestRow
from p2pftl.data.npz_file import is_npz
from p2pftl.data.path_names import is_image, normalise_path
from p2pftl.data.patients import name_patient_by_path
from p2pftl.data.sources.listing import ListedItem, Listing
from p2pftl.data.sources.volume_source import (
    Spacing,
    VolumeSample,
    VolumeSource,
    build_volume_listing,
)
from p2pftl.data.volumes.accounts import VoxelOutcome, explain_mask_changes, format_counts
from p2pftl.data.volumes.case_reader import (
    CaseDecoder,
    CaseMetadata,
    CaseReader,
    find_case_files,
    find_picture_files,
    get_regions,
)
from p2pftl.data.volumes.cases import (
    Case,
    CaseList,
    list_cases,
)
from p2pftl.data.volumes.cohort import Nesting, VolumeCohort
from p2pftl.data.volumes.fingerprint import CaseFingerprint, measure_case
from p2pftl.data.volumes.formats import get_suffix
from p2pftl.data.volumes.mask_style import SUFFIXES, MaskStyle, declare_mask_style
from p2pftl.data.volumes.normalisation import GREY_WINDOW, WindowSetting, resolve_window
from p2pftl.data.volumes.picture_cases import list_picture_cases
from p2pftl.data.volumes.volume_finder import VolumeFinder
from p2pftl.data.volumes.volume_reader import VolumeFiles, VolumeMetadata

MAX_STRUCTURES = 255
CT_WINDOW = (40.0, 400.0)
# A structure is nested if this fraction of it is inside another. Contours stick out a little.
NESTED_SHARE = 0.9


@dataclass(frozen=True)
class _ListedCase:
    """A decoded segmentation case and the structures that are annotated in it.

    Attributes:
        index: position of the case in the listing
        contoured: the structures with known ground truth, including those known to be absent
    """

    index: int
    case: Case
    files: VolumeFiles
    facts: CaseMetadata
    contoured: tuple[str, ...]

    @property
    def present_structures(self) -> frozenset[str]:
        """The structures that have at least one voxel in the case's masks."""
        return frozenset(name for name, size in self.facts.sizes.items() if size)


@dataclass(frozen=True)
class _CaseSample(VolumeSample):
    """A volume sample with the names of its annotated structures.

    `shape` is that of the training grid. All samples share the same `decoder` and `nested`.
    """

    contoured: tuple[str, ...] = field(kw_only=True, repr=False, compare=False)
    present: frozenset[str] = field(kw_only=True, repr=False, compare=False)
    shape: tuple[int, ...] = field(kw_only=True, repr=False, compare=False)
    decoder: CaseDecoder = field(kw_only=True, repr=False, compare=False)
    nested: Nesting = field(kw_only=True, repr=False, compare=False)


@dataclass(frozen=True)
class Volumes(VolumeSource):
    """CT volumes (NIfTI, MHA, NRRD or DICOM) or pictures, with segmentation masks.

    All volumes are resampled to a common orientation and spacing. Borders that are black under the
    window are cropped. A structure that is missing from a mask counts as not contoured: it is
    unknown, not background.

    Attributes:
        path: the folder to which the files of `manifest` are relative
        manifest: CSV table `file,mask[,patient][,site][,split][,structures]`, as `p2pftl new`
            writes it. It can also be given as `path`, if its files are relative to its folder.
        structures: maps each structure to a regular expression. The expression must match the whole
            name of an RTSTRUCT region, a DICOM SEG segment or a mask file, or a label's name or
            number. Structures may overlap.
        complete: structures that were checked in every patient, so that a missing mask means that
            the structure is absent. Those in a table's column `mask_values` always are.
        nested: maps a structure to all structures inside it, whose predictions also count for it.
            null finds them in the masks, or assumes none with `privacy`.
        automatic_masks: whether to also train on regions that an RTSTRUCT or SEG marks as
            AUTOMATIC. They are used only for structures that no person has drawn in that volume.
        pictures: whether the data are pictures (PNG, TIFF, JPEG or .npz), which have grey values
            and pixels instead of HU and mm. `path` can then be an .npz file. A label can be a
            colour such as "#ff0000". Pictures are not cropped, and a label that their mask lacks
            is absent.
        spacing: voxel spacing after resampling, as (slices, rows, columns). null means 3 mm, or
            1 pixel for pictures, which [1, 2, 2] halves.
        window: intensity window as (centre, width). null means [40, 400] HU, or the grey values
            from 0 to 255 for pictures. `per_image` gives each image a window from its own values,
            for MR, PET and other images without a common unit.
        sites: the sites whose cases are used. If empty, all sites are used.
        is_resampled: False only in the copy that `keep_originals` yields
    """

    path: str
    manifest: str | None = None
    structures: dict[str, str] = field(default_factory=dict)
    complete: tuple[str, ...] = ()
    spacing: tuple[Spacing, Spacing, Spacing] | None = None
    window: WindowSetting | None = None
    sites: tuple[str, ...] = ()
    automatic_masks: bool = False
    nested: dict[str, tuple[str, ...]] | None = None
    pictures: bool = False
    is_resampled: bool = field(default=True, kw_only=True, repr=False, metadata={"key": False})
    has_masks: ClassVar[bool] = True
    classes_key: ClassVar[str] = "structures"

    def __post_init__(self) -> None:
        """Fill in the defaults, so that a saved scenario and a consent form show them."""
        object.__setattr__(self, "spacing", self._spacing)
        object.__setattr__(self, "window", self.window or self._window)

    @property
    def _spacing(self) -> tuple[float, float, float]:
        return self.spacing or ((1.0, 1.0, 1.0) if self.pictures else (3.0, 3.0, 3.0))

    @property
    def _window(self) -> Window:
        return resolve_window(self.window or (GREY_WINDOW if self.pictures else CT_WINDOW))

    @property
    def is_grey(self) -> bool:  # type: ignore[override]
        return self.pictures

    @property
    def size(self) -> int:
        """The image size, which is always 0 because the volumes differ in size."""
        return 0

    def find_items(self) -> Listing:
        """List the volumes, and decode any that are not cached yet.

        Raises:
            DataError: E3xx
        """
        finder = self._make_reader(VolumeFinder) if self.pictures else self._make_finder()
        try:
            return self._list_volumes(self._list_cases(finder.notes), finder)
        except DataError:
            if self.pictures or not _holds_only_pictures(self.path):
                raise
        problem = "the data are pictures, not CT volumes"
        raise DataError(
            codes.DATA_NOT_FOUND, problem, where=self.path, fix="set data.pictures: true"
        )

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """List the volumes, with the nesting of the structures, which training does not use."""
        catalogue = super().list_samples(scanners, seed)
        nested = cast("Nesting", catalogue.input_facts.get("nested", {}))
        cases = cast("Sequence[_CaseSample]", catalogue.samples)
        return replace(
            catalogue,
            samples=tuple(replace(one, nested=nested) for one in cases),
            slice_shape=tuple(map(median, zip(*(one.shape[1:] for one in cases), strict=True))),
            share_with_structures=fmean(bool(one.present) for one in cases),
        )

    def _list_volumes(self, listing: CaseList, finder: VolumeFinder) -> Listing:
        self._check_structures()
        patterns = self.structures
        reader = CaseReader(patterns, self.automatic_masks, self.is_normalised)
        decoder = CaseDecoder(reader, self._spacing, self._window, self.open_cache())
        finder.unit = "images" if self.pictures else "volumes"
        cases = self._index_cases(listing, decoder, finder)
        finder.notes.findings += explain_mask_changes(
            [own.facts.account for own in cases], finder.unit
        )
        finder.notes.findings += _explain_missing_structures(cases, tuple(patterns), finder.unit)
        are_named = listing.names_patients
        volumes = [own.files for own in cases]
        nested = self._choose_nesting(cases, tuple(patterns), finder.notes)
        finder.notes.findings += (
            DataWarning(codes.MASK_CHANGED, f"predictions for {outer} include {', '.join(inner)}")
            for outer, inner in nested.items()
        )
        make_sample = partial(_CaseSample, decoder=decoder, nested={})
        items = [self._make_item(own, make_sample, are_named) for own in cases]
        found = build_volume_listing(
            items, volumes, finder, are_named, self, has_gaps=listing.has_unnamed_lines
        )
        if self.pictures:
            self._check_grey_range(cases)
        style = declare_mask_style(patterns)
        if not self.independent_patients:  # with privacy, the card must not depend on any mask
            style = _observe_mask_style(cases, style)
        facts = {"masks": style, "nested": nested or None, "channel": listing.channel}
        known = {key: value for key, value in facts.items() if value is not None}
        return replace(
            found,
            classes=tuple(patterns),
            sites=[normalize_category(own.case.site) for own in cases],
            input_facts={**found.input_facts, **known},
        )

    def _check_grey_range(self, cases: Sequence[_ListedCase]) -> None:
        """Raise E330 if the default window would clip pictures of more than 8 bits."""
        ranges = np.array([own.facts.volume.grey_range for own in cases])
        low = ranges.min()
        high = ranges.max()
        if self.window == GREY_WINDOW and (low < 0 or high > 255):
            problem = f"the pictures have values from {low} to {high}, beyond 8 bits"
            fix = f"set data.window: per_image, or [{(low + high) / 2:.0f}, {high - low}] for CT"
            raise DataError(codes.UNREADABLE_IMAGE, problem, where=self.path, fix=fix)

    def _choose_nesting(
        self, cases: Sequence[_ListedCase], names: Sequence[str], notes: WarningCollector
    ) -> dict[str, list[str]]:
        """Return the nesting for the model card, which under privacy must not depend on masks."""
        if self.nested is not None:
            return {outer: [*inner] for outer, inner in self.nested.items() if inner}
        found = _find_nesting(cases, names)
        if not self.independent_patients:
            return found
        for outer, inner in found.items():
            problem = (
                f"with privacy, predictions for {outer} leave out the structures inside it;"
                f" if anatomy says so, set data.nested: {{{outer}: [{', '.join(inner)}]}}"
            )
            notes.findings.append(DataWarning(codes.MASK_CHANGED, problem))
        return {}

    def read(  # type: ignore[override]
        self, samples: Sequence[Sample]
    ) -> VolumeCohort:
        """Read volumes and masks at `spacing`, memory-mapped from the cache.

        Raises:
            DataError: E3xx; E341 if files have changed since they were listed
        """
        cases = cast("Sequence[_CaseSample]", samples)
        names = tuple(self.structures)
        if not cases:
            return VolumeCohort(
                [], [], np.ones((0, len(names)), bool), self._spacing, self._window, names
            )
        reader = replace(cases[0].decoder.reader, normalise=self.is_normalised)
        decoder = replace(
            cases[0].decoder, reader=reader, spacing=self._spacing, window=self._window
        )
        volumes = []
        masks = []
        originals = []
        for own, decoded in zip(cases, self._load(decoder, cases), strict=True):
            volumes.append(decoded.arrays["image"])
            masks.append(decoded.arrays["labels"])
            originals.append(decoder.get_original_masks(decoded, own.contoured))
        contoured = np.array([np.isin(names, own.contoured) for own in cases])
        return VolumeCohort(
            volumes,
            masks,
            contoured,
            self._spacing,
            self._window,
            names,
            originals,
            cases[0].nested,
            unit="grey" if self.pictures else "HU",
        )

    @contextmanager
    def keep_originals(self) -> Iterator[Volumes]:
        """Yield a copy of the source that lists the cases without resampling them.

        Listing the copy leaves the original voxels in the cache until the block ends, as far as
        they fit on the disk. Until then, the cases can be measured, and listed with any spacing and
        window, without reading their files again.
        """
        try:
            yield replace(self, is_resampled=False)
        finally:
            shutil.rmtree(self.open_cache().get_decoder_folder(CaseReader), ignore_errors=True)

    def measure_sample(self, sample: Sample) -> CaseFingerprint:
        """Measure a listed case on its original voxels.

        Raises:
            DataError: E3xx if its files can no longer be read
        """
        case = cast("_CaseSample", sample)
        original = case.decoder.load_original(case.files)
        return measure_case(original.arrays["image"], original.facts.volume, get_regions(original))

    def find_present_classes(self, samples: Sequence[Sample]) -> set[int]:
        """Return the indices of the structures that have voxels in at least one mask."""
        cases = cast("Sequence[_CaseSample]", samples)
        return {
            k
            for own in cases
            for k, name in enumerate(own.decoder.reader.patterns)
            if name in own.present
        }

    def _read_metadata(self, sample: Sample) -> VolumeMetadata:
        decoder = cast("_CaseSample", sample).decoder
        return cast("VolumeMetadata", next(self._load(decoder, [sample])).facts.volume)

    def _make_item(
        self, own: _ListedCase, make_sample: Callable[..., Sample], is_named: bool
    ) -> ListedItem:
        case = own.case
        checksum = own.facts.checksum
        make_sample = partial(make_sample, files=own.files, checksum=checksum)
        name = case.patient if is_named else name_patient_by_path(case.image, self.path)
        thickness = float(np.median(own.facts.volume.geometry.thicknesses))
        return ListedItem(
            case.image,
            own.index,
            case.where,
            own.facts.volume.fingerprints,
            content=checksum + repr(own.contoured).encode(),
            patient=case.patient,
            names=(name,) if is_named or not case.row else (),  # rows can be renumbered
            row=ManifestRow(
                case.where,
                case.image,
                "",
                split=case.split,
                scanner=case.site,
                split_group=case.split_group,
            ),
            make_sample=partial(
                make_sample,
                contoured=own.contoured,
                present=own.present_structures,
                shape=(own.facts.grid or own.facts.volume.geometry).shape,
            ),
            slice_mm=0.0 if self.pictures else thickness,
            signature=own.facts.volume.signature,
            key=case.patient if is_named or case.row else str(case.image),
        )

    def _list_cases(self, notes: WarningCollector) -> CaseList:
        read_cases = list_picture_cases if self.pictures else list_cases
        listing = read_cases(self.path, self.manifest, notes)
        if self.manifest:
            listed = [path for case in listing.cases for path in (case.image, *case.masks)]
            listed += listing.excluded
            listed += [fault.file for fault in (*notes.faults, *notes.skipped) if fault.file]
            self._count_unlisted_files(self.manifest, normalise_path(self.path), listed, notes)
        notes.findings += listing.findings
        return listing.select_sites(self.sites, notes)

    def _index_cases(
        self, listing: CaseList, decoder: CaseDecoder, finder: VolumeFinder
    ) -> list[_ListedCase]:
        """Decode the cases and return the usable ones. `finder` records the skipped cases.

        Raises:
            DataError: E3xx
        """
        find_files = find_picture_files if self.pictures else find_case_files
        if not self.pictures:
            finder.index_files((p, c.where) for c in listing.cases for p in (c.image, *c.masks))
        finder.notes.totals["cases"] = len(listing.cases) + len(finder.notes.reasons["cases"])
        found = []
        for index, case in enumerate(listing.cases):
            with finder.notes.skip_on_error("cases", file=case.image):
                _check_names(case, tuple(decoder.reader.patterns))
                if files := find_files(case, finder):
                    found.append((index, case, files))
        volumes = [files for _, _, files in found]
        decoded = finder.cache.decode_and_index(
            decoder if self.is_resampled else decoder.reader, volumes
        )
        cases: dict[int, _ListedCase] = {}
        results: list[VolumeMetadata | DataError] = []
        for k, ((index, case, files), facts) in enumerate(zip(found, decoded, strict=True)):
            if isinstance(facts, DataError):
                results.append(facts)
                continue
            # A structure is known in a case if it has a mask there or is declared complete.
            complete = {*self.complete, *_find_listed_structures(case, self.structures)}
            # A structure with only an automatic mask is present, so it must not count as absent.
            automatic = facts.account.get(VoxelOutcome.AUTOMATIC.name, {})
            known = {*facts.boxes, *complete.difference(automatic)}
            known &= set(case.structures or decoder.reader.patterns)
            contoured = tuple(name for name in decoder.reader.patterns if name in known)
            cases[k] = _ListedCase(index, case, files, facts, contoured)
            make_error = _make_automatic_error if automatic else _make_no_structure_error
            results.append(facts.volume if known else make_error(case.where))
        used = finder.check_volumes(
            volumes, results, self._window, independent=self.independent_patients
        )
        total = len(listing.cases)
        thing = finder.unit.removesuffix("s")
        if not used:
            raise finder.notes.make_no_usable_data_error(thing, self.path)
        problem = f"have no {thing} that is used"
        finder.notes.add_counted_warning(
            codes.INVALID_VOLUME, problem, total - len(used), total, "cases"
        )
        return [cases[k] for k in used]

    def _check_structures(self) -> None:
        """Check the patterns of the structures, and the keys that name them.

        Raises:
            DataError: E333 for missing or unknown structures, or an invalid regular expression
        """
        problem = ""
        fix = ""
        texts = self.structures
        for name, text in texts.items():
            try:
                re.compile(text)
            except re.error:
                problem = f"the pattern of structure {name} is not a regular expression"
                fix = "escape brackets and other special characters with \\"
        unknown = sorted(set(self.complete) - set(texts))
        nested = self.nested or {}
        strangers = sorted(set(nested).union(*nested.values()) - set(texts))
        if not texts:
            problem = "no structures are named, so there is nothing to segment"
            fix = "for example structures: {liver: (?i)liver}, or {liver: '255'} for a value"
        elif len(texts) > MAX_STRUCTURES:
            problem = f"{len(texts)} structures are too many"
            fix = f"allowed: 1..{MAX_STRUCTURES}"
        elif unknown:
            problem = f"complete: {unknown[0]} is not one of the structures"
            fix = suggest_name(unknown[0], texts)
        elif strangers:
            problem = f"nested: {strangers[0]} is not one of the structures"
            fix = suggest_name(strangers[0], texts)
        if problem:
            raise DataError(codes.INVALID_LABEL, problem, where="data.structures", fix=fix)


def _holds_only_pictures(path: str) -> bool:
    root = normalise_path(path)
    files = list_files_and_zip_members(path) if is_folder(root) else [root]
    return {is_image(file) or is_npz(file) for file in files if not is_text_file(file)} == {True}


def _observe_mask_style(cases: Sequence[_ListedCase], declared: MaskStyle) -> MaskStyle:
    """Complete the declared form of the masks by the form that most of them have."""
    facts = [own.facts for own in cases]
    labels = take_most_common(pair for own in facts for pair in own.values.items())
    palette = take_most_common(pair for own in facts for pair in own.palette)
    suffixes: dict[str, Any] = take_most_common(
        (get_suffix(own.files.file), get_suffix(mask))
        for own in cases
        for mask in own.files.masks
        if own.files.file and get_suffix(mask) in SUFFIXES
    )
    return {
        "labels": labels | declared["labels"],
        "colours": declared["colours"]
        or (not declared["labels"] and any(own.has_colours for own in facts)),
        "palette": [palette.get(value, 0) for value in range(max(palette, default=-1) + 1)],
        # Any other ending of a file name could identify a patient.
        "suffixes": {key: own for key, own in suffixes.items() if key in (*SUFFIXES, *FORMATS)},
        "separate": any(own.has_separate_files for own in facts),
    }


def _find_listed_structures(case: Case, patterns: Mapping[str, str]) -> set[str]:
    """Return the structures that a case's `mask_values` lists, by name or by value."""
    labels = [str(label) for entry in case.mask_values for label in entry]
    return {name for name in patterns for label in labels if re.fullmatch(patterns[name], label)}


def _find_nesting(cases: Sequence[_ListedCase], names: Sequence[str]) -> dict[str, list[str]]:
    """Map each structure to the structures that are nested inside it.

    Only cases in which both structures are annotated count. Nesting is decided once for the whole
    data set, so that `predict` can apply it without masks.
    """
    common: Counter[tuple[int, int]] = Counter()
    for own in cases:
        common.update({(outer, inner): count for outer, inner, count in own.facts.overlaps})
    nested: dict[str, list[str]] = {}
    for (j, k), count in sorted(common.items()):
        outer = names[j - 1]
        inner = names[k - 1]
        size = sum(own.facts.sizes.get(inner, 0) for own in cases if outer in own.contoured)
        if count >= NESTED_SHARE * size:
            nested.setdefault(outer, []).append(inner)
    return nested


def _make_no_structure_error(where: str) -> DataError:
    return DataError(
        codes.INVALID_LABEL,
        "the masks have none of the structures in data.structures",
        where=where,
        fix="check the names in data.structures; if the patient has none, name them in"
        " data.complete; else set broken: skip. Pictures that are named after their structures need"
        " the column mask_names, which p2pftl import writes",
    )


def _make_automatic_error(where: str) -> DataError:
    problem = "the case has only automatically generated masks"
    fix = "set data.automatic_masks: true to train on them, or set broken: skip"
    return DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)


def _explain_missing_structures(
    cases: Sequence[_ListedCase], names: Sequence[str], unit: str
) -> list[DataWarning]:
    """Return warnings about structures that are missing from all cases or from some cases."""
    warnings = []
    present = {name for own in cases for name in own.present_structures}
    if nowhere := [name for name in names if name not in present]:
        problem = f"no mask has a voxel of {', '.join(nowhere)}; check data.structures"
        warnings.append(DataWarning(codes.INVALID_LABEL, problem))
    lacking = [
        [name for name in own.case.structures or names if name not in (*own.contoured, *nowhere)]
        for own in cases
    ]
    if counts := Counter(name for own in lacking for name in own):
        problem = (
            "lack structures, which count as unknown, so false positives are not scored"
            f" (if they are absent, set data.complete): {format_counts(counts)}"
        )
        volumes = sum(map(bool, lacking))
        warnings.append(DataWarning(codes.PARTIAL_CONTOURS, problem, volumes, len(cases), unit))
    return warnings


def _check_names(case: Case, structures: Sequence[str]) -> None:
    """Check that every structure listed for a case is declared in `structures`.

    Raises:
        DataError: E333 for an undeclared structure
    """
    for name in case.structures:
        if name not in structures:
            raise DataError(
                codes.INVALID_LABEL,
                f"{name} is not one of the structures to segment",
                where=case.where,
                fix=suggest_name(name, structures),
            )
