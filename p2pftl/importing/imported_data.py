"""What the importer has understood of a data folder."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from p2pftl.data.annotations import AnnotatedImage
from p2pftl.data.column_types import ColumnType
from p2pftl.data.findings import DataWarning, SkipReason

Row = Mapping[str, str]
"""The cells of one case, by column. Paths are relative to the data folder."""


@dataclass(frozen=True, repr=False)
class ImportedData:
    """The cases of a data folder, and the `data` section of a scenario that reads them.

    Attributes:
        use: name of the data source
        path: the data folder or .npz file
        layout: where the labels are, such as "in class folders"
        rows: a row for each case, or none if the source needs no table
        keys: further keys of the source
        id_column: the column that identifies a case
        stated: the columns of `rows` that the user's own files give, each with its origin
        tables: the user's tables that were read
        column_types: the type of each column of those tables
        unused_tables: the other tables, and the lists of a split that no row reflects
        losses: what the rows lose of the folder, see `losses`
        sources: the further files from which labels or boxes were copied
        boxes: the boxes of each picture in pixels, by its cell `file`
        categories: the categories of `boxes`
        is_dicom: whether DICOM headers name the patients
        left_out: the files that have no row, with the reason
        notes: assumptions that the user should check
        image_side: the longest side of the sampled pictures in pixels, or 0 if unknown
    """

    use: str
    path: Path
    layout: str
    rows: Sequence[Row] = ()
    keys: Mapping[str, Any] = field(default_factory=dict)
    id_column: str = "file"
    stated: Mapping[str, str] = field(default_factory=dict)
    tables: Sequence[Path] = ()
    column_types: Mapping[str, ColumnType] = field(default_factory=dict)
    unused_tables: Sequence[Path] = ()
    losses: Mapping[str, str] = field(default_factory=dict)
    sources: Sequence[Path] = ()
    boxes: Mapping[str, AnnotatedImage] = field(default_factory=dict)
    categories: Sequence[str] = ()
    is_dicom: bool = False
    left_out: Mapping[Path, SkipReason] = field(default_factory=dict)
    notes: Sequence[DataWarning] = ()
    image_side: int = 0

    @property
    def label_column(self) -> str:
        """The column that a case cannot do without, or "" for boxes and targets."""
        if self.use.endswith("boxes") or "targets" in self.keys or not self.rows:
            return ""
        return "mask" if self.use == "volumes" else "label"

    @property
    def is_unlabelled(self) -> bool:
        """Whether the user has yet to fill `label_column`."""
        return bool(self.label_column) and not any(row[self.label_column] for row in self.rows)

    def add_note(self, code: str, problem: str) -> Self:
        """Return a copy with a further note."""
        return replace(self, notes=(*self.notes, DataWarning(code, problem)))


def format_cell(root: Path, *files: Path) -> str:
    """Return the cell of a table that names some files in the folder `root`."""
    return ";".join(file.relative_to(root).as_posix() for file in files)
