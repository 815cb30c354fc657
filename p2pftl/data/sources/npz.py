"""MedMNIST-style archives (data source `npz`)."""

import math
import zipfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any, ClassVar

import numpy as np
import numpy.typing as npt
from annotated_types import Interval
from PIL import Image

from p2pftl.core import codes
from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cache.decode_cache import DecodeCache, DecodedItem, Decoder
from p2pftl.data.cohort import Cohort, Sample
from p2pftl.data.colour import (
    LUMA,
    MIN_COLOUR_IMAGES,
    ColourCoverage,
    classify_colour_coverage,
    get_pixel_shape,
    map_channels,
)
from p2pftl.data.files import resize_to_square
from p2pftl.data.findings import (
    DataWarning,
    WarningCollector,
    raise_if_error,
)
from p2pftl.data.manifest import ManifestRow
from p2pftl.data.near_copies import SIGNATURE_BYTES, compute_signature
from p2pftl.data.npz_file import COUNT_CAP, open_array, read_npz
from p2pftl.data.patients import hash_pixels
from p2pftl.data.sources.file_source import FileSource
from p2pftl.data.sources.listing import CopyRule, ListedItem, Listing, explain_missing_patients
from p2pftl.data.volumes.signature import compute_volume_signature

ARCHIVE_PARTS = ("train", "val", "test")
SIDE_CAP = 4096  # pixels
_NO_PATIENTS = explain_missing_patients("add test_images and test_labels of other patients")
_MADE_GREY = DataWarning(
    codes.IMAGE_CONVERTED,
    "the archive has colours, which become grey; training with data.colour: true keeps them",
)
_LACKS_COLOUR = DataWarning(
    codes.IMAGE_CONVERTED, "the archive looks grey, but the network takes colour images"
)
_NAMED_ROWS = 5
_COLOUR_SAMPLE = 256  # images of each part that are examined for colours


@dataclass(frozen=True)
class Npz(FileSource):
    """MedMNIST-style .npz archive: train_images, train_labels, optional val_ and test_ arrays.

    Images are uint8 [N, H, W] or [N, H, W, 1 or 3], volumes [N, D, H, W]; labels are integers [N]
    or [N, 1]. The test part is the test set, the val part the validation set. The archive has no
    patient names, so single images are split.

    Attributes:
        path: path of the .npz file
        size: side length in pixels to which the images are resampled
        classes: class names in label order; default "0", "1", ...
        targets: for multi-label data, the names of the T columns of 0/1 labels [N, T], instead of
            `classes`
        slices: number of slices D of each volume, or null if the archive holds 2D images
        colour: true reads the images as RGB, and false as grey. null chooses RGB if at least half
            of the images are in colour.
    """

    path: str
    size: Annotated[int, Interval(ge=16, le=1024)] = 28
    classes: tuple[str, ...] | None = None
    targets: tuple[str, ...] = ()
    slices: Annotated[int, Interval(ge=8, le=1024)] | None = None
    colour: bool | None = None
    is_grey: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if self.colour and self.slices:
            problem = "volumes cannot be read in colour"
            fix = "remove data.colour"
            raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, where="data.colour", fix=fix)

    @property
    def volume_slices(self) -> int:
        return self.slices or 0

    def find_items(self) -> Listing:
        """List the samples, decompressing a new or changed archive into the cache.

        Raises:
            DataError: E301, E302, E307, E308, E330, E331, E333, E509
        """
        parts = [_Part(self.path, name) for name in ARCHIVE_PARTS]
        results = self.open_cache().decode_and_index(self._decoder, parts)
        found = [raise_if_error(result) for result in results]
        if self.colour is None and _is_colour_archive(found):
            return replace(self, colour=True).find_items()
        items: list[ListedItem] = []
        for part, decoded in zip(parts, self.open_cache().load(self._decoder, parts), strict=True):
            items += self._list_part(part.name, decoded)
        notes = WarningCollector()
        notes.totals["images"] = len(items)
        if all(item.row.split != "test" for item in items):
            notes.findings.append(_NO_PATIENTS)
        blank = [
            f"{part.name}_images[{row}]"
            for part, own in zip(parts, found, strict=True)
            for row in own.blank
        ]
        problem = f"are blank, and are used as published, such as {', '.join(blank[:_NAMED_ROWS])}"
        notes.add_counted_warning(codes.CONSTANT_IMAGE, problem, len(blank), len(items), "images")
        has_colours = any(facts.colourings.any() for facts in found)
        if has_colours != self.reads_colour:
            notes.findings.append(_MADE_GREY if has_colours else _LACKS_COLOUR)
        return Listing(
            items,
            notes,
            "images",
            self.path,
            classes=self.targets or self._name_classes({item.label for item in items}),
            copies=CopyRule.REPORT,
            group="image",
            is_colour=self.reads_colour,
        )

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read pixels as uint8 [N, size, size], [N, 3, size, size] or [N, slices, size, size].

        Raises:
            DataError: E330, E331, E333; E307 or E509 if the cache cannot be written
        """
        cache = self.open_cache()
        decoder = self._decoder
        pixels = cache.allocate_array((len(samples), *decoder.shape), np.uint8)
        parts = [_Part(self.path, name) for name in sorted({sample.split for sample in samples})]
        for part, decoded in zip(parts, cache.load(decoder, parts), strict=True):
            images = decoded.arrays["images"]
            for row, sample in enumerate(samples):
                if sample.split != part.name:
                    continue
                if sample.index >= len(images):
                    problem = f"{part.name}_images has fewer images than when it was listed"
                    raise DataError(codes.UNREADABLE_IMAGE, problem, where=self.path)
                pixels[row] = images[sample.index]
        return self._make_cohort(samples, pixels, "grey")

    @property
    def _decoder(self) -> _PartDecoder:
        return _PartDecoder(
            self.size, self.volume_slices, len(self.targets), self.reads_colour, self.open_cache()
        )

    def _list_part(self, part: str, decoded: DecodedItem[_PartFacts]) -> Iterator[ListedItem]:
        row = ManifestRow(self.path, Path(self.path), "", split=part)
        for index, labels in enumerate(decoded.facts.labels.tolist()):
            digest = decoded.facts.hashes[index].tobytes()
            patient = f"{part}-{index:07d}"
            item = ListedItem(row.file, index, row.where, (digest,), digest, patient, (), row)
            item.signature = decoded.arrays["signatures"][index].tobytes()
            if self.targets:
                item.row = replace(row, targets=tuple(map(float, labels)))
            else:
                item.label = labels[0]
                item.class_name = str(item.label)
            yield item

    def _name_classes(self, present: set[int]) -> tuple[str, ...]:
        if not present:
            problem = "the archive has no images"
            raise DataError(codes.TOO_FEW_CLASSES, problem, where=self.path)
        count = len(self.classes) if self.classes else min(max(present) + 1, COUNT_CAP)
        if min(present) < 0 or max(present) >= count:
            problem = f"labels run from {min(present)} to {max(present)}; allowed: 0..{count - 1}"
            raise DataError(codes.INVALID_LABEL, problem, where=self.path)
        return self.classes or tuple(map(str, range(count)))


@dataclass(frozen=True)
class _Part:
    """A reference to the training, validation or test split of an .npz file."""

    where: str
    name: str


@dataclass(frozen=True)
class _PartFacts:
    """The labels [N, 1 or T] and pixel hashes [N, 16] of one split of an .npz archive.

    Attributes:
        colourings: the `ColourCoverage` of a sample of the images; empty unless stored as RGB
        blank: the rows in which every pixel has the same value
    """

    labels: npt.NDArray[np.int64]
    hashes: npt.NDArray[np.uint8]
    colourings: npt.NDArray[np.uint8] = field(default_factory=lambda: np.empty(0, np.uint8))
    blank: tuple[int, ...] = ()


def _is_colour_archive(parts: Sequence[_PartFacts]) -> bool:
    colour_images = sum(
        len(part.labels) * float(np.mean(part.colourings == ColourCoverage.FULL))
        for part in parts
        if len(part.colourings)
    )
    total = sum(len(part.labels) for part in parts)
    return total > 0 and colour_images >= MIN_COLOUR_IMAGES * total


@dataclass(frozen=True)
class _PartDecoder(Decoder[_Part, _PartFacts]):
    """Decompress one split of an archive, row by row, to uint8 "images" [N, *shape].

    The array "signatures" holds the signature of each image or volume, for finding near copies.

    The archive is untrusted: headers are checked before memory is allocated, and pickles are never
    loaded.

    Attributes:
        slices, targets: number of slices per volume and number of targets, 0 if not applicable
    """

    size: int
    slices: int
    targets: int
    colour: bool
    cache: DecodeCache = field(repr=False)
    task: ClassVar[str] = "parts of the archive"
    types: ClassVar[tuple[type, ...]] = (_PartFacts,)

    @property
    def shape(self) -> tuple[int, ...]:
        if self.slices:
            return self.slices, self.size, self.size
        return get_pixel_shape(self.size, is_colour=self.colour)

    def list_files(self, item: _Part) -> Sequence[Path]:
        return (Path(item.where).expanduser(),)

    def describe_item(self, item: _Part) -> str:
        return item.name

    def decode(self, item: _Part) -> DecodedItem[_PartFacts]:
        (path,) = self.list_files(item)
        return read_npz(path, item.where, partial(self._decode_part, part=item))

    def _decode_part(self, archive: zipfile.ZipFile, part: _Part) -> DecodedItem[_PartFacts]:
        name = f"{part.name}_images"
        if f"{name}.npy" not in archive.namelist():
            if part.name == "train":
                problem = f"the archive has no array {name}"
                fix = "use the MedMNIST names train_images and train_labels"
                raise DataError(codes.UNREADABLE_IMAGE, problem, where=part.where, fix=fix)
            # The val and test splits are optional.
            nothing = _PartFacts(np.empty((0, 1), np.int64), np.empty((0, 16), np.uint8))
            empty = np.empty((0, *self.shape), np.uint8)
            return DecodedItem(nothing, {"images": empty, "signatures": np.empty(0, np.uint8)})
        with open_array(archive, name, part.where) as (stream, shape, dtype):
            stored = self._check_images(name, shape, dtype, part.where)
            labels = self._read_labels(archive, part, shape[0])
            images = self.cache.allocate_array((shape[0], *self.shape), np.uint8)
            signatures = np.zeros((shape[0], SIGNATURE_BYTES), np.uint8)
            hashes = np.empty((shape[0], 16), np.uint8)
            is_rgb = len(stored) == 3 and not self.slices
            examined = _choose_colour_sample(shape[0]) if is_rgb else set()
            colourings = []
            blank = []
            for row in range(shape[0]):
                image = np.frombuffer(stream.read(math.prod(stored)), np.uint8).reshape(stored)
                signatures[row] = np.frombuffer(self._compute_signature(image), np.uint8)
                hashes[row] = np.frombuffer(hash_pixels(image), np.uint8)
                images[row] = [*map(self._resize, image)] if self.slices else self._resize(image)
                if not np.ptp(image):
                    blank.append(row)
                if row in examined:
                    colourings.append(classify_colour_coverage(Image.fromarray(image)))
        facts = _PartFacts(labels, hashes, np.array(colourings, np.uint8), tuple(blank))
        return DecodedItem(facts, {"images": images, "signatures": signatures})

    def _compute_signature(self, image: npt.NDArray[np.uint8]) -> bytes:
        if self.slices:
            return compute_volume_signature(image)
        return compute_signature(image.mean(axis=2) if image.ndim == 3 else image)

    def _resize(self, image: npt.NDArray[np.uint8]) -> npt.NDArray[np.uint8]:
        """Resize an image [H, W] or [H, W, 3] to [size, size], or to [3, size, size] in colour."""
        if image.shape == (self.size, self.size):
            return image
        levels: npt.NDArray[Any] = image.astype(np.float32)
        if image.ndim == 3:
            levels = np.moveaxis(levels, -1, 0) if self.colour else levels @ LUMA
        resized = map_channels(partial(resize_to_square, size=self.size), levels)
        return np.rint(np.clip(resized, 0, 255)).astype(np.uint8)

    def _check_images(
        self, name: str, shape: tuple[int, ...], dtype: np.dtype[np.generic], where: str
    ) -> tuple[int, ...]:
        """Validate an image array's shape and dtype, and return the shape of one sample.

        A channel axis of length 1 is dropped.
        """
        sample = shape[1:3] if shape[3:] == (1,) else shape[1:]
        if self.slices:
            sides = sample[1:] if sample[:1] == (self.slices,) else ()
            allowed = f"[N, {self.slices}, H, W]"
        else:
            sides = sample[:2] if sample[2:] == (3,) else sample
            allowed = "[N, H, W] or [N, H, W, 1 or 3]"
        has_size = len(sides) == 2 and all(8 <= side <= SIDE_CAP for side in sides)
        if dtype == np.uint8 and has_size and shape[0] <= COUNT_CAP:
            return sample
        problem = (
            f"array {name} is {dtype} [{' x '.join(map(str, shape))}]; allowed: uint8 {allowed}"
        )
        is_volume = len(sample) == 3 and min(sample) >= 8 and sample[0] != self.slices
        fix = f"for volumes set slices: {sample[0]}" if is_volume else ""
        raise DataError(codes.INVALID_ARRAY_SHAPE, problem, where=where, fix=fix)

    def _read_labels(self, archive: zipfile.ZipFile, part: _Part, count: int) -> npt.NDArray[Any]:
        """Return the labels of `count` images as [count, 1 or targets] int64."""
        name = f"{part.name}_labels"
        width = self.targets or 1
        problem = f"the archive has no array {name}"
        fix = "add the labels"
        if f"{name}.npy" in archive.namelist():
            with open_array(archive, name, part.where) as (stream, shape, dtype):
                fits = shape == (count, width) or (shape, width) == ((count,), 1)
                if fits and dtype.kind in "iub":
                    labels = np.frombuffer(stream.read(count * width * dtype.itemsize), dtype)
                    if not self.targets or np.isin(labels, (0, 1)).all():
                        return labels.astype(np.int64).reshape(count, width)
            wanted = f"{width} values of 0 or 1" if self.targets else "one integer"
            problem = f"{name} is {dtype} {list(shape)}, not {wanted} for each of {count} images"
            fix = "name each column in targets" if shape[1:] not in ((), (width,)) else ""
        raise DataError(codes.INVALID_LABEL, problem, where=part.where, fix=fix)


def _choose_colour_sample(count: int) -> set[int]:
    """Choose the rows to check for colour, avoiding a fixed stride that may hit only one class."""
    return set(make_generator(0, "colour sample").permutation(count)[:_COLOUR_SAMPLE].tolist())
