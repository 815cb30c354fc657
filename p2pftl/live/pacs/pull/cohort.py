"""Read the table of the studies to pull, and write the list of those that are missing."""

from __future__ import annotations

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
from p2pftl.data.tables import Table, read_table
from p2pftl.live.pacs.intake.labels import make_cells
from p2pftl.simulation.checkpoint_store import translate_disk_errors

UID = re.compile(r"[0-9][0-9.]{0,63}")
_KEYWORDS = {"study": "StudyInstanceUID", "accession": "AccessionNumber"}
# An archive takes * and ? for wildcards, and \ or a comma for a list.
_SINGLE_VALUES = {"StudyInstanceUID": UID, "AccessionNumber": re.compile(r"[^*?\\,\0-\x1f]{1,64}")}


@dataclass(frozen=True)
class CohortLine:
    """One line of a cohort.

    Attributes:
        keyword: StudyInstanceUID or AccessionNumber
        cells: its label as in the table `labels`; "" for none, None if the cohort has no labels
    """

    number: int
    keyword: str
    value: str = field(repr=False)
    cells: str | None

    @property
    def is_single_value(self) -> bool:
        """Whether a query for it can match nothing but itself."""
        return bool(_SINGLE_VALUES[self.keyword].fullmatch(self.value))


def read_cohort(path: Path, source: DicomSource) -> list[CohortLine]:
    """Read a table of studies, with the labels or targets that it has.

    Raises:
        DataError: as `read_manifest`; E333 for an unknown class, E334 if it names no studies
    """
    table = read_table(str(path))
    column, id_field = find_id_column(table)
    if id_field not in _KEYWORDS or not table.lines:
        fix = "give a column AccessionNumber or StudyInstanceUID, and none for files or series"
        raise DataError(codes.INVALID_MANIFEST, "names no studies", where=f"{path}:1", fix=fix)
    labels = _parse_labels(table, source)
    lines: dict[str | int, CohortLine] = {}
    for number, cells in table.lines:
        value = cells[column]
        label = None if labels is None else labels.get(value, "")
        lines.setdefault(value or number, CohortLine(number, _KEYWORDS[id_field], value, label))
    return [*lines.values()]


def write_missing(path: Path, problems: Mapping[CohortLine, str]) -> None:
    """Write lines of a cohort with their problems, for the owner only.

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
    """Return id -> cells as JSON of the labelled lines, None if the table has no such columns."""
    columns = {name.lower() for name in source.targets or ("label",)} & {*table.columns}
    if source.has_masks or not columns:
        return None
    if "split" in table.columns:
        problem = "has a column split"
        fix = "delete it; the site's keyed split decides"
        raise DataError(codes.INVALID_MANIFEST, problem, where=f"{table.name}:1", fix=fix)
    lines = tuple(line for line in table.lines if any(line[1][name] for name in columns))
    if not lines:
        return {}
    labelled = replace(table, lines=lines)
    labels = {}
    for row in parse_manifest(labelled, None, source.targets, allow_ids=True, at_site=True).rows:
        if (cells := make_cells(row, source)) is None:
            fix = f"use {', '.join(source.get_declared_classes())}, or leave the cell empty"
            raise DataError(codes.INVALID_LABEL, "the class is unknown", where=row.where, fix=fix)
        labels[row.id] = json.dumps(cells)
    return labels
