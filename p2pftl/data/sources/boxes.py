"""Images with annotated boxes (data sources `dicom_boxes` and `coco_boxes`)."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal
from xml.etree import ElementTree

import numpy as np
from annotated_types import Ge, Interval

from p2pftl import codes
from p2pftl.data.boxes import BoxCohort, Boxes, label_images
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.class_names import check_missing_names
from p2pftl.data.cohort import Catalogue, Sample, SiteSource, Window
from p2pftl.data.dicom.decoders import HeaderDecoder
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.dicom.voc_files import find_boxed_slices, list_box_keys
from p2pftl.data.files import check_regular_file, translate_os_error
from p2pftl.data.findings import Finding, Reason, count_reasons, explain_omission, make_empty_error
from p2pftl.data.kernel_table import BuiltInKernel
from p2pftl.data.patients import hash_samples, make_identity, merge_keys, pseudonymize_keys
from p2pftl.data.scanner import Scanner
from p2pftl.data.slice_geometry import Turn, place_in_square
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.image_file import ImageFacts
from p2pftl.data.sources.images import Images, explain_images
from p2pftl.errors import DataError, suggest_name

VOC_CAP, COCO_CAP = 2**20, 64 * 2**20  # bytes
Folds = Annotated[int, Interval(ge=0, le=1000)]
NO_BOX_CLASS = "nothing"  # class of an image without boxes
_NO_PATIENTS = Finding(
    codes.PATIENT_IDENTITY,
    "no patients are named, so single images are split; if several are of one patient, scores are"
    ' optimistic: add "patient" to the images of the COCO file',
)
_STRETCHED = Reason(codes.IMAGE_CONVERTED, "stretched, with their boxes: not square")


@dataclass(frozen=True)
class DicomBoxes(SiteSource):
    """CT slices in DICOM files with lesion boxes in Pascal VOC files.

    A slice without a Pascal VOC file has no lesion.

    Attributes:
        path: folder of the DICOM files
        boxes: folder of the Pascal VOC files, named by SOPInstanceUID; for a frame of an enhanced
            image by `UID_FRAME`, counted from 1
        size: side of the images in pixels
        block: number of neighbouring slice positions that the split keeps together; null: a
            patient is never divided (see `dicom`)
        window: (centre, width) in HU
        folds: number of folds for cross-validation over patients; 0: random test patients
        fold: number of the fold that is the test set, from 1
        series, kernels, broken, assume_hu: see `dicom`
    """

    path: str
    boxes: str
    size: Annotated[int, Interval(ge=64, le=512)] = 256
    block: Annotated[int, Ge(1)] | None = None
    window: Window = (-550.0, 1500.0)
    folds: Folds = 0
    fold: Annotated[int, Ge(1)] = 1
    series: SeriesChoice | None = None
    kernels: dict[str, BuiltInKernel] = field(default_factory=dict)
    broken: Literal["refuse", "skip"] = "refuse"
    assume_hu: bool = False
    has_boxes: ClassVar[bool] = True

    def get_declared_classes(self) -> tuple[str, ...]:
        return self._slices.get_declared_classes()

    def list_samples(self, scanners: Mapping[str, Scanner], seed: int) -> Catalogue:
        """Read the headers below `path`.

        Raises:
            DataError: E301..E327, E333; E304 if the test fold is empty
        """
        catalogue = self._slices.list_samples(scanners, seed)
        samples = mark_test_fold(catalogue.samples, self.folds, self.fold)
        contents = [(catalogue.checksum, boxes.tolist()) for boxes in self._read_boxes(samples)]
        return replace(catalogue, samples=samples, checksum=hash_samples(samples, contents))

    def read(self, samples: Sequence[Sample]) -> BoxCohort:
        """Read boxes, and pixels as [N, size, size] int16 HU.

        Raises:
            DataError: E3xx
        """
        cohort, boxes = self._slices.read(samples), self._read_boxes(samples)
        kinds = tuple(np.ones(len(image_boxes), np.int64) for image_boxes in boxes)
        return BoxCohort(
            cohort.pixels,
            label_images(kinds),
            "HU",
            cohort.window,
            cohort.pixel_mm,
            boxes=tuple(boxes),
            kinds=kinds,
        )

    def _read_boxes(self, samples: Sequence[Sample]) -> list[Boxes]:
        """Return the boxes [k, 4] of each sample, in pixels of the resampled slice."""
        files = {
            s.file: ListedFile(Path(s.file), f"{self.path}: slice {k} of {len(samples)}")
            for k, s in enumerate(samples, 1)
        }
        decoded = self.open_cache().load(HeaderDecoder(), [*files.values()])
        frames = {file: entry.facts for file, entry in zip(files, decoded, strict=True)}
        headers = [frames[sample.file][sample.index] for sample in samples]
        wanted = {key for header in headers for key in list_box_keys(header)}
        annotations, boxes = find_boxed_slices(self.boxes, wanted), []
        for header in headers:
            path = next(filter(None, map(annotations.get, list_box_keys(header))), None)
            if path:
                boxes.append(_read_voc_boxes(path, header, self.boxes, self.size))
            else:
                boxes.append(np.empty((0, 4), np.float32))
        return boxes

    @property
    def _slices(self) -> Dicom:
        return Dicom(
            self.path,
            self.size,
            "boxes",
            boxes=self.boxes,
            block=self.block,
            series=self.series,
            kernels=self.kernels,
            broken=self.broken,
            assume_hu=self.assume_hu,
            window=self.window,
            at_site=self.at_site,
            cache_folder=self.cache_folder,
        )


@dataclass(frozen=True)
class CocoBoxes(SiteSource):
    """Image files with the boxes of a COCO file.

    Images become 8-bit grey and are resampled (not cropped) to a square. If the entries of the
    images have a "patient", a patient is never divided; else single images are split.
    Identical images always stay together.

    Attributes:
        path: folder of the images
        annotations: the COCO file
        classes: names of the categories to detect, in label order; default: all, in the order of
            the file
        size: side of the images in pixels
        folds: number of folds for cross-validation over patients; 0: random test patients
        fold: number of the fold that is the test set, from 1
        exif: what the boxes were drawn on, where a picture has an EXIF tag that turns it: the
            upright picture, or the stored one. auto: tell it by width and height in the COCO file,
            and refuse a picture of which they do not tell it.
        window, broken: see `images`
    """

    path: str
    annotations: str
    classes: tuple[str, ...] = ()
    size: Annotated[int, Interval(ge=64, le=512)] = 256
    folds: Folds = 0
    fold: Annotated[int, Ge(1)] = 1
    exif: Literal["auto", "upright", "stored"] = "auto"
    window: Window | None = None
    broken: Literal["refuse", "skip"] = "refuse"
    has_boxes: ClassVar[bool] = True

    def get_declared_classes(self) -> tuple[str, ...]:
        return (NO_BOX_CLASS, *self.classes) if self.classes else ()

    def find_present_classes(self, samples: Sequence[Sample]) -> set[int]:
        """Return the classes of all boxes, and 0: every image has background."""
        images = self._list_images()[1]
        return {0, *(kind for sample in samples for kind in images[sample.index].kinds)}

    def list_samples(self, scanners: Mapping[str, Scanner], seed: int) -> Catalogue:
        """List the images of the COCO file, and check each.

        Raises:
            DataError: E301, E307, E308, E330, E333; E304 if the test fold is empty
        """
        categories, listed = self._list_images()
        classes = self.classes or categories
        missing = [name for name in classes if name not in categories]
        if self.at_site:
            unused = [name for name in categories if name not in classes]
            check_missing_names(missing, unused, self.annotations)
        elif missing:
            raise DataError(
                codes.INVALID_LABEL,
                f"there is no category {missing[0]}",
                where=self.annotations,
                fix=suggest_name(missing[0], categories),
            )
        folder, files = Path(self.path).expanduser(), self._list_files(listed, len(listed))
        pictures = self.open_cache().index(self._pictures.decoder, files)
        images, facts, omissions, turns = [], [], [], []
        for image, file, picture in zip(listed, files, pictures, strict=True):
            try:
                if isinstance(picture, DataError):
                    raise picture
                turn = self._find_box_turn(image, picture, file.where)
                if picture.turn != Turn() and image.kinds:
                    turns.append(self._explain_box_turn(turn))
                facts.append(picture)
                images.append(image)
            except DataError as error:
                omissions.append(explain_omission(error, self.broken))
        if not images:
            raise make_empty_error("image", omissions, self.annotations)
        self._pictures.check_contrast(facts, self.path)
        findings = (
            *count_reasons(omissions, len(listed), "files"),
            *count_reasons([*explain_images(facts, _STRETCHED), *turns], len(images), "images"),
        )
        has_patients = any(image.lasting_name != image.file for image in images)
        findings += () if has_patients else (_NO_PATIENTS,)
        links = [image.fingerprint for image in facts]
        keys = pseudonymize_keys(merge_keys([image.patient for image in images], links))
        samples = tuple(
            Sample(str(folder / image.file), image.index, min(image.kinds, default=0), key)
            for image, key in zip(images, keys, strict=True)
        )
        samples = mark_test_fold(samples, self.folds, self.fold)
        boxes = [(image.width, image.height, image.edges, image.kinds) for image in images]
        return Catalogue(
            samples,
            (NO_BOX_CLASS, *classes),
            synthetic=False,
            unit="grey",
            notes=tuple(map(str, findings)),
            group="patient" if has_patients else "image",
            checksum=hash_samples(samples, zip(links, boxes, strict=True)),
            identities=tuple(
                make_identity([image.lasting_name], [link])
                for image, link in zip(images, links, strict=True)
            ),
        )

    def read(self, samples: Sequence[Sample]) -> BoxCohort:
        """Read boxes, and pixels as [N, size, size] uint8.

        Raises:
            DataError: E3xx
        """
        listed = self._list_images()[1]
        images = [listed[sample.index] for sample in samples]
        files, cache = self._list_files(images, len(listed)), self.open_cache()
        pixels = cache.allocate((len(samples), self.size, self.size), np.uint8)
        boxes, kinds, side = [], [], np.float32(self.size)
        for row, picture in enumerate(cache.load(self._pictures.decoder, files)):
            image, where = images[row], files[row].where
            pixels[row] = picture.arrays["grey"]
            turn = self._find_box_turn(image, picture.facts, where)
            edges = _scale_boxes(image.edges, (image.width, image.height), self.size, where)
            boxes.append(edges if turn == Turn() else turn.turn_boxes(edges / side) * side)
            kinds.append(np.array(image.kinds, np.int64))
        return BoxCohort(
            pixels, label_images(kinds), "grey", boxes=tuple(boxes), kinds=tuple(kinds)
        )

    def _list_files(self, images: Sequence[_CocoImage], total: int) -> list[ListedFile]:
        folder, table = Path(self.path).expanduser(), self.annotations
        return [
            ListedFile(folder / image.file, f"{table}: image {image.index + 1} of {total}")
            for image in images
        ]

    def _find_box_turn(self, image: _CocoImage, picture: ImageFacts, where: str) -> Turn:
        """Return what brings the boxes of an image onto its upright picture.

        COCO does not say whether boxes heed the EXIF tag, and tools differ.

        Raises:
            DataError: E333 if that is not known, or if width and height do not fit the picture
        """
        if not image.kinds:
            return Turn()
        aspect, upright = image.width / image.height, picture.size[0] / picture.size[1]
        is_swapped = not picture.is_square and math.isclose(aspect * upright, 1, rel_tol=0.005)
        is_same = not picture.is_square and math.isclose(aspect, upright, rel_tol=0.005)
        is_told = picture.turn.transpose and (is_same or is_swapped)
        if self.exif == "auto" and picture.turn != Turn() and not is_told:
            problem = "has an EXIF turn, and its boxes may be of the upright or the stored picture"
            fix = (
                "set exif: upright if the tool that drew them showed it upright, else exif: stored"
            )
            raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
        is_stored = is_swapped if self.exif == "auto" else self.exif == "stored"
        turn = picture.turn if is_stored else Turn()
        if is_same if turn.transpose else is_swapped:
            problem = "width and height in the COCO file are swapped against those of the picture"
            fix = "use the pictures that the boxes were drawn on, or check the key exif"
            raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
        return turn

    def _explain_box_turn(self, turn: Turn) -> Reason:
        side = "upright" if turn == Turn() else "stored"
        basis = "guessed from width and height" if self.exif == "auto" else "as exif says"
        return Reason(
            codes.IMAGE_CONVERTED, f"have an EXIF turn and boxes of the {side} picture, {basis}"
        )

    @property
    def deep_range(self) -> tuple[float, float]:
        """The values of a 16-bit image that become black and white."""
        return self._pictures.deep_range

    @property
    def _pictures(self) -> Images:
        return Images(self.path, size=self.size, window=self.window, cache_folder=self.cache_folder)

    def _list_images(self) -> tuple[tuple[str, ...], list[_CocoImage]]:
        """Return the names of the categories, and all images in the order of the file."""
        document = _read_coco_file(self.annotations)
        with suppress(KeyError, TypeError, ValueError, AttributeError, OverflowError):
            names = {int(entry["id"]): str(entry["name"]) for entry in document["categories"]}
            classes = self.classes or tuple(names.values())
            kinds = {key: classes.index(name) + 1 for key, name in names.items() if name in classes}
            images = {
                int(entry["id"]): _CocoImage.parse(entry, index)
                for index, entry in enumerate(document["images"])
            }
            if len(images) < len(document["images"]):  # an id twice
                raise ValueError
            for entry in document["annotations"]:
                kind = kinds.get(int(entry["category_id"]))
                images[int(entry["image_id"])].add_box(entry["bbox"], kind)
            return tuple(names.values()), list(images.values())
        raise DataError(
            codes.INVALID_LABEL,
            "is not a COCO file of boxes",
            where=self.annotations,
            fix="export the boxes again",
        )


def mark_test_fold(samples: Sequence[Sample], folds: int, fold: int) -> tuple[Sample, ...]:
    """Return the samples with `split` set to "test" in one fold, and to "" in the others.

    The patients of each class go to the folds in turn, in the given order. The class of a patient
    is the highest label of its images.

    Args:
        folds: number of folds; 0 returns the samples unchanged
        fold: number of the test fold, from 1

    Raises:
        DataError: E304 if the test fold has no patient, or all of them
    """
    if not folds:
        return tuple(samples)
    classes: dict[str, int] = {}
    for sample in samples:
        classes[sample.patient] = max(classes.get(sample.patient, 0), sample.label)
    by_class: dict[int, list[str]] = {}
    for patient, label in classes.items():
        by_class.setdefault(label, []).append(patient)
    test = {patient for patients in by_class.values() for patient in patients[fold - 1 :: folds]}
    if not test or len(test) == len(classes) or fold > folds:
        problem = f"fold {fold} of {folds} leaves no patients for training or for the test"
        fix = f"set fold from 1 to {folds}, and folds to 2 or more"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data.fold", fix=fix)
    return tuple(
        replace(sample, split="test" if sample.patient in test else "") for sample in samples
    )


@dataclass(frozen=True)
class _CocoImage:
    """One image of a COCO file, with its boxes.

    Attributes:
        file: path relative to the folder of the images
        index: position in the COCO file
        width, height: size in pixels
        patient: patient key; a key of its own if the file has none
        edges: left, top, right, bottom of each box in pixels of the file
        kinds: class of each box, from 1
    """

    file: str
    index: int
    width: float
    height: float
    patient: str
    edges: list[tuple[float, float, float, float]]
    kinds: list[int]

    @property
    def lasting_name(self) -> str:
        """Name of the patient that does not depend on the other images."""
        return self.file if self.patient == f"image {self.index}" else self.patient

    def add_box(self, box: Sequence[float], kind: int | None) -> None:
        """Add a box (left, top, width, height), unless `kind` is None."""
        left, top, width, height = map(float, box)
        if kind:
            self.edges.append((left, top, left + width, top + height))
            self.kinds.append(kind)

    @classmethod
    def parse(cls, entry: Mapping[str, Any], index: int) -> _CocoImage:
        file, width, height = str(entry["file_name"]), float(entry["width"]), float(entry["height"])
        if ".." in Path(file).parts or Path(file).is_absolute() or min(width, height) < 1:
            raise ValueError
        return cls(file, index, width, height, str(entry.get("patient", f"image {index}")), [], [])


def _read_coco_file(path: str) -> Mapping[str, Any]:
    problem: DataError | None = None
    try:
        if check_regular_file(Path(path).expanduser(), path) > COCO_CAP:
            raise DataError(codes.INVALID_LABEL, f"is larger than {COCO_CAP >> 20} MB", where=path)
        document: Mapping[str, Any] = json.loads(Path(path).expanduser().read_bytes())
    except OSError as failure:
        problem = translate_os_error(failure, path)
    except (ValueError, RecursionError):
        problem = DataError(
            codes.INVALID_LABEL,
            "is not a COCO file of boxes",
            where=path,
            fix="export the boxes again",
        )
    if problem:
        raise problem
    return document


def _read_voc_boxes(path: Path, header: SliceHeader, folder: str, size: int) -> Boxes:
    """Read the boxes of a Pascal VOC file, turned and scaled as their slice is."""
    where = f"{folder}: an annotation"
    problem = DataError(
        codes.INVALID_LABEL, "is not a Pascal VOC file", where=folder, fix="export the boxes again"
    )
    if check_regular_file(path, where) > VOC_CAP:
        raise problem
    edges: list[tuple[float, float, float, float]] = []
    try:
        text = path.read_bytes()
        if b"<!DOCTYPE" in text or b"<!ENTITY" in text:  # entities can expand to GBs
            raise ValueError
        for box in ElementTree.fromstring(text).findall("object/bndbox"):
            left, top, right, bottom = (
                float(box.findtext(name) or "") for name in ("xmin", "ymin", "xmax", "ymax")
            )
            # pixels count from 1 in Pascal VOC, and the last one belongs to the box
            edges.append((left - 1, top - 1, right, bottom))
    except OSError as failure:
        problem = translate_os_error(failure, where)
    except (ElementTree.ParseError, ValueError):
        pass
    else:
        shares = _scale_boxes(edges, (header.columns, header.rows), 1, folder)
        top, left, rows, columns = place_in_square(header.extent, size)
        boxes = header.turn.turn_boxes(shares) * (columns, rows, columns, rows)
        return (boxes + (left, top) * 2).astype(np.float32)
    raise problem


def _scale_boxes(
    edges: Sequence[tuple[float, float, float, float]],
    image_size: tuple[float, float],
    size: int,
    where: str,
) -> Boxes:
    """Clip boxes to their image and scale them to an image of `size` pixels.

    Args:
        edges: left, top, right, bottom of each box
        size: side of the scaled image in pixels
        where: file of the boxes, for error messages

    Raises:
        DataError: E333 if a box is empty or outside the image
    """
    width, height = image_size
    boxes = np.array(edges, np.float64).reshape(-1, 4).clip(0, (width, height, width, height))
    if not np.isfinite(boxes).all() or not (boxes[:, 2:] > boxes[:, :2]).all():
        raise DataError(
            codes.INVALID_LABEL,
            "has a box that is empty or outside its image",
            where=where,
            fix="correct it",
        )
    boxes *= (size / width, size / height, size / width, size / height)
    return boxes.astype(np.float32)
