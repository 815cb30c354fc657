"""CT slices from folders of DICOM files (data source `dicom`)."""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from operator import attrgetter
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Interval

from p2pftl import codes
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.class_names import number_classes, unify_spellings
from p2pftl.data.cohort import Catalogue, Cohort, Sample, SiteSource, Survey, Window, stack_targets
from p2pftl.data.dicom.decoders import SliceDecoder
from p2pftl.data.dicom.folder import FolderReader, ListedSlice, group_by_series
from p2pftl.data.dicom.kernels import UNKNOWN_KERNEL
from p2pftl.data.dicom.patient_ids import SHARED_ID, drop_institution, identify_patients
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.dicom.voc_files import find_boxed_slices, list_box_keys
from p2pftl.data.findings import (
    Fault,
    Finding,
    Reason,
    count_reasons,
    explain_omission,
    make_empty_error,
)
from p2pftl.data.kernel_table import BuiltInKernel
from p2pftl.data.manifest import Manifest, check_has_table, find_amounts, read_manifest
from p2pftl.data.patients import (
    hash_samples,
    make_identity,
    merge_keys,
    pseudonymize_keys,
)
from p2pftl.data.scanner import Scanner
from p2pftl.data.slice_geometry import find_plane, place_in_square
from p2pftl.errors import DataError

LESION_CLASSES = ("no lesion", "lesion")
_IDS = attrgetter("header.patient", "header.study", "header.series", "header.instance")
_LOST = Fault(codes.FRAME_COUNT_MISMATCH, "has lost slices", "run again", is_other_kind=False)

LabelSource = Literal["manifest", "boxes", "manufacturer", "kernel", "kernel_group"]


@dataclass(frozen=True)
class Dicom(SiteSource):
    """The CT slices under `path`, as Hounsfield units.

    Attributes:
        path: folder of the DICOM files; a zip file counts as a folder
        size: side of the images in pixels, after antialiased resampling
        label: source of the class: `manifest`, `boxes` (lesion if the image has a box, else no
            lesion), or a header value (manufacturer, kernel, kernel_group). Default: manifest or
            boxes, whichever is given.
        manifest: CSV table `file,label[,patient][,split][,scanner]`; `file` is a file or a folder,
            or in its place stands PatientID, StudyInstanceUID, SeriesInstanceUID or SOPInstanceUID
        classes: class names in label order; default: those found, in natural order
        targets: columns of the manifest with numbers, instead of `label`: 0 or 1 for `task:
            multilabel`, any for `task: regression`; an empty cell is an unknown value
        boxes: folder of Pascal VOC files named by SOPInstanceUID, one per image with a lesion;
            for a frame of an enhanced image by `UID_FRAME`, counted from 1
        block: number of neighbouring slice positions that the split keeps together, for scanners
            with a single patient. Neighbouring slices are alike, so scores become optimistic.
            null: a patient is never divided.
        series: which series of a study are used; null: all
        kernels: name in DICOM headers -> group, for kernels that are not known or not grouped right
        broken: refuse the folder if one file is bad, or skip bad files and count them. Sound files
            of another kind, such as scouts, are always left out and counted.
        assume_hu: take values for HU whose header says that their unit is unspecified
        window: (centre, width) in HU
    """

    path: str
    size: Annotated[int, Interval(ge=16, le=1024)] = 128
    label: LabelSource | None = None
    manifest: str | None = None
    classes: tuple[str, ...] | None = None
    targets: tuple[str, ...] = ()
    boxes: str | None = None
    block: Annotated[int, Ge(1)] | None = None
    series: SeriesChoice | None = None
    kernels: dict[str, BuiltInKernel] = field(default_factory=dict)
    broken: Literal["refuse", "skip"] = "refuse"
    assume_hu: bool = False
    window: Window = (-550.0, 1500.0)

    def get_declared_classes(self) -> tuple[str, ...]:
        """Return the targets or classes; labels from boxes need no declaration."""
        by_boxes = self.label == "boxes" or (self.boxes and not self.label and not self.manifest)
        return super().get_declared_classes() or (LESION_CLASSES if by_boxes else ())

    def list_samples(self, scanners: Mapping[str, Scanner], seed: int) -> Catalogue:
        """Check the headers and pixels below `path`.

        Raises:
            DataError: E301..E334
        """
        return self.survey().annotate_catalogue()

    def survey(self) -> Survey:
        """Return the catalogue, and all that was left out, changed, guessed or is in doubt."""
        check_has_table(self.targets, self.manifest)
        manifest = None
        if self.manifest:
            manifest = read_manifest(
                self.manifest, self.path, self.targets, allow_ids=True, at_site=self.at_site
            )
        label = self._resolve_label_source()
        reader = FolderReader(self.broken, self.assume_hu, self.kernels, self.open_cache())
        files = reader.list_dicom_files(self.path, manifest)
        file_count = len(files) + len(reader.file_omissions)
        # by their ids, so that the names of the files do not decide which of two copies stays
        slices = sorted(reader.read_headers(files), key=_IDS)
        slice_count = len(slices)
        if manifest and manifest.id_field:
            slices = reader.match_ids(slices, manifest)
        slices = reader.choose_series(slices, self.series or SeriesChoice())
        slices = reader.check_pixels(slices, self.size)
        names, slices = self._label_slices(label, slices, reader)
        if not slices:
            raise make_empty_error("CT slice", reader.omissions, self.path)
        names, findings = self._unify_labels(label, names, slices)
        keys, guesses = _find_patients(slices, manifest)
        kept = _drop_copies(slices, names, keys, reader.slice_omissions)
        patients = pseudonymize_keys(merge_keys(keys, [s.fingerprint for s in slices]))
        kept.sort(key=lambda k: (patients[k], *_slice_sort_key(slices[k].header)))
        slices = [slices[k] for k in kept]
        catalogue = self._build_catalogue(
            label, slices, [names[k] for k in kept], [patients[k] for k in kept]
        )
        identities = tuple(  # blocks divide a patient on purpose
            make_identity([] if self.block else [drop_institution(keys[k])], [entry.fingerprint])
            for k, entry in zip(kept, slices, strict=True)
        )
        changes = [reason for entry in slices for reason in self._explain_slice(entry)]
        return Survey(
            replace(catalogue, identities=identities),
            (
                *count_reasons(reader.file_omissions, file_count, "files"),
                *count_reasons([*reader.slice_omissions, *guesses], slice_count, "slices"),
                *count_reasons(changes, slice_count, "slices"),
                *findings,
                *self._check_series(slices),
                *_check_table(manifest, slices),
                *(_check_boxes(self.boxes or "", slices) if label == "boxes" else ()),
            ),
        )

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read pixels as [N, size, size] int16 HU; `pixel_mm` is the median over the slices.

        Raises:
            DataError: E3xx if a file has changed since `list_samples` checked it
        """
        rows_by_file: dict[str, list[int]] = defaultdict(list)
        for row, sample in enumerate(samples):
            rows_by_file[sample.file].append(row)
        files = [
            ListedFile(
                Path(file), f"{self.path}: slice {rows[0] + 1} of the {len(samples)} asked for"
            )
            for file, rows in rows_by_file.items()
        ]
        cache, sides = self.open_cache(), list[float]()
        pixels = cache.allocate((len(samples), self.size, self.size), np.int16)
        decoded_files = cache.load(SliceDecoder(self.size), files)
        for file, rows, decoded in zip(files, rows_by_file.values(), decoded_files, strict=True):
            for row in rows:
                frame = samples[row].index
                facts = decoded.facts[frame] if frame < len(decoded.facts) else _LOST
                if isinstance(facts, Fault):
                    raise facts.to_error(file.where)
                pixels[row] = decoded.arrays["hu"][frame]
                sides += [facts.side_mm / self.size] if facts.side_mm else []
        labels = np.array([sample.label for sample in samples], np.int64)
        pixel_mm = float(np.median(sides)) if sides else 0.0
        targets = stack_targets(samples)
        return Cohort(pixels, labels, "HU", self.window, pixel_mm, targets, self.targets)

    def _resolve_label_source(self) -> LabelSource:
        if self.targets and self.label not in (None, "manifest"):
            problem = f"label: {self.label} and targets are both given"
        elif self.label:
            needs_key = self.label in ("manifest", "boxes")
            if not needs_key or getattr(self, self.label):
                return self.label
            problem = f"label: {self.label} needs the key {self.label}"
        elif self.manifest:
            return "manifest"
        elif self.boxes:
            return "boxes"
        else:
            problem = "the source of the classes is not given"
        raise DataError(
            codes.INVALID_LABEL,
            problem,
            where=self.path,
            fix="give manifest, boxes, or label: kernel_group, kernel or manufacturer",
        )

    def _label_slices(
        self, label: LabelSource, slices: Sequence[ListedSlice], reader: FolderReader
    ) -> tuple[list[str], list[ListedSlice]]:
        """Return the class names of the slices that have one, and those slices."""
        names = self._read_labels(label, slices) if not self.targets else ["-"] * len(slices)
        for name, entry in zip(names, slices, strict=True):
            if not name:
                other = "name its boxes UID_FRAME.xml" if label == "boxes" else "use a manifest"
                fix = f"{other}, or set broken: skip"
                error = DataError(
                    codes.INVALID_LABEL, f"{label} gives no label", where=entry.file.where, fix=fix
                )
                reader.slice_omissions.append(explain_omission(error, self.broken))
        kept = [k for k, name in enumerate(names) if name]
        return [names[k] for k in kept], [slices[k] for k in kept]

    def _read_labels(self, label: LabelSource, slices: Sequence[ListedSlice]) -> list[str]:
        headers = [entry.header for entry in slices]
        if label == "manifest":
            return [entry.row.label if entry.row else "" for entry in slices]
        if label == "boxes":
            boxed = find_boxed_slices(self.boxes or "")
            names = [LESION_CLASSES[any(key in boxed for key in list_box_keys(h))] for h in headers]
            # an annotation without a number does not say which frame has the box
            unclear = [h.frames > 1 and (h.instance, None) in boxed for h in headers]
            return ["" if doubt else name for name, doubt in zip(names, unclear, strict=True)]
        if label == "manufacturer":
            return [header.vendor for header in headers]
        if label == "kernel":
            return ["" if header.kernel == UNKNOWN_KERNEL else header.scanner for header in headers]
        groups = [header.kernel_group for header in headers]
        return ["" if group == "unknown" else group for group in groups]

    def _unify_labels(
        self, label: LabelSource, names: list[str], slices: Sequence[ListedSlice]
    ) -> tuple[list[str], tuple[Finding, ...]]:
        if label != "manifest" or self.targets:
            return names, ()
        sites = [entry.row.scanner if entry.row else "" for entry in slices]
        return unify_spellings(names, sites, self.classes, "slices")

    def _build_catalogue(
        self,
        label: LabelSource,
        slices: Sequence[ListedSlice],
        names: Sequence[str],
        patients: Sequence[str],
    ) -> Catalogue:
        classes, numbers = self.targets, [0] * len(slices)
        if not self.targets:
            order = self.get_declared_classes()
            places = [entry.file.where for entry in slices]
            classes, numbers = number_classes(names, order, places, self.path, self.at_site)
        if self.block:
            patients = _group_slice_blocks([s.header for s in slices], patients, self.block)
        samples = tuple(
            Sample(
                file=str(entry.file.path),
                index=entry.header.frame,
                label=number,
                patient=patient,
                scanner=(entry.row and entry.row.scanner) or entry.header.scanner,
                split=entry.row.split if entry.row else "",
                targets=entry.row.targets if entry.row else (),
            )
            for entry, number, patient in zip(slices, numbers, patients, strict=True)
        )
        amounts = find_amounts(self.targets, [entry.row for entry in slices if entry.row])
        checksum = hash_samples(samples, [(s.fingerprint, s.header.extent) for s in slices])
        catalogue = Catalogue(samples, classes, False, "HU", amounts=amounts, checksum=checksum)
        return replace(catalogue, group="block") if self.block else catalogue

    def _explain_slice(self, entry: ListedSlice) -> Iterable[Reason]:
        """Yield what is changed in a slice that is used, or is in doubt."""
        yield from entry.reasons
        header = entry.header
        if header.kernel == UNKNOWN_KERNEL:
            yield Reason(
                codes.INCONSISTENT_SERIES, "have a missing or unknown kernel; data.kernels adds one"
            )
        if header.spacing is None:
            yield Reason(
                codes.IMAGE_CONVERTED, "have no PixelSpacing: their pixels are taken for square"
            )
        elif abs(header.spacing[0] / header.spacing[1] - 1) > 0.01:
            yield Reason(codes.IMAGE_CONVERTED, "resampled: their pixels are not square")
        if place_in_square(header.extent, self.size)[2:] != (self.size, self.size):
            yield Reason(
                codes.IMAGE_CONVERTED, "filled: they are not square, and get a border of air"
            )

    def _check_series(self, slices: Sequence[ListedSlice]) -> Iterable[Finding]:
        """Yield the faults of series, and what else makes scores hard to trust."""
        groups = [[entry.header for entry in group] for group in group_by_series(slices)]
        faults = [
            Reason(codes.INCONSISTENT_SERIES, fault)
            for group in groups
            for fault in _find_series_faults(group)
        ]
        yield from count_reasons(faults, len(groups), "series")
        studies = Counter((group[0].patient, group[0].study) for group in groups)
        if (several := sum(n > 1 for n in studies.values())) and not self.series:
            problem = "have several series, and all are used; data.series chooses among them"
            yield Finding(codes.SERIES_SELECTION, problem, several, len(studies), "studies")
        if self.block:
            problem = f"blocks of {self.block} slice positions are split, not patients"
            problem += ": scores are optimistic"
            yield Finding(codes.PATIENT_IDENTITY, problem)


def _find_patients(
    slices: Sequence[ListedSlice], manifest: Manifest | None
) -> tuple[list[str], list[Reason]]:
    """Return a key of the patient of each slice, and what was guessed.

    Raises:
        DataError: E334 if a table of PatientIDs cannot say whom it means
    """
    names = [entry.row.patient if entry.row else "" for entry in slices]
    keys, guesses = identify_patients([entry.header for entry in slices], names)
    if manifest and manifest.id_field == "patient" and SHARED_ID in guesses:
        raise DataError(
            codes.INVALID_MANIFEST,
            "names patients by PatientID, but several institutions use the same ids",
            where="data.manifest",
            fix="name folders (column file) or StudyInstanceUID; if they are the same people, add a"
            " column patient",
        )
    return keys, guesses


def _drop_copies(
    slices: Sequence[ListedSlice],
    names: Sequence[str],
    patients: Sequence[str],
    omissions: list[Reason],
) -> list[int]:
    """Return the positions of the slices that are no copy of an earlier one; count the others.

    Raises:
        DataError: E305 if a copy has another class, value or split
    """
    answers = [
        (name, entry.row and (entry.row.targets, entry.row.split))
        for name, entry in zip(names, slices, strict=True)
    ]
    originals: dict[bytes, int] = {}
    for k, entry in enumerate(slices):
        first = originals.setdefault(entry.fingerprint, k)
        if answers[k] != answers[first]:
            raise DataError(
                codes.DUPLICATE_IMAGE,
                "is the same image as another, under another class, value or split",
                where=entry.file.where,
                fix=f"see {slices[first].file.where}; keep one",
            )
        if first != k:
            merged = " under another id; the two count as one patient"
            text = "left out: copies of other slices" + merged * (patients[k] != patients[first])
            omissions.append(Reason(codes.DUPLICATE_IMAGE, text))
    return list(originals.values())


def _check_table(manifest: Manifest | None, slices: Sequence[ListedSlice]) -> Iterable[Finding]:
    """Yield what was guessed in reading the table, and how many patients or series it has lost."""
    if manifest is None:
        return
    yield from manifest.findings
    unused = len(manifest.rows) - len({entry.row for entry in slices})
    names_many = any(entry.row and entry.row.file != entry.file.path for entry in slices)
    if unused and (names_many or any(os.path.isdir(row.file) for row in manifest.rows)):
        problem = "of the table have no slice that is used"
        yield Finding(codes.INVALID_MANIFEST, problem, unused, len(manifest.rows), "lines")


def _check_boxes(folder: str, slices: Sequence[ListedSlice]) -> Iterable[Finding]:
    """Yield how many annotations are lost; after new UIDs their slices count as without lesion."""
    boxed = find_boxed_slices(folder)
    if unused := len(boxed.keys() - {key for s in slices for key in list_box_keys(s.header)}):
        problem = "with boxes have no slice that is used"
        yield Finding(codes.INVALID_LABEL, problem, unused, len(boxed), "annotations")


def _find_series_faults(group: Sequence[SliceHeader]) -> Iterable[str]:
    if len({(h.rows, h.columns) for h in group}) > 1:
        yield "mix image sizes"
    if len({h.spacing for h in group}) > 1:
        yield "mix pixel spacings"
    if len({h.kernel for h in group}) > 1:
        yield "mix reconstruction kernels"
    if len({h.thickness for h in group}) > 1:
        yield "mix slice thicknesses"
    orientations = {h.orientation and tuple(round(c, 2) for c in h.orientation) for h in group}
    if len(orientations) > 1:
        yield "mix orientations"
    if None in orientations or any(h.position is None for h in group):
        yield "have no usable slice positions, and are ordered by instance number"
        return
    if any(find_plane(h.orientation) != "axial" for h in group):
        yield "are not axial"
    positions = sorted(h.position for h in group if h.position is not None)
    gaps = [b - a for a, b in pairwise(positions)]
    if len(gaps) > 1 and max(gaps) - min(gaps) > max(0.1, 0.1 * float(np.median(gaps))):
        yield "have missing, double or unevenly spaced slices"


def _slice_sort_key(header: SliceHeader) -> tuple[str, float, str, int]:
    number = header.instance_number or 0
    position = float(number) if header.position is None else header.position
    return header.study, round(position, 1), header.series, number


def _group_slice_blocks(
    headers: Sequence[SliceHeader], patients: Sequence[str], block: int
) -> list[str]:
    """Return a key per slice for blocks of about `block` neighbouring slice positions.

    Reconstructions of one position with different kernels stay in one block.
    """
    slices = [
        (patient, _slice_sort_key(header)[:2])  # patient, (study, position)
        for patient, header in zip(patients, headers, strict=True)
    ]
    positions: dict[str, list[tuple[str, float]]] = defaultdict(list)
    for patient, position in sorted(set(slices)):
        positions[patient].append(position)
    keys = {}
    for patient, ordered in positions.items():
        blocks = -(-len(ordered) // block)
        for i, position in enumerate(ordered):
            number = i * blocks // len(ordered) + 1
            keys[patient, position] = f"{patient}.{number:03d}" if blocks > 1 else patient
    return [keys[patient_and_position] for patient_and_position in slices]
