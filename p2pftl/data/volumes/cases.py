"""List volumes and masks from a table."""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice, repeat
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError, suggest_name
from p2pftl.data.archives import is_folder
from p2pftl.data.cells import is_excluded, normalize_category
from p2pftl.data.findings import (
    DataWarning,
    WarningCollector,
    make_import_error,
    make_unnamed_rows_error,
)
from p2pftl.data.manifest import EXCLUDED, TEXT_CAP, parse_split, resolve_cell_path
from p2pftl.data.path_names import normalise_path
from p2pftl.data.tables import TABLE_SUFFIXES, read_table
from p2pftl.data.volumes.pictures import ArrayRow
from p2pftl.data.volumes.undrawn import parse_undrawn

TABLE_COLUMNS = "file,mask[,patient][,site][,split][,structures]"
_MASK_VALUE = re.compile(r"(-?\d{1,9}) *= *(.+)")
CHANNEL_NUMBER = re.compile(r"_(\d{4})(?=\.[a-z]+(\.gz)?$)")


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
        mask_names, row, mask_values, undrawn: see `VolumeFiles`
        split_group: see `ManifestRow`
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
    mask_values: tuple[tuple[int, str], ...] = ()
    split_group: str = field(default="", repr=False)
    undrawn: str = ""

    @property
    def masks(self) -> tuple[Path, ...]:
        return self.mask, *self.more_masks


@dataclass(frozen=True)
class CaseList:
    """The cases of a data set.

    Attributes:
        names_patients: whether a table assigns the cases to patients
        channel: index of the CT channel, if the data set has several channels
        has_unnamed_lines: whether a table names the patients of only some lines
        excluded: the images and masks of the lines that the user has excluded
    """

    cases: tuple[Case, ...]
    findings: tuple[DataWarning, ...] = ()
    names_patients: bool = False
    channel: int | None = None
    has_unnamed_lines: bool = False
    excluded: tuple[Path, ...] = field(default=(), repr=False)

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


def make_missing_mask_error(where: str) -> DataError:
    """Build the error E343 for a volume or picture that has no mask."""
    fix = "add its mask, which is empty if it shows no structure, or leave the case out"
    return DataError(codes.MISSING_MASK, "the case has no mask", where=where, fix=fix)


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
    patient = patient or f"image {number}"
    given = cells.get("mask_names", "").split(";")
    mask_names = tuple(islice(chain(given, repeat("")), 1 + len(more)))
    return Case(
        where,
        image,
        mask,
        patient,
        site,
        split,
        structures,
        parse_channel(cells),
        tuple(more),
        mask_names,
        mask_values=_parse_mask_values(cells.get("mask_values", ""), where),
        split_group=cells.get("split_group", ""),
        undrawn=parse_undrawn(cells.get("undrawn", ""), where),
    )


def _parse_mask_values(cell: str, where: str) -> tuple[tuple[int, str], ...]:
    entries = [_MASK_VALUE.fullmatch(part.strip()) for part in cell.split(";") if part]
    if not all(entries):
        problem = "the cell mask_values does not pair numbers with names"
        raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix="write 1=liver;2=tumour")
    return tuple((int(entry[1]), entry[2]) for entry in entries if entry)


def parse_channel(cells: Mapping[str, str]) -> int | None:
    """Return the number of the channel that a line names, or None."""
    return int(cells["channel"]) if cells.get("channel", "").isdecimal() else None


def list_cases(path: str, table: str | None, notes: WarningCollector) -> CaseList:
    """List the cases of a table with the columns TABLE_COLUMNS, without opening their files.

    Args:
        path: folder of the files, or a table in that folder
        table: CSV table whose files are relative to `path`, or None
        notes: records the faulty lines

    Raises:
        DataError: E301, E307, E308, E334; E335 without a table
    """
    root = Path(path).expanduser()
    if not table and is_folder(root):
        raise make_import_error("no table pairs the images with their masks", path)
    if not table or root.suffix.lower() in TABLE_SUFFIXES:
        root = root.parent
    table = table or path
    cases = []
    images: dict[Path, int] = {}
    content = read_table(table, allow_ragged=True, checks_numbers=False)
    content.refuse_synonyms(("file", "patient", "site", "split"))
    content.require_columns(("file", "mask"), TABLE_COLUMNS)
    content.record_line_count_and_errors(notes)
    excluded = [cells for _, cells in content.lines if is_excluded(cells.get("exclude", ""))]
    notes.reasons["lines"] += [EXCLUDED] * len(excluded)
    lines = [line for line in content.lines if not is_excluded(line[1].get("exclude", ""))]
    content = replace(content, lines=tuple(lines))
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
    if (lines or excluded) and not cases:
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
    channel = parse_channel(content.lines[0][1])
    paths = (path for cells in excluded for path in (cells["file"], *cells["mask"].split(";")))
    return CaseList(
        tuple(cases),
        warnings,
        names_patients,
        channel=channel,
        has_unnamed_lines=names_patients and unnamed > 0,
        excluded=tuple(normalise_path(root / path) for path in paths if path),
    )


def is_non_ct_channel(file: Path, channel: int | None) -> bool:
    """Return whether an nnU-Net file name denotes a channel other than the CT's `channel`."""
    found = CHANNEL_NUMBER.search(file.name)
    return channel is not None and found is not None and int(found[1]) != channel
