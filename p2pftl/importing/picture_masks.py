"""Import pictures with masks, and find the structures in a sample of the masks."""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np

from p2pftl.core.errors import DataError
from p2pftl.data.findings import WarningCollector
from p2pftl.data.grouping import sample_evenly
from p2pftl.data.npz_file import is_npz
from p2pftl.data.sources.images import MIN_GREY_LEVELS
from p2pftl.data.volumes.cases import Case, parse_case
from p2pftl.data.volumes.normalisation import PER_IMAGE
from p2pftl.data.volumes.picture_cases import expand_archive
from p2pftl.data.volumes.picture_masks import parse_label, read_picture_mask
from p2pftl.data.volumes.pictures import read_picture, round_grey_values
from p2pftl.data.volumes.scales import OTHER, guess_common_scale
from p2pftl.importing.imported_data import ImportedData, Row, format_cell
from p2pftl.importing.layouts.image_folder import REJECTED
from p2pftl.importing.layouts.label_tables import TableReader
from p2pftl.importing.layouts.names import name_structure
from p2pftl.importing.name_patterns import MIN_UNNUMBERED_GROUPS

SAMPLED_MASKS = 300  # most slices show only some of the structures
SAMPLED_PICTURES = 32
STRAY_FILES = 2  # masks, or files of another format, that are too few to matter
_BLACK = "#000000"


def pair_pictures(reader: TableReader) -> ImportedData | None:
    """Pair the pictures with their masks, by a table or by their paths, or return None.

    Raises:
        DataError: E335 if a table is unclear
    """
    folder = reader.folder
    root = folder.root
    if tables := [one for one in reader.candidates if "mask" in one.sources]:
        data = reader.import_tables("volumes", tables)
        return replace(data, rows=[{"mask_names": _name_masks(row), **row} for row in data.rows])
    rows = [{**row, "mask_names": _name_masks(row)} for row in list_found_pairs(reader)]
    if sum(bool(row["mask"]) for row in rows) <= (0 if reader.options.task else STRAY_FILES):
        # Each .npz file holds its pictures together with their masks.
        archives = [f for f in folder.files if is_npz(f) and len(folder.images) <= STRAY_FILES]
        rows = [
            {**dict.fromkeys(("file", "mask"), format_cell(root, file)), "split": split}
            for file, split in folder.find_splits_of_files(archives).items()
        ]
    return ImportedData("volumes", root, "paired by their names", rows) if rows else None


def list_found_pairs(reader: TableReader) -> list[Row]:
    """Return a row for each picture or volume with the masks that were found for it."""
    folder = reader.folder
    place = reader.options.labels or folder.root
    return [
        {
            "file": format_cell(folder.root, image),
            "mask": format_cell(folder.root, *(one for one in masks if one.is_relative_to(place))),
        }
        for image, masks in folder.found.images.items()
        if image in folder.images
    ]


def add_picture_structures(data: ImportedData, chosen: Sequence[str]) -> ImportedData:
    """Add the keys that the source `volumes` needs for pictures with masks.

    Args:
        chosen: the structures to keep, or () for all. The files of the others leave the rows.

    Raises:
        DataError: E3xx if no picture has a readable mask
    """
    by_row = [row.get("mask_names", "").split(";") for row in data.rows]
    names = {name for own in by_row for name in own}
    wanted = names.intersection(chosen)
    has_further_masks = any("" in own and any(own) for own in by_row)
    if wanted or (chosen and has_further_masks):
        # Another chosen structure is a value in the masks that have no name.
        wanted |= {""} if {*chosen} - names else set()
        rows = [_keep_masks(row, wanted) for row in data.rows]
        rejected = dict.fromkeys(_list_masks(data, data.rows) - _list_masks(data, rows), REJECTED)
        data = replace(data, rows=rows, left_out={**data.left_out, **rejected})
    notes = WarningCollector()
    cases = []
    for case in sample_evenly(list_imported_cases(data), SAMPLED_MASKS):
        with notes.skip_on_error("cases"):
            cases += expand_archive(case, False, notes)
    if not cases:
        raise notes.make_no_usable_data_error("picture with a mask", str(data.path))
    return replace(data, keys=choose_picture_keys(cases))


def choose_picture_keys(cases: Sequence[Case]) -> dict[str, object]:
    """Return the keys of the source `volumes` for a sample of pictures with masks."""
    structures = _name_structures_by_paths(cases) or _name_structures_by_labels(cases)
    return {"pictures": True, "structures": structures, **choose_picture_window(cases)}


def list_imported_cases(data: ImportedData) -> list[Case]:
    """Return the cases of the valid rows, as the source `volumes` will read them."""
    cases = []
    for number, row in enumerate(data.rows, 1):
        with suppress(DataError):  # the source reports it
            cases.append(parse_case(row, data.path, f"{data.path}: case", number))
    return cases


def _name_masks(row: Row) -> str:
    return ";".join(name_structure(mask, row["file"]) for mask in row["mask"].split(";"))


def _list_masks(data: ImportedData, rows: Sequence[Row]) -> set[Path]:
    return {data.path / mask for row in rows for mask in row["mask"].split(";") if mask}


def _keep_masks(row: Row, names: Collection[str]) -> Row:
    pairs = zip(row["mask"].split(";"), row["mask_names"].split(";"), strict=False)
    kept = {mask: name for mask, name in pairs if name in names}
    return {**row, "mask": ";".join(kept), "mask_names": ";".join(kept.values())}


def _name_structures_by_paths(cases: Sequence[Case]) -> dict[str, str]:
    """Return a pattern for each structure if they have separate mask files, and else {}."""
    counts = Counter(name for case in cases for name in {*case.mask_names})
    # A name that only one case has could be a patient's name.
    names = sorted(name for name, count in counts.items() if count > 1)
    # So could many names of which no picture has two, as in masks/Smith/7.png.
    are_patients = len(names) >= MIN_UNNUMBERED_GROUPS and counts.total() == len(cases)
    if len(names) < 2 or are_patients:
        return {}
    unnamed = _name_structures_by_labels(cases, only_unnamed=True) if "" in names else {}
    return unnamed | {name: re.escape(name) for name in names if name}


def _name_structures_by_labels(
    cases: Sequence[Case], *, only_unnamed: bool = False
) -> dict[str, str]:
    """Return a pattern for each value or colour in a sample of the masks."""
    files = [
        (file, case)
        for case in sample_evenly(cases, SAMPLED_MASKS)
        for file, name in zip(case.masks, case.mask_names, strict=True)
        if not (name and only_unnamed)
    ]
    known: set[str] = set()
    areas, palettes = zip(*_measure_labels(files, known), strict=True)
    if known:  # a run will know these labels for the first masks too
        areas, palettes = zip(*_measure_labels(files, known), strict=True)
    entries = {entry for palette in palettes for entry in palette.items()}
    has_own_palettes = len(dict(entries)) < len(entries)
    if has_own_palettes or any(name.startswith("#") for own in areas for name in own):
        areas, _ = zip(*_measure_labels(files, {_BLACK}), strict=True)
    total: Counter[str] = sum(areas, Counter())
    background = "0" if "0" in total else total.most_common(1)[0][0]
    labels = sorted(total.keys() - {background}, key=parse_label)
    if labels == ["1", "255"] and not any(own["1"] and own["255"] for own in areas):
        return {"label 255": "255|1"}  # binary masks from two programs
    return {f"label {label}": label for label in labels}


def _measure_labels(
    files: Sequence[tuple[Path, Case]], known: set[str]
) -> Iterator[tuple[Counter[str], dict[int, int]]]:
    """Yield the pixels of each label and the palette of each readable mask.

    The labels of smeared masks are added to `known`.

    Raises:
        DataError: the faults of the masks, if none is readable
    """
    notes = WarningCollector("refuse")
    for file, case in files:
        with notes.skip_on_error("cases"):
            mask = read_picture_mask(file, case.row, case.where, sorted(known))
            if mask.is_smeared:  # so that 127 in one file and 128 in the next are one label
                known.update(mask.names.values())
            values, counts = np.unique(mask.labels, return_counts=True)
            names = [mask.names.get(value, "0") for value in values.tolist()]
            yield Counter(dict(zip(names, counts.tolist(), strict=True))), mask.palette
    if len(notes.faults) == len(files):
        notes.raise_collected_errors()


def choose_picture_window(cases: Sequence[Case]) -> dict[str, object]:
    """Return the setting `window`, or {} for 8-bit pictures, which were windowed for display."""
    sample = []
    for case in sample_evenly(cases, SAMPLED_PICTURES):
        with suppress(DataError):
            pixels, _ = read_picture(case.image, case.row, case.where)
            sample.append(round_grey_values(pixels, case.where))
    low = min((int(grey.min()) for grey in sample), default=0)
    high = max((int(grey.max()) for grey in sample), default=0)
    if low >= 0 and MIN_GREY_LEVELS <= high <= 255:
        return {}
    offset = 2**15 if low > 2**14 else 0  # many 16-bit files of CT hold HU + 32768
    # The sample is empty if rounding would lose all contrast, as with z-scores.
    if not sample or guess_common_scale(grey.astype(np.int32) - offset for grey in sample) == OTHER:
        return {"window": PER_IMAGE}
    return {"window": [(low + high) // 2, high - low]}
