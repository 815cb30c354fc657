"""Ordinary image files in class folders or listed in a table (data source `images`)."""

from __future__ import annotations

import difflib
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Interval

from p2pftl import codes
from p2pftl.data.archives import (
    explain_other_file,
    find_archive,
    is_folder,
    list_folders,
    list_unfolded_files,
    open_file,
)
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.class_names import number_classes, simplify_spelling, unify_spellings
from p2pftl.data.cohort import (
    Catalogue,
    Cohort,
    Group,
    Sample,
    SiteSource,
    Survey,
    Window,
    stack_targets,
)
from p2pftl.data.files import name_file_by_rank, natural_sort_key
from p2pftl.data.findings import (
    Finding,
    Reason,
    count_reasons,
    explain_omission,
    make_empty_error,
)
from p2pftl.data.manifest import ManifestRow, check_has_table, find_amounts, read_manifest
from p2pftl.data.patients import (
    hash_samples,
    make_identity,
    merge_keys,
    name_by_path,
    pseudonymize_keys,
)
from p2pftl.data.scanner import Scanner
from p2pftl.data.sources.image_file import (
    FILE_CAP,
    FORMATS,
    ImageFacts,
    PictureDecoder,
)
from p2pftl.errors import DataError

MIN_GREY_LEVELS = 48  # of 256, that 16-bit images must be left with
_OTHER_FORMAT = Reason(codes.UNREADABLE_IMAGE, "left out: no image format that is read")
_NO_PATIENTS = {
    "image": "no patients are named, so single images are split; if several are of one patient,"
    " scores are optimistic: set data.block, or name the patients in a table or as the third item"
    " of a dataset",
    "block": "no patients are named, so blocks of {block} files are split; if a patient is in"
    " several blocks, scores are optimistic: name the patients in a table",
}
_STRETCHED = Reason(
    codes.IMAGE_CONVERTED, "stretched: not square; stretch: false keeps their shape"
)
_FILLED = Reason(codes.IMAGE_CONVERTED, "filled: they are not square, and get a black border")
_NOT_IN_TABLE = Reason(codes.INVALID_LABEL, "left out: no line of the table names them")


@dataclass(frozen=True)
class Images(SiteSource):
    """PNG, JPEG, BMP, TIFF, WebP or PGM files as 8-bit grey, resampled (not cropped) to a square.

    Colour becomes luma (ITU-R 601-2); transparent pixels are blended with black.

    Attributes:
        path: folder of the images. Without `manifest` it has one folder per class, or with
            `folders: scanner/class` one folder per scanner, each with the same class folders. A zip
            file counts as a folder.
        manifest: CSV table `file,label[,patient][,split][,scanner]`; `file` is an image or the
            folder of one patient, relative to `path`, or to the folder of the table without it
        size: side of the images in pixels
        folders: meaning of the folders below `path`: class, or scanner/class
        classes: class names in label order
        targets: columns of the manifest with numbers, instead of `label`: 0 or 1 for `task:
            multilabel`, any for `task: regression`; an empty cell is an unknown value
        block: number of consecutive files of a class (in natural order of path) that the split
            keeps together, where patients are not known. Without it and without a patient column
            single images are split. Either way scores are optimistic if a patient is divided.
            Identical images always stay together.
        bits: bits in use in 16-bit files
        window: instead of `bits`: (centre, width) of the stored values of 16-bit files that are
            told apart; for lungs in files of HU + 32768 it is [32218, 1500]
        stretch: whether images that are not square are stretched, or get a black border
        broken: refuse the folder if one file is bad, or skip bad files and count them
        dataset_range: set by `p2pftl.run` for its copy of datasets: the values that black and white
            have there, for each channel
    """

    path: str | None = None
    manifest: str | None = None
    size: Annotated[int, Interval(ge=16, le=1024)] = 128
    folders: Literal["class", "scanner/class"] = "class"
    classes: tuple[str, ...] | None = None
    targets: tuple[str, ...] = ()
    block: Annotated[int, Ge(1)] | None = None
    bits: Annotated[int, Interval(ge=9, le=16)] = 16
    window: Window | None = None
    stretch: bool = True
    broken: Literal["refuse", "skip"] = "refuse"
    dataset_range: tuple[tuple[float, float], ...] | None = None

    def list_samples(self, scanners: Mapping[str, Scanner], seed: int) -> Catalogue:
        """List the images and check each.

        Raises:
            DataError: E301..E308, E330, E333, E334
        """
        return self.survey().annotate_catalogue()

    def survey(self) -> Survey:
        """Return the catalogue, and all that was left out, changed, guessed or is in doubt."""
        root = self.path or self.manifest
        if root is None:
            fix = "give a folder or a table"
            raise DataError(
                codes.DATA_NOT_FOUND, "neither path nor manifest is given", where="data", fix=fix
            )
        check_has_table(self.targets, self.manifest)
        omissions: list[Reason] = []
        lines: dict[str, Path] = {}
        if self.manifest:
            manifest = read_manifest(self.manifest, self.path, self.targets, at_site=self.at_site)
            listed, findings = (
                _list_table_images(manifest.rows, omissions, self.broken),
                manifest.findings,
            )
            lines = {row.where: row.file for row in manifest.rows}
            omissions += [_NOT_IN_TABLE] * self._count_unlisted(listed)
        else:
            listed, findings = self._list_class_folders(root, omissions), ()
        file_count = len(listed) + len(omissions)
        inspected = self._inspect_images(listed, omissions)
        if not inspected:
            raise make_empty_error("image", omissions, root)
        listed.sort(key=lambda row: natural_sort_key(str(row.file)))
        rows = [row for row in listed if row in inspected]
        facts = [inspected[row] for row in rows]
        self.check_contrast(facts, root)
        classes, numbers = self.targets, [0] * len(rows)
        if not self.targets:
            labels, sites = [row.label for row in rows], [row.scanner for row in rows]
            names, renamings = unify_spellings(labels, sites, self.classes, "images")
            findings += renamings
            rows = [replace(row, label=name) for row, name in zip(rows, names, strict=True)]
            places = [row.where for row in rows]
            classes, numbers = number_classes(names, self.classes, places, root, self.at_site)
        patients = _join_patients(rows, facts, self._assign_patients(listed))
        samples = tuple(
            Sample(str(row.file), 0, number, patient, row.scanner, row.split, row.targets)
            for row, number, patient in zip(rows, numbers, patients, strict=True)
        )
        findings = (
            *count_reasons(omissions, file_count, "files"),
            *count_reasons(
                explain_images(facts, _STRETCHED if self.stretch else _FILLED), len(rows), "images"
            ),
            *findings,
        )
        has_patients = any(row.patient for row in rows)
        group: Group = "patient" if has_patients else "block" if self.block else "image"
        if problem := _NO_PATIENTS.get(group):
            findings += (Finding(codes.PATIENT_IDENTITY, problem.format(block=self.block)),)
        amounts = find_amounts(self.targets, rows)
        checksum = hash_samples(samples, [image.fingerprint for image in facts])
        identities = tuple(
            make_identity([_name_patient(row, lines, root)], [image.fingerprint])
            for row, image in zip(rows, facts, strict=True)
        )
        catalogue = Catalogue(
            samples,
            classes,
            False,
            "grey",
            amounts=amounts,
            checksum=checksum,
            group=group,
            identities=identities,
        )
        return Survey(catalogue, findings)

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read pixels as [N, size, size] uint8.

        Raises:
            DataError: E3xx if a file has changed since `list_samples` checked it
        """
        root, cache = self.path or self.manifest, self.open_cache()
        files = [
            ListedFile(Path(sample.file), f"{root}: image {number} of the {len(samples)} asked for")
            for number, sample in enumerate(samples, 1)
        ]
        pixels = cache.allocate((len(samples), self.size, self.size), np.uint8)
        for row, decoded in enumerate(cache.load(self.decoder, files)):
            pixels[row] = decoded.arrays["grey"]
        labels = np.array([sample.label for sample in samples], np.int64)
        targets = stack_targets(samples)
        return Cohort(pixels, labels, "grey", targets=targets, target_names=self.targets)

    @property
    def decoder(self) -> PictureDecoder:
        """What makes the network's input of a file."""
        return PictureDecoder(self.size, self.deep_range, self.stretch)

    @property
    def deep_range(self) -> tuple[float, float]:
        """The values of a 16-bit image that become black and white."""
        if self.window is None:
            return 0, 2**self.bits - 1
        centre, width = self.window
        return centre - width / 2, centre + width / 2

    def _count_unlisted(self, rows: Sequence[ManifestRow]) -> int:
        """Count the images below `path` without a line. A table's own folder can hold anything."""
        if self.path is None:
            return 0
        named = {row.file for row in rows}
        found = (Path(os.path.normpath(path)) for path in list_unfolded_files(self.path))
        return sum(path.suffix.lower() in FORMATS and path not in named for path in found)

    def _list_class_folders(self, root: str, omissions: list[Reason]) -> list[ManifestRow]:
        """Return a row for each image in a class folder, and count the other files."""
        base = Path(root).expanduser()
        depth = 2 if self.folders == "scanner/class" else 1
        if find_archive(base) and not is_folder(base):
            open_file(base, root, FILE_CAP)  # tells what is wrong
        found = list_unfolded_files(root)
        if any(not path.suffix and path.is_symlink() and not path.exists() for path in found):
            raise DataError(
                codes.DATA_NOT_FOUND,
                "holds a link to a folder that is not there",
                where=root,
                fix="remove the link, or restore the folder",
            )
        images = select_images(found, root, omissions, self.broken)
        folders = {path: _list_named_folders(path.parent, base) for path in images}
        files = [path for path in images if len(folders[path]) >= depth]
        omissions += [Reason(codes.INVALID_LABEL, "left out: in no class folder")] * (
            len(images) - len(files)
        )
        if not files:
            raise DataError(
                codes.TOO_FEW_CLASSES,
                f"no images in {self.folders} folders",
                where=root,
                fix="put each image in the folder of its class; see data.folders",
            )
        rows = []
        for number, path in enumerate(files, 1):
            parts = [name for name, _ in folders[path]]
            where, scanner = name_file_by_rank(root, number, len(files)), parts[0] * (depth == 2)
            rows.append(ManifestRow(where, path, parts[depth - 1], scanner=scanner))
        if depth == 2:
            _check_same_classes(rows, dict(folders[path][0] for path in files), root)
        return rows

    def _inspect_images(
        self, rows: Sequence[ManifestRow], omissions: list[Reason]
    ) -> dict[ManifestRow, ImageFacts]:
        """Return the facts of the images that can be used, and count the others."""
        files, facts = [ListedFile(row.file, row.where) for row in rows], {}
        results = self.open_cache().index(self.decoder, files)
        for row, result in zip(rows, results, strict=True):
            if isinstance(result, DataError):
                omissions.append(explain_omission(result, self.broken))
            else:
                facts[row] = result
        return facts

    def check_contrast(self, facts: Sequence[ImageFacts], root: str) -> None:
        """Refuse 16-bit images that `bits` would cut off, or that would lose their contrast."""
        ranges = np.array([image.deep_range for image in facts if image.deep_range])
        if not len(ranges):
            return
        black, white = self.deep_range
        low, high = np.median(ranges, axis=0)  # of a usual image: one with metal says little
        levels = 255 * max(0, min(high, white) - max(low, black)) / (white - black)
        if self.window is None and (ranges.min() < 0 or ranges.max() > white):
            problem = f"have values from {ranges.min()} to {ranges.max()}, beyond {self.bits} bits"
        elif levels < MIN_GREY_LEVELS:
            problem = f"have values from {low:.0f} to {high:.0f}, which leaves {levels:.0f} greys"
        else:
            return
        fix = f"set data.window: [{(low + high) / 2:.0f}, {high - low:.0f}] to keep them all"
        offset = 32768 if 28000 < low < 32768 else 0 if low < 0 else 1024
        fix += f"; for lungs in files of HU + {offset} take [{offset - 550}, 1500]"
        raise DataError(codes.UNREADABLE_IMAGE, f"16-bit images {problem}", where=root, fix=fix)

    def _assign_patients(self, rows: Sequence[ManifestRow]) -> dict[Path, str]:
        """Return file -> key of its patient. Files that are left out count, so no block moves."""
        has_patients = any(row.patient for row in rows)
        if has_patients and self.block:
            raise DataError(
                codes.PATIENT_IDENTITY,
                "the manifest names patients, so block is not needed",
                where=self.manifest or "",
                fix="remove block",
            )
        if has_patients:
            keys = [row.patient or row.where for row in rows]
        elif self.block:
            keys = _group_image_blocks(rows, self.block)
        else:
            keys = [str(i) for i in range(len(rows))]
        return {row.file: key for row, key in zip(rows, keys, strict=True)}


def explain_images(facts: Sequence[ImageFacts], not_square: Reason) -> Iterator[Reason]:
    """Yield what is changed in the images that are used; `not_square` for each that is not."""
    for image in facts:
        yield from image.reasons
        if not image.is_square:
            yield not_square
    for _ in range(len(facts) - len({image.fingerprint for image in facts})):
        yield Reason(codes.DUPLICATE_IMAGE, "are copies of others, and stay with them in the split")


def _name_patient(row: ManifestRow, lines: Mapping[str, Path], root: str) -> str:
    """Return a name of the patient of an image that does not depend on the other images.

    Args:
        lines: place of each line of the table -> its file or folder
    """
    if row.patient in lines:  # the line names a folder, and no patient
        return name_by_path(lines[row.patient], root)
    return row.patient or name_by_path(row.file, root)


def _join_patients(
    rows: Sequence[ManifestRow], facts: Sequence[ImageFacts], keys: Mapping[Path, str]
) -> list[str]:
    """Return a pseudonym of the patient per row; patients with identical images are one."""
    originals: dict[bytes, ManifestRow] = {}
    for row, image in zip(rows, facts, strict=True):
        _check_same_image_data(row, originals.setdefault(image.fingerprint, row))
    links = [image.fingerprint for image in facts]
    return pseudonymize_keys(merge_keys([keys[row.file] for row in rows], links))


def select_images(
    paths: Sequence[Path], where: str, omissions: list[Reason], broken: str
) -> list[Path]:
    """Return the images among the files of `list_unfolded_files`, and count the others.

    Raises:
        DataError: E330 for a zip file that cannot be opened, unless `broken` is "skip"
    """
    for number, path in enumerate(paths, 1):
        if find_archive(path) == path:  # it would have been unfolded
            try:
                open_file(path, name_file_by_rank(where, number, len(paths)), FILE_CAP)
            except DataError as error:
                omissions.append(explain_omission(error, broken))
        elif path.suffix.lower() not in FORMATS:
            omissions += explain_other_file(path, _OTHER_FORMAT)
    return [path for path in paths if path.suffix.lower() in FORMATS]


def _list_named_folders(folder: Path, base: Path) -> list[tuple[str, Path]]:
    """Return name and path of the folders from below `base` down to `folder`.

    A zip file is named without ".zip". A folder of that name in it is the same folder, as packing
    a folder gives it.
    """
    named = [(base.name, Path(os.path.normpath(base)))]
    for part in Path(os.path.relpath(folder, base)).parts:
        place = named[-1][1]
        if place.suffix.lower() == ".zip" and part == place.stem:
            named.pop()
        named.append((_name_folder(place / part), place / part))
    return named[1:]


def _name_folder(path: Path) -> str:
    return path.stem if path.suffix.lower() == ".zip" else path.name


def _list_table_images(
    rows: Sequence[ManifestRow], omissions: list[Reason], broken: str
) -> list[ManifestRow]:
    """Return a row for each image; the images of a line that names a folder are one patient.

    Raises:
        DataError: E301 for a folder without images
    """
    named = {row.file: row for row in rows if not is_folder(row.file)}
    for row in sorted(rows, key=lambda row: -len(row.file.parts)):  # the nearest line counts
        if row.file in named:
            continue
        found = list_unfolded_files(row.file, row.where)
        files = select_images(found, row.where, omissions, broken)
        if not files:
            raise DataError(
                codes.DATA_NOT_FOUND,
                "no image in this folder",
                where=row.where,
                fix="remove the line",
            )
        for number, file in enumerate(files, 1):
            where, patient = name_file_by_rank(row.where, number, len(files)), row.patient
            named.setdefault(
                file, replace(row, file=file, where=where, patient=patient or row.where)
            )
    return list(named.values())


def _check_same_image_data(row: ManifestRow, first: ManifestRow) -> None:
    """Raise DataError unless two rows of one image agree in class, split and patient."""
    if (row.label, row.targets, row.split, row.patient) != (
        first.label,
        first.targets,
        first.split,
        first.patient,
    ):
        raise DataError(
            codes.DUPLICATE_IMAGE,
            "is the same image as another, under another class, split or patient",
            where=row.where,
            fix=f"see {first.where}; keep one",
        )


def _check_same_classes(
    rows: Sequence[ManifestRow], scanners: Mapping[str, Path], root: str
) -> None:
    """Check that every scanner has a folder for each class, though it may be empty."""
    classes = sorted({row.label for row in rows})
    for scanner, place in sorted(scanners.items()):
        folders = [_name_folder(path) for path in list_folders(place)]
        for name in classes:
            if simplify_spelling(name) not in map(simplify_spelling, folders):
                near = difflib.get_close_matches(name, folders, n=1)
                guess = f" (is it {near[0]} there?)" if near else ""
                raise DataError(
                    codes.SCANNER_MISMATCH,
                    f"scanner folder {scanner} has no class {name}{guess}",
                    where=root,
                    fix="name it alike everywhere, or add an empty folder if there is no such case",
                )


def _group_image_blocks(rows: Sequence[ManifestRow], block: int) -> list[str]:
    rank: dict[tuple[str, str, str], int] = defaultdict(int)
    keys = []
    for row in rows:
        group = (row.label, row.scanner, row.split)
        keys.append("|".join((*group, str(rank[group] // block))))
        rank[group] += 1
    return keys
