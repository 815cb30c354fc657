"""CT slices from folders of DICOM files (data source `dicom`)."""

import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from operator import attrgetter
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Interval

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.annotations import AnnotatedImage
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.cohort import Cohort, Sample, Window
from p2pftl.data.dicom.box_table import BoxKey
from p2pftl.data.dicom.decoders import SliceDecoder, measure_pixel_mm
from p2pftl.data.dicom.folder import DicomSource, FolderReader, ListedSlice, group_by_series
from p2pftl.data.dicom.kernels import UNKNOWN_KERNEL
from p2pftl.data.dicom.patient_ids import (
    SHARED_IDS,
    identify_patient_alone,
    identify_patients,
    is_placeholder_id,
)
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.dicom.voc_files import (
    get_slice_annotation,
    is_box_table,
    list_annotation_lookup_keys,
    read_slice_annotations,
)
from p2pftl.data.findings import (
    CachedDataError,
    DataWarning,
    SkipReason,
    WarningCollector,
    summarize_skip_reasons,
)
from p2pftl.data.grouping import group_by
from p2pftl.data.manifest import Manifest, check_has_table, read_manifest
from p2pftl.data.slice_geometry import compute_letterbox_placement, find_plane
from p2pftl.data.sources.file_source import FileSource
from p2pftl.data.sources.listing import (
    NO_ROW,
    CopyRule,
    ListedItem,
    Listing,
)

LESION_CLASSES = ("no lesion", "lesion")
_IDS = attrgetter("header.patient", "header.study", "header.series", "header.instance")
_LOST = CachedDataError(
    codes.FRAME_COUNT_MISMATCH,
    "the file has lost slices since it was listed",
    "run again",
    is_other_kind=False,
)

_Pair = tuple[ListedItem, ListedSlice]
_Annotations = Mapping[BoxKey, AnnotatedImage]
LabelSource = Literal["manifest", "boxes", "manufacturer", "kernel", "kernel_group"]


@dataclass(frozen=True)
class Dicom(DicomSource, FileSource):
    """CT slices from a folder of DICOM files, in Hounsfield units.

    Attributes:
        path: folder of the DICOM files; a zip file counts as a folder
        size: side length in pixels to which the images are resampled, with antialiasing
        label: source of the class: `manifest`, `boxes` (lesion if the image has a box, else no
            lesion), or a header value (manufacturer, kernel, kernel_group). Default: manifest or
            boxes, whichever is given.
        manifest: CSV table `file,label[,patient][,split][,scanner]`, where `file` is a file or a
            folder. A column PatientID, AccessionNumber, StudyInstanceUID, SeriesInstanceUID or
            SOPInstanceUID can replace `file`. Slices share one label if they match the same row, or
            have the same value in a column `study`.
        classes: class names in label order. By default, all classes found, in natural sort order.
        targets: numeric manifest columns to predict instead of `label`: 0 or 1 for `task:
            multilabel`, any number for `task: regression`. An empty cell is an unknown value.
        boxes: folder with one Pascal VOC file per image with a lesion. Each is named after the
            SOPInstanceUID, or `UID_FRAME` for a frame of an enhanced image, with frames counted
            from 1. Alternatively a table of boxes, see `dicom_boxes`.
        block: number of neighbouring slice positions that the split keeps together, for scanners
            with a single patient. Neighbouring slices are similar, so scores become optimistic.
            null keeps each patient together.
        window: intensity window as (centre, width) in HU
    """

    path: str
    size: Annotated[int, Interval(ge=16, le=1024)] = 128
    label: LabelSource | None = None
    manifest: str | None = None
    classes: tuple[str, ...] | None = None
    targets: tuple[str, ...] = ()
    boxes: str | None = None
    block: Annotated[int, Ge(1)] | None = None
    window: Window = (-550.0, 1500.0)

    def get_declared_classes(self) -> tuple[str, ...]:
        """Return the declared targets or classes, or the lesion classes for box labels."""
        by_boxes = self.label == "boxes" or (self.boxes and not self.label and not self.manifest)
        return super().get_declared_classes() or (LESION_CLASSES if by_boxes else ())

    def find_items(self) -> SliceListing:
        """List the CT slices under `path`, validating their headers and pixels.

        Raises:
            DataError: E301..E334
        """
        check_has_table(self.targets, self.manifest, self.columns)
        reader = self._make_reader(FolderReader)
        notes = reader.notes
        manifest = None
        if self.manifest:
            manifest = read_manifest(
                self.manifest,
                self.path,
                self.targets,
                allow_ids=True,
                further=self.columns,
                notes=notes,
            )
            notes.findings += manifest.findings
        label = self._resolve_label_source()  # fails before any file is read
        files = reader.list_dicom_files(self.path, manifest)
        boxed: _Annotations = {}
        if label == "boxes":
            boxed = read_slice_annotations(self.boxes or "", self.path, notes, self.list_files)
        # Read the headers, select the series, and decode their pixels.
        slices = reader.read_headers(files)
        slices.sort(key=_IDS)  # so that file names do not decide which duplicate is kept
        if manifest and manifest.id_field:
            slices = reader.match_slices_to_manifest(slices, manifest)
        if is_box_table(self.boxes or "") and not manifest:
            _check_boxes_have_slices(boxed, slices, notes)
        slices = reader.check_pixels(_choose_series_by_patient(slices, reader), self.size)
        # Assign labels and patients.
        slices = _drop_slices_with_faulty_boxes(slices, boxed, notes)
        entries = dict(self._list_items(label, slices, manifest, boxed, notes))
        return SliceListing(
            [*entries],
            notes,
            "slices",
            self.path,
            copies=CopyRule.DROP,
            names_patients=any(item.row.patient for item in entries),
            dicom_ids={entry.header.patient for entry in slices},
            manifest=manifest if label == "manifest" else None,
            has_blocks=bool(self.block),
            group="block" if self.block else "patient",
            source=self,
            entries=entries,
            table=manifest,
            boxed=boxed,
        )

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read pixels as [N, size, size] int16 HU, with the median pixel size as `pixel_mm`.

        Raises:
            DataError: E3xx if a file has changed since `list_samples` checked it
        """
        # Group the samples by file, so that a multi-frame file is loaded only once.
        rows_by_file = group_by(range(len(samples)), lambda k: (samples[k].file, samples[k].rescan))
        files = [
            ListedFile(
                Path(file), f"{self.path}: slice {rows[0] + 1} of the {len(samples)} asked for"
            )
            for (file, _), rows in rows_by_file.items()
        ]
        cache = self.open_cache()
        found = []
        pixels = cache.allocate_array((len(samples), self.size, self.size), np.int16)
        rescans = [rescan for _, rescan in rows_by_file]
        decoded_files = cache.load_or_rescan(SliceDecoder(self.size), files, rescans)
        for file, rows, decoded in zip(files, rows_by_file.values(), decoded_files, strict=True):
            for row in rows:
                frame = samples[row].index
                facts = decoded.facts[frame] if frame < len(decoded.facts) else _LOST
                if isinstance(facts, CachedDataError):
                    raise facts.to_error(file.where)
                pixels[row] = decoded.arrays["hu"][frame]
                found.append(facts)
        pixel_mm = measure_pixel_mm(found, self.size)
        return self._make_cohort(samples, pixels, "HU", window=self.window, pixel_mm=pixel_mm)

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
            problem = "the source of the class labels is not given"
        raise DataError(
            codes.INVALID_LABEL,
            problem,
            where=self.path,
            fix="give manifest, boxes, or label: kernel_group, kernel or manufacturer",
        )

    def _list_items(
        self,
        label: LabelSource,
        slices: Sequence[ListedSlice],
        manifest: Manifest | None,
        boxed: _Annotations,
        notes: WarningCollector,
    ) -> list[_Pair]:
        """Build a catalogue item for each labelled slice, and return (item, slice) pairs."""
        labelled = []
        for entry, name in zip(slices, self._read_labels(label, slices, boxed), strict=True):
            if name or self.targets:
                labelled.append((entry, name))
                continue
            other = "use a manifest"
            if label == "boxes":
                other = "name its boxes UID_FRAME.xml, or fill the column frame of their table"
            problem = f"the label source {label} gives no label for the slice"
            fix = f"{other}, or set broken: skip"
            error = DataError(codes.INVALID_LABEL, problem, where=entry.file.where, fix=fix)
            notes.record_fault("slices", error, file=entry.file.path)
        if not labelled:
            raise notes.make_no_usable_data_error("CT slice", self.path)
        entries = [entry for entry, _ in labelled]
        keys = _find_patients(entries, manifest, notes, self)
        return [(_make_item(*own, key), own[0]) for own, key in zip(labelled, keys, strict=True)]

    def _read_labels(
        self, label: LabelSource, slices: Sequence[ListedSlice], boxed: _Annotations
    ) -> list[str]:
        headers = [entry.header for entry in slices]
        if label == "manifest":
            return [entry.row.label if entry.row else "" for entry in slices]
        if label == "boxes":
            return [_label_by_boxes(entry, boxed) for entry in slices]
        if label == "manufacturer":
            return [header.vendor for header in headers]
        if label == "kernel":
            return ["" if header.kernel == UNKNOWN_KERNEL else header.scanner for header in headers]
        groups = [header.kernel_group for header in headers]
        return ["" if group == "unknown" else group for group in groups]


@dataclass(repr=False, eq=False, kw_only=True)
class SliceListing(Listing):
    """The slices of a DICOM folder with their headers, and the table and boxes that name them."""

    source: Dicom
    entries: Mapping[ListedItem, ListedSlice]
    table: Manifest | None
    boxed: _Annotations

    def arrange_items(self) -> None:
        """Sort the slices by patient and position, form the blocks, and warn about the series."""
        notes = self.notes
        entries = self.entries
        self.items.sort(key=lambda item: (item.patient, *_slice_sort_key(entries[item].header)))
        slices = [entries[item] for item in self.items]
        self._warn_about_series(slices, notes)
        if self.source.block:
            _divide_into_blocks(self.items, slices, self.source.block, notes)
        if self.table:
            _warn_about_unused_rows(self.table, slices, notes)
        _warn_about_unused_boxes(self.boxed, slices, notes)
        changes = [reason for entry in slices for reason in self._explain_slice(entry)]
        self.doubts = summarize_skip_reasons(changes, notes.totals["slices"], "slices")

    def _explain_slice(self, entry: ListedSlice) -> Iterable[SkipReason]:
        """Yield the warnings about conversions and missing header values of a slice."""
        yield from entry.reasons
        header = entry.header
        if header.kernel == UNKNOWN_KERNEL:
            yield SkipReason(
                codes.INCONSISTENT_SERIES,
                "have a missing or unknown kernel; declare it in data.kernels",
            )
        if header.spacing is None:
            yield SkipReason(
                codes.IMAGE_CONVERTED, "have no PixelSpacing: their pixels are assumed to be square"
            )
        elif abs(header.spacing[0] / header.spacing[1] - 1) > 0.01:
            yield SkipReason(codes.IMAGE_CONVERTED, "resampled: their pixels are not square")
        if compute_letterbox_placement(header.extent, self.source.size)[2:] != (
            self.source.size,
            self.source.size,
        ):
            yield SkipReason(
                codes.IMAGE_CONVERTED, "filled: they are not square, and get a border of air"
            )

    def _warn_about_series(self, slices: Sequence[ListedSlice], notes: WarningCollector) -> None:
        """Warn about inconsistent series, and about unfiltered studies with several series."""
        groups = [[entry.header for entry in group] for group in group_by_series(slices)]
        faults = [
            SkipReason(codes.INCONSISTENT_SERIES, fault)
            for group in groups
            for fault in _find_series_faults(group)
        ]
        notes.findings += summarize_skip_reasons(faults, len(groups), "series")
        studies = Counter((group[0].patient, group[0].study) for group in groups)
        several = 0 if self.source.series else sum(n > 1 for n in studies.values())
        problem = "have several series, and all are used; data.series chooses among them"
        notes.add_counted_warning(codes.SERIES_SELECTION, problem, several, len(studies), "studies")


def _get_own_key(entry: ListedSlice) -> str:
    return identify_patient_alone(entry.header, (entry.row or NO_ROW).patient)


def _choose_series_by_patient(
    slices: Sequence[ListedSlice], reader: FolderReader
) -> list[ListedSlice]:
    """Apply the series filter to each patient alone, even if two have the same study UID."""
    patients = group_by(slices, _get_own_key).values()
    chosen = [entry for own in patients for entry in reader.choose_series(own)]
    return sorted(chosen, key=_IDS)


def _make_item(entry: ListedSlice, class_name: str, patient: str) -> ListedItem:
    is_named_in_table = entry.row and entry.row.patient
    return ListedItem(
        entry.file.path,
        entry.header.frame,
        entry.file.where,
        fingerprints=(entry.fingerprint,),
        content=(entry.fingerprint, entry.header.extent),
        patient=patient,
        names=(patient,),
        row=entry.row or NO_ROW,
        class_name=class_name,
        given_ids=((entry.row or NO_ROW).patient,),
        header_id=entry.header.patient,
        scanner=entry.header.scanner,
        slice_mm=entry.header.thickness or 0.0,
        series=(entry.header.study, entry.header.series),
        lacks_patient_id=not is_named_in_table and is_placeholder_id(entry.header.patient),
        signature=entry.signature,
        line=entry.row.where if entry.row else "",
        key=_get_own_key(entry)[1:],  # as written, so that spellings can be compared
    )


def _find_patients(
    slices: Sequence[ListedSlice],
    manifest: Manifest | None,
    notes: WarningCollector,
    source: Dicom,
) -> list[str]:
    """Return the patient key of each slice, and record warnings for uncertain keys.

    Raises:
        DataError: E334 if the PatientIDs in the manifest are ambiguous
    """
    names = [entry.row.patient if entry.row else "" for entry in slices]
    headers = [entry.header for entry in slices]
    keys, guesses = identify_patients(headers, names)
    if manifest and manifest.id_field == "patient" and SHARED_IDS.intersection(guesses):
        error = DataError(
            codes.INVALID_MANIFEST,
            "the manifest names patients by PatientID, but several institutions use the same ids",
            where="data.manifest",
            fix="name folders (column file) or StudyInstanceUID; if they are the same people, add a"
            " column patient",
        )
        source.refuse_cohort(error, notes)
    if source.independent_patients:
        return [*map(identify_patient_alone, headers, names, strict=True)]
    notes.reasons["slices"] += guesses
    return keys


def _label_by_boxes(entry: ListedSlice, boxed: _Annotations) -> str:
    """Return the class of a slice, or "" if a box of its multi-frame file names no frame."""
    keys = list_annotation_lookup_keys(entry.header, entry.file.path)
    if entry.header.frames > 1 and any((name, None) in boxed for name, _ in keys):
        return ""
    return LESION_CLASSES[any(key in boxed for key in keys)]


def _collect_box_keys(slices: Sequence[ListedSlice]) -> set[BoxKey]:
    return {
        key
        for entry in slices
        for key in list_annotation_lookup_keys(entry.header, entry.file.path)
    }


def _check_boxes_have_slices(
    boxed: _Annotations, slices: Sequence[ListedSlice], notes: WarningCollector
) -> None:
    """Record an error for each box that matches no slice, as its lesion would be unlabelled."""
    if notes.broken == "skip":  # `_warn_about_unused_boxes` counts them
        return
    present = _collect_box_keys(slices)
    for key, annotation in boxed.items():
        if key not in present:
            problem = "no CT slice matches this line of the table of boxes"
            fix = "check the file (relative to data.path), UID and frame, or set broken: skip"
            error = DataError(codes.INVALID_MANIFEST, problem, where=annotation.where, fix=fix)
            notes.record_fault("lines", error)


def _drop_slices_with_faulty_boxes(
    slices: Sequence[ListedSlice], boxed: _Annotations, notes: WarningCollector
) -> list[ListedSlice]:
    """Record a fault for each slice whose annotation is unusable, and return the other slices."""
    kept = []
    for entry in slices:
        header = entry.header
        if annotation := get_slice_annotation(boxed, header, entry.file.path):
            try:
                annotation.compute_pixel_edges(*annotation.size or (header.columns, header.rows))
            except DataError as error:
                notes.record_fault("slices", error, file=annotation.file)
                continue
        kept.append(entry)
    return kept


def _warn_about_unused_rows(
    manifest: Manifest, slices: Sequence[ListedSlice], notes: WarningCollector
) -> None:
    """Warn about manifest rows that match no usable slice."""
    unused = len(manifest.rows) - len({entry.row for entry in slices})
    names_many = any(entry.row and entry.row.file != entry.file.path for entry in slices)
    if unused and (names_many or any(os.path.isdir(row.file) for row in manifest.rows)):
        problem = "of the table have no slice that is used"
        notes.add_counted_warning(
            codes.INVALID_MANIFEST, problem, unused, len(manifest.rows), "lines"
        )


def _warn_about_unused_boxes(
    boxed: _Annotations, slices: Sequence[ListedSlice], notes: WarningCollector
) -> None:
    """Warn about box annotations that match no usable slice.

    If the UIDs were changed after annotation, the annotated slices would count as free of lesions.
    """
    unused = len(boxed.keys() - _collect_box_keys(slices))
    problem = "with boxes have no slice that is used"
    notes.add_counted_warning(codes.INVALID_LABEL, problem, unused, len(boxed), "annotations")


def _find_series_faults(group: Sequence[SliceHeader]) -> Iterable[str]:
    """Yield a phrase for each inconsistency within a series, such as "mix image sizes"."""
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


def _divide_into_blocks(
    items: Sequence[ListedItem], slices: Sequence[ListedSlice], block: int, notes: WarningCollector
) -> None:
    """Divide each patient into pseudo-patients of about `block` neighbouring slice positions.

    Reconstructions of one position with different kernels stay in one block.
    """
    patients: dict[str, dict[object, list[ListedItem]]] = defaultdict(lambda: defaultdict(list))
    for item, entry in zip(items, slices, strict=True):  # sorted by study and position
        patients[item.patient][_slice_sort_key(entry.header)[:2]].append(item)
    for positions in patients.values():
        blocks = -(-len(positions) // block)
        for k, same_position in enumerate(positions.values()):
            suffix = f".{k * blocks // len(positions) + 1:03d}" if blocks > 1 else ""
            for item in same_position:
                item.patient += suffix
                item.names = ()  # the patient's names would link the blocks again
    problem = f"blocks of {block} slice positions are split, not patients: scores are optimistic"
    notes.findings.append(DataWarning(codes.PATIENT_IDENTITY, problem))
