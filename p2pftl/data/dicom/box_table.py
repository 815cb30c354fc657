"""Read the boxes of DICOM slices from a CSV table with one line for each box."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.annotations import AnnotatedImage, Box
from p2pftl.data.cells import parse_numbers, parse_value, strip_zero_decimals
from p2pftl.data.findings import WarningCollector
from p2pftl.data.manifest import find_id_column, resolve_cell_path
from p2pftl.data.tables import read_table

BoxKey = tuple[str, int | None]
"""The SOPInstanceUID or the real path of a file, and the frame number (from 1) if one is given."""

EDGES = ("left", "top", "right", "bottom")
BOX_TABLE_COLUMNS = "file,left,top,right,bottom"


def has_box_columns(columns: Sequence[str]) -> bool:
    """Return whether a table's columns describe ground-truth bounding boxes.

    A table of predicted boxes also has a score, and does not count.
    """
    return {*EDGES} <= {*columns} and "score" not in columns


def read_box_table(
    name: str, root: str, notes: WarningCollector | None = None
) -> dict[BoxKey, AnnotatedImage]:
    """Read the bounding boxes of DICOM slices from a CSV table.

    Only the slices that have a box or an `error` are returned.

    See docs/how-to/detect.md for the columns. The `file` of each result is the table.

    Args:
        root: the folder to which the column `file` is relative
        notes: gets an objection to a cell that spans lines, and could hide other boxes

    Raises:
        DataError: E334 if a column is missing or a line names no slice; the errors of `read_table`
    """
    table = read_table(name, checks_numbers=False)
    table.check_numbers(EDGES, notes)
    if notes and table.line_break:
        notes.objections.append(table.line_break)
    column, id_field = find_id_column(table)
    if id_field != "instance":  # the other DICOM ids do not identify a slice
        column = "file"
    table.require_columns((column, *EDGES), f"{BOX_TABLE_COLUMNS} (or SOPInstanceUID for file)")
    folder = Path(root).expanduser().absolute()
    slices: dict[BoxKey, AnnotatedImage] = {}
    for number, cells in table.lines:
        if not any(cells[edge] for edge in EDGES):  # a slice without a lesion
            continue
        where = f"{name}:{number}"
        image = cells[column]
        if column == "file":
            image = os.path.realpath(resolve_cell_path(image, folder, where))
        key = (image, _parse_frame(cells.get("frame", ""), where))
        known = slices.get(key, AnnotatedImage(Path(name), where))
        try:
            box = _parse_box(cells, where)
        except DataError as error:
            slices[key] = replace(known, error=error)
            continue
        if box not in known.boxes:
            slices[key] = replace(known, boxes=(*known.boxes, box))
    for (image, frame), annotation in slices.items():
        if frame and (image, None) in slices:
            problem = "the column frame is filled in only some lines of this file"
            fix = "give the frame in all of them"
            raise DataError(codes.INVALID_MANIFEST, problem, where=annotation.where, fix=fix)
    return slices


def _parse_frame(cell: str, where: str) -> int | None:
    if not cell:
        return None
    if (frame := int(strip_zero_decimals(cell) or 0)) < 1:
        problem = "the frame is not a whole number of at least 1"
        fix = "count frames from 1, as DICOM does"
        raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
    return frame


def _parse_box(cells: Mapping[str, str], where: str) -> Box:
    edges = parse_numbers(cells[edge] for edge in EDGES)
    if len(edges) < len(EDGES) or edges[0] >= edges[2] or edges[1] >= edges[3]:
        problem = "the box does not have four numbers with left < right and top < bottom"
        fix = "give the edges in pixels from the top left corner of the slice"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    ignore = parse_value(cells.get("ignore") or "0")
    if ignore not in (0, 1):
        problem = "the column ignore is neither 0 nor 1"
        fix = "write 1 for a box that counts neither as a lesion nor as background"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    left, top, right, bottom = edges
    return Box("lesion", (left, top, right, bottom), ignore == 1)
