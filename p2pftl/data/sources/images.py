"""Ordinary image files in class folders or listed in a table (data source `images`)."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, ClassVar, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Interval

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import (
    explain_unsupported_file,
    find_archive,
    is_folder,
    open_file,
)
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.class_folders import read_class_folders
from p2pftl.data.cohort import (
    Cohort,
    DataSource,
    Group,
    Sample,
    Window,
)
from p2pftl.data.colour import (
    LACKS_COLOUR,
    MADE_GREY,
    MIN_COLOUR_IMAGES,
    ColourCoverage,
    get_pixel_shape,
)
from p2pftl.data.files import describe_file_by_position, natural_sort_key
from p2pftl.data.findings import (
    DataWarning,
    SkipReason,
    WarningCollector,
    make_unnamed_rows_error,
    raise_if_error,
)
from p2pftl.data.image_file import (
    FILE_CAP,
    ImageMetadata,
    PictureDecoder,
)
from p2pftl.data.manifest import (
    Manifest,
    ManifestRow,
    check_has_table,
    parse_manifest,
)
from p2pftl.data.path_names import is_image, normalise_path
from p2pftl.data.patients import (
    name_patient_by_path,
)
from p2pftl.data.plain_layouts import check_table_needs_no_guess
from p2pftl.data.sources.file_source import FileSource
from p2pftl.data.sources.listing import (
    NO_PATIENTS_NAMED,
    ListedItem,
    Listing,
    explain_missing_patients,
)
from p2pftl.data.stored_scan import PixelSize, Rescanner, StoredScan
from p2pftl.data.tables import read_table

MIN_GREY_LEVELS = 48  # out of 256, that 16-bit images must keep after conversion
_OTHER_FORMAT = SkipReason(codes.UNREADABLE_IMAGE, "left out: not a supported image format")
_STRETCHED = SkipReason(
    codes.IMAGE_CONVERTED, "stretched: not square; stretch: false keeps their shape"
)
_FILLED = SkipReason(codes.IMAGE_CONVERTED, "filled: they are not square, and get a black border")

_Lines = dict[ManifestRow, ManifestRow]
"""The row of each image, with the line of the manifest that lists the image or its folder."""


@dataclass(frozen=True)
class Images(FileSource):
    """PNG, JPEG, BMP, TIFF, WebP, PGM or GIF files as 8-bit grey or RGB, resampled to a square.

    Images are not cropped. Grey is luma (ITU-R 601-2). Transparent pixels are blended with black.

    Attributes:
        path: folder of the images. Without `manifest`, it has one folder per class, possibly inside
            the folders train, val and test. A zip file counts as a folder.
        manifest: CSV table `file,label[,patient][,split][,scanner]`. `file` is an image or a
            folder of images, relative to `path` (by default, to the table's folder). Images
            share one label if they are in the same listed folder, or have the same value in a
            column `study`.
        size: side length in pixels to which the images are resampled
        classes: class names in label order
        targets: numeric manifest columns to predict instead of `label`: 0 or 1 for `task:
            multilabel`, any number for `task: regression`. An empty cell is an unknown value.
        block: number of consecutive files of a class (in natural path order) that the split keeps
            together, if patients are unknown. Without `block` or a patient column, single images
            are split. In both cases scores are optimistic if a patient is divided. Identical images
            and near copies stay together.
        bits: number of bits actually used in 16-bit files
        window: intensity window as (centre, width) of the stored values of 16-bit files, instead of
            `bits`. For lungs in files that store HU + 32768, use [32218, 1500].
        stretch: true stretches non-square images to a square, and false pads them with black
        broken: how to handle bad files, bad table lines and conflicting copies. `refuse` lists
            them all and stops with an error. `skip` leaves them out and counts them.
        colour: true reads the images as RGB, and false as grey. null chooses RGB if at least half
            of the images are in colour.
        hu_window: for pictures of CT slices, the window (centre, width) in HU that they show from
            black to white. They can then be rescanned, and the trained model also reads DICOM.
        pixel_mm: size of the stored pixels in mm, for rescanning with another kernel or dose
        original_kernel: reconstruction kernel of the images whose column `kernel` names
            no known one. It is needed only to rescan them with another kernel.
    """

    path: str | None = None
    manifest: str | None = None
    size: Annotated[int, Interval(ge=16, le=1024)] = 128
    classes: tuple[str, ...] | None = None
    targets: tuple[str, ...] = ()
    block: Annotated[int, Ge(1)] | None = None
    bits: Annotated[int, Interval(ge=9, le=16)] = 16
    window: Window | None = None
    stretch: bool = True
    broken: Literal["refuse", "skip"] = "refuse"
    colour: bool | None = None
    hu_window: Window | None = None
    pixel_mm: PixelSize | None = None
    original_kernel: str | None = None
    is_grey: ClassVar[bool] = True

    @property
    def declared_scan(self) -> StoredScan:
        return StoredScan.declare(self.original_kernel, self.pixel_mm, self.hu_window)

    def find_items(self) -> Listing:
        """List and validate the image files.

        Raises:
            DataError: E301..E308, E330, E333, E334
        """
        check_ct_pictures_are_grey(self)
        root = self.data_path
        if root is None:
            fix = "give a folder or a table"
            raise DataError(
                codes.DATA_NOT_FOUND,
                "neither path nor manifest is given, so the location of the images is unknown",
                where="data",
                fix=fix,
            )
        notes = WarningCollector(self.broken, self.open_cache().save_fault_list)
        lines, manifest = self._list_rows(root, notes)
        rows = [*lines]
        notes.totals["files"] = len(rows) + len(notes.reasons["files"])
        # Decode the files, and skip or reject those that are bad.
        results = self.open_cache().decode_and_index(
            self.decoder, [ListedFile(r.file, r.where) for r in rows]
        )
        if self.should_switch_to_colour(results):
            return replace(self, colour=True).find_items()
        facts: dict[Path, ImageMetadata] = {}
        for row, result in zip(rows, results, strict=True):
            with notes.skip_on_error("files", file=row.file):
                facts[row.file] = raise_if_error(result)
        if not facts:
            raise notes.make_no_usable_data_error("image", root)
        self.check_images([*facts.values()], _STRETCHED if self.stretch else _FILLED, root, notes)
        return self._build_listing(lines, facts, manifest, notes)

    @property
    def _root(self) -> Path:
        return normalise_path(self.path or Path(self.manifest or "").parent)

    def _build_listing(
        self,
        lines: _Lines,
        facts: Mapping[Path, ImageMetadata],
        manifest: Manifest,
        notes: WarningCollector,
    ) -> Listing:
        """List the images that were decoded, which are the keys of `facts`."""
        root = self.data_path or ""
        rows = sorted(lines, key=lambda row: natural_sort_key(str(row.file)))
        # Skipped files are included here, so that skipping a file does not shift the blocks.
        group, keys = self._assign_patients(rows)
        items = [
            _make_item(row, lines[row], facts[row.file], key, root)
            for row, key in zip(rows, keys, strict=True)
            if row.file in facts
        ]
        if len({bool(row.patient if group == "patient" else row.bag) for row in rows}) > 1:
            notes.objections.append(make_unnamed_rows_error(root))
        if group != "patient":
            notes.findings.append(self._explain_missing_patients(group))
        return Listing(
            items,
            notes,
            "images",
            root,
            names_patients=group == "patient",
            manifest=manifest,
            has_blocks=bool(self.block),
            group=group,
            is_colour=self.reads_colour,
        )

    def should_switch_to_colour(self, results: Sequence[ImageMetadata | DataError]) -> bool:
        """Return whether `colour` is unset and the decoded files are a colour data set."""
        colourings = [image.colouring for image in results if isinstance(image, ImageMetadata)]
        if self.colour is not None or not colourings:
            return False
        return colourings.count(ColourCoverage.FULL) >= MIN_COLOUR_IMAGES * len(colourings)

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read pixels as [N, size, size] or [N, 3, size, size] uint8.

        Raises:
            DataError: E3xx if a file has changed since `list_samples` checked it
        """
        return self._make_cohort(samples, self.read_pixels(samples), "grey")

    def read_pixels(self, samples: Sequence[Sample]) -> npt.NDArray[np.uint8]:
        """Return the pixels of samples, shaped as in `read`."""
        root = self.data_path
        files = [
            ListedFile(Path(sample.file), f"{root}: image {number} of the {len(samples)} asked for")
            for number, sample in enumerate(samples, 1)
        ]
        return self.read_files(files, [sample.rescan for sample in samples])[0]

    def read_files(
        self, files: Sequence[ListedFile], rescans: Sequence[Rescanner | None] = ()
    ) -> tuple[npt.NDArray[np.uint8], list[ImageMetadata]]:
        """Return the pixels of image files, shaped as in `read`, and each file's metadata."""
        cache = self.open_cache()
        facts = []
        shape = get_pixel_shape(self.size, is_colour=self.reads_colour)
        pixels = cache.allocate_array((len(files), *shape), np.uint8)
        loaded = cache.load_or_rescan(self.decoder, files, rescans or [None] * len(files))
        for image, decoded in zip(pixels, loaded, strict=True):
            image[:] = decoded.arrays["pixels"]
            facts.append(decoded.facts)
        return pixels, facts

    @property
    def decoder(self) -> PictureDecoder:
        """The decoder that converts an image file to the network's input."""
        return PictureDecoder(self.size, self.value_range_16bit, self.stretch, self.reads_colour)

    @property
    def value_range_16bit(self) -> tuple[float, float]:
        """The values of a 16-bit image that become black and white."""
        if self.window is None:
            return 0, 2**self.bits - 1
        centre, width = self.window
        return centre - width / 2, centre + width / 2

    def _list_rows(self, root: str, notes: WarningCollector) -> tuple[_Lines, Manifest]:
        """List the images with their labels, and return the manifest that they come from."""
        check_has_table(self.targets, self.manifest, self.columns)
        if self.path and find_archive(self._root) and not is_folder(self._root):
            open_file(self._root, root, FILE_CAP)  # raises the specific error for a bad zip file
        if not self.manifest:
            files = self.list_files(root)
            _check_other_files(files, root, notes)
            classes = self.get_declared_classes()
            manifest = read_class_folders(self._root, files, classes, notes)
            return {row: row for row in manifest.rows}, manifest
        table = read_table(self.manifest, allow_ragged=True, checks_numbers=False)
        manifest = parse_manifest(
            table,
            str(self._root),
            self.targets,
            allow_ids=False,
            further=self.columns,
            notes=notes,
        )
        notes.findings += manifest.findings
        rows = _list_table_images(manifest, self, notes)
        listed = [row.file for row in rows]
        if self._may_need_guess(self.manifest):
            check_table_needs_no_guess(self._root, listed, self.manifest, "split" in table.columns)
        if self.path:  # without it, the manifest's folder may hold unrelated images
            listed += [*manifest.left_out, *(row.file for row in manifest.rows)]
            self._count_unlisted_files(self.manifest, self._root, listed, notes)
        return rows, manifest

    def check_images(
        self,
        facts: Sequence[ImageMetadata],
        not_square: SkipReason,
        root: str,
        notes: WarningCollector,
    ) -> None:
        """Check the contrast of the images, and warn about conversions.

        `not_square` is the warning to record for each non-square image.

        Raises:
            DataError: E330 for 16-bit images that would be clipped or lose their contrast
        """
        self._check_contrast(facts, root, notes)
        notes.totals["images"] = len(facts)
        reasons = notes.reasons["images"]
        reasons += [reason for image in facts for reason in image.reasons]
        if self.reads_colour:
            reasons += [LACKS_COLOUR for image in facts if not image.has_distinct_channels]
        else:
            reasons += [MADE_GREY for image in facts if image.colouring]
        reasons += [not_square for image in facts if not image.is_square]

    def describe_preprocessing(self) -> dict[str, object]:
        window = {"hu_window": self.hu_window} if self.hu_window else {}
        return {"stretch": self.stretch, "deep_range": self.value_range_16bit, **window}

    def _check_contrast(
        self, facts: Sequence[ImageMetadata], root: str, notes: WarningCollector
    ) -> None:
        ranges = np.array([image.deep_range for image in facts if image.deep_range])
        if not len(ranges):
            return
        black, white = self.value_range_16bit
        low, high = np.median(ranges, axis=0)  # the median ignores outliers, such as metal
        levels = 255 * max(0, min(high, white) - max(low, black)) / (white - black)
        if self.window is None and (ranges.min() < 0 or ranges.max() > white):
            problem = f"have values from {ranges.min()} to {ranges.max()}, beyond {self.bits} bits"
        elif levels < MIN_GREY_LEVELS:
            problem = (
                f"have values from {low:.0f} to {high:.0f}, which leaves {levels:.0f} grey levels"
            )
        else:
            return
        fix = f"set data.window: [{(low + high) / 2:.0f}, {high - low:.0f}] to keep all values"
        # Guess from the lowest value which offset was added to the CT numbers.
        if 28000 < low < 32768:
            offset = 32768
        elif low < 0:
            offset = 0
        else:
            offset = 1024
        fix += f"; for lungs in files of HU + {offset} use [{offset - 550}, 1500]"
        error = DataError(codes.UNREADABLE_IMAGE, f"16-bit images {problem}", where=root, fix=fix)
        self.refuse_cohort(error, notes)

    def _assign_patients(self, rows: Sequence[ManifestRow]) -> tuple[Group, list[str]]:
        """Group images for splitting; return the kind of grouping and each image's group."""
        has_patients = any(row.patient for row in rows)
        if has_patients and self.block:
            raise DataError(
                codes.PATIENT_IDENTITY,
                "the manifest names patients, so data.block is not needed to group their images",
                where=self.manifest or "",
                fix="remove block",
            )
        if has_patients:
            return "patient", [row.patient or row.where for row in rows]
        if not self.block and all(row.bag for row in rows):  # a patient may have several studies
            return "block", [row.bag for row in rows]
        if self.block:
            return "block", _group_image_blocks(rows, self.block)
        return "image", [str(row.file) for row in rows]

    def _explain_missing_patients(self, group: Group) -> DataWarning:
        if group == "image":
            return explain_missing_patients(
                "set data.block, or name the patients in a table or as the third item of a dataset"
            )
        blocks = f"blocks of {self.block} files" if self.block else "studies or series, as blocks,"
        return DataWarning(
            codes.PATIENT_IDENTITY,
            f"{NO_PATIENTS_NAMED}, so {blocks} are split; if a patient is in"
            " several blocks, scores are optimistic: name the patients in a table",
        )


def check_ct_pictures_are_grey(source: DataSource) -> None:
    """Raise E330 if a source of pictures declares a CT window, but reads colours."""
    if source.can_rescan and source.reads_colour:
        problem = "a CT window is declared, but the images are read in colour"
        fix = "set data.colour: false, or remove data.hu_window"
        raise DataError(codes.UNREADABLE_IMAGE, problem, where="data.hu_window", fix=fix)


def _make_item(
    row: ManifestRow, line: ManifestRow, image: ImageMetadata, patient: str, root: str
) -> ListedItem:
    """Build the item of an image. Its name and key depend only on the `line` that lists it."""
    name = line.patient or name_patient_by_path(line.file, root)
    folder = name.rpartition("/")[2]  # an operator knows a folder by its own name
    return ListedItem(
        row.file,
        0,
        row.where,
        fingerprints=(image.fingerprint,),
        content=image.fingerprint,
        patient=patient,
        names=(name,),
        row=row,
        class_name=row.label,
        series=(row.file.parent, row.file.parent),
        signature=image.signature,
        grey_fingerprint=image.grey_fingerprint,
        line=line.where,
        given_ids=(name, folder) if folder in row.file.parent.parts else (),
        key=line.patient or line.bag or name,
    )


def select_images(paths: Sequence[Path], where: str, notes: WarningCollector) -> list[Path]:
    """Return the paths that have an image suffix, and record the other files as skipped.

    Raises:
        DataError: E330 for a zip file that cannot be opened, unless `notes` skips it
    """
    for number, path in enumerate(paths, 1):
        if find_archive(path) == path:  # a readable zip file would have been expanded
            with notes.skip_on_error("files", file=path):
                open_file(path, describe_file_by_position(where, number, len(paths)), FILE_CAP)
        elif not is_image(path):
            notes.reasons["files"] += explain_unsupported_file(path, _OTHER_FORMAT)
    return [*filter(is_image, paths)]


def _check_other_files(files: Sequence[Path], root: str, notes: WarningCollector) -> None:
    """Count the files that are not images, and raise E301 for a dead link to a class folder."""
    if any(not path.suffix and path.is_symlink() and not path.exists() for path in files):
        raise DataError(
            codes.DATA_NOT_FOUND,
            "the image folder has a link to a folder that does not exist",
            where=root,
            fix="remove the link, or restore the folder",
        )
    select_images(files, root, notes)


def _list_table_images(manifest: Manifest, source: Images, notes: WarningCollector) -> _Lines:
    """Expand manifest rows into one row per image. The images of a listed folder stay together."""
    lines = {line.file: line for line in manifest.rows if not is_folder(line.file)}
    rows = {line: line for line in lines.values()}
    # Visit the deepest paths first, so that the most specific line wins.
    for line in sorted(manifest.rows, key=lambda line: -len(line.file.parts)):
        if line.file in lines:
            continue
        files = select_images(source.list_files(line.file, line.where), line.where, notes)
        if not files:
            problem = "the folder named in the manifest has no image"
            error = DataError(
                codes.DATA_NOT_FOUND, problem, where=line.where, fix="remove the line"
            )
            notes.record_fault("lines", error, file=line.file)
        for number, file in enumerate(files, 1):
            if not manifest.is_left_out(file) and lines.setdefault(file, line) is line:
                where = describe_file_by_position(line.where, number, len(files))
                group = line.split_group or line.where
                rows[replace(line, file=file, where=where, split_group=group)] = line
    return rows


def _group_image_blocks(rows: Sequence[ManifestRow], block: int) -> list[str]:
    rank: dict[tuple[str, str, str], int] = defaultdict(int)
    keys = []
    for row in rows:
        group = (row.label, row.scanner + row.site, row.split)
        keys.append("|".join((*group, str(rank[group] // block))))
        rank[group] += 1
    return keys
