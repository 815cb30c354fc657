"""Join a detector's boxes in neighbouring slices into findings, measured in mm."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from p2pftl.data.bags import group_rows
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.experiments.inference.series import Row

HEADER = "slice header"  # entry in the row of a slice, which no table lists
EDGES = ("left", "top", "right", "bottom")
BOX_COLUMNS = ("class", "score", *EDGES)
FINDING_COLUMNS = (
    "finding", "class", "score", "x mm", "y mm", "z mm", "diameter mm", "slices", "file", "frame",
    *EDGES,
)  # fmt: skip


@dataclass(frozen=True)
class SliceBox:
    """A box in a CT slice; `row` has BOX_COLUMNS, in stored pixels, and HEADER."""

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

    @cached_property
    def centre(self) -> np.ndarray | None:
        """In DICOM's patient coordinates, mm to the left, back and head; None if unknown."""
        header = self.header
        if not (header.corner and header.orientation and header.spacing):
            return None
        offset = (self.corners.mean(0) - 0.5) * header.spacing[::-1]  # from a pixel's centre
        return np.asarray(header.corner + offset @ np.reshape(header.orientation, (2, 3)))

    def continues(self, other: SliceBox) -> bool:
        """Return whether a box in another slice shows the same finding.

        Their centres must be within the larger radius in the plane. Across it, the next slice
        counts, and any within that radius, so that one missed slice does not split a finding.
        """
        if self.centre is None or other.centre is None or self.row["class"] != other.row["class"]:
            return False
        offset, radius = self.centre - other.centre, max(self.diameter, other.diameter) / 2
        within = np.linalg.norm(np.reshape(self.header.orientation or (), (2, 3)) @ offset)
        reach = max(radius, 1.5 * (self.header.thickness or radius))
        is_near = within <= radius and offset @ offset - within**2 <= reach**2
        return bool(is_near) and self.header is not other.header


@dataclass(frozen=True)
class Finding:
    """The boxes of one finding, the largest first."""

    boxes: Sequence[SliceBox]

    @property
    def name(self) -> str:
        return str(self.boxes[0].row["class"])

    @property
    def score(self) -> float:
        return float(max(box.row["score"] for box in self.boxes))

    @property
    def diameter(self) -> float | None:
        """That of its largest box, mm; None if unknown."""
        return round(self.boxes[0].diameter, 1) if self.boxes[0].header.spacing else None

    def to_row(self, number: int) -> Row:
        """Return FINDING_COLUMNS; file and edges are those of its largest box."""
        row = self.boxes[0].row | {"finding": number, "score": self.score}
        row |= {"diameter mm": self.diameter, "slices": len({id(b.header) for b in self.boxes})}
        if centres := [box.centre for box in self.boxes if box.centre is not None]:
            centre = np.average(centres, 0, [box.diameter**2 for box in self.boxes])
            row |= zip(("x mm", "y mm", "z mm"), centre.round(1).tolist(), strict=True)
        return {key: row.get(key) for key in FINDING_COLUMNS}


def join_boxes(rows: Sequence[Row]) -> list[Finding]:
    """Return the findings in the rows of the slices of one series, the highest score first."""
    from scipy.cluster.hierarchy import DisjointSet
    from scipy.spatial import KDTree

    boxes = [SliceBox(row) for row in rows if row["score"] is not None]
    boxes.sort(key=lambda box: -box.diameter)
    groups = DisjointSet(range(len(boxes)))
    placed = [number for number, box in enumerate(boxes) if box.centre is not None]
    tree = KDTree(np.array([boxes[number].centre for number in placed]).reshape(-1, 3))
    for number in placed:
        box = boxes[number]
        reach = box.diameter + 1.5 * (box.header.thickness or 0)
        for near in tree.query_ball_point(box.centre, reach):
            if not groups.connected(number, placed[near]) and box.continues(boxes[placed[near]]):
                groups.merge(number, placed[near])
    findings = [Finding([boxes[number] for number in sorted(own)]) for own in groups.subsets()]
    return sorted(findings, key=lambda finding: -finding.score)


def tabulate_findings(rows: Sequence[Row]) -> list[Row]:
    """Return a row for each finding of each series, and an empty one for a series without any."""
    table = []
    for group in group_rows((row["study"], row["series"] or row["file"]) for row in rows):
        first, findings = rows[group[0]], join_boxes([rows[k] for k in group])
        own = [finding.to_row(number) for number, finding in enumerate(findings, 1)]
        empty = dict.fromkeys(FINDING_COLUMNS) | {"file": first["file"]}
        table += [row | {key: first[key] for key in ("study", "series")} for row in own or [empty]]
    return table
