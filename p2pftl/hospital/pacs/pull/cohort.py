"""Read the table of studies to pull, and write the list of missing studies."""

import csv
import io
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.data.dicom.folder import DicomSource
from p2pftl.data.manifest import find_id_column, parse_manifest
from p2pftl.data.tables import Table
from p2pftl.hospital.pacs.intake.labels import normalise_label_values, read_label_table
from p2pftl.hospital.pacs.patient_details import find_identity_columns, normalise_identity
from p2pftl.simulation.checkpoint_store import translate_disk_errors

UID = re.compile(r"[0-9][0-9.]{0,63}")
_KEYWORDS = {"study": "StudyInstanceUID", "accession": "AccessionNumber"}
# An archive treats * and ? as wildcards, and \ or a comma as a list separator.
_SINGLE_VALUES = {"StudyInstanceUID": UID, "AccessionNumber": re.compile(r"[^*?\\,\0-\x1f]{1,64}")}


@dataclass(frozen=True)
class CohortTableRow:
    """One row of a cohort table, identifying a study to pull.

    Attributes:
        keyword: StudyInstanceUID or AccessionNumber
        cells: label values as JSON, "" if the row has none, None if the cohort has no labels
        identity: (DICOM keyword, value) of the other cells that name the patient or the order
    """

    number: int
    keyword: str
    value: str = field(repr=False)
    cells: str | None
    identity: frozenset[tuple[str, str]] = field(default=frozenset(), repr=False)

    @property
    def is_exact_identifier(self) -> bool:
        """Whether the identifier is well formed and free of wildcards and list separators."""
        return bool(_SINGLE_VALUES[self.keyword].fullmatch(self.value))

    def agrees_with(self, study: Mapping[str, str]) -> bool:
        """Return whether a study in the archive has the identity that this row names."""
        return all(
            normalise_identity(keyword, value) == normalise_identity(keyword, study[keyword])
            for keyword, value in self.identity
            if study[keyword] or keyword != "IssuerOfPatientID"  # archives need not return it
        )


def read_cohort(path: Path, source: DicomSource) -> list[CohortTableRow]:
    """Read a cohort table, including any labels or targets.

    Raises:
        DataError: as `read_manifest`; E333 for an unknown class, E334 if it names no studies
    """
    table = read_label_table(path, source)
    column, id_field = find_id_column(table)
    if id_field not in _KEYWORDS or not table.lines:
        fix = "give a column AccessionNumber or StudyInstanceUID, and none for files or series"
        problem = "the cohort table names no studies"
        raise DataError(codes.INVALID_MANIFEST, problem, where=f"{path}:1", fix=fix)
    labels = _parse_labels(table, source)
    keywords = find_identity_columns(table)
    lines: dict[str | int, CohortTableRow] = {}
    for number, cells in table.lines:
        value = cells[column]
        label = None if labels is None else labels.get(value, "")
        row = lines.get(value or number, CohortTableRow(number, _KEYWORDS[id_field], value, label))
        identity = {(keyword, cells[name]) for name, keyword in keywords.items() if cells[name]}
        lines[value or number] = replace(row, identity=row.identity | identity)
    return [*lines.values()]


def write_failed_rows(path: Path, problems: Mapping[CohortTableRow, str]) -> None:
    """Write the failed cohort rows and their problems to a CSV file with mode 0600.

    Raises:
        CheckpointError: E509 if the file cannot be written
    """
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(("line", next(iter(problems)).keyword, "problem"))
    writer.writerows((line.number, line.value, problem) for line, problem in problems.items())
    with translate_disk_errors("the list of the missing studies"):
        write_atomically(path, text.getvalue(), mode=0o600)


def _parse_labels(table: Table, source: DicomSource) -> dict[str, str] | None:
    """Map study identifiers to JSON labels, or return None if no label column applies."""
    columns = {name.lower() for name in source.targets or ("label",)} & {*table.columns}
    if source.has_masks or not columns:
        return None
    if table.has_values("split"):
        problem = "the cohort table must not have a `split` column"
        fix = "delete the column; the site splits its patients using its secret key"
        raise DataError(codes.INVALID_MANIFEST, problem, where=f"{table.name}:1", fix=fix)
    lines = tuple(line for line in table.lines if any(line[1][name] for name in columns))
    if not lines:
        return {}
    labelled = replace(table, lines=lines)
    labels = {}
    for row in parse_manifest(labelled, None, source.targets, allow_ids=True).rows:
        if (cells := normalise_label_values(row, source)) is None:
            fix = f"use {', '.join(source.get_declared_classes())}, or leave the cell empty"
            problem = "the label is not one of the federation's classes"
            raise DataError(codes.INVALID_LABEL, problem, where=row.where, fix=fix)
        labels[row.id] = json.dumps(cells)
    return labels
