"""Images with annotated boxes (data sources `dicom_boxes` and `coco_boxes`)."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Annotated, ClassVar, Literal
from xml.etree import ElementTree

import numpy as np
from annotated_types import Ge, Interval

from p2pftl.core import codes
from p2pftl.core.errors import DataError, suggest_name
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.boxes import BoxCohort, Boxes, label_images
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.class_names import check_missing_names
from p2pftl.data.cohort import Catalogue, Group, Sample, SiteSource, Window
from p2pftl.data.dicom.decoders import HeaderDecoder
from p2pftl.data.dicom.folder import DicomSource
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.dicom.voc_files import find_boxed_slices, list_box_keys
from p2pftl.data.findings import (
    SkipReason,
    WarningCollector,
    raise_if_error,
)
from p2pftl.data.manifest import ManifestRow, parse_split
from p2pftl.data.patients import hash_samples
from p2pftl.data.slice_geometry import SliceOrientation, place_in_square
from p2pftl.data.sources.coco_file import CocoImage, read_coco_file
from p2pftl.data.sources.conflicts import (
    drop_conflicting_copies,
    keep_one_part_per_patient,
)
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.image_file import ImageMetadata
from p2pftl.data.sources.images import Images, count_identical_images, identify_by_grey_values
from p2pftl.data.sources.listing import (
    ListedItem,
    build_catalogue,
    explain_missing_patients,
    pseudonymize_patients,
)
from p2pftl.data.sources.table_patients import unify_patient_ids

NO_BOX_CLASS = "nothing"  # class of an image without boxes
_NO_PATIENTS = explain_missing_patients('add "patient" to the images of the COCO file')
_VOC_EDGES = ("xmin", "ymin", "xmax", "ymax")
_CLIPPED = SkipReason(
    codes.INVALID_LABEL, "have a box that reaches beyond the image and is clipped"
)
_IGNORED = SkipReason(
    codes.INVALID_LABEL,
    "have crowd or ignored regions, which count neither as findings nor as false positives",
)
_STRETCHED = SkipReason(codes.IMAGE_CONVERTED, "stretched, with their boxes: not square")


@dataclass(frozen=True)
class _BoxSource(SiteSource):
    """Base class of the data sources for images with bounding boxes."""

    has_boxes: ClassVar[bool] = True

    def _add_checksum(self, catalogue: Catalogue, contents: Sequence[object]) -> Catalogue:
        """Return the catalogue with a checksum of its samples, see `hash_samples`."""
        return replace(catalogue, checksum=hash_samples(catalogue.samples, contents))


@dataclass(frozen=True)
class DicomBoxes(_BoxSource, DicomSource):
    """CT slices in DICOM files with lesion boxes in Pascal VOC files.

    A slice without a Pascal VOC file has no lesion.

    Attributes:
        path: folder of the DICOM files
        boxes: folder of the Pascal VOC files. Each is named after the slice's SOPInstanceUID, or
            `UID_FRAME` for a frame of an enhanced image, with frames counted from 1.
        size: side length in pixels to which the images are resampled
        block: number of neighbouring slice positions that the split keeps together. null keeps each
            patient together (see `dicom`).
        window: intensity window as (centre, width) in HU
        series, kernels, broken, assume_hu: see `dicom`
    """

    path: str
    boxes: str
    size: Annotated[int, Interval(ge=64, le=512)] = 256
    block: Annotated[int, Ge(1)] | None = None
    window: Window = (-550.0, 1500.0)

    @property
    def data_path(self) -> str | None:
        return self.path

    def get_declared_classes(self) -> tuple[str, ...]:
        return self._slices.get_declared_classes()

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """List the CT slices under `path`, and validate their boxes.

        Raises:
            DataError: E301..E327, E333
        """
        catalogue = self._slices.list_samples(scanners, seed)
        boxes = self._read_boxes(self._read_headers(catalogue.samples))
        return self._add_checksum(catalogue, [(catalogue.checksum, own.tolist()) for own in boxes])

    def read(self, samples: Sequence[Sample]) -> BoxCohort:
        """Read boxes, and pixels as [N, size, size] int16 HU.

        Raises:
            DataError: E3xx
        """
        cohort = self._slices.read(samples)
        headers = self._read_headers(samples)
        boxes = self._read_boxes(headers)
        spacings = tuple(max(header.extent) / self.size for header in headers)
        spacings = spacings if all(header.spacing for header in headers) else ()
        kinds = tuple(np.ones(len(image_boxes), np.int64) for image_boxes in boxes)
        described = vars(cohort) | {"labels": label_images(kinds)}
        return BoxCohort(**described, boxes=tuple(boxes), kinds=kinds, spacings=spacings)

    def _read_headers(self, samples: Sequence[Sample]) -> list[SliceHeader]:
        files = {
            s.file: ListedFile(Path(s.file), f"{self.path}: slice {k} of {len(samples)}")
            for k, s in enumerate(samples, 1)
        }
        decoded = self.open_cache().load(HeaderDecoder(), [*files.values()])
        frames = {file: entry.facts for file, entry in zip(files, decoded, strict=True)}
        return [frames[sample.file][sample.index] for sample in samples]

    def _read_boxes(self, headers: Sequence[SliceHeader]) -> list[Boxes]:
        """Return the boxes [k, 4] of each slice, in pixels of the resampled slice."""
        wanted = {key for header in headers for key in list_box_keys(header)}
        annotations = find_boxed_slices(self.boxes, wanted)
        boxes = []
        for header in headers:
            path = next(filter(None, map(annotations.get, list_box_keys(header))), None)
            if path:
                boxes.append(_read_voc_boxes(path, header, self.boxes, self.size))
            else:
                boxes.append(np.empty((0, 4), np.float32))
        return boxes

    @property
    def _slices(self) -> Dicom:
        shared = {key.name for key in fields(Dicom)} & {key.name for key in fields(self)}
        return Dicom(label="boxes", **{key: getattr(self, key) for key in shared})


@dataclass(frozen=True)
class CocoBoxes(_BoxSource):
    """Image files with bounding boxes from a COCO annotation file.

    Images are read as 8-bit grey or RGB and resampled (not cropped) to a square. If the image
    entries have a "patient" field, the split keeps each patient together. Otherwise single images
    are split. Identical images always stay together. The fields "site" and "scanner" are used by
    the splits of the same names, and "split" assigns an image to train, val or test. Boxes with
    "iscrowd" or "ignore" count neither as findings nor as background.

    Attributes:
        path: folder of the images
        annotations: path of the COCO file
        classes: names of the categories to detect, in label order. By default all categories are
            used, in the order of the file.
        size: side length in pixels to which the images are resampled
        exif: whether the boxes were drawn on the `upright` or the `stored` image, for images with
            an EXIF orientation tag. `auto` infers this from the width and height in the COCO file,
            and rejects an image if they are inconclusive.
        window, broken, colour: see `images`
    """

    path: str
    annotations: str
    classes: tuple[str, ...] = ()
    size: Annotated[int, Interval(ge=64, le=1024)] = 256
    exif: Literal["auto", "upright", "stored"] = "auto"
    window: Window | None = None
    broken: Literal["refuse", "skip"] = "refuse"
    colour: bool | None = None
    is_grey: ClassVar[bool] = True

    @property
    def data_path(self) -> str | None:
        return self.path

    def get_declared_classes(self) -> tuple[str, ...]:
        return (NO_BOX_CLASS, *self.classes) if self.classes else ()

    def find_present_classes(self, samples: Sequence[Sample]) -> set[int]:
        """Return the classes of the samples' boxes, plus the background class 0."""
        images = read_coco_file(self.annotations, self.classes)[1]
        return {0, *(kind for sample in samples for kind in images[sample.index].box_classes)}

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """List and validate the images of the COCO file.

        Raises:
            DataError: E301, E307, E308, E330, E333
        """
        categories, listed = read_coco_file(self.annotations, self.classes)
        classes = self.classes or categories
        # A single site may lack a declared category, but a complete data set may not.
        missing = [name for name in classes if name not in categories]
        if self.at_site:
            unused = [name for name in categories if name not in classes]
            check_missing_names(missing, unused, self.annotations)
        elif missing:
            raise DataError(
                codes.INVALID_LABEL,
                f"the COCO file has no category {missing[0]}",
                where=self.annotations,
                fix=suggest_name(missing[0], categories),
            )
        # Decode each image, and check its boxes.
        files = self._list_files(listed, len(listed))
        notes = WarningCollector(self.broken, self.open_cache().save_fault_list)
        notes.totals["files"] = len(files)
        items = []
        facts = []
        results = self.open_cache().decode_and_index(self._image_source.decoder, files)
        if self._image_source.should_switch_to_colour(results):
            return replace(self, colour=True).list_samples(scanners, seed)
        for image, file, result in zip(listed, files, results, strict=True):
            with notes.skip_on_error("files", file=file.path):
                image_facts = raise_if_error(result)
                _check_boxes(image, file.where, notes)
                orientation = self._find_box_orientation(image, image_facts, file.where)
                if image_facts.turn != SliceOrientation() and image.kinds:
                    notes.reasons["images"].append(self._explain_box_orientation(orientation))
                items.append(_make_item(image, file, image_facts.fingerprint))
                facts.append(image_facts)
        if not items:
            raise notes.make_no_usable_data_error("image", self.annotations)
        self._image_source.check_images(facts, _STRETCHED, self.path, notes)
        has_patients = any(listed[item.index].patient is not None for item in items)
        if not has_patients:
            notes.findings.append(_NO_PATIENTS)
        else:
            unify_patient_ids(items, notes, independent=self.independent_patients)
        usable = drop_conflicting_copies(
            items, notes, "images", same_patient=False, within_patients=self.independent_patients
        )
        pseudonymize_patients(items, merge=not self.independent_patients)
        items = keep_one_part_per_patient(usable, notes, "images")
        count_identical_images(items, notes)
        group: Group = "patient" if has_patients else "image"
        identify_by_grey_values(items, facts)
        catalogue = build_catalogue(
            items, (NO_BOX_CLASS, *classes), "grey", notes.format_warnings(), group
        )
        catalogue = replace(catalogue, is_colour=self.reads_colour)
        return self._add_checksum(catalogue, [item.content for item in items])

    def read(self, samples: Sequence[Sample]) -> BoxCohort:
        """Read boxes, and pixels as [N, size, size] or [N, 3, size, size] uint8.

        Raises:
            DataError: E3xx
        """
        listed = read_coco_file(self.annotations, self.classes)[1]
        images = [listed[sample.index] for sample in samples]
        files = self._list_files(images, len(listed))
        pixels, facts = self._image_source.read_files(files)
        boxes = []
        ignored = []
        side = np.float32(self.size)
        for image, file, image_facts in zip(images, files, facts, strict=True):
            orientation = self._find_box_orientation(image, image_facts, file.where)
            edges = _scale_boxes(image.edges, (image.width, image.height), self.size, file.where)
            if orientation != SliceOrientation():
                edges = orientation.reorient_boxes(edges / side) * side
            # A negative class marks an ignored region.
            signed = np.array(image.kinds, np.float32)
            boxes.append(edges[signed > 0])
            ignored.append(np.column_stack((edges, -signed))[signed < 0])
        kinds = tuple(np.array(image.box_classes, np.int64) for image in images)
        return BoxCohort(
            pixels,
            label_images(kinds),
            "grey",
            boxes=(*boxes,),
            kinds=kinds,
            ignored=(*ignored,),
            is_colour=self.reads_colour,
        )

    def describe_preprocessing(self) -> dict[str, object]:
        return {"deep_range": self._image_source.value_range_16bit}

    def _list_files(self, images: Sequence[CocoImage], total: int) -> list[ListedFile]:
        folder = Path(self.path).expanduser()
        table = self.annotations
        return [
            ListedFile(folder / image.file, f"{table}: image {image.index + 1} of {total}")
            for image in images
        ]

    def _find_box_orientation(
        self, image: CocoImage, facts: ImageMetadata, where: str
    ) -> SliceOrientation:
        """Return the reorientation that aligns an image's boxes with the upright image.

        COCO does not specify whether boxes follow the EXIF orientation, and tools differ.

        Raises:
            DataError: E333 if the orientation is ambiguous, or if width and height do not match
                the image
        """
        if not image.kinds:
            return SliceOrientation()
        # Compare the aspect ratio in the COCO file with that of the upright image. This is
        # conclusive only if the EXIF orientation swaps the sides of a non-square image.
        aspect = image.width / image.height
        upright = facts.size[0] / facts.size[1]
        is_swapped = not facts.is_square and math.isclose(aspect * upright, 1, rel_tol=0.005)
        is_same = not facts.is_square and math.isclose(aspect, upright, rel_tol=0.005)
        is_conclusive = facts.turn.transpose and (is_same or is_swapped)
        if self.exif == "auto" and facts.turn != SliceOrientation() and not is_conclusive:
            problem = (
                "the image has an EXIF orientation, and its boxes may refer to the upright or the"
                " stored image"
            )
            fix = "set exif: upright if the annotation tool showed it upright, else exif: stored"
            raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
        is_stored = is_swapped if self.exif == "auto" else self.exif == "stored"
        orientation = facts.turn if is_stored else SliceOrientation()
        is_mismatch = is_same if orientation.transpose else is_swapped
        if is_mismatch:
            problem = "width and height in the COCO file are swapped compared with the image"
            fix = "use the images that the boxes were drawn on, or check the key exif"
            raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
        return orientation

    def _explain_box_orientation(self, orientation: SliceOrientation) -> SkipReason:
        side = "upright" if orientation == SliceOrientation() else "stored"
        basis = "guessed from width and height" if self.exif == "auto" else "as set by exif"
        text = f"have an EXIF orientation and boxes drawn on the {side} image, {basis}"
        return SkipReason(codes.IMAGE_CONVERTED, text)

    @property
    def _image_source(self) -> Images:
        return Images(
            self.path,
            size=self.size,
            window=self.window,
            colour=self.colour,
            cache_folder=self.cache_folder,
        )


def _check_boxes(image: CocoImage, where: str, notes: WarningCollector) -> None:
    """Record warnings for clipped or ignored boxes, and raise E333 for an unusable box."""
    if image.unusable:  # without that box, a finding would be learnt as background
        problem = "a bounding box is empty or outside its image"
        fix = "write bbox as [left, top, width, height], or leave such images out by broken: skip"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    if image.clipped:
        notes.reasons["images"].append(_CLIPPED)
    if image.box_classes != image.kinds:
        notes.reasons["images"].append(_IGNORED)


def _make_item(image: CocoImage, file: ListedFile, fingerprint: bytes) -> ListedItem:
    split = parse_split(image.split, file.where)
    return ListedItem(
        file.path,
        image.index,
        file.where,
        fingerprints=(fingerprint,),
        content=(fingerprint, (image.width, image.height, image.edges, image.kinds)),
        patient=f"image {image.index}" if image.patient is None else image.patient,
        names=(image.file if image.patient is None else image.patient,),
        row=ManifestRow(
            file.where, file.path, "", "", split, scanner=image.scanner, site=image.site
        ),
        label=min(image.box_classes, default=0),
    )


def _read_voc_boxes(path: Path, header: SliceHeader, folder: str, size: int) -> Boxes:
    """Read the boxes of a Pascal VOC file, reoriented and scaled to match their slice.

    The file must have been validated by `find_boxed_slices`.
    """
    with suppress(OSError, ElementTree.ParseError, ValueError):
        found = ElementTree.fromstring(path.read_bytes()).findall("object/bndbox")
        corners = [[float(box.findtext(name) or "") for name in _VOC_EDGES] for box in found]
        # pixels count from 1 in Pascal VOC, and the last one belongs to the box
        edges = [(left - 1, top - 1, right, bottom) for left, top, right, bottom in corners]
        shares = _scale_boxes(edges, (header.columns, header.rows), 1, folder)
        top, left, rows, columns = place_in_square(header.extent, size)
        boxes = header.reorientation.reorient_boxes(shares) * (columns, rows, columns, rows)
        return (boxes + (left, top) * 2).astype(np.float32)
    raise DataError(
        codes.INVALID_LABEL,
        "an annotation file is not a Pascal VOC file",
        where=folder,
        fix="export the boxes again",
    )


def _scale_boxes(
    edges: Sequence[tuple[float, float, float, float]],
    image_size: tuple[float, float],
    size: int,
    where: str,
) -> Boxes:
    """Clip boxes (left, top, right, bottom) to their image, and scale them to `size` pixels.

    Raises:
        DataError: E333 if a box is empty or outside the image
    """
    width, height = image_size
    boxes = np.array(edges, np.float64).reshape(-1, 4).clip(0, (width, height, width, height))
    if not np.isfinite(boxes).all() or not (boxes[:, 2:] > boxes[:, :2]).all():
        raise DataError(
            codes.INVALID_LABEL,
            "a bounding box is empty or outside its image",
            where=where,
            fix="correct the box",
        )
    boxes *= (size / width, size / height, size / width, size / height)
    return boxes.astype(np.float32)
