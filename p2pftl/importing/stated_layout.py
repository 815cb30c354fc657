"""Import the files that the user has stated by `--files` and `--masks`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.importing.imported_data import Row, format_cell
from p2pftl.importing.layouts.names import name_structure
from p2pftl.importing.layouts.templates import COLUMN_FIELDS, Fields, match_paths, pair_by_fields
from p2pftl.importing.options import ImportOptions

_NO_KEYS = ("label", "split")


@dataclass(frozen=True, repr=False)
class StatedLayout:
    """The files or folders that the templates match, each with the values of its fields."""

    root: Path
    cases: Mapping[Path, Fields]
    masks: Mapping[Path, Fields]

    @property
    def columns(self) -> list[str]:
        """The columns that `--files` fills."""
        return [name for name in COLUMN_FIELDS if name in next(iter(self.cases.values()))]

    @property
    def file_keys(self) -> dict[str, Fields]:
        """The fields that identify each case, by its cell `file`."""
        return {
            format_cell(self.root, case): {k: v for k, v in own.items() if k not in _NO_KEYS}
            for case, own in self.cases.items()
        }

    def find_fields(self, path: Path) -> Fields | None:
        """Return the fields of the case that is or holds a path, or None."""
        return next((self.cases[one] for one in (path, *path.parents) if one in self.cases), None)

    def list_mask_rows(self, *, has_names: bool) -> list[Row]:
        """Return a row for each case with its masks.

        Args:
            has_names: whether to name the structures, by a {label} that only the masks have, or
                else by their paths

        Raises:
            DataError: E335 if the templates do not pair the masks with one case each
        """
        rows: list[Row] = []
        for case, masks in pair_by_fields(self.cases, self.masks).items():
            row = {"file": format_cell(self.root, case), "mask": format_cell(self.root, *masks)}
            names = (self._name_structure(mask, row["file"]) for mask in masks)
            rows.append({**row, "mask_names": ";".join(names)} if has_names else row)
        return rows

    def _name_structure(self, mask: Path, file: str) -> str:
        stated = "" if "label" in self.columns else self.masks[mask].get("label")
        return stated or name_structure(format_cell(self.root, mask), file)


def match_layout(
    root: Path, slices: Sequence[Path], files: Sequence[Path], options: ImportOptions
) -> StatedLayout | None:
    """Apply the templates, if any, to the data files of a folder. A file that fits both is a mask.

    Args:
        slices: the DICOM files among `files`. With masks, their folders are the cases.

    Raises:
        UsageError: E613 for options that contradict each other
        DataError: E301 if a template matches nothing; the errors of `match_paths`
    """
    if options.masks and not options.files:
        problem = "the masks can only be paired with stated files"
        raise UsageError(codes.INVALID_OPTIONS, problem, where="--masks", fix="add --files")
    if not options.files:
        return None
    has_table = options.label_columns or (options.table and not options.masks)
    if has_table and options.has_field("label"):
        problem = "both {label} and a table state the labels"
        fix = "write * in place of {label}, or leave out --labels and --label-column"
        raise UsageError(codes.INVALID_OPTIONS, problem, where="--files", fix=fix)
    masks = _match(options.masks, root, files, "--masks") if options.masks else {}
    cases = _match(options.files, root, [file for file in files if file not in masks], "--files")
    series = {file: file.parent for file in slices if masks}
    return StatedLayout(root, {series.get(one, one): own for one, own in cases.items()}, masks)


def _match(template: str, root: Path, files: Sequence[Path], option: str) -> dict[Path, Fields]:
    """Match a template without an extension against the folders, such as DICOM series, first."""
    parents = dict.fromkeys(file.parent for file in files)
    folders = {one: None for parent in parents for one in (parent, *parent.parents)}
    below = [folder for folder in folders if root in folder.parents]
    names_files = "." in template.rpartition("/")[2] or template.endswith("*")
    attempts = (files, below) if names_files else (below, files)
    for paths in attempts:
        if matched := match_paths(template, root, paths, option):
            return matched
    problem = f"the template matches none of the {len(files):,} images or scans, nor a folder"
    fix = "write the whole path below the data folder, with its capitals and its extension"
    raise DataError(codes.DATA_NOT_FOUND, problem, where=option, fix=fix)
