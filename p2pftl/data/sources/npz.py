"""MedMNIST-style archives (data source `npz`)."""

from __future__ import annotations

import zipfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import IO, Annotated, TypeVar

import numpy as np
import numpy.typing as npt
from annotated_types import Interval
from numpy.lib import format as npy

from p2pftl import codes
from p2pftl.data.cohort import Catalogue, Cohort, Identity, Sample, SiteSource
from p2pftl.data.files import check_regular_file, resize_to_square, translate_os_error
from p2pftl.data.findings import Reason, count_reasons
from p2pftl.data.patients import hash_pixels
from p2pftl.data.scanner import Scanner
from p2pftl.errors import DataError

T = TypeVar("T")

ARCHIVE_PARTS = ("train", "val", "test")
MEMBER_CAP = 16 * 2**30  # bytes of one array; rows are streamed, never held together
SIDE_CAP = 4096  # pixels
COUNT_CAP = 5_000_000  # images in one part
# bytes of a member's local header before the lengths of its name and of its extra field
# (APPNOTE.TXT, 4.3.7)
_NAME_LENGTHS_OFFSET = 26
_TEST_COPY = Reason(codes.DUPLICATE_IMAGE, "left out: test images that another part has too")
_LUMA = np.array([299, 587, 114], np.float32) / 1000  # ITU-R 601-2, as Pillow's "L"


@dataclass(frozen=True)
class Npz(SiteSource):
    """MedMNIST-style .npz archive: train_images, train_labels, optional val_ and test_ arrays.

    Images are uint8 [N, H, W] or [N, H, W, 1 or 3]; labels are integers [N] or [N, 1]. The test
    part is the test set, the val part the validation set. The archive has no patient names, so
    every image counts as a patient: images of one patient can be in both training and test set.

    Attributes:
        path: the .npz file
        size: side of the images in pixels
        classes: class names in label order; default "0", "1", ...
    """

    path: str
    size: Annotated[int, Interval(ge=16, le=1024)] = 28
    classes: tuple[str, ...] | None = None

    def list_samples(self, scanners: Mapping[str, Scanner], seed: int) -> Catalogue:
        """List the samples from the labels and the image shapes.

        Raises:
            DataError: E301, E302, E307, E308, E330, E331, E333
        """
        samples: list[Sample] = []
        with _NpzArchive(self.path) as archive:
            parts = [part for part in ARCHIVE_PARTS if archive.has(f"{part}_images")]
            if "train" not in parts:
                raise DataError(
                    codes.UNREADABLE_IMAGE,
                    "has no array train_images",
                    where=self.path,
                    fix="MedMNIST names: train_images, train_labels, ...",
                )
            labels = {part: archive.labels(part) for part in parts}
        present = np.unique(np.concatenate(list(labels.values())))
        names = self.classes or tuple(str(i) for i in range(int(present.max(initial=-1)) + 1))
        if len(present) < (1 if self.at_site else 2):
            raise DataError(
                codes.TOO_FEW_CLASSES,
                f"{len(present)} class(es) with images; at least 2 are needed",
                where=self.path,
            )
        if present[0] < 0 or present[-1] >= len(names):
            raise DataError(
                codes.INVALID_LABEL,
                f"labels run from {present[0]} to {present[-1]}; allowed: 0..{len(names) - 1}",
                where=self.path,
            )
        for part in parts:
            samples += [
                Sample(self.path, i, int(label), f"{part}-{i:07d}", split=part)
                for i, label in enumerate(labels[part])
            ]
        catalogue = Catalogue(tuple(samples), names, False, "grey")
        return self._identify_samples(catalogue) if self.at_site else catalogue

    def _identify_samples(self, catalogue: Catalogue) -> Catalogue:
        """Add identities, which takes all pixels, and leave out test images that are copies."""
        hashes: dict[Sample, bytes] = {}
        with _NpzArchive(self.path) as archive:
            for part in ARCHIVE_PARTS:
                rows = [sample for sample in catalogue.samples if sample.split == part]
                for index, image in archive.rows(part, range(len(rows))) if rows else ():
                    hashes[rows[index]] = hash_pixels(image)
        trained = {own for sample, own in hashes.items() if sample.split != "test"}
        kept = {s: own for s, own in hashes.items() if s.split != "test" or own not in trained}
        notes = count_reasons([_TEST_COPY] * (len(hashes) - len(kept)), len(hashes), "images")
        return replace(
            catalogue,
            samples=tuple(kept),
            notes=tuple(map(str, notes)),
            identities=tuple(Identity((), (own,)) for own in kept.values()),
        )

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read pixels as [N, size, size] uint8, in the order of `samples`.

        Raises:
            DataError: E330 or E331
        """
        pixels = np.empty((len(samples), self.size, self.size), np.uint8)
        with _NpzArchive(self.path) as archive:
            for part in ARCHIVE_PARTS:
                targets: dict[int, list[int]] = defaultdict(list)  # row in archive -> in `pixels`
                for target, sample in enumerate(samples):
                    if sample.split == part:
                        targets[sample.index].append(target)
                for index, image in archive.rows(part, sorted(targets)) if targets else ():
                    grey = (image @ _LUMA if image.ndim == 3 else image).astype(np.float32)
                    resized = np.clip(resize_to_square(grey, self.size), 0, 255)
                    pixels[targets[index]] = np.rint(resized).astype(np.uint8)
        return Cohort(pixels, np.array([sample.label for sample in samples], np.int64), "grey")


class _NpzArchive:
    """Reader of .npz files from unknown sources.

    It checks array headers before it allocates memory, and never loads pickles.
    """

    def __init__(self, path: str) -> None:
        self._path = path

    def __enter__(self) -> _NpzArchive:
        file = Path(self._path).expanduser()
        check_regular_file(file, self._path)
        self._zip = self._guard(lambda: zipfile.ZipFile(file))
        return self

    def __exit__(self, *_: object) -> None:
        self._zip.close()

    def has(self, name: str) -> bool:
        return f"{name}.npy" in self._zip.namelist()

    def labels(self, part: str) -> npt.NDArray[np.int64]:
        """Return the labels of one part as [N], checked against the number of its images."""
        name = f"{part}_labels"
        if not self.has(name):
            raise DataError(
                codes.INVALID_LABEL, f"has no array {name}", where=self._path, fix="add the labels"
            )
        with self._array(name) as (stream, shape, dtype):
            if dtype.kind not in "iub" or not (len(shape) == 1 or shape[1:] == (1,)):
                raise DataError(
                    codes.INVALID_LABEL,
                    f"{name} is not one integer per image",
                    where=self._path,
                    fix="multi-label tasks are not supported",
                )
            count = self._images(part)[0]
            if shape[0] != count:
                raise DataError(
                    codes.INVALID_LABEL,
                    f"{name} has {shape[0]} labels for {count} images",
                    where=self._path,
                )
            raw = self._guard(lambda: stream.read(count * dtype.itemsize))
        if len(raw) < count * dtype.itemsize:
            raise DataError(
                codes.UNREADABLE_IMAGE,
                f"{name} is cut short",
                where=self._path,
                fix="download the archive again",
            )
        return np.frombuffer(raw, dtype).astype(np.int64)

    def rows(
        self, part: str, indices: Sequence[int]
    ) -> Iterator[tuple[int, npt.NDArray[np.uint8]]]:
        """Yield (index, image) for ascending `indices`; images are [H, W] or [H, W, 3].

        If the archive is compressed, the images between them are read and dropped.
        """
        count, *shape = self._images(part)
        stride = int(np.prod(shape))
        if indices and not 0 <= indices[0] <= indices[-1] < count:
            raise DataError(
                codes.UNREADABLE_IMAGE,
                f"{part}_images has {count} images, fewer than when it was listed",
                where=self._path,
            )
        with (
            self._array(f"{part}_images") as (stream, _, _dtype),
            self._seekable(f"{part}_images", stream, count * stride) as (file, start),
        ):
            position = 0
            for index in indices:
                if file is stream:
                    self._skip(stream, (index - position) * stride)
                else:
                    file.seek(start + index * stride)
                raw = self._guard(lambda: file.read(stride))
                if len(raw) < stride:
                    raise DataError(
                        codes.UNREADABLE_IMAGE,
                        f"{part}_images is cut short",
                        where=self._path,
                        fix="download the archive again",
                    )
                image = np.frombuffer(raw, np.uint8).reshape(shape)
                yield index, image[..., 0] if shape[-1] == 1 and len(shape) == 3 else image
                position = index + 1

    def _images(self, part: str) -> tuple[int, ...]:
        """Return the checked shape of the images of one part."""
        with self._array(f"{part}_images") as (_, shape, dtype):
            is_2d = len(shape) == 3 or (len(shape) == 4 and shape[3] in (1, 3))
            if (
                dtype != np.uint8
                or not is_2d
                or not all(8 <= side <= SIDE_CAP for side in shape[1:3])
                or shape[0] > COUNT_CAP
            ):
                sides = " x ".join(map(str, shape))
                raise DataError(
                    codes.INVALID_ARRAY_SHAPE,
                    f"{part}_images is {dtype} [{sides}]; allowed: uint8 [N, H, W] or"
                    " [N, H, W, 1 or 3]",
                    where=self._path,
                )
        return shape

    @contextmanager
    def _array(
        self, name: str
    ) -> Iterator[tuple[IO[bytes], tuple[int, ...], np.dtype[np.generic]]]:
        """Open an array, check its header, and return (stream of its bytes, shape, dtype)."""
        member = self._zip.getinfo(f"{name}.npy")
        if member.file_size > MEMBER_CAP or (
            member.file_size > 2**26 and member.file_size > 500 * max(member.compress_size, 1)
        ):
            raise DataError(
                codes.UNREADABLE_IMAGE,
                f"{name} inflates to {member.file_size >> 20} MB, which is not plausible",
                where=self._path,
            )
        with self._guard(lambda: self._zip.open(member)) as stream:
            shape, fortran, dtype = self._guard(lambda: _read_array_header(stream))
            if dtype.hasobject:
                raise DataError(
                    codes.UNREADABLE_IMAGE,
                    f"{name} holds Python objects, which are never loaded",
                    where=self._path,
                    fix="store numbers",
                )
            if fortran and len(shape) > 1:
                raise DataError(
                    codes.INVALID_ARRAY_SHAPE,
                    f"{name} is in Fortran order",
                    where=self._path,
                    fix="save it with numpy.ascontiguousarray",
                )
            yield stream, shape, dtype

    @contextmanager
    def _seekable(self, name: str, stream: IO[bytes], size: int) -> Iterator[tuple[IO[bytes], int]]:
        """Return a file that can seek to the next `size` bytes of `stream`, and their offset in it.

        That is the archive itself if the array is stored uncompressed, else `stream`.
        """
        member = self._zip.getinfo(f"{name}.npy")
        if member.compress_type != zipfile.ZIP_STORED:
            yield stream, 0
            return
        if stream.tell() + size > member.file_size:
            raise DataError(
                codes.UNREADABLE_IMAGE,
                f"{name} is cut short",
                where=self._path,
                fix="download the archive again",
            )
        with Path(self._path).expanduser().open("rb") as file:
            file.seek(member.header_offset + _NAME_LENGTHS_OFFSET)
            lengths = self._guard(lambda: file.read(4))  # two little-endian 16-bit numbers
            name_and_extra = int.from_bytes(lengths[:2], "little")
            name_and_extra += int.from_bytes(lengths[2:], "little")
            yield file, file.tell() + name_and_extra + stream.tell()

    def _skip(self, stream: IO[bytes], count: int) -> None:
        for start in range(0, count, 2**22):
            part = min(2**22, count - start)
            self._guard(partial(stream.read, part))

    def _guard(self, read: Callable[[], T]) -> T:
        """Call `read` and turn what it raises into a DataError."""
        problem: DataError | None = None
        try:
            return read()
        except PermissionError as failure:
            problem = translate_os_error(failure, self._path)
        except Exception:
            problem = DataError(
                codes.UNREADABLE_IMAGE,
                "is not an .npz archive, or a damaged one",
                where=self._path,
                fix="download it again",
            )
        raise problem


def _read_array_header(stream: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[np.generic]]:
    """Return (shape, whether it is in Fortran order, dtype)."""
    readers = {(1, 0): npy.read_array_header_1_0, (2, 0): npy.read_array_header_2_0}
    shape, fortran, dtype = readers[npy.read_magic(stream)](stream)
    return tuple(int(side) for side in shape), bool(fortran), dtype
