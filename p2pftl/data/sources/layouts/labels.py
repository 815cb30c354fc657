"""Label the images of a folder, from its tables or from its class folders."""

from __future__ import annotations

import difflib
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import list_folders
from p2pftl.data.class_names import simplify_spelling
from p2pftl.data.files import describe_file_by_position
from p2pftl.data.findings import DataWarning, SkipReason
from p2pftl.data.manifest import NOT_IN_TABLE, Manifest, ManifestRow
from p2pftl.data.sources.layouts.class_folders import (
    MAX_CLASSES,
    ClassFolders,
    FolderLevels,
    read_class_folders,
)
from p2pftl.data.sources.layouts.image_folder import (
    MASK,
    ImageFolder,
    get_folder_or_zip_name,
    list_folders_along_path,
)
from p2pftl.data.sources.layouts.label_tables import TableReader

_NO_CLASS = SkipReason(codes.INVALID_LABEL, "left out: not in a class folder")


@dataclass(frozen=True, repr=False)
class ImageLabels:
    """The labels of a folder's images, whether they come from tables or from class folders.

    Attributes:
        manifest: one row for each image, or for each folder whose images share a label. There are
            no rows if the folder has no labels.
        left_out: the reason for each image file that has no row
        tables: the tables that hold the labels
        class_folders: the reading of the folders, if they hold the labels
    """

    manifest: Manifest
    left_out: Sequence[SkipReason]
    tables: Sequence[Path] = ()
    class_folders: ClassFolders | None = None


def read_image_labels(
    reader: TableReader,
    manifest: str | None = None,
    levels: FolderLevels | None = None,
    classes: Collection[str] = (),
    *,
    find_patients: bool = True,
) -> ImageLabels:
    """Read the labels of a folder's images from CSV tables or from class folder names.

    If neither `manifest` nor `levels` is given, the folder's tables are used, or else its class
    folders.

    The images are those of `reader.folder`.

    Args:
        classes: the declared class names, if any
        find_patients: whether to look for the patients of images in class folders

    Raises:
        DataError: E335 for an ambiguous layout, E302 for images that have only masks, E303 if
            scanner folders differ in their classes; the errors of `read_manifest`
    """
    folder = reader.folder
    if manifest:
        return _label_by_tables(
            folder, reader.read_rows(reader.read_table(manifest)), [Path(manifest)]
        )
    # All sites of a live federation must group their images alike, so they infer no patients.
    infer_patients = find_patients and not reader.at_site
    by_folder = read_class_folders(folder, levels, classes, find_patients=infer_patients)
    if not levels and (candidates := reader.find_label_tables()):
        tables, joined = reader.join_tables(candidates)
        _check_table_agrees(joined, by_folder, folder)
        # Equivalent class folders are preferred, because they have better class names.
        needs_table = reader.targets or reader.further.covariates or reader.further.subgroups
        if needs_table or not _repeats_folders(joined, by_folder):
            return _label_by_tables(folder, joined, [Path(table.name) for table in tables])
    if by_folder.question:
        raise make_ambiguous_folders_error(by_folder.question, folder)
    if not classes and len(by_folder.count_images()) < 2 and MASK in folder.left_out.values():
        raise DataError(
            codes.TOO_FEW_CLASSES,
            "the folder is a segmentation data set, with images and masks but no classes."
            " To segment, use the source volumes with pictures: true",
            where=str(folder.root),
            fix="to classify the images, add labels.csv with the columns file,label",
        )
    if levels and levels.startswith("scanner"):
        _check_same_classes(by_folder, folder)
    left_out = [*folder.left_out.values()]
    left_out += [_NO_CLASS] * (len(folder.images) - len(by_folder.labels))
    rows = _list_folder_rows(by_folder, folder)
    if not levels and find_patients and "patient" not in by_folder.levels:
        rows = _add_origins(rows, reader)
    warnings = _warn_of_shared_patients(by_folder)
    return ImageLabels(Manifest(tuple(rows), warnings), left_out, class_folders=by_folder)


def make_ambiguous_folders_error(question: str, folder: ImageFolder) -> DataError:
    """Build the error that asks the user to clarify an ambiguous folder structure."""
    fix = (
        "answer by `p2pftl new --folders LEVELS` or data.folders, such as class, scanner/class or"
        " patient/class, or add labels.csv with the columns file,label"
    )
    return DataError(codes.AMBIGUOUS_LAYOUT, question, where=str(folder.root), fix=fix)


def _label_by_tables(folder: ImageFolder, manifest: Manifest, tables: list[Path]) -> ImageLabels:
    listed = {row.file for row in manifest.rows}
    left_out = [*folder.left_out.values()]
    if listed <= folder.left_out.keys():  # the table is about these files on purpose
        left_out = [why for file, why in folder.left_out.items() if file not in listed]
    else:  # a script that lists every file of a folder also lists the masks
        masks = {file for file, why in folder.left_out.items() if why == MASK}
        manifest = replace(manifest, rows=tuple(r for r in manifest.rows if r.file not in masks))
    unlisted = (
        image for image in folder.images if image not in listed and not manifest.is_left_out(image)
    )
    left_out += [NOT_IN_TABLE for image in unlisted if listed.isdisjoint(image.parents)]
    return ImageLabels(manifest, left_out, tables)


def _add_origins(rows: Sequence[ManifestRow], reader: TableReader) -> list[ManifestRow]:
    """Add patients, sites and splits from a CSV table to images labelled by class folders.

    The rows stay unchanged if the data folder has no such table.
    """
    origins = reader.read_patients_sites_and_splits()
    if origins:
        problem = "have no line in the table of patients, sites or splits"
        unlisted = sum(row.file not in origins for row in rows)
        reader.notes.add_counted_warning(
            codes.PATIENT_IDENTITY, problem, unlisted, len(rows), "images"
        )
    completed = []
    for row in rows:
        if origin := origins.get(row.file):
            row = replace(origin, label=row.label, scanner=origin.scanner or row.scanner)
        completed.append(row)
    return completed


def _list_folder_rows(by_folder: ClassFolders, folder: ImageFolder) -> list[ManifestRow]:
    """Convert the labels that class folders give into the rows of a label table.

    There is a row for each image, or for each patient folder inside a class folder.
    """
    has_folder_rows = by_folder.levels.endswith("patient")
    root = str(folder.root)
    rows: dict[Path, ManifestRow] = {}
    for number, (image, one) in enumerate(by_folder.labels.items(), 1):
        where = describe_file_by_position(root, number, len(by_folder.labels))
        path = image
        patient = ""
        if one.patient:
            # Plain numbers start anew in each class. Any other name is one person in all classes.
            scope = one.label if has_folder_rows and one.patient.isdecimal() else ""
            patient = "/".join((one.scanner, one.split, scope, one.patient))
        if has_folder_rows:
            path = dict(list_folders_along_path(image.parent, folder.root))[one.patient]
        if path not in rows:
            rows[path] = ManifestRow(where, path, one.label, patient, one.split, one.scanner)
    return [*rows.values()]


def _warn_of_shared_patients(by_folder: ClassFolders) -> tuple[DataWarning, ...]:
    """Return a warning if patient folders of the same name occur in several splits."""
    places = {(one.scanner, one.patient, one.split) for one in by_folder.labels.values()}
    splits = Counter((scanner, patient) for scanner, patient, _ in places if patient)
    if not (shared := sum(count > 1 for count in splits.values())):
        return ()
    problem = "occur in several splits; if they are the same people, scores are optimistic"
    return (DataWarning(codes.PATIENT_IDENTITY, problem, shared, len(splits), "patient folders"),)


def _repeats_folders(manifest: Manifest, by_folder: ClassFolders) -> bool:
    """Return whether a label table only repeats the information in the class folders."""
    labels = by_folder.labels
    rows = manifest.rows
    if by_folder.question or by_folder.look_like_patient_folders():
        return False
    if {row.file for row in rows} != labels.keys():
        return False
    if any(
        r.patient or r.scanner or r.site or r.bag or r.split != labels[r.file].split for r in rows
    ):
        return False
    pairs = {(labels[row.file].label, row.label) for row in rows}
    folders, names = map(set, zip(*pairs, strict=True))
    return 1 < len(pairs) == len(folders) == len(names) <= MAX_CLASSES


def _check_table_agrees(manifest: Manifest, by_folder: ClassFolders, folder: ImageFolder) -> None:
    """Check that a label table and the class folders agree on each image's class.

    Raises:
        DataError: E335 if the table has the folders' classes, but gives some images another one
    """
    labels = by_folder.labels
    pairs = [(row.label, labels[row.file].label) for row in manifest.rows if row.file in labels]
    differing = sum(in_table != in_folder for in_table, in_folder in pairs)
    if differing and {in_table for in_table, _ in pairs} <= by_folder.count_images().keys():
        raise DataError(
            codes.AMBIGUOUS_LAYOUT,
            f"a table and the class folders disagree on {differing} of {len(pairs)} images: which"
            " is right?",
            where=str(folder.root),
            fix="answer by `p2pftl new` with --labels FILE or --folders class, or by data.manifest"
            " or data.folders",
        )


def _check_same_classes(by_folder: ClassFolders, folder: ImageFolder) -> None:
    """Check that every scanner has a folder for each class, though it may be empty."""
    present: dict[str, set[str]] = defaultdict(set)
    for one, image in {one: image for image, one in by_folder.labels.items()}.items():
        place = dict(list_folders_along_path(image.parent, folder.root))[one.scanner]
        present[one.scanner] |= {one.label, *map(get_folder_or_zip_name, list_folders(place))}
    classes = sorted(by_folder.count_images())
    for scanner, names in sorted(present.items()):
        for name in classes:
            if simplify_spelling(name) not in map(simplify_spelling, names):
                near = difflib.get_close_matches(name, sorted(names), n=1)
                guess = f" (is it {near[0]} there?)" if near else ""
                raise DataError(
                    codes.SCANNER_MISMATCH,
                    f"scanner folder {scanner} has no class {name}{guess}",
                    where=str(folder.root),
                    fix="use the same folder name for all scanners, or add an empty class folder",
                )
