"""List volumes and masks from a table, patient folders or nnU-Net."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain, islice, repeat
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError, suggest_name
from p2pftl.data.archives import find_archive
from p2pftl.data.cells import normalize_category
from p2pftl.data.files import is_stray_file, list_files, natural_sort_key
from p2pftl.data.findings import (
    DataWarning,
    WarningCollector,
    make_import_error,
    make_unnamed_rows_error,
)
from p2pftl.data.image_file import FORMATS
from p2pftl.data.manifest import TEXT_CAP, parse_split, read_json, resolve_cell_path
from p2pftl.data.plain_layouts import check_no_table_is_ignored
from p2pftl.data.tables import TABLE_SUFFIXES, read_table
from p2pftl.data.volumes.formats import is_volume_file
from p2pftl.data.volumes.pictures import ArrayRow

TABLE_COLUMNS = "file,mask[,patient][,site][,split][,structures]"
NNUNET_FILE = "dataset.json"
_CT_NAME = re.compile(r"(?i)(?<![a-z])(cb|ce|nc)?ct(a|res)?(?![a-z])")  # not SPECT or nonCT
_CHANNEL = re.compile(r"_(\d{4})(?=\.[a-z]+(\.gz)?$)")


@dataclass(frozen=True)
class Case:
    """The paths and metadata of one CT volume and its masks.

    Attributes:
        image: volume file, picture, or folder of a DICOM series
        mask: mask file, or folder of mask files. This can be the same folder as `image`.
        site: name of the site, "" if unknown
        split: "train", "val", "test" or ""
        structures: names of the structures to use, or empty for all structures in the masks
        channel: index of the CT in a 4-D `image`, or None if the image has a single channel
        more_masks: additional mask files or folders, the oldest first
        mask_names, row: see `VolumeFiles`
    """

    where: str
    image: Path = field(repr=False)
    mask: Path = field(repr=False)
    patient: str = field(repr=False)
    site: str = ""
    split: str = ""
    structures: tuple[str, ...] = ()
    channel: int | None = None
    more_masks: tuple[Path, ...] = field(default=(), repr=False)
    mask_names: tuple[str, ...] = field(default=(), repr=False)
    row: ArrayRow | None = None

    @property
    def masks(self) -> tuple[Path, ...]:
        return self.mask, *self.more_masks


@dataclass(frozen=True)
class CaseList:
    """The cases of a data set.

    Attributes:
        labels: mask values of each label name, or empty if the data set does not name its labels.
            Each was checked in every case, so that none is unknown.
        names_patients: whether a table assigns the cases to patients
        channel: index of the CT channel, if the data set has several channels
        has_unnamed_lines: whether a table names the patients of only some lines
    """

    cases: tuple[Case, ...]
    labels: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    findings: tuple[DataWarning, ...] = ()
    names_patients: bool = False
    channel: int | None = None
    has_unnamed_lines: bool = False

    def select_sites(self, sites: Sequence[str], notes: WarningCollector) -> CaseList:
        """Return only the cases of `sites`, or all if `sites` is empty, and count the others.

        Raises:
            DataError: E303 for a site that no case has
        """
        known = sorted({case.site for case in self.cases} - {""})
        for site in sites:
            if site not in known:
                problem = f"no case is from the site {site}"
                fix = suggest_name(site, known)
                raise DataError(codes.SCANNER_MISMATCH, problem, where="data.sites", fix=fix)
        wanted = {*map(normalize_category, sites)}
        cases = tuple(c for c in self.cases if not sites or normalize_category(c.site) in wanted)
        total = len(self.cases)
        problem = "left out: their site is not in data.sites"
        notes.add_counted_warning(
            codes.SCANNER_MISMATCH, problem, total - len(cases), total, "cases"
        )
        return replace(self, cases=cases)


def list_cases(
    path: str,
    table: str | None,
    notes: WarningCollector,
    is_visible: Callable[[Path], bool] = bool,
) -> CaseList:
    """List the cases of a data set without opening volumes.

    Args:
        path: folder of the files, or a table
        table: CSV table whose files are relative to `path`, or None
        notes: records the faulty lines of a table
        is_visible: tells which files of the patient folders may be seen, by default all

    Raises:
        DataError: E301, E307, E308, E330, E334, E335
    """
    root = Path(path).expanduser()
    if table or root.is_file():
        is_table = not table or root.suffix.lower() in TABLE_SUFFIXES
        return _read_cases_table(table or path, root.parent if is_table else root, notes)
    if (root / NNUNET_FILE).is_file():
        return list_nnunet_cases(path, root)
    # In any other layout, each subfolder or zip file holds one patient.
    files = [file for file in list_files(path) if is_visible(file) or find_archive(file)]
    check_no_table_is_ignored([file for file in files if file.parent == root], {"label"}, path)
    folders = list_patient_folders(root, files)
    if not folders:
        problem = "the data folder holds no patient folders"
        if files:
            raise make_import_error(problem, path, "make a folder for each patient")
        raise DataError(codes.DATA_NOT_FOUND, problem, where=path, fix="add the volumes and masks")
    cases = []
    for number, folder in enumerate(folders, 1):
        where = f"{path}: folder {number} of {len(folders)} (sorted by name)"
        cases.append(Case(where, folder, folder, folder.name))
    return CaseList(tuple(cases))


def list_patient_folders(root: Path, files: Sequence[Path]) -> list[Path]:
    """Return the subfolders and zip files of `root` that hold any of `files`."""
    names = {f.relative_to(root).parts[0] for f in files if f.parent != root or find_archive(f)}
    return [root / name for name in sorted(names, key=natural_sort_key)]


def make_missing_mask_error(where: str) -> DataError:
    """Build the error E343 for a volume or picture that has no mask."""
    fix = "add its mask, which is empty if it shows no structure, or leave the case out"
    return DataError(codes.MISSING_MASK, "the case has no mask", where=where, fix=fix)


def check_has_mask(case: Case) -> None:
    """Raise E343 if the image of a case exists, but none of its masks does."""
    if os.path.exists(case.image) and not any(
        os.path.lexists(m) or find_archive(m) for m in case.masks
    ):
        raise make_missing_mask_error(case.where)


def parse_case(cells: Mapping[str, str], root: Path, table: str, number: int) -> Case:
    """Convert line `number` of a table to a case, or raise E334."""
    where = f"{table}:{number}"
    if cells["file"] and not cells["mask"]:
        raise make_missing_mask_error(where)
    image, mask = (resolve_cell_path(cells[key], root, where) for key in ("file", "mask"))
    # Semicolons separate several masks, unless the whole cell is an existing path.
    parts = [cells["mask"]] if os.path.lexists(mask) else cells["mask"].split(";")
    mask, *more = (resolve_cell_path(part.strip(), root, where) for part in parts)
    patient = cells.get("patient", "")
    site = cells.get("site", "")
    if max(len(patient), len(site)) > TEXT_CAP:
        problem = f"patient or site has more than {TEXT_CAP} characters"
        raise DataError(codes.INVALID_MANIFEST, problem, where=where)
    split = parse_split(cells.get("split", ""), where)
    names = [name.strip() for name in cells.get("structures", "").split(";")]
    structures = tuple(name for name in names if name)
    patient = patient or f"image {cells.get('original') or number}"
    # nnU-Net keeps each channel in a file of its own.
    channel = None if _CHANNEL.search(image.name) else _parse_channel(cells)
    given = cells.get("mask_names", "").split(";")
    mask_names = tuple(islice(chain(given, repeat("")), 1 + len(more)))
    return Case(
        where, image, mask, patient, site, split, structures, channel, tuple(more), mask_names
    )


def _parse_channel(cells: Mapping[str, str]) -> int | None:
    return int(cells["channel"]) if cells.get("channel", "").isdecimal() else None


def _read_cases_table(table: str, root: Path, notes: WarningCollector) -> CaseList:
    """Read the cases from a CSV table with the columns TABLE_COLUMNS."""
    cases = []
    images: dict[Path, int] = {}
    content = read_table(table, allow_ragged=True)
    content.refuse_synonyms(("file", "patient", "site", "split"))
    content.require_columns(("file", "mask"), TABLE_COLUMNS)
    content.record_line_count_and_errors(notes)
    for number, cells in content.lines:
        with notes.skip_on_error("lines", file=root / cells["file"]):
            case = parse_case(cells, root, table, number)
            if (first := images.setdefault(case.image, number)) != number:
                problem = "the same image is in an earlier line"
                fix = f"it is already in line {first}; keep one of the lines"
                error = DataError(codes.INVALID_MANIFEST, problem, where=case.where, fix=fix)
                notes.record_conflict(error, file=case.image)
                continue
            cases.append(case)
    if content.lines and not cases:
        raise notes.make_no_usable_data_error("line", table)
    if not cases:
        raise DataError(
            codes.INVALID_MANIFEST,
            "the list of CT volumes is empty: the table has no images",
            where=table,
            fix="add lines below file,mask",
        )
    warnings = content.findings
    names_patients = content.has_values("patient")
    unnamed = sum(not cells.get("patient") for _, cells in content.lines)
    if names_patients and unnamed:
        problem = "name no patient, and count as one patient each"
        warnings += (
            DataWarning(codes.PATIENT_IDENTITY, problem, unnamed, len(content.lines), "lines"),
        )
        notes.objections.append(make_unnamed_rows_error(table))
    channel = _parse_channel(content.lines[0][1])
    has_gaps = names_patients and unnamed > 0
    return CaseList(
        tuple(cases), {}, warnings, names_patients, channel=channel, has_unnamed_lines=has_gaps
    )


def is_nnunet_folder(root: Path) -> bool:
    """Return whether a folder has the layout of nnU-Net."""
    return (root / NNUNET_FILE).is_file() and (root / "imagesTr").is_dir()


def list_nnunet_cases(path: str, root: Path) -> CaseList:
    """List the cases of a data set in the nnU-Net layout.

    Training cases come from imagesTr and labelsTr. If labelsTs exists, imagesTs and labelsTs form
    the test set. Only the CT channel is read. That channel is a separate file or, in the Medical
    Segmentation Decathlon, part of a 4-D file.
    """
    where = f"{path}: {NNUNET_FILE}"
    content = read_json(root / NNUNET_FILE, where, codes.INVALID_MANIFEST)
    labels = _parse_nnunet_labels(content, where)
    channel, warnings = _find_ct_channel(content, where)
    cases = []
    for images, masks, split in (("imagesTr", "labelsTr", ""), ("imagesTs", "labelsTs", "test")):
        if split and not (root / masks).is_dir():
            continue
        found = [file for file in list_files(root / images) if not is_stray_file(file)]
        named = {
            file.name
            for file in (root / masks).glob("*")
            if is_volume_file(file) or file.suffix.lower() in FORMATS
        }
        # Map the name of each label map to its CT file.
        files = {}
        for file in found:
            # In the Decathlon layout the digits of `amos_0001` number the case, not a channel.
            name = file.name if file.name in named else _CHANNEL.sub("", file.name)
            # A case without its CT channel is kept, so that it is rejected, not silently lost.
            ct_name = _CHANNEL.sub(f"_{channel or 0:04d}", file.name)
            files[name] = file if name == file.name else file.with_name(ct_name)
        for number, (name, file) in enumerate(files.items(), 1):
            where = f"{path}/{images}: CT of case {number} of {len(files)} (sorted by name)"
            part = channel if name == file.name else None
            cases.append(Case(where, file, root / masks / name, name, split=split, channel=part))
        if lost := sum(not name.startswith(".") for name in named - files.keys()):
            problem = f"in {masks} are left out: they have no image"
            warnings += (
                DataWarning(codes.INVALID_VOLUME, problem, lost, len(named), "label maps"),
            )
    if not cases:
        raise DataError(codes.DATA_NOT_FOUND, "the folder imagesTr holds no images", where=path)
    return CaseList(tuple(cases), labels, warnings, channel=channel)


def is_non_ct_channel(file: Path, channel: int | None) -> bool:
    """Return whether an nnU-Net file name denotes a channel other than the CT's `channel`."""
    found = _CHANNEL.search(file.name)
    return channel is not None and found is not None and int(found[1]) != channel


def _find_ct_channel(content: Any, where: str) -> tuple[int | None, tuple[DataWarning, ...]]:
    """Return the index of the CT channel (None for single-channel data), and any warnings.

    Raises:
        DataError: E334 if there are several channels, and none is a CT
    """
    names = content.get("channel_names") or content.get("modality") or {0: "CT"}
    if not isinstance(names, dict) or not all(str(number).isdecimal() for number in names):
        fix = 'write "channel_names": {"0": "CT"}'
        problem = "the channels in nnU-Net's dataset.json are not keyed by numbers"
        raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
    texts = {int(number): str(name) for number, name in names.items()}
    found = [number for number in sorted(texts) if _CT_NAME.search(texts[number])]
    # Prefer a channel named exactly "CT" to a name such as "PET of PET/CT".
    found.sort(key=lambda number: texts[number].upper() != "CT")
    if len(names) == 1:
        doubt = DataWarning(codes.NOT_HOUNSFIELD, f"the channel in {NNUNET_FILE} is not called CT")
        return None, () if found else (doubt,)
    if not found:
        problem = f"none of the {len(names)} channels of the nnU-Net data set is called CT"
        fix = "rename the CT channel to CT"
        raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
    problem = f"of {len(names)} channels in {NNUNET_FILE} only the CT in channel {found[0]} is read"
    return found[0], (DataWarning(codes.NOT_A_CT_SLICE, problem),)


def _parse_nnunet_labels(content: Any, where: str) -> dict[str, tuple[int, ...]]:
    """Map each nnU-Net label or region name to its mask values, excluding the background.

    Raises:
        DataError: E334 if the file is damaged, or has an ignore label
    """
    problem = "the file has no valid nnU-Net list of labels"
    fix = 'write "labels": {"liver": 1}'
    with suppress(ValueError, KeyError, TypeError, AttributeError):
        pairs = content["labels"].items()
        if all(key.isdecimal() and isinstance(name, str) for key, name in pairs):  # nnU-Net 1
            pairs = [(name, key) for key, name in pairs]
        labels: dict[str, tuple[int, ...]] = {}
        for name, given in pairs:
            listed = given if isinstance(given, list) else [given]
            values = [int(str(value)) for value in listed]
            labels[name] = (*labels.get(name, ()), *filter(None, values))
        if "ignore" not in labels:
            return {name: values for name, values in labels.items() if values}
        problem = "the nnU-Net data set has an ignore label, which is not supported"
        fix = "use fully labelled cases only"
    raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
