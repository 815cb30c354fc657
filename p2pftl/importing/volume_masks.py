"""Import CT volumes with masks, and find the structures in a sample of the masks."""

import os
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.data.files import natural_sort_key
from p2pftl.data.findings import WarningCollector
from p2pftl.data.grouping import collect_values, sample_evenly
from p2pftl.data.path_names import is_image
from p2pftl.data.volumes.case_reader import select_masks_of_series
from p2pftl.data.volumes.cases import Case
from p2pftl.data.volumes.dicom_masks import list_structure_names
from p2pftl.data.volumes.dicom_series import identify_dicom_file
from p2pftl.data.volumes.formats import get_stem, is_volume_file, name_mask_file, read_label_maps
from p2pftl.data.volumes.volume_finder import IMAGE_NAME, VOLUME_FILE, VolumeFinder
from p2pftl.importing.imported_data import ImportedData, format_cell
from p2pftl.importing.layouts.label_tables import TableReader
from p2pftl.importing.options import ALL_DRAWN
from p2pftl.importing.picture_masks import list_found_pairs, list_imported_cases

SAMPLED_CASES = 8  # cases whose masks are read
SEARCHED_FILES = 600  # DICOM files among which a mask is looked for, to cover one whole patient
_OUTLINE = re.compile(r"(?i)body|external|skin|couch.*")  # would cover the organs inside


def import_volume_masks(reader: TableReader, scans: Sequence[Path]) -> ImportedData | None:
    """Import the scans that a table pairs with masks, or volume files in a folder per patient.

    Both layouts may mix DICOM and volume files. The result is None for any other layout.

    Raises:
        DataError: E335 for an unclear table; E3xx if no sampled mask is readable
    """
    if paired := [one for one in reader.candidates if "mask" in one.sources]:
        data = reader.import_tables("volumes", paired)
        return (
            None if any(is_image(Path(row["file"])) for row in data.rows) else add_structures(data)
        )
    if reader.options.labels or reader.folder.is_stated or not any(map(is_volume_file, scans)):
        return None
    return _import_patient_folders(reader.folder.root, scans)


def import_dicom_masks(reader: TableReader, files: Sequence[Path]) -> ImportedData | None:
    """Import DICOM series beside RTSTRUCT or SEG files, or return None without such files.

    Unless each patient has a folder, each series gets the masks whose headers refer to it.
    """
    searched = {*files[:SEARCHED_FILES], *sample_evenly(files, SEARCHED_FILES)}
    masks = {file for file in searched if identify_dicom_file(file).name in ("RTSTRUCT", "SEG")}
    if reader.options.labels or not masks:
        return None
    root = reader.folder.root
    return _import_patient_folders(root, files) or _pair_by_references(root)


def import_volume_pairs(reader: TableReader) -> ImportedData | None:
    """Import the volume files for which masks were found, or return None without any.

    Raises:
        DataError: E335 if several folders hold masks of the same volumes
    """
    rows = list_found_pairs(reader)
    data = ImportedData("volumes", reader.folder.root, "paired by their names", rows)
    return add_structures(data) if any(row["mask"] for row in rows) else None


def _pair_by_references(root: Path) -> ImportedData:
    """Give each folder of CT slices the masks that refer to a series in it."""
    kinds = VolumeFinder().identify_files(root, str(root))
    masks = {file: one.references for file, one in kinds.items() if one.name in ("RTSTRUCT", "SEG")}
    folders = collect_values((f.parent, one.series) for f, one in kinds.items() if one.name == "CT")
    rows = [
        {
            "file": format_cell(root, folder),
            "mask": format_cell(root, *(mask for mask in masks if masks[mask] & series)),
        }
        for folder, series in folders.items()
    ]
    return add_structures(ImportedData("volumes", root, "paired by their DICOM headers", rows))


def _import_patient_folders(root: Path, scans: Sequence[Path]) -> ImportedData | None:
    """Import one subfolder per case with a volume and masks, or return None without them."""
    base = Path(os.path.commonpath([*{scan.parent for scan in scans}]))
    names = {scan.relative_to(base).parts[0] for scan in scans if scan.parent != base}
    folders = [base / name for name in sorted(names, key=natural_sort_key)]
    cases = [Case("", folder, folder, "") for folder in folders[:SAMPLED_CASES]]
    if sum(map(_has_volume_and_masks, cases)) < 2:  # some may lack masks
        return None
    rows = [dict.fromkeys(("file", "mask"), format_cell(root, folder)) for folder in folders]
    is_dicom = not all(map(is_volume_file, scans))
    data = ImportedData("volumes", root, "in a folder for each case", rows, is_dicom=is_dicom)
    return add_structures(data)


def add_structures(data: ImportedData) -> ImportedData:
    """Add the structures that a sample of the masks of volumes has.

    Raises:
        DataError: E335 if a volume has several masks of one name, which would be merged; E3xx if
            no sampled mask is readable
    """
    for row in data.rows:
        names = [get_stem(Path(mask)) for mask in row["mask"].split(";")]
        if len({*names}) < len(names) and not data.tables and not names[0].endswith(".dcm"):
            problem = "the volumes have several masks of one name: which ones are to be used?"
            fix = "name one folder of masks by --masks and --files, or by --labels FOLDER"
            raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=str(data.path), fix=fix)
    sampled = sample_evenly(list_imported_cases(data), SAMPLED_CASES)
    contoured = _list_structures_of_readable_cases(sampled)
    counts = Counter(name for own in contoured for name in own)
    # Skip names that occur in only one case, because they could be a patient's name.
    names = sorted(name for name, count in counts.items() if count > 1 or name.isdigit())
    names.sort(key=lambda name: int(name) if name.isdigit() else 0)
    structures = {f"label {n}" if n.isdigit() else n: make_pattern(n) for n in names}
    keys: dict[str, object] = {"structures": structures}
    if len(names) == 1 or not all(own & set(names) for own in contoured):
        keys["complete"] = list(structures)
    return replace(data, keys=keys)


def mark_undrawn_voxels(data: ImportedData, undrawn: str) -> ImportedData:
    """Fill the column `undrawn` as `--undrawn` states. Its value is then no structure.

    Raises:
        UsageError: E613 for data without a table of masks
    """
    if data.label_column != "mask":
        problem = "only a folder of images with masks can have undrawn voxels"
        raise UsageError(codes.INVALID_OPTIONS, problem, where="--undrawn", fix="remove the option")
    structures = {name: own for name, own in data.keys["structures"].items() if own != undrawn}
    keys = {**data.keys, "structures": structures}
    if "complete" in keys or (len(structures) == 1 and "pictures" not in keys):
        keys["complete"] = [*structures]
    cell = "" if undrawn == ALL_DRAWN else undrawn
    return replace(data, rows=[{**row, "undrawn": cell} for row in data.rows], keys=keys)


def make_pattern(name: str) -> str:
    """Return the regular expression that matches a structure's name or number in the masks."""
    return name if name.isdigit() else f"(?i){re.escape(name)}"


def _has_volume_and_masks(case: Case) -> bool:
    with suppress(DataError):
        kinds = VolumeFinder().identify_files(case.image, case.where)
        has_series = any(kind.name == "CT" for kind in kinds.values())
        volumes = [p for p, k in kinds.items() if k.name == VOLUME_FILE and _is_volume_name(p)]
        return (len(volumes) == 1 or has_series) and bool(_select_masks(case))
    return False


def _is_volume_name(file: Path) -> bool:
    return bool(IMAGE_NAME.fullmatch(get_stem(file)))


def _select_masks(case: Case) -> dict[Path, str]:
    """Map each mask file of a case to its format: "volume file", "RTSTRUCT" or "SEG"."""
    finder = VolumeFinder()
    masks = {
        file: kind
        for place in case.masks
        for file, kind in finder.identify_files(place, case.where).items()
        if kind.name in (VOLUME_FILE, "RTSTRUCT", "SEG")
        and not (kind.name == VOLUME_FILE and case.mask == case.image and _is_volume_name(file))
    }
    if any(kind.references for kind in masks.values()):
        slices = finder.identify_files(case.image, case.where).values()
        masks = {
            **select_masks_of_series(masks, {one.series for one in slices if one.name == "CT"})
        }
    return {file: kind.name for file, kind in masks.items()}


def _list_structures_of_readable_cases(cases: Sequence[Case]) -> list[set[str]]:
    """Return the structure names of each case, except those with missing or damaged masks.

    Raises:
        DataError: the faults of the masks, if no case is readable
    """
    notes = WarningCollector("refuse")
    files = {}
    for case in cases:
        with notes.skip_on_error("cases"):
            files[case] = _select_masks(case)
    # A case's only mask is a label map, unless other cases have such a file for each structure.
    separate = {
        name_mask_file(file) for masks in files.values() if len(masks) > 1 for file in masks
    }
    contoured = []
    for case, masks in files.items():
        with notes.skip_on_error("cases"):
            if masks:
                contoured.append(_list_structures(case, masks, separate))
    if not contoured:
        notes.raise_collected_errors()
    return contoured


def _list_structures(case: Case, masks: Mapping[Path, str], separate: set[str]) -> set[str]:
    """Return the structure names in a case's masks, or the label numbers if unnamed."""
    names: set[str] = set()
    for file, kind in masks.items():
        is_label_map = name_mask_file(file) not in separate
        if kind != VOLUME_FILE:
            names.update(name.lower() for name in list_structure_names(file, case.where))
        elif is_label_map or file.name.lower().endswith(".seg.nrrd"):
            for layer in read_label_maps(file, case.where):
                if layer.names or is_label_map:
                    names.update(layer.names.get(n, str(n)).lower() for n in layer.values if n > 0)
                else:
                    names.add(name_mask_file(file).lower())
        else:
            names.add(name_mask_file(file).lower())
    return {name for name in names if not _OUTLINE.fullmatch(name)}
