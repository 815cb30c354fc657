"""Recognise the format, layout and labels of a data folder, for `p2pftl new --data`.

All files are listed, but only a sample is opened. `p2pftl plan` checks the rest. Messages never
contain the name of a file or subfolder, because it could identify a patient.
"""

from __future__ import annotations

import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.archives import list_files_and_zip_members
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.cohort import Sample
from p2pftl.data.dicom.box_table import BOX_TABLE_COLUMNS, has_box_columns, read_box_table
from p2pftl.data.dicom.folder import FolderReader, ListedSlice
from p2pftl.data.dicom.patient_ids import identify_patients
from p2pftl.data.dicom.voc_files import read_voc_slice_annotations
from p2pftl.data.files import is_text_file
from p2pftl.data.findings import WarningCollector
from p2pftl.data.image_file import FORMATS
from p2pftl.data.manifest import read_manifest
from p2pftl.data.npz_file import is_npz
from p2pftl.data.sources.table_patients import unify_sample_patients
from p2pftl.data.tables import read_table
from p2pftl.data.volumes.cases import (
    UNKNOWN_SITE,
    Case,
    check_has_mask,
    is_totalsegmentator,
    list_cases,
    make_missing_mask_error,
)
from p2pftl.data.volumes.dicom_masks import list_structure_names
from p2pftl.data.volumes.dicom_series import identify_dicom_file
from p2pftl.data.volumes.formats import (
    get_stem,
    is_volume_file,
    name_mask_file,
    read_label_maps,
    read_volume_file,
)
from p2pftl.data.volumes.itk_files import is_itk_file
from p2pftl.data.volumes.nifti import require_volume_readers
from p2pftl.data.volumes.picture_cases import is_nnunet_folder
from p2pftl.data.volumes.scales import SHIFTED, guess_intensity_scale
from p2pftl.data.volumes.volume_finder import IMAGE_NAME, VOLUME_FILE, VolumeFinder
from p2pftl.importing.arrays import describe_archive
from p2pftl.importing.faulty_files import find_blank_images, find_lfs_pointers
from p2pftl.importing.imported_data import RecognisedData, Row, add_faults_of_listing, sample_evenly
from p2pftl.importing.layouts.class_folders import MAX_CLASSES, read_class_folders
from p2pftl.importing.layouts.image_folder import (
    ImageFolder,
    is_image,
    list_folders_along_path,
    list_image_folder,
    list_parent_folder_names,
)
from p2pftl.importing.layouts.label_tables import list_tables
from p2pftl.importing.layouts.mask_pairs import pair_masks
from p2pftl.importing.layouts.names import MASK_WORD, find_matching_word
from p2pftl.importing.layouts.volume_pairs import pair_volumes
from p2pftl.importing.picture_masks import describe_picture_masks
from p2pftl.importing.pictures import LayoutHints, describe_pictures

SAMPLED_FILES = 200  # DICOM headers that are read
SAMPLED_CASES = 8  # cases whose masks are read
STRAY_SHARE = 0.1  # images up to this fraction of the main format are ignored as previews or icons
STRAY_FILES = 2  # DICOM or NIfTI files that are ignored beside another main format
_PICTURE = "image"
_DICOM = "DICOM file"
_NIFTI = "NIfTI file"
_VOC_NAME = re.compile(r"(?i)\d+(\.\d+)+(_\d+)?\.xml")
_OUTLINE = re.compile(r"(?i)body|external|skin|couch.*")  # would cover the organs inside


def recognise_data(folder: Path, hints: LayoutHints) -> RecognisedData:
    """Choose the data source and its keys for a folder or zip file.

    Raises:
        DataError: E301 if the folder is missing, has no images or mixes formats, E335 if its
            layout is ambiguous, or E3xx from a reader
    """
    root = Path(os.path.normpath(folder.expanduser()))
    if is_npz(root):
        return describe_archive(root, str(folder))
    files = [Path(os.path.normpath(file)) for file in list_files_and_zip_members(root)]
    pointers = find_lfs_pointers(files, str(folder))
    data = _recognise_files(folder, root, files, hints)
    blank = find_blank_images(data.images, str(folder))
    return replace(data, faults=[*data.faults, *pointers, *blank])


def _recognise_files(
    folder: Path, root: Path, files: Sequence[Path], hints: LayoutHints
) -> RecognisedData:
    """Describe the files in `root`, which is the normalised form of the user's `folder`."""
    # Try segmentation layouts first, because they may mix DICOM and NIfTI files.
    if is_totalsegmentator(root):
        return _describe_totalsegmentator(root)
    if is_nnunet_folder(root):
        if any(map(is_image, root.glob("labelsTr/*"))):
            return describe_picture_masks(root)
        return _describe_masks(root, "in nnU-Net's layout")
    kinds, has_dicom_masks = _sort_by_format(files)
    pictures = kinds[_PICTURE]
    slices = kinds[_DICOM]
    volume_files = kinds[_NIFTI]
    tables = [hints.table] if hints.table else list_tables(files)
    archives = [*filter(is_npz, files)]
    if archives and not (slices or volume_files) and len(pictures) <= STRAY_FILES:
        if len(archives) == 1:
            return describe_archive(archives[0], str(folder))
        return describe_picture_masks(root)
    if slices or volume_files:
        for table in tables:
            if table.parent == root and {"image", "mask"} <= set(read_columns(table)):
                return _describe_masks(root, "named in a table", table)
    if volume_files and _has_masks_by_patient(
        base := _find_common_folder(root, [*volume_files, *slices])
    ):
        return _describe_masks(base, "in a folder per patient")
    # All remaining layouts have a single main file format.
    kind = _choose_format(kinds, str(folder))
    images = kinds[kind]
    if images is pictures:
        return _choose_task_of_pictures(root, files, tables, hints)
    base = _find_common_folder(root, images)
    found = format_count(len(images), VOLUME_FILE if any(map(is_itk_file, images)) else kind)
    headers = _read_headers(images) if images is slices else []
    use = "dicom" if images is slices else "labelled_volumes"
    patients = _count_patients(headers) if images is slices else len(images)
    data = RecognisedData(use, found, base, patients, images=images)
    if images is slices and not headers:
        problem = f"the folder contains {found}, but no readable CT slice"
        fix = "give a folder of CT series"
        raise DataError(codes.DATA_NOT_FOUND, problem, where=str(folder), fix=fix)
    # Look for labels: a label table, boxes, masks, and finally class folders.
    may_use_table = hints.table or not (hints.labels or hints.folders or hints.task == "detection")
    box_tables = []
    if headers and hints.task != "classification":
        box_tables = [table for table in tables if has_box_columns(read_columns(table))]
        tables = [table for table in tables if table not in box_tables]
    if may_use_table and (labelled := _find_label_table(data, root, tables, images, headers)):
        return labelled
    if box_tables and (hints.table or not (hints.labels or hints.folders)):
        return _describe_box_table(data, root, box_tables)
    annotations = (
        list_files_and_zip_members(hints.labels) if hints.labels and not hints.table else files
    )
    if headers and hints.allows_boxes and (boxed := _find_voc_files(data, root, annotations)):
        return boxed
    if images is volume_files and (pairs := pair_volumes(base, volume_files, hints.labels)):
        return _describe_masks(base, "paired by their names", pairs=pairs)
    if hints.labels:
        problem = f"found no labels for the {found}"
        fix = (
            f"give a table with the columns file,label or {BOX_TABLE_COLUMNS}, or a folder of"
            " Pascal VOC files"
        )
        raise DataError(codes.INVALID_LABEL, problem, where=str(hints.labels), fix=fix)
    if images is slices and has_dicom_masks:
        if _has_masks_by_patient(base):
            return _describe_masks(base, "in a folder per patient")
        return RecognisedData(
            "volumes", f"{found} with masks", root, patients, columns="image,mask"
        )
    columns = "PatientID,label" if images is slices else "file,label"
    return _find_class_folders(data, images, headers, hints) or replace(
        data, found=f"{found} without labels", path=root, columns=columns
    )


# ----------------------------------------------------------------------------------------- formats


def _sort_by_format(files: Sequence[Path]) -> tuple[dict[str, list[Path]], bool]:
    """Group files by format, and report whether any are DICOM masks (RTSTRUCT or SEG)."""
    pictures = []
    volume_files = []
    others = []
    for file in files:
        if file.suffix.lower() in FORMATS:
            pictures.append(file)
        elif get_stem(file) != file.name:
            volume_files.append(file)
        elif not is_text_file(file):
            others.append(file)
    # Open the first files, to cover one whole patient with masks, and a sample of the rest.
    opened = {*others[: 3 * SAMPLED_FILES], *sample_evenly(others, SAMPLED_FILES)}
    modalities = {file: identify_dicom_file(file).name for file in opened}
    slices = []
    if any(modalities.values()):  # unopened files are then assumed to be DICOM too
        slices = [file for file in others if modalities.get(file, True)]
    kinds = {_PICTURE: pictures, _DICOM: slices, _NIFTI: volume_files}
    return kinds, bool({"RTSTRUCT", "SEG"} & set(modalities.values()))


def _choose_format(kinds: Mapping[str, Sequence[Path]], where: str) -> str:
    """Return the folder's main file format, ignoring a few stray files of other formats."""
    most = max(map(len, kinds.values()))
    strays = {kind: min(STRAY_FILES, STRAY_SHARE * most) for kind in kinds}
    strays[_PICTURE] = STRAY_SHARE * most
    main = [kind for kind, files in kinds.items() if len(files) > strays[kind]]
    if len(main) == 1:
        return main[0]
    if main:
        counts = " and ".join(format_count(len(kinds[kind]), kind) for kind in main)
        problem = f"the folder mixes {counts}"
        fix = "give a folder with one of these formats"
    else:
        problem = "the folder contains no images, DICOM or NIfTI files"
        fix = "unpack archives other than zip; for other formats see docs/how-to/data.md"
    raise DataError(codes.DATA_NOT_FOUND, problem, where=where, fix=fix)


def _read_headers(files: Sequence[Path]) -> list[ListedSlice]:
    sample = [ListedFile(file, "") for file in sample_evenly(files, SAMPLED_FILES)]
    return FolderReader("skip", assume_hu=True).read_headers(sample)


def _count_patients(slices: Sequence[ListedSlice]) -> int:
    return len(set(identify_patients([entry.header for entry in slices], [""] * len(slices))[0]))


def _holds_offset_values(volumes: Sequence[Path]) -> bool:
    """Return whether the first readable NIfTI volume seems to hold HU + 1024."""
    require_volume_readers()
    for volume in sample_evenly(volumes, SAMPLED_CASES):
        with suppress(DataError):
            return guess_intensity_scale(read_volume_file(volume, "")[0]) == SHIFTED
    return False


def _find_common_folder(root: Path, files: Sequence[Path]) -> Path:
    """Return the deepest folder that holds all `files`."""
    common = Path(os.path.commonpath(list({file.parent for file in files})))
    return common if common.is_relative_to(root) else root


# ------------------------------------------------------------------------------------------ labels


def read_columns(table: Path) -> tuple[str, ...]:
    """Return the column names of a table, or an empty tuple if it cannot be read."""
    with suppress(DataError):
        return read_table(str(table), allow_ragged=True).columns
    return ()


def _find_label_table(
    data: RecognisedData,
    root: Path,
    tables: Sequence[Path],
    images: Sequence[Path],
    headers: Sequence[ListedSlice],
) -> RecognisedData | None:
    """Find a table of image labels, and return the data description with it added, or None.

    Raises:
        DataError: E333 or E334 if a table with the columns `file,label` is invalid
    """
    parents = {file.parent for file in images}
    places = parents.union(*(parent.parents for parent in parents))
    files = [entry.file.path for entry in headers] or images
    for table in tables:
        if table.parent in places and not data.path.is_relative_to(table.parent):
            continue  # a table in an image subfolder describes only part of the images
        columns = read_columns(table)
        if "label" not in columns:
            continue
        # Try each folder that the table's paths could be relative to.
        for base in dict.fromkeys((root, data.path, table.parent)):
            notes = WarningCollector()
            try:
                manifest = read_manifest(
                    str(table), str(base), allow_ids=bool(headers), notes=notes
                )
            except DataError:
                if "file" in columns:
                    raise
                break
            rows = manifest.rows
            listed = {row.id or row.file for row in rows}
            if manifest.id_field:
                covered = sum(getattr(e.header, manifest.id_field) in listed for e in headers)
            else:
                covered = sum(not listed.isdisjoint((file, *file.parents)) for file in files)
            if not covered:
                continue
            keys = {"manifest": table, **data.keys, **_choose_volume_window(data.use, images)}
            classes = len({row.label for row in rows})
            found = f"{data.found} of {classes} classes, labelled in a table (data.manifest)"
            if covered < len(files):
                found += f" that covers only {covered:,} of {len(files):,}"
                found += " sampled slices" if headers else ""
            origins = [
                Sample("", 0, 0, row.patient or row.where, row.scanner, row.split, site=row.site)
                for row in rows
            ]
            origins = unify_sample_patients(origins)
            named = len({one.patient for one in origins}) if rows[0].patient else 0
            patients = named or (data.patients if headers else len(rows))
            data = replace(data, has_patients=bool(named) or len(rows) < covered, origins=origins)
            data = replace(data, found=found, path=base, patients=patients, keys=keys)
            return add_faults_of_listing(data, notes)
    return None


def _choose_volume_window(use: str, images: Sequence[Path]) -> dict[str, object]:
    is_offset = use == "labelled_volumes" and _holds_offset_values(images)
    return {"window": [750, 1500]} if is_offset else {}


def _find_class_folders(
    data: RecognisedData, images: Sequence[Path], headers: Sequence[ListedSlice], hints: LayoutHints
) -> RecognisedData | None:
    """Build a label table from the class folders of DICOM or NIfTI files, or return None.

    Such files usually lie in patient folders, so doubtful folders are taken to have no labels.
    """
    folder = ImageFolder(data.path, images, list_parent_folder_names(data.path, images))
    by_folder = read_class_folders(folder, hints.folders, find_patients=False)
    labels = by_folder.labels
    sizes = by_folder.count_images()
    if len(sizes) < 2 or by_folder.question:
        return None
    if headers:  # a folder with only one patient is a patient folder, not a class
        by_class = defaultdict(list)
        for entry in headers:
            if entry.file.path in labels:
                by_class[labels[entry.file.path].label].append(entry)
        sizes = Counter({name: _count_patients(by_class[name]) for name in sizes})
        are_patients = len(sizes) > MAX_CLASSES
    else:  # patient folders have the same few file names, such as t1.nii.gz
        pairs = {
            (one.label, file.name) for file, one in labels.items() if file.parent.name == one.label
        }
        names = {name for _, name in pairs}
        share_names = len(names) < len(pairs) and len(names) <= MAX_CLASSES
        are_patients = share_names or by_folder.look_like_patient_folders()
    has_masks = any(find_matching_word(name, MASK_WORD) for name in sizes)
    if not hints.folders and (are_patients or has_masks or min(sizes.values()) < 2):
        return None
    rows = {}
    for file, one in labels.items():
        # DICOM headers name the patients, so one line for each class folder is enough.
        path = dict(list_folders_along_path(file.parent, data.path))[one.label] if headers else file
        rows[path] = {"file": path.relative_to(data.path).as_posix(), **vars(one)}
        if headers:
            del rows[path]["patient"]
    filled = {column for row in rows.values() for column, cell in row.items() if cell}
    return replace(
        data,
        found=f"{data.found} in {len(sizes)} class folders",
        table=[{name: row[name] for name in row if name in filled} for row in rows.values()],
        keys=_choose_volume_window(data.use, images),
        origins=[Sample("", 0, 0, str(f), one.scanner, one.split) for f, one in labels.items()],
    )


def _describe_box_table(data: RecognisedData, root: Path, tables: Sequence[Path]) -> RecognisedData:
    """Return a `dicom_boxes` source for the only table of boxes.

    Raises:
        DataError: E335 if there are several tables; the errors of `read_box_table`
    """
    table, *others = tables
    if others:
        problem = f"the folder has {len(tables)} tables of boxes: which one is to be used?"
        fix = "name the table by `p2pftl new --labels TABLE` or `p2pftl evaluate MODEL TABLE`"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=str(root), fix=fix)
    is_above_slices = table.is_relative_to(root) and data.path.is_relative_to(table.parent)
    base = table.parent if is_above_slices else root
    count = len(read_box_table(str(table), str(base)))
    found = f"{data.found} with a table of boxes for {format_count(count, 'slice')}"
    keys = {"boxes": table}
    return replace(data, use="dicom_boxes", found=found, path=base, keys=keys, boxed_slices=count)


def _find_voc_files(
    data: RecognisedData, root: Path, files: Sequence[Path]
) -> RecognisedData | None:
    """Return a `dicom_boxes` source if Pascal VOC files are named after DICOM UIDs, or None.

    Raises:
        DataError: E335 if several files describe one slice
    """
    named = [file for file in files if _VOC_NAME.fullmatch(file.name)]
    if not named:
        return None
    if len({file.name for file in named}) < len(named):
        problem = "some slices have several Pascal VOC files: which ones are to be used?"
        fix = "name their folder by `p2pftl new --labels FOLDER` or data.boxes"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=str(root), fix=fix)
    boxes = Path(os.path.commonpath([file.parent for file in named]))
    if not (count := len(read_voc_slice_annotations(str(boxes)))):
        return None
    found = f"{data.found} with boxes in {format_count(count, 'Pascal VOC file')}"
    return replace(data, use="dicom_boxes", found=found, keys={"boxes": boxes}, boxed_slices=count)


# ------------------------------------------------------------------------------------------- masks


def _choose_task_of_pictures(
    root: Path, files: Sequence[Path], tables: Sequence[Path], hints: LayoutHints
) -> RecognisedData:
    """Describe a folder of pictures. Classes and boxes come before masks, unless hints differ."""
    if hints.folders or hints.task in ("classification", "detection"):
        return describe_pictures(root, files, hints)
    for table in tables:
        columns = {*read_columns(table)}
        if {"image", "mask"} <= columns and ("label" not in columns or hints.task):
            return describe_picture_masks(table.parent if table in files else root, table)
    pictures = [*filter(is_image, files)]
    base = _find_common_folder(root, pictures)
    masks = _list_paired_masks(base, pictures)
    if not masks and not hints.task:
        return describe_pictures(root, files, hints)
    if hints.labels:
        given = hints.labels.expanduser().resolve()
        if not any(mask.resolve().is_relative_to(given) for mask in masks):
            return describe_pictures(root, files, hints)
    elif not hints.task and (labelled := _describe_other_labels(root, files, masks)):
        note = f"the images also have masks; to segment instead, add --labels {root}"
        return replace(labelled, note=note)
    return describe_picture_masks(base)


def _list_paired_masks(base: Path, pictures: Sequence[Path]) -> list[Path]:
    """Return the masks that have a picture, or [] if they are only strays or ambiguous."""
    with suppress(DataError):
        pairs = pair_masks(list_parent_folder_names(base, pictures), "")
        masks = [mask for own in pairs.masks.values() for mask in own]
        return masks if len(masks) > STRAY_FILES else []
    return []


def _describe_other_labels(
    root: Path, files: Sequence[Path], masks: Sequence[Path]
) -> RecognisedData | None:
    """Describe the classes or boxes of pictures that have masks, or return None without any."""
    if list_image_folder(root, files=files).images.keys() >= {*masks}:
        return None  # the folders of the structures would pass for classes
    try:
        data = describe_pictures(root, files, LayoutHints())
    except DataError as error:
        if error.code not in (codes.AMBIGUOUS_LAYOUT, codes.TOO_FEW_CLASSES):
            raise
        return None
    return None if data.columns else data


def _has_masks_by_patient(base: Path) -> bool:
    """Return whether a folder seems to hold one subfolder per patient, with volume and masks."""
    with suppress(DataError):
        cases = list_cases(str(base), None).cases
        complete = filter(_has_volume_and_masks, cases[:SAMPLED_CASES])  # some may lack masks
        return len([*islice(complete, 2)]) == 2
    return False


def _has_volume_and_masks(case: Case) -> bool:
    kinds = VolumeFinder().identify_files(case.image, case.where)
    has_series = any(kind.name == "CT" for kind in kinds.values())
    volumes = [p for p, k in kinds.items() if k.name == VOLUME_FILE and _is_volume_name(p)]
    return (len(volumes) == 1 or has_series) and bool(_select_masks(case))


def _is_volume_name(file: Path) -> bool:
    return bool(IMAGE_NAME.fullmatch(get_stem(file)))


def _list_volume_files(image: Path) -> list[Path]:
    """Return a case's image file, or the NIfTI volumes in its folder."""
    return (
        [*filter(_is_volume_name, filter(is_volume_file, image.iterdir()))]
        if image.is_dir()
        else [image]
    )


def _select_masks(case: Case) -> dict[Path, str]:
    """Map each mask file of a case to its format: "volume file", "RTSTRUCT" or "SEG"."""
    return {
        file: kind.name
        for place in case.masks
        for file, kind in VolumeFinder().identify_files(place, case.where).items()
        if kind.name in (VOLUME_FILE, "RTSTRUCT", "SEG")
        and not (kind.name == VOLUME_FILE and case.mask == case.image and _is_volume_name(file))
    }


def _describe_masks(
    base: Path, layout: str, table: Path | None = None, pairs: Sequence[Row] = ()
) -> RecognisedData:
    """Return a `volumes` data source with the structures found in a sample of the masks."""
    keys: dict[str, object] = {"manifest": table} if table else {}
    labels: Mapping[str, object] = {}
    notes = WarningCollector()
    if pairs:
        cases = [_make_case(base, pair) for pair in pairs if pair["mask"]]
        for image in (base / pair["image"] for pair in pairs if not pair["mask"]):
            notes.record_fault("cases", make_missing_mask_error(str(base)), file=image)
    else:
        listing = list_cases(str(base), str(table) if table else None, notes=notes)
        cases = list(listing.cases)
        labels = listing.labels
    _record_missing_masks(cases, notes)
    sampled = sample_evenly(cases, SAMPLED_CASES)
    if labels:
        names = list(labels)
    else:
        contoured = _list_structures_of_readable_cases(sampled)
        counts = Counter(name for own in contoured for name in own)
        # Skip names that occur in only one case, because they could be a patient's name.
        names = sorted(name for name, n in counts.items() if n > 1 or name.isdigit())
        names.sort(key=lambda name: int(name) if name.isdigit() else 0)
        structures = {f"label {n}" if n.isdigit() else n: _make_pattern(n) for n in names}
        keys["structures"] = structures
        if len(names) == 1 or not all(own & set(names) for own in contoured):
            keys["complete"] = list(structures)
    found = (
        f"{format_count(len(cases), 'volume')} with masks of"
        f" {format_count(len(names), 'structure')}, {layout}"
    )
    origins = unify_sample_patients(_list_origins(cases))
    patients = len({one.patient for one in origins})
    images = [file for case in cases for file in _list_volume_files(case.image)]
    data = RecognisedData(
        "volumes", found, base, patients, keys, pairs, origins=origins, images=images
    )
    return add_faults_of_listing(data, notes)


def _make_case(base: Path, pair: Row) -> Case:
    cells = [pair["mask"]] if os.path.lexists(base / pair["mask"]) else pair["mask"].split(";")
    first, *more = (base / cell for cell in cells)
    return Case(str(base), base / pair["image"], first, pair["image"], more_masks=(*more,))


def _record_missing_masks(cases: Iterable[Case], notes: WarningCollector) -> None:
    """Record the cases without a mask. DICOM folders would take too long, and await the plan."""
    for case in cases:
        with notes.skip_on_error("cases", file=case.image):
            check_has_mask(case)
            has_volume_file = any(map(is_volume_file, _list_volume_files(case.image)))
            if has_volume_file and not _select_masks(case):
                raise make_missing_mask_error(case.where)


def _list_origins(cases: Iterable[Case]) -> list[Sample]:
    return [Sample("", 0, 0, c.patient or c.where, split=c.split, site=c.site) for c in cases]


def _describe_totalsegmentator(root: Path) -> RecognisedData:
    """Return a `volumes` source for TotalSegmentator, with a twin per large institute."""
    notes = WarningCollector()
    listing = list_cases(str(root), None, notes=notes)
    _record_missing_masks(listing.cases, notes)
    found = (
        f"{format_count(len(listing.cases), 'volume')} with masks of"
        f" {format_count(len(listing.structures), 'structure')}, in TotalSegmentator's layout"
    )
    data = add_faults_of_listing(RecognisedData("volumes", found, root, len(listing.cases)), notes)
    sites = {case.site for case in listing.cases} - {*listing.find_small_sites(), UNKNOWN_SITE}
    if len(sites) < 2:
        return data
    origins = _list_origins(case for case in listing.cases if case.site in sites)
    return replace(data, keys={**data.keys, "sites": sorted(sites)}, origins=origins)


def _make_pattern(name: str) -> str:
    return name if name.isdigit() else f"(?i){re.escape(name)}"


def _list_structures_of_readable_cases(cases: Sequence[Case]) -> list[set[str]]:
    """Return the structure names of each case, except those with missing or damaged masks.

    Raises:
        DataError: the faults of the masks, if no case is readable
    """
    notes = WarningCollector("refuse")
    contoured = []
    for case in cases:
        with notes.skip_on_error("cases"):
            if masks := _select_masks(case):
                contoured.append(_list_structures(case, masks))
    if not contoured:
        notes.raise_collected_errors()
    return contoured


def _list_structures(case: Case, masks: Mapping[Path, str]) -> set[str]:
    """Return the structure names in a case's masks, or the label numbers if unnamed."""
    names: set[str] = set()
    for file, kind in masks.items():
        if kind != VOLUME_FILE:
            names.update(name.lower() for name in list_structure_names(file, case.where))
        elif len(masks) == 1 or file.name.lower().endswith(".seg.nrrd"):
            for layer in read_label_maps(file, case.where):
                if layer.names or len(masks) == 1:
                    names.update(layer.names.get(n, str(n)).lower() for n in layer.values if n > 0)
                else:
                    names.add(name_mask_file(file).lower())
        else:
            names.add(name_mask_file(file).lower())
    return {name for name in names if not _OUTLINE.fullmatch(name)}
