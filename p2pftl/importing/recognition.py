"""Recognise the format, layout and labels of a data folder.

All files are listed, but only a sample is opened. Errors never contain the name of a file or
subfolder, because it could identify a patient.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError, suggest_name
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.archives import explain_unsupported_file, is_folder, open_file
from p2pftl.data.faults import Fault, summarize_faults
from p2pftl.data.files import LFS_POINTER, POINTER_CAP, is_stray_file, is_text_file
from p2pftl.data.findings import SkipReason, summarize_skip_reasons
from p2pftl.data.import_record import list_unlisted_files
from p2pftl.data.manifest import list_table_paths
from p2pftl.data.npz_file import is_npz
from p2pftl.data.path_names import MASK_WORD, SPLIT_WORD, find_matching_word, is_image, split_words
from p2pftl.data.tables import Table
from p2pftl.data.volumes.dicom_series import identify_dicom_file
from p2pftl.data.volumes.formats import is_volume_file
from p2pftl.importing.arrays import import_archive
from p2pftl.importing.imported_data import ImportedData, Row, format_cell, sample_evenly
from p2pftl.importing.layouts.image_folder import MASK, ImageFolder, list_image_folder
from p2pftl.importing.layouts.label_tables import TableReader, read_tables
from p2pftl.importing.layouts.mask_pairs import STATE_THE_PAIRS
from p2pftl.importing.layouts.names import name_table
from p2pftl.importing.nnunet import NNUNET_FILE, import_nnunet, is_nnunet_folder
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.patients import add_origins
from p2pftl.importing.picture_masks import STRAY_FILES
from p2pftl.importing.pictures import import_pictures
from p2pftl.importing.scans import SAMPLED_FILES, import_scans
from p2pftl.importing.volume_masks import import_volume_masks

STRAY_SHARE = 0.1  # images up to this fraction of the main format are ignored as previews or icons
_PICTURE = "image"
_DICOM = "DICOM file"
_VOLUME = "volume file"
_OTHER_FORMAT = SkipReason(codes.UNREADABLE_IMAGE, "left out: not in the format of the cases")
_UNLISTED = {
    "coco_boxes": SkipReason(codes.INVALID_LABEL, "left out: not covered by the annotations"),
    "volumes": SkipReason(codes.MISSING_MASK, "left out: neither a case nor the mask of a case"),
}
_UNLABELLED = SkipReason(codes.INVALID_LABEL, "left out: no class folder or table line labels them")


def import_folder(folder: Path, options: ImportOptions) -> ImportedData:
    """Find the cases of a folder, zip file or .npz file, with their labels and patients.

    Nothing is written.

    Raises:
        DataError: E301 if the folder is missing, has no images or mixes formats, E335 if its
            layout is ambiguous, E333 if it lacks the labels that the options ask for, or E3xx from
            a reader
    """
    root = Path(os.path.abspath(folder.expanduser()))
    if options.labels:
        options = replace(options, labels=Path(os.path.abspath(options.labels.expanduser())))
    if not (is_folder(root) or is_npz(root)):
        fix = "give a folder or zip file of images, DICOM or NIfTI files, or an .npz file"
        raise DataError(codes.DATA_NOT_FOUND, "no such folder", where=str(folder), fix=fix)
    files = [root] if is_npz(root) else list_table_paths(str(root))
    _check_is_downloaded(files, str(folder))
    tables = read_tables(files, options.table)
    try:
        data = _import_labels(root, files, tables, options)
        if data.rows and data.id_column == "file":
            cases = ImageFolder(root, files, {}).select_images(
                root / row["file"] for row in data.rows
            )
            data = add_origins(data, TableReader(cases, tables, options, data.is_dicom))
    except DataError as error:
        for path in {Path(table.name) for table in tables} - {options.table}:
            error.where = error.where.replace(str(path), f"{root}: {name_table(path)}")
        raise
    if data.use in ("images", "labelled_volumes"):
        data = replace(data, rows=[*_list_files_of_folders(data, files)])
    _check_options_are_used(data, tables, options)
    unused = [Path(table.name) for table in tables if Path(table.name) not in data.tables]
    unused += [file for file in files if _is_unreadable_table(file, data)]
    data = _count_unused_files(replace(data, unused_tables=unused), files)
    if data.is_unlabelled and not options.task:
        _check_has_no_masks(data)
    return data


def _import_labels(
    root: Path, files: Sequence[Path], tables: Sequence[Table], options: ImportOptions
) -> ImportedData:
    kinds = _sort_by_format(files)
    pictures = kinds[_PICTURE]
    scans = [*kinds[_DICOM], *kinds[_VOLUME]]
    archives = [*filter(is_npz, files)]
    if archives and not scans and len(pictures) <= STRAY_FILES:
        if len(archives) == 1:
            return import_archive(archives[0], options)
        kinds[_PICTURE] = archives
    # Try the layouts of masks first, because they may mix formats.
    if options.allows("segmentation"):
        nnunet = [f.parent for f in files if f.name == NNUNET_FILE and is_nnunet_folder(f.parent)]
        if len(nnunet) == 1 and not options.labels:
            return import_nnunet(root, nnunet[0])
        if scans and (data := import_volume_masks(root, files, scans, tables, options)):
            return data
    kind = _choose_format(kinds, options, str(root))
    if kind == _PICTURE:
        folder = list_image_folder(root, files, options.classes)
        return import_pictures(TableReader(folder, tables, options))
    return import_scans(root, files, kinds[kind], tables, options)


def _list_files_of_folders(data: ImportedData, files: Sequence[Path]) -> Iterator[Row]:
    """Yield the rows, but in the place of a folder a row for each of its pictures or CT files.

    A run would read all that the folder holds, including masks that are put there later.
    """
    has_pictures = data.use == "images"
    contents = defaultdict(list)
    for file in files:
        is_ct = is_volume_file(file) and "ct" in split_words(file.name)
        if (is_image(file) if has_pictures else is_ct) and file not in data.left_out:
            for folder in file.parents:
                contents[folder].append(file)
    for row in data.rows:
        own = contents.get(data.path / row["file"]) if row["file"] else None
        if own is None:
            yield row
            continue
        shared = {**row, "patient": row.get("patient") or row["file"]}
        if has_pictures:
            shared["study"] = row.get("study") or row["file"]
        yield from (shared | {"file": format_cell(data.path, file)} for file in own)


def _check_is_downloaded(files: Sequence[Path], where: str) -> None:
    """Raise E330 if at least half of a sample of the data files are Git LFS pointers."""
    sample = sample_evenly([file for file in files if not is_text_file(file)], SAMPLED_FILES)
    faults = []
    for file in sample:
        try:
            open_file(file, where, POINTER_CAP).close()
        except DataError as error:
            if error.problem == LFS_POINTER:
                faults.append(Fault(error))
    if faults and 2 * len(faults) >= len(sample):
        raise summarize_faults(faults)


def _sort_by_format(files: Sequence[Path]) -> dict[str, list[Path]]:
    others = [f for f in files if not (is_image(f) or is_volume_file(f) or is_text_file(f))]
    # Open the first files, to cover one whole patient, and a sample of the rest.
    opened = {*others[: 3 * SAMPLED_FILES], *sample_evenly(others, SAMPLED_FILES)}
    modalities = {file: identify_dicom_file(file).name for file in opened}
    slices = []
    if any(modalities.values()):  # unopened files are then assumed to be DICOM too
        slices = [file for file in others if modalities.get(file, True)]
    return {
        _PICTURE: [*filter(is_image, files)],
        _DICOM: slices,
        _VOLUME: [*filter(is_volume_file, files)],
    }


def _choose_format(kinds: Mapping[str, Sequence[Path]], options: ImportOptions, where: str) -> str:
    """Return the folder's main file format, ignoring a few stray files of other formats."""
    most = max(map(len, kinds.values()))
    strays = {kind: min(STRAY_FILES, STRAY_SHARE * most) for kind in kinds}
    strays[_PICTURE] = STRAY_SHARE * most
    main = [kind for kind, files in kinds.items() if len(files) > strays[kind]]
    wanted = {"images": _PICTURE, "dicom": _DICOM, "labelled_volumes": _VOLUME}.get(
        options.source or ""
    )
    if wanted and kinds[wanted]:
        return wanted
    if len(main) == 1:
        return main[0]
    if options.task == "segmentation" and _VOLUME in main:
        return _VOLUME
    if main:
        counts = " and ".join(format_count(len(kinds[kind]), kind) for kind in main)
        problem = f"the folder mixes {counts}"
        fix = "give a folder with one format, or add --task segmentation for volume files"
    else:
        problem = "the folder contains no images, DICOM or NIfTI files"
        fix = "unpack archives other than zip; for other formats see docs/how-to/data.md"
    raise DataError(codes.DATA_NOT_FOUND, problem, where=where, fix=fix)


def _check_options_are_used(
    data: ImportedData, tables: Sequence[Table], options: ImportOptions
) -> None:
    """Refuse a result that ignores something which the user has stated.

    Raises:
        DataError: E333 for another task, E334 for an unused column, E306 for an unused pattern
    """
    where = str(data.path)
    sources = {"detection": ("coco_boxes", "dicom_boxes"), "segmentation": ("volumes",)}
    if options.task in sources and data.use not in sources[options.task]:
        labels = "masks" if options.task == "segmentation" else "boxes"
        fix = "docs/how-to/folders.md shows the layouts, and how to write a table of the cases"
        problem = f"found no {labels} that could be paired with the images"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    used = [name for table in tables if Path(table.name) in data.tables for name in table.columns]
    for name in {*options.columns.values()}.difference(used):
        problem = f"no table that describes the cases has a column {name}"
        fix = suggest_name(name, used) if used else "--file-column names the column of the files"
        raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
    if options.patient_pattern and not data.patient_pattern:
        problem = "the cases have no paths in which to search for patients"
        fix = "remove the option"
        raise DataError(codes.PATIENT_IDENTITY, problem, where="--patient-pattern", fix=fix)


def _check_has_no_masks(data: ImportedData) -> None:
    """Raise E335 if the only labels of the images are masks that could not be paired with them."""
    reasons = [
        reason
        for file, reason in data.left_out.items()
        if reason == MASK or find_matching_word(file.name, MASK_WORD)
    ]
    if len(reasons) > STRAY_FILES:
        problem = (
            f"{len(reasons):,} files seem to be masks, but cannot be paired with one image each"
        )
        fix = f"{STATE_THE_PAIRS}; or add --task classification to enter classes instead"
        if _OTHER_FORMAT in reasons:
            fix = f"convert them to the format of the images, {fix}"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=str(data.path), fix=fix)


def _is_unreadable_table(file: Path, data: ImportedData) -> bool:
    """Return whether a file is a spreadsheet, or a list such as test.txt that no row reflects."""
    if file.suffix.lower() == ".txt" and find_matching_word(file.stem, SPLIT_WORD):
        return not (data.boxes or any(row.get("split") for row in data.rows))
    return file.suffix.lower() in (".xlsx", ".xls", ".ods")


def _count_unused_files(data: ImportedData, files: Sequence[Path]) -> ImportedData:
    """Give a reason for each file that is in no row. The reader of DICOM slices does so itself."""
    if not data.rows or data.use == "dicom":
        return data
    cells = [cell for row in data.rows for cell in (row["file"], *row.get("mask", "").split(";"))]
    listed = {data.path / cell for cell in cells if cell}
    files = [file for file in files if not is_stray_file(file)]
    has_pictures = data.use in ("images", "coco_boxes") or "pictures" in data.keys
    left_out = {}
    for file in list_unlisted_files(files, listed):
        reason = _UNLISTED.get(data.use, _UNLABELLED)
        if is_image(file) != has_pictures:
            (reason,) = explain_unsupported_file(file, _OTHER_FORMAT)
        left_out[file] = data.left_out.get(file, reason)
    counted = summarize_skip_reasons(left_out.values(), len(files), "files")
    return replace(data, left_out=left_out, notes=[*counted, *data.notes])
