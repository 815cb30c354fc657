"""Recognise the format, layout and labels of a data folder.

All files are listed, but only a sample is opened. Errors never contain the name of a file or
subfolder, because it could identify a patient.
"""

import os
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path, PureWindowsPath

from p2pftl.core import codes
from p2pftl.core.errors import DataError, suggest_name
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.archives import explain_unsupported_file, is_folder, open_file
from p2pftl.data.faults import Fault, summarize_faults
from p2pftl.data.files import LFS_POINTER, POINTER_CAP, is_stray_file, is_text_file
from p2pftl.data.findings import SkipReason, summarize_skip_reasons
from p2pftl.data.grouping import sample_evenly
from p2pftl.data.import_record import list_unlisted_files
from p2pftl.data.manifest import list_table_paths
from p2pftl.data.npz_file import is_npz
from p2pftl.data.path_names import SPLIT_WORD, find_matching_word, is_image, split_words
from p2pftl.data.plain_layouts import list_tables
from p2pftl.data.tables import Table
from p2pftl.data.volumes.dicom_series import identify_dicom_file
from p2pftl.data.volumes.formats import is_volume_file
from p2pftl.importing.arrays import import_archive
from p2pftl.importing.data_lists import import_data_list, read_data_lists
from p2pftl.importing.imported_data import ImportedData, Row, format_cell
from p2pftl.importing.layouts.image_folder import ImageFolder, list_image_folder
from p2pftl.importing.layouts.label_tables import TableReader, read_tables
from p2pftl.importing.layouts.names import name_table
from p2pftl.importing.layouts.numbering import check_mask_numbers
from p2pftl.importing.losses import find_losses
from p2pftl.importing.nnunet import NNUNET_FILE, import_nnunet, is_nnunet_folder
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.patients import add_origins, check_dicom_patients_are_whole, settle_patients
from p2pftl.importing.picture_masks import STRAY_FILES, add_picture_structures
from p2pftl.importing.pictures import import_pictures, measure_pictures
from p2pftl.importing.scans import SAMPLED_FILES, import_scans
from p2pftl.importing.stated_layout import StatedLayout, match_layout
from p2pftl.importing.volume_masks import add_structures, import_volume_masks, mark_undrawn_voxels

STATE_THE_PATHS = (
    "state the paths by --files and --masks, or write a table with the columns file,mask or"
    " file,label and name it by --labels"
)
STRAY_SHARE = 0.1  # images up to this fraction of the main format are ignored as previews or icons
_PICTURE = "image"
_DICOM = "DICOM file"
_VOLUME = "volume file"
_SOURCES = {_PICTURE: "images", _DICOM: "dicom", _VOLUME: "labelled_volumes"}
_Kinds = Mapping[str, Sequence[Path]]
"""The files of each format."""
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
    kinds = _sort_by_format(files)
    readable = {*chain(*kinds.values(), filter(is_npz, files))}
    layout = match_layout(root, kinds[_DICOM], [*filter(readable.__contains__, files)], options)
    try:
        data = _import_labels(root, files, kinds, tables, options, layout)
        if data.rows and data.id_column == "file":
            cases = ImageFolder(root, files, {}).select_images(
                root / row["file"] for row in data.rows
            )
            keys = layout.file_keys if layout else {}
            reader = TableReader(cases, tables, options, data.is_dicom, keys)
            data = add_origins(data, reader, layout)
        if data.rows:
            data = settle_patients(data, options)
    except DataError as error:
        for path in {Path(table.name) for table in tables} - {options.table}:
            error.where = error.where.replace(str(path), f"{root}: {name_table(path)}")
        raise
    if data.use in ("images", "labelled_volumes"):
        data = replace(data, rows=[*_list_files_of_folders(data, files)])
    if layout and data.is_dicom and options.has_field("patient") and not options.patient_column:
        check_dicom_patients_are_whole(data)
    _check_options_are_used(data, tables, options)
    if options.undrawn:
        data = mark_undrawn_voxels(data, options.undrawn)
    unused = [*dict.fromkeys(_list_unused_tables(data, files))]
    data = _count_unused_files(replace(data, unused_tables=unused), files)
    images = ImageFolder(root, files, {}).select_images(chain(*kinds.values()))
    keys = layout.file_keys if layout else {}
    reader = TableReader(images, tables, options, data.is_dicom, keys)
    return replace(data, losses=find_losses(data, reader))


def _import_labels(
    root: Path,
    files: Sequence[Path],
    kinds: _Kinds,
    tables: Sequence[Table],
    options: ImportOptions,
    layout: StatedLayout | None,
) -> ImportedData:
    """Choose the format of the cases, and import them with their classes, boxes or masks."""
    scans = [*kinds[_DICOM], *kinds[_VOLUME]]
    archives = [*filter(is_npz, files)]
    if archives and not scans and len(kinds[_PICTURE]) <= STRAY_FILES:
        if len(archives) == 1:
            return import_archive(archives[0], options)
        kinds = {**kinds, _PICTURE: archives}
    named = _select_named_files(kinds, tables, options, layout)
    stated = {file for own in named.values() for file in own} if layout else None

    def read_folder(candidates: Sequence[Path], is_dicom: bool = False) -> TableReader:
        # For a segmentation, `classes` can name folders of masks.
        classes = () if options.allows("segmentation") else options.classes
        folder = list_image_folder(root, files, candidates, classes, stated)
        return TableReader(folder, tables, options, is_dicom, layout.file_keys if layout else {})

    if not layout and (data := import_data_list(root, files, options)):
        pictures = ImageFolder(root, files, {}).select_images(kinds[_PICTURE])
        return measure_pictures(data, pictures) if data.use == "images" else data
    # Try the layouts of masks first, because they may mix formats.
    if options.allows("segmentation") and not options.masks:
        nnunet = [f.parent for f in files if f.name == NNUNET_FILE and is_nnunet_folder(f.parent)]
        if len(nnunet) == 1 and not (options.labels or layout):
            return import_nnunet(root, nnunet[0])
        if scans and (data := import_volume_masks(read_folder(scans), scans)):
            return data
    kind = _choose_format(named, options, str(root))
    reader = read_folder([file for file in kinds[kind] if not is_npz(file)], kind == _DICOM)
    data = _import_stated_labels(reader, layout, kind) if layout else None
    data = data or (
        import_pictures(reader) if kind == _PICTURE else import_scans(reader, named[kind])
    )
    if data.use in ("images", "coco_boxes"):
        data = measure_pictures(data, reader.folder)
    data = _check_inputs_are_no_masks(data, reader)
    if data.use == "volumes" and not (data.tables or options.shifts):
        _check_numbering(
            data, layout.masks if layout and options.masks else reader.folder.found.masks
        )
    return replace(data, left_out={**reader.folder.left_out, **data.left_out})


def _select_named_files(
    kinds: _Kinds, tables: Sequence[Table], options: ImportOptions, layout: StatedLayout | None
) -> _Kinds:
    """Keep the files that `--files` matches, or the formats of those that a named table lists."""
    if layout:
        return {
            kind: [f for f in own if layout.find_fields(f) is not None and f not in layout.masks]
            for kind, own in kinds.items()
        }
    column = options.columns.get("file") or "file"
    named = (table for table in tables if Path(table.name) == options.table)
    names = {
        PureWindowsPath(cell).name
        for table in named
        for _, cells in table.lines
        for name, cell in cells.items()
        if name == column or column not in cells
    }
    listed = {kind for kind, own in kinds.items() if any(file.name in names for file in own)}
    return {kind: own if kind in listed or not listed else [] for kind, own in kinds.items()}


def _import_stated_labels(
    reader: TableReader, layout: StatedLayout, kind: str
) -> ImportedData | None:
    """Import the masks or classes that the templates give, or None if the task needs others."""
    options = reader.options
    if options.masks and options.allows("segmentation"):
        rows = layout.list_mask_rows(has_names=kind == _PICTURE)
        data = ImportedData("volumes", layout.root, "in --masks", rows, is_dicom=reader.is_dicom)
        return (
            add_picture_structures(data, options.classes)
            if kind == _PICTURE
            else add_structures(data)
        )
    if not options.has_field("label") or options.task not in (None, "classification"):
        return None
    rows = [
        {"file": format_cell(layout.root, case), "label": fields["label"]}
        for case, fields in layout.cases.items()
    ]
    return ImportedData(
        _SOURCES[kind], layout.root, "in {label} of --files", rows, is_dicom=reader.is_dicom
    )


def _check_inputs_are_no_masks(data: ImportedData, reader: TableReader) -> ImportedData:
    """Ask before files that look like masks become inputs. Stated inputs get only a note.

    Raises:
        DataError: E335, also if many masks fit no image, because they may be the labels
    """
    found = reader.folder.found
    inputs = {data.path / row.get("file", "") for row in data.rows if row.get("mask") != ""}
    inputs.update(file for file in reader.folder.images if not inputs.isdisjoint(file.parents))
    suspects = inputs & {*found.masks, *found.doubtful}
    is_stated = reader.folder.is_stated or reader.options.table
    own_masks = [m for image in inputs for m in found.images.get(image, ()) if m in inputs]
    if own_masks or (suspects and not is_stated):
        problem = f"{len(suspects):,} of the inputs look like segmentation masks: are they inputs?"
        fix = STATE_THE_PATHS
        if is_stated:
            fix = "match them by --masks, leave them out, or name their folder in --classes"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=str(data.path), fix=fix)
    is_guessed = not (reader.options.masks or reader.options.labels or data.tables)
    if data.use == "volumes" and is_guessed and 2 * len(found.doubtful) >= len(inputs):
        problem = f"{len(found.doubtful):,} further masks fit no image: which masks are to be used?"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=str(data.path), fix=STATE_THE_PATHS)
    if suspects:
        problem = f"{len(suspects):,} inputs look like segmentation masks, and are used as stated"
        data = data.add_note(codes.AMBIGUOUS_LAYOUT, problem)
    return data


def _check_numbering(data: ImportedData, masks: Collection[Path]) -> None:
    """Raise E335 if some masks fit no image, and may all be numbered from another start."""
    cells = {format_cell(data.path, mask) for mask in masks if mask not in data.left_out}
    if cells.difference(mask for row in data.rows for mask in row["mask"].split(";")):
        check_mask_numbers([row["file"] for row in data.rows], sorted(cells), str(data.path))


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
        shared = {**row}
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


def _sort_by_format(files: Sequence[Path]) -> _Kinds:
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


def _choose_format(kinds: _Kinds, options: ImportOptions, where: str) -> str:
    """Return the folder's main file format, ignoring a few stray files of other formats."""
    most = max(map(len, kinds.values()))
    strays = {kind: min(STRAY_FILES, STRAY_SHARE * most) for kind in kinds}
    strays[_PICTURE] = STRAY_SHARE * most
    main = [kind for kind, files in kinds.items() if len(files) > strays[kind]]
    for kind, source in _SOURCES.items():
        if source == options.source and kinds[kind]:
            return kind
    if len(main) == 1:
        return main[0]
    if main:
        counts = " and ".join(format_count(len(kinds[kind]), kind) for kind in main)
        problem = f"the folder mixes {counts}"
        fix = "state the files to use, as in --files 'scans/{id}.nii.gz', or name their table"
    else:
        problem = "the folder contains no images, DICOM or NIfTI files"
        fix = "unpack archives other than zip; for other formats see docs/how-to/data.md"
    raise DataError(codes.DATA_NOT_FOUND, problem, where=where, fix=fix)


def _check_options_are_used(
    data: ImportedData, tables: Sequence[Table], options: ImportOptions
) -> None:
    """Refuse a result that ignores something which the user has stated.

    Raises:
        DataError: E333 for another task, E334 for an unused column
    """
    where = str(data.path)
    sources = {
        "detection": ("coco_boxes", "dicom_boxes", "volume_boxes"),
        "segmentation": ("volumes",),
    }
    if options.task in sources and data.use not in sources[options.task]:
        labels = "masks" if options.task == "segmentation" else "boxes"
        fix = STATE_THE_PATHS if labels == "masks" else "docs/reference/data.md shows the layouts"
        problem = f"found no {labels} that could be paired with the images"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    used = [name for table in tables if Path(table.name) in data.tables for name in table.columns]
    for name in {*options.columns.values()}.difference(
        used, options.header_tags.values() if data.is_dicom else ()
    ):
        problem = f"no table that describes the cases has a column {name}"
        fix = suggest_name(name, used) if used else "--file-column names the column of the files"
        raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)


def _list_unused_tables(data: ImportedData, files: Sequence[Path]) -> Iterator[Path]:
    """Yield the tables that gave nothing, and lists such as test.txt if no row has a split."""
    used = {file.resolve() for file in data.tables}
    yield from (file for file in list_tables(files) if file.resolve() not in used)
    if data.boxes or any(row.get("split") for row in data.rows):
        return
    for file in files:
        if file.suffix.lower() in (".txt", ".json") and file not in data.sources:
            is_named = find_matching_word(file.stem, SPLIT_WORD) or "split" in file.stem.lower()
            if is_named:
                yield file
    yield from (file for file in read_data_lists(files) if file not in data.sources)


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
