"""Import DICOM slices with their classes or boxes, or volumes with their classes or masks."""

import os
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.dicom.box_table import has_box_columns
from p2pftl.data.dicom.folder import FolderReader, ListedSlice
from p2pftl.data.dicom.patient_ids import identify_patients
from p2pftl.data.dicom.voc_files import read_voc_slice_annotations
from p2pftl.data.findings import DataWarning
from p2pftl.data.grouping import group_by, sample_evenly
from p2pftl.data.manifest import list_table_paths
from p2pftl.importing.imported_data import ImportedData
from p2pftl.importing.layouts.class_folders import (
    MAX_CLASSES,
    NUMBERED_FOLDERS,
    ClassFolders,
    guess_class_folders,
)
from p2pftl.importing.layouts.label_tables import TableReader
from p2pftl.importing.layouts.labels import import_labels, list_label_tables
from p2pftl.importing.layouts.lesion_tables import import_lesion_table
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.volume_masks import (
    import_dicom_masks,
    import_volume_pairs,
)

SAMPLED_FILES = 200  # DICOM headers that are read
_FEW_MASKS = DataWarning(
    codes.INVALID_LABEL,
    "some volumes also have masks; to segment them instead, add --task segmentation",
)
_VOC_NAME = re.compile(r"(?i)\d+(\.\d+)+(_\d+)?\.xml")


def import_scans(reader: TableReader, scans: Sequence[Path]) -> ImportedData:
    """Look for lesions or labels in a table, then for boxes or masks, and last for class folders.

    Args:
        scans: the DICOM files or else the volume files of the folder

    Raises:
        DataError: E301 without a CT slice, E335 for an ambiguous layout; E3xx for unusable labels
    """
    options = reader.options
    root = reader.folder.root
    is_dicom = reader.is_dicom
    sample = [ListedFile(file, "") for file in sample_evenly(scans, SAMPLED_FILES) if is_dicom]
    headers = FolderReader("skip", assume_hu=True).read_headers(sample)
    if is_dicom and not headers:
        problem = f"the folder contains {len(scans):,} DICOM files, but no readable CT slice"
        fix = "give a folder of CT series; convert MR or PET to NIfTI, and radiographs to PNG"
        raise DataError(codes.DATA_NOT_FOUND, problem, where=str(root), fix=fix)
    if options.allows("detection") and (lesions := import_lesion_table(reader)):
        return replace(lesions, is_dicom=is_dicom)
    finds_boxes = is_dicom and options.allows("detection")
    box_tables = [one for one in reader.tables if finds_boxes and has_box_columns(one.columns)]
    reader = replace(reader, tables=[one for one in reader.tables if one not in box_tables])
    labelled = [] if options.task in ("detection", "segmentation") else list_label_tables(reader)
    data = None
    if not labelled and finds_boxes:
        data = _import_boxes(
            root, reader.folder.files, scans, [Path(one.name) for one in box_tables], options
        )
    if not (labelled or data) and options.allows("segmentation"):
        data = import_dicom_masks(reader, scans) if is_dicom else import_volume_pairs(reader)
    by_folder = _find_class_folders(reader, headers)
    has_few_masks = data and 2 * sum(bool(row["mask"]) for row in data.rows) < len(data.rows)
    if data and (options.task or options.labels or not (has_few_masks and by_folder)):
        return replace(data, is_dicom=is_dicom)
    notes = [_FEW_MASKS] if data else []
    use = "dicom" if is_dicom else "labelled_volumes"
    data = import_labels(reader, use, labelled, by_folder)
    return replace(data, is_dicom=is_dicom, notes=[*data.notes, *notes])


def _find_class_folders(reader: TableReader, headers: Sequence[ListedSlice]) -> ClassFolders | None:
    """Return the reading of the folders as classes, or None.

    DICOM and volume files usually lie in patient folders, so doubtful folders have no labels.
    """
    found = guess_class_folders(reader.folder)
    labels = found.labels
    sizes = found.count_images()
    if len(sizes) < 2 or found.question not in ("", NUMBERED_FOLDERS):
        return None
    if headers:  # a folder with only one patient is a patient folder, not a class
        labelled = (entry for entry in headers if entry.file.path in labels)
        by_class = group_by(labelled, lambda entry: labels[entry.file.path].label)
        patients = {
            name: identify_patients([one.header for one in own], [""] * len(own))[0]
            for name, own in by_class.items()
        }
        sizes = Counter({name: len({*patients.get(name, ())}) for name in sizes})
        are_patients = len(sizes) > MAX_CLASSES
    else:  # patient folders have the same few file names, such as t1.nii.gz
        pairs = {
            (one.label, file.name) for file, one in labels.items() if file.parent.name == one.label
        }
        names = {name for _, name in pairs}
        share_names = len(names) < len(pairs) and len(names) <= MAX_CLASSES
        are_patients = share_names or found.look_like_patient_folders()
    return None if are_patients or min(sizes.values()) < 2 else found


def _import_boxes(
    root: Path,
    files: Sequence[Path],
    slices: Sequence[Path],
    tables: Sequence[Path],
    options: ImportOptions,
) -> ImportedData | None:
    """Find the only table of boxes, or Pascal VOC files that are named after DICOM UIDs.

    The source `dicom_boxes` reads both without a guess.

    Raises:
        DataError: E335 if there are several tables, or several files for one slice
    """
    if options.labels:
        tables = [table for table in tables if table == options.labels]
        files = [] if options.table else list_table_paths(str(options.labels))
    named = [file for file in files if _VOC_NAME.fullmatch(file.name)]
    if tables[1:] or (not tables and len({file.name for file in named}) < len(named)):
        problem = "the folder has several sets of boxes: which one is to be used?"
        fix = "name its table or folder by `p2pftl new --labels PATH`, or give it to `evaluate`"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=str(root), fix=fix)
    for table in tables:
        is_above = table.is_relative_to(root) and all(
            f.is_relative_to(table.parent) for f in slices
        )
        base = table.parent if is_above else root
        return ImportedData("dicom_boxes", base, "in a table", keys={"boxes": table}, tables=tables)
    if not named:
        return None
    boxes = Path(os.path.commonpath([file.parent for file in named]))
    if not read_voc_slice_annotations(str(boxes)):
        return None
    return ImportedData("dicom_boxes", root, "in Pascal VOC files", keys={"boxes": boxes})
