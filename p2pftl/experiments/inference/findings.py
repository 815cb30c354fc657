"""Join a detector's boxes in neighbouring slices into findings, measured in mm.

A 2-D detector reports the same lesion once in every slice that shows it. Boxes of the same class in
different slices are linked if their centres are close (see
`SeriesBoxes.link_boxes_across_slices`). Each connected group of boxes is one finding, so every box
belongs to exactly one finding.

For example, boxes of 6, 8 and 6 mm at the same position in three consecutive slices become one
finding. It has the largest diameter, 8 mm, and the highest of the three scores.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from p2pftl.data.bags import group_rows
from p2pftl.data.dicom.box_table import EDGES
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.series_boxes import MAX_STEP, SeriesBoxes, SlicePlacement
from p2pftl.experiments.inference.series import Row

HEADER = "slice header"  # key of the DICOM header in a slice's row; never written to a table
BOX_COLUMNS = ("class", "score", *EDGES)
FINDING_COLUMNS = (
    "finding", "class", "score", "x mm", "y mm", "z mm", "diameter mm", "slices", "file", "frame",
    *EDGES,
)  # fmt: skip


@dataclass(frozen=True)
class SliceBox:
    """A detected box in a CT slice.

    `row` has the keys BOX_COLUMNS, in pixels of the stored image, and HEADER.
    """

    row: Row

    @property
    def header(self) -> SliceHeader:
        header: SliceHeader = self.row[HEADER]
        return header

    @cached_property
    def corners(self) -> np.ndarray:
        """Column and row of the top left and of the bottom right corner, [2, 2]."""
        return np.array([self.row[edge] for edge in EDGES]).reshape(2, 2)

    @cached_property
    def diameter(self) -> float:
        """Mean of width and height, in mm; in pixels if the slice has no spacing."""
        return float((np.diff(self.corners, axis=0) * (self.header.spacing or (1, 1))[::-1]).mean())


@dataclass(frozen=True)
class Finding:
    """One detected lesion, made of its boxes in neighbouring slices, largest first.

    `centre` is in DICOM patient coordinates (LPS, mm), or None if the slice has no position.
    """

    boxes: Sequence[SliceBox]
    centre: np.ndarray | None = None

    @property
    def name(self) -> str:
        return str(self.boxes[0].row["class"])

    @property
    def score(self) -> float:
        return float(max(box.row["score"] for box in self.boxes))

    @property
    def diameter(self) -> float | None:
        """The diameter of the finding's largest box in mm, or None if unknown."""
        return round(self.boxes[0].diameter, 1) if self.boxes[0].header.spacing else None

    def to_row(self, number: int) -> Row:
        """Return the finding as a table row, with the file and edges of its largest box."""
        row = self.boxes[0].row | {"finding": number, "score": self.score}
        row |= {"diameter mm": self.diameter, "slices": len({id(b.header) for b in self.boxes})}
        if self.centre is not None:
            row |= zip(("x mm", "y mm", "z mm"), self.centre.round(1).tolist(), strict=True)
        return {key: row.get(key) for key in FINDING_COLUMNS}


def join_boxes(rows: Sequence[Row]) -> list[Finding]:
    """Merge the per-slice boxes of one series into findings, highest score first."""
    findings = []
    placed = []
    placements = []
    edges = []
    classes = [*{row["class"] for row in rows}]
    for group in group_rows(id(row[HEADER]) for row in rows):
        boxes = [SliceBox(rows[k]) for k in group if rows[k]["score"] is not None]
        if placement := SlicePlacement.from_header(rows[group[0]][HEADER]):
            placed += boxes
            placements.append(placement)
            values = [(*box.corners.flat, classes.index(box.row["class"])) for box in boxes]
            edges.append(np.array(values).reshape(-1, 5))
        else:
            findings += [Finding([box]) for box in boxes]
    if placed:
        series = SeriesBoxes.from_slices(placements, edges)
        for members in series.group_into_findings():
            boxes = sorted((placed[k] for k in members), key=lambda box: -box.diameter)
            findings.append(Finding(boxes, series.compute_centre(members)))
    return sorted(findings, key=lambda finding: (-finding.score, -finding.boxes[0].diameter))


def tabulate_findings(rows: Sequence[Row]) -> list[Row]:
    """Return one table row per detected lesion, and an empty row for a series with no lesion."""
    table = []
    for group in _group_by_series(rows):
        first = group[0]
        findings = join_boxes(group)
        own = [finding.to_row(number) for number, finding in enumerate(findings, 1)]
        empty = dict.fromkeys(FINDING_COLUMNS) | {"file": first["file"]}
        table += [row | {key: first[key] for key in ("study", "series")} for row in own or [empty]]
    return table


def describe_slice_gaps(rows: Sequence[Row]) -> list[str]:
    """Return a note if any series has gaps between its slices."""
    series = _group_by_series(rows)
    gaps = []
    for group in series:
        thickness = max(row[HEADER].thickness or 0 for row in group)
        step = np.diff(_list_positions(group)).max(initial=0)
        if thickness and step > MAX_STEP * thickness:
            gaps.append(step - thickness)
    if not gaps:
        return []
    return [
        f"{len(gaps)} of {len(series)} series have gaps of up to {max(gaps):.1f} mm between"
        " slices, where findings can be missed"
    ]


def _group_by_series(rows: Sequence[Row]) -> list[list[Row]]:
    groups = group_rows((row["study"], row["series"] or row["file"]) for row in rows)
    return [[rows[k] for k in group] for group in groups]


def _list_positions(rows: Sequence[Row]) -> list[float]:
    return sorted({row[HEADER].position for row in rows} - {None})
