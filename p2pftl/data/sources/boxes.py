"""Images with annotated boxes (data sources `dicom_boxes` and `coco_boxes`)."""

import math
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import partial
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, cast

import numpy as np
from annotated_types import Ge, Interval

from p2pftl.core import codes
from p2pftl.core.errors import DataError, suggest_name
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.annotations import AnnotatedImage, BoxAnnotations, Edges, clean_boxes
from p2pftl.data.archives import is_folder
from p2pftl.data.boxes import BoxCohort, Boxes, label_images
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.coco_file import read_coco_file
from p2pftl.data.cohort import Catalogue, Sample, SiteSource, Window
from p2pftl.data.dicom.folder import DicomSource
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.dicom.voc_files import (
    get_slice_annotation,
)
from p2pftl.data.findings import (
    DataWarning,
    SkipReason,
    WarningCollector,
    make_import_error,
    make_unnamed_rows_error,
    raise_if_error,
    summarize_skip_reasons,
)
from p2pftl.data.image_file import ImageMetadata
from p2pftl.data.manifest import EXCLUDED, ORIGIN_COLUMNS, ManifestRow
from p2pftl.data.path_names import normalise_path
from p2pftl.data.patients import hash_samples
from p2pftl.data.plain_layouts import check_no_table_is_ignored, check_table_needs_no_guess
from p2pftl.data.series_boxes import SlicePlacement
from p2pftl.data.slice_geometry import SliceOrientation, compute_letterbox_placement
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.file_source import FileSource
from p2pftl.data.sources.images import Images, check_ct_pictures_are_grey
from p2pftl.data.sources.listing import (
    ListedItem,
    Listing,
    explain_missing_patients,
)
from p2pftl.data.stored_scan import PixelSize, StoredScan

NO_BOX_CLASS = "nothing"  # class of an image without boxes
MIN_BOX_SIDE = 2  # pixels at `size`
_NO_PATIENTS = explain_missing_patients('add "patient" to the images of the COCO file')
_TINY = SkipReason(
    codes.INVALID_LABEL,
    f"have a box of less than {MIN_BOX_SIDE} pixels at data.size; check the box, or raise the size",
)
_OTHER_SIZE = SkipReason(
    codes.INVALID_LABEL, "have another size than their annotation states; the boxes are rescaled"
)
_CLIPPED = SkipReason(
    codes.INVALID_LABEL, "have a box that reaches beyond the image and is clipped"
)
_IGNORED = SkipReason(
    codes.INVALID_LABEL,
    "have crowd or ignored regions, which count neither as findings nor as false positives",
)
_STRETCHED = SkipReason(codes.IMAGE_CONVERTED, "stretched, with their boxes: not square")


@dataclass(frozen=True)
class BoxSample(Sample):
    """An image file with its boxes. Its `label` is the class by which splits are stratified.

    Attributes:
        edges: the boxes in pixels of the resampled, upright image
        kinds: class of each box, from 1; negative for an ignored region
    """

    edges: tuple[Edges, ...] = field(default=(), compare=False, repr=False)
    kinds: tuple[int, ...] = field(default=(), compare=False, repr=False)

    @property
    def class_labels(self) -> tuple[int, ...]:
        return tuple(sorted({kind for kind in self.kinds if kind > 0})) or (0,)


class _SliceBoxes(NamedTuple):
    """The findings [k, 4] and ignored regions [m, 5] of a slice, and warnings about them."""

    found: Boxes
    ignored: Boxes
    doubts: Sequence[SkipReason] = ()


@dataclass(frozen=True)
class _SliceSample(Sample):
    """A slice with the boxes that were listed, so that a later edit of their table is not read."""

    boxes: _SliceBoxes = field(kw_only=True, compare=False, repr=False)


@dataclass(repr=False, eq=False, kw_only=True)
class _BoxListing(Listing):
    """Images with boxes. `kinds` holds the result of `_number_boxes` by `ListedItem.index`."""

    kinds: Mapping[int, tuple[int, ...]]

    def assign_labels(self, source: SiteSource) -> tuple[str, ...]:
        """Label each image with its rarest class, so that a stratified split spreads that class."""
        kinds = [{k for k in self.kinds[item.index] if k > 0} for item in self.items]
        counts = Counter(kind for own in kinds for kind in own)
        for item, own in zip(self.items, kinds, strict=True):
            item.label = min(sorted(own), key=counts.__getitem__, default=0)
        return super().assign_labels(source)


@dataclass(frozen=True)
class DicomBoxes(DicomSource, FileSource):
    """CT slices in DICOM files with lesion boxes in a table or in Pascal VOC files.

    A slice without a box has no lesion.

    Attributes:
        path: folder of the DICOM files
        boxes: CSV table `file,left,top,right,bottom[,frame][,ignore]` in pixels, where a column
            SOPInstanceUID can replace `file`. Alternatively a folder of Pascal VOC files. Each is
            named after the slice's SOPInstanceUID, or `UID_FRAME` for a frame of an enhanced image,
            with frames counted from 1.
        size: side length in pixels to which the images are resampled
        block: number of neighbouring slice positions that the split keeps together. null keeps each
            patient together (see `dicom`).
        window: intensity window as (centre, width) in HU
        series, kernels, broken, assume_hu, original_kernel: see `dicom`
    """

    path: str
    boxes: str
    size: Annotated[int, Interval(ge=64, le=512)] = 256
    block: Annotated[int, Ge(1)] | None = None
    window: Window = (-550.0, 1500.0)
    has_boxes: ClassVar[bool] = True

    def get_declared_classes(self) -> tuple[str, ...]:
        return self._slices.get_declared_classes()

    def find_items(self) -> Listing:
        """List the CT slices under `path` with their boxes.

        Raises:
            DataError: E301..E327, E333
        """
        listing = self._slices.find_items()
        for item, entry in listing.entries.items():
            annotation = get_slice_annotation(listing.boxed, entry.header, entry.file.path)
            boxes = _place_slice_boxes(annotation, entry.header, self.size)
            item.make_sample = partial(_SliceSample, boxes=boxes)
        return listing

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """List the CT slices, and add their boxes to the warnings and the checksum."""
        catalogue = super().list_samples(scanners, seed)
        boxes = [sample.boxes for sample in cast("Sequence[_SliceSample]", catalogue.samples)]
        warnings = summarize_skip_reasons(
            (why for own in boxes for why in own.doubts), len(boxes), "slices"
        )
        catalogue = replace(catalogue, notes=(*catalogue.notes, *map(str, warnings)))
        contents = [
            (catalogue.checksum, own.found.tolist(), *own.ignored.tolist()) for own in boxes
        ]
        return replace(catalogue, checksum=hash_samples(catalogue.samples, contents))

    def read(self, samples: Sequence[Sample]) -> BoxCohort:
        """Read boxes, and pixels as [N, size, size] int16 HU.

        Raises:
            DataError: E3xx
        """
        cohort = self._slices.read(samples)
        headers = self._read_headers(samples)
        boxes = [sample.boxes for sample in cast("Sequence[_SliceSample]", samples)]
        spacings = tuple(max(header.extent) / self.size for header in headers)
        spacings = spacings if all(header.spacing for header in headers) else ()
        kinds = tuple(np.ones(len(own.found), np.int64) for own in boxes)
        placements = tuple(SlicePlacement.from_header(header, self.size) for header in headers)
        described: dict[str, Any] = vars(cohort) | {"labels": label_images(kinds)}
        return BoxCohort(
            **described,
            boxes=tuple(own.found for own in boxes),
            kinds=kinds,
            ignored=tuple(own.ignored for own in boxes),
            spacings=spacings,
            placements=() if self.block else placements,  # blocks cut the scans into pieces
        )

    @property
    def _slices(self) -> Dicom:
        shared = {key.name for key in fields(Dicom)} & {key.name for key in fields(self)}
        return Dicom(label="boxes", **{key: getattr(self, key) for key in shared})


@dataclass(frozen=True)
class CocoBoxes(FileSource):
    """Image files with bounding boxes in a COCO file.

    Images are read as 8-bit grey or RGB and resampled (not cropped) to a square. If the image
    entries have a "patient" field, the split keeps each patient together. Otherwise single images
    are split. Identical images always stay together. The fields "site" and "scanner" are used by
    the splits of the same names, and "split" assigns an image to train, val or test. Boxes with
    "iscrowd" or "ignore" count neither as findings nor as background. `p2pftl new` converts Pascal
    VOC and YOLO files.

    Attributes:
        path: folder of the images
        annotations: the COCO file. Each `file_name` in it is relative to `path`.
        classes: names of the categories to detect, in label order. By default all categories are
            used, in the order of the file.
        size: side length in pixels to which the images are resampled
        exif: whether the boxes were drawn on the `upright` or the `stored` image, for images with
            an EXIF orientation tag. `auto` infers this from the width and height in the COCO file,
            and rejects an image if they are inconclusive.
        hu_window: for pictures of CT slices, the window (centre, width) in HU that they show from
            black to white. The trained model then also reads DICOM series.
        window, broken, colour, pixel_mm, original_kernel: see `images`
    """

    path: str
    annotations: str | None = None
    classes: tuple[str, ...] = ()
    size: Annotated[int, Interval(ge=64, le=1024)] = 256
    exif: Literal["auto", "upright", "stored"] = "auto"
    window: Window | None = None
    broken: Literal["refuse", "skip"] = "refuse"
    colour: bool | None = None
    hu_window: Window | None = None
    pixel_mm: PixelSize | None = None
    original_kernel: str | None = None
    is_grey: ClassVar[bool] = True
    has_boxes: ClassVar[bool] = True

    @property
    def declared_scan(self) -> StoredScan:
        return StoredScan.declare(self.original_kernel, self.pixel_mm, self.hu_window)

    def get_declared_classes(self) -> tuple[str, ...]:
        return (NO_BOX_CLASS, *self.classes) if self.classes else ()

    def find_present_classes(self, samples: Sequence[Sample]) -> set[int]:
        """Return the classes of the samples' boxes, plus the background class 0."""
        return {0, *super().find_present_classes(samples)}

    def find_items(self) -> Listing:
        """List and validate the annotated images.

        Raises:
            DataError: E301, E307, E308, E330, E333, E335
        """
        check_ct_pictures_are_grey(self)
        notes = WarningCollector(self.broken, self.open_cache().save_fault_list)
        annotations = self._read_annotations(notes)
        _object_to_dependent_entries(annotations, notes)
        classes = self.classes or annotations.categories
        listed = [image.select_categories(classes) for image in annotations.images]
        # Decode each image, and check its boxes.
        files = [ListedFile(image.file, image.where) for image in listed]
        notes.totals["files"] = len(files) + len(notes.reasons["files"])
        items = []
        facts = {}
        results = self.open_cache().decode_and_index(self._image_source.decoder, files)
        if self._image_source.should_switch_to_colour(results):
            return replace(self, colour=True).find_items()
        for index, (image, result) in enumerate(zip(listed, results, strict=True)):
            with notes.skip_on_error("files", file=image.file):
                image_facts = raise_if_error(image.error or result)
                edges = self._place_boxes(image, image_facts, notes)
                items.append(self._make_item(image, index, image_facts, edges, classes))
                facts[index] = image_facts
        if not items:
            raise notes.make_no_usable_data_error("image", self.annotations or self.path)
        self._image_source.check_images([*facts.values()], _STRETCHED, self.path, notes)
        has_patients = any(listed[item.index].patient for item in items)
        if has_patients:
            unnamed = sum(not listed[item.index].patient for item in items)
            problem = "have no patient, and are split as single images"
            notes.add_counted_warning(
                codes.PATIENT_IDENTITY, problem, unnamed, len(items), "images"
            )
        else:
            notes.findings.append(_NO_PATIENTS)
        return _BoxListing(
            items,
            notes,
            "images",
            self.annotations or self.path,
            classes=(NO_BOX_CLASS, *classes),
            names_patients=has_patients,
            group="patient" if has_patients else "image",
            is_colour=self.reads_colour,
            kinds={index: _number_boxes(listed[index], classes) for index in facts},
        )

    def read(self, samples: Sequence[Sample]) -> BoxCohort:
        """Read boxes, and pixels as [N, size, size] or [N, 3, size, size] uint8.

        Raises:
            DataError: E3xx
        """
        pixels = self._image_source.read_pixels(samples)
        boxes = []
        ignored = []
        box_classes = []
        for sample in samples:
            assert isinstance(sample, BoxSample), "the samples come from list_samples"
            edges = np.array(sample.edges, np.float32).reshape(-1, 4)
            signed = np.array(sample.kinds, np.float32)
            boxes.append(edges[signed > 0])
            ignored.append(np.column_stack((edges, -signed))[signed < 0])
            box_classes.append(signed[signed > 0].astype(np.int64))
        kinds = tuple(box_classes)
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
        window = {"hu_window": self.hu_window} if self.hu_window else {}
        return {"deep_range": self._image_source.value_range_16bit, **window}

    def _read_annotations(self, notes: WarningCollector) -> BoxAnnotations:
        """Read the boxes, and check that they have the declared classes."""
        root = normalise_path(self.path)
        where = self.annotations
        if not where or is_folder(normalise_path(where)):
            problem = "a run reads boxes from one COCO file, but data.annotations names none"
            raise make_import_error(problem, self.path, "name the COCO file")
        annotations = read_coco_file(
            normalise_path(where), where, lambda image: replace(image, file=root / image.file)
        )
        listed = [image.file for image in annotations.images]
        images = [image for image in annotations.images if not image.is_excluded]
        notes.reasons["files"] += [EXCLUDED] * (len(listed) - len(images))
        annotations = clean_boxes(replace(annotations, images=images), self.classes)
        if self._may_need_guess(where):
            named = {key for key in ORIGIN_COLUMNS if any(getattr(one, key) for one in images)}
            check_table_needs_no_guess(root, listed, where, "split" in named)
            if "patient" not in named:
                check_no_table_is_ignored(self.list_files(root), {"label", *named}, self.path)
        notes.findings += annotations.warnings
        self._count_unlisted_files(where, root, listed, notes)
        # The data may lack a declared category, unless they seem to have it under another name.
        unused = [name for name in annotations.categories if name not in self.classes]
        for name in sorted({*self.classes}.difference(annotations.categories)):
            problem = f"the {annotations.format} annotations have no category {name}"
            if unused:
                fix = f"rename or add the category; {suggest_name(name, unused)}"
                raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
            notes.findings.append(DataWarning(codes.INVALID_LABEL, problem))
        return annotations

    def _place_boxes(
        self, image: AnnotatedImage, facts: ImageMetadata, notes: WarningCollector
    ) -> Boxes:
        """Return an image's boxes [k, 4] on the resampled image, and warn of implausible ones.

        Raises:
            DataError: E333 for an unusable box, or for an unclear EXIF orientation
        """
        if not image.boxes:
            return np.empty((0, 4), np.float32)
        orientation = self._find_box_orientation(image, facts, image.where)
        actual_size = facts.size[::-1] if orientation.transpose else facts.size
        width, height = image.size or actual_size
        edges = image.compute_pixel_edges(width, height)
        boxes = _scale_boxes(edges, (width, height), self.size)
        if orientation != SliceOrientation():
            side = np.float32(self.size)
            boxes = orientation.reorient_boxes(boxes / side) * side
        notes.reasons["images"] += _list_box_doubts(image, actual_size, boxes)
        if facts.turn != SliceOrientation():
            notes.reasons["images"].append(self._explain_box_orientation(orientation))
        return boxes

    def _make_item(
        self,
        image: AnnotatedImage,
        index: int,
        facts: ImageMetadata,
        boxes: Boxes,
        classes: Sequence[str],
    ) -> ListedItem:
        kinds = _number_boxes(image, classes)
        edges = tuple(map(tuple, boxes.tolist()))
        name = os.path.relpath(image.file, os.path.expanduser(self.path))
        return ListedItem(
            image.file,
            index,
            image.where,
            fingerprints=(facts.fingerprint,),
            content=(facts.fingerprint, image.size, [box.edges for box in image.boxes], kinds),
            patient=image.patient or f"image {index}",
            names=(image.patient or name,),
            row=ManifestRow(
                image.where,
                image.file,
                "",
                image.patient,
                image.split,
                image.scanner,
                site=image.site,
                split_group=image.split_group,
            ),
            # Identical images contradict each other if their boxes show different classes.
            class_name=",".join(sorted({classes[kind - 1] for kind in kinds if kind > 0})),
            label=min((kind for kind in kinds if kind > 0), default=0),
            make_sample=partial(BoxSample, edges=edges, kinds=kinds),
            signature=facts.signature,
            grey_fingerprint=facts.grey_fingerprint,
            key=image.patient or name,
        )

    def _find_box_orientation(
        self, image: AnnotatedImage, facts: ImageMetadata, where: str
    ) -> SliceOrientation:
        """Return the reorientation that aligns an image's boxes with the upright image.

        COCO does not specify whether boxes follow the EXIF orientation, and tools differ.

        Raises:
            DataError: E333 if the orientation is ambiguous, or if width and height do not match
                the image
        """
        if image.size is None:  # YOLO states no size, and its tools show the upright image
            return facts.turn if self.exif == "stored" else SliceOrientation()
        # Compare the aspect ratio in the COCO file with that of the upright image. This is
        # conclusive only if the EXIF orientation swaps the sides of a non-square image.
        aspect = image.size[0] / image.size[1]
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
            problem = "width and height in the annotation are swapped compared with the image"
            fix = "use the images that the boxes were drawn on, or check the key exif"
            raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
        return orientation

    def _explain_box_orientation(self, orientation: SliceOrientation) -> SkipReason:
        side = "upright" if orientation == SliceOrientation() else "stored"
        basis = "guessed from the annotation" if self.exif == "auto" else "as set by exif"
        text = f"have an EXIF orientation and boxes drawn on the {side} image, {basis}"
        return SkipReason(codes.IMAGE_CONVERTED, text)

    @property
    def _image_source(self) -> Images:
        return Images(
            self.path,
            size=self.size,
            window=self.window,
            colour=self.colour,
            independent_patients=self.independent_patients,
            cache_folder=self.cache_folder,
        )


def _object_to_dependent_entries(annotations: BoxAnnotations, notes: WarningCollector) -> None:
    """Object to annotations in which one image's entry may decide about another's."""
    # Skipping a repeated or ambiguous entry would let one patient oust another.
    notes.objections += [image.error for image in annotations.images if image.error]
    if len({bool(image.patient) for image in annotations.images}) > 1:
        notes.objections.append(make_unnamed_rows_error("data.annotations"))


def _number_boxes(image: AnnotatedImage, classes: Sequence[str]) -> tuple[int, ...]:
    """Return the class number of each box, from 1, and negative for an ignored region."""
    kinds = []
    for box in image.boxes:
        kind = classes.index(box.category) + 1
        kinds.append(-kind if box.is_ignored else kind)
    return tuple(kinds)


def _list_box_doubts(
    image: AnnotatedImage, actual_size: tuple[int, int], resampled: Boxes
) -> list[SkipReason]:
    """Return warnings about the usable boxes of an image that has at least one."""
    width, height = image.size or actual_size
    edges = image.compute_pixel_edges(width, height)
    overhang = max(max(-x0, -y0, x1 - width, y1 - height) for x0, y0, x1, y1 in edges)
    warnings = {
        _CLIPPED: overhang > 1,
        _IGNORED: any(box.is_ignored for box in image.boxes),
        _TINY: (resampled[:, 2:] - resampled[:, :2]).min() < MIN_BOX_SIDE,
        _OTHER_SIZE: (width, height) != tuple(actual_size),
    }
    return [reason for reason, applies in warnings.items() if applies]


def _place_slice_boxes(image: AnnotatedImage | None, header: SliceHeader, size: int) -> _SliceBoxes:
    """Reorient and scale annotated boxes to match their resampled slice."""
    if image is None:
        return _SliceBoxes(np.empty((0, 4), np.float32), np.empty((0, 5), np.float32))
    actual_size = (header.columns, header.rows)
    stated_size = image.size or actual_size
    shares = _scale_boxes(image.compute_pixel_edges(*stated_size), stated_size, 1)
    top, left, rows, columns = compute_letterbox_placement(header.extent, size)
    boxes = header.reorientation.reorient_boxes(shares) * (columns, rows, columns, rows)
    placed = (boxes + (left, top) * 2).astype(np.float32)
    is_ignored = np.array([box.is_ignored for box in image.boxes])
    with_class = np.column_stack((placed, np.ones(len(placed), np.float32)))
    doubts = _list_box_doubts(image, actual_size, placed)
    return _SliceBoxes(placed[~is_ignored], with_class[is_ignored], doubts)


def _scale_boxes(edges: Sequence[Edges], image_size: tuple[float, float], size: int) -> Boxes:
    """Clip boxes to their image, and scale them to `size` pixels."""
    width, height = image_size
    boxes = np.array(edges, np.float64).reshape(-1, 4).clip(0, (width, height, width, height))
    boxes *= (size / width, size / height, size / width, size / height)
    return boxes.astype(np.float32)
