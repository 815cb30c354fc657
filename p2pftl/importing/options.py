"""What a user states about a data folder. A statement wins over any guess."""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, suggest_name
from p2pftl.data.dicom.header_ids import ID_SCOPES, PATIENT_ID
from p2pftl.data.tables import TABLE_SUFFIXES
from p2pftl.data.volumes.undrawn import SKIPPED

Task = Literal["classification", "multilabel", "regression", "detection", "segmentation"]
LEFT_OUT = "left-out"
JOINED = "joined"
UNUSED = "unused"
LOSSES = (LEFT_OUT, JOINED, UNUSED)
ALL_DRAWN = "none"


@dataclass(frozen=True)
class ImportOptions:
    """The options of `p2pftl new`, or the same facts from a scenario or a trained model.

    Attributes:
        task: the kind of labels to use, or None for any
        labels: the table, COCO file or folder of annotation files or masks to use
        files, masks: templates of the paths of the inputs and of their masks, see `templates`
        file_column, site_column: the names of these columns in the user's table
        patient_column: likewise. In "site,patient", the first columns say within what the last
            one counts the patients.
        label_columns: the column of the classes or masks, or the columns of the targets
        classes: the expected class names, which are never taken for masks or splits
        source: the expected data source, which decides if the folder has several formats
        copy_columns: further columns of the user's table that the study's table gets
        undrawn: the value of the voxels that nobody has drawn, `SKIPPED` or `ALL_DRAWN`
        accept: the `LOSSES` that the user has accepted, see `losses`

    Raises:
        UsageError: E613 for an unknown value of `undrawn` or `accept`
    """

    task: Task | None = None
    labels: Path | None = None
    files: str | None = None
    masks: str | None = None
    file_column: str | None = None
    label_columns: tuple[str, ...] = ()
    patient_column: str | None = None
    site_column: str | None = None
    classes: tuple[str, ...] = ()
    source: str | None = None
    copy_columns: tuple[str, ...] = ()
    undrawn: str | None = None
    accept: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        for name in {*self.accept}.difference(LOSSES):
            fix = suggest_name(name, LOSSES)
            raise UsageError(codes.INVALID_OPTIONS, f"{name} is unknown", where="--accept", fix=fix)
        if self.undrawn and not re.fullmatch(rf"{SKIPPED}|{ALL_DRAWN}|-?[1-9]\d*", self.undrawn):
            problem = f"{self.undrawn} names no voxels"
            fix = f"give a value of the masks such as 255, or {SKIPPED}, or {ALL_DRAWN}"
            raise UsageError(codes.INVALID_OPTIONS, problem, where="--undrawn", fix=fix)

    @property
    def shifts(self) -> list[int]:
        """The differences that the templates state between numbers, such as -1 for {id-1}."""
        texts = re.findall(r"\{\w+([+-]\d+)[,}]", f"{self.files} {self.masks}")
        return [*map(int, texts)]

    @property
    def table(self) -> Path | None:
        """The table of labels or masks that the user has named, or None."""
        return self.labels if self.labels and self.labels.suffix.lower() in TABLE_SUFFIXES else None

    @property
    def has_targets(self) -> bool:
        """Whether each case has numeric targets instead of a class."""
        return self.task in ("multilabel", "regression") or len(self.label_columns) > 1

    @property
    def columns(self) -> dict[str, str]:
        """The user's name, in lower case, for each standard column that the user has named."""
        named = {
            "file": self.file_column,
            "patient": None if self.has_field("patient") else self.patient_parts[-1],
            "site": self.site_column,
        }
        if self.label_columns and not self.has_targets:
            named["mask" if self.task == "segmentation" else "label"] = self.label_columns[0]
        return {standard: name.lower() for standard, name in named.items() if name}

    @property
    def patient_parts(self) -> list[str]:
        """The names in `patient_column`, or one empty name."""
        return [name.strip().lower() for name in (self.patient_column or "").split(",")]

    @property
    def header_tags(self) -> dict[str, str]:
        """The DICOM tags that the user has named in the place of columns, by the column to fill."""
        named = {**self.columns, **{name: name for name in self.patient_parts[:-1]}}
        return {column: tag for column, tag in named.items() if tag in (PATIENT_ID, *ID_SCOPES)}

    def has_field(self, name: str) -> bool:
        """Return whether the template `files` has a field such as {label}."""
        return f"{{{name}" in (self.files or "")

    def allows(self, task: Literal["detection", "segmentation"]) -> bool:
        """Return whether the folder may be read for a task whose labels are boxes or masks."""
        has_classes = self.label_columns or (self.has_field("label") and not self.masks)
        return self.task == task or not (self.task or has_classes)
