"""What a user states about a data folder. A statement wins over any guess."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from p2pftl.data.dicom.header_ids import ID_SCOPES, PATIENT_ID
from p2pftl.data.tables import TABLE_SUFFIXES

Task = Literal["classification", "multilabel", "regression", "detection", "segmentation"]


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
