"""Derive the manifests and boxes. The columns from DICOM headers are left empty."""

from collections.abc import Sequence
from statistics import fmean
from typing import Any

from studies.lidc.annotations import MAJORITY, Nodule
from studies.lidc.pixels import SLICE_SIDE, STORED_SIDE
from studies.lidc.series import Series

Row = dict[str, Any]
_SHARED = "file label patient site scanner model kernel kvp slice_mm contrast"
CROP_COLUMNS = f"{_SHARED} tube_ma pixel_mm diameter_mm malignancy readers row".split()
SLICE_COLUMNS = f"{_SHARED} pixel_mm boxes doubtful diameter_mm".split()
_SCALE = SLICE_SIDE / STORED_SIDE


def list_crops(chosen: Sequence[Series]) -> list[Row]:
    """Return the lines of `lidc_nodules/manifest_all.csv`."""
    rows: list[Row] = []
    for series in chosen:
        for nodule in series.crops:
            diameter = max(r.measure_diameter(with_outline=True) for r in nodule.readings)
            row = {
                "file": f"img/{len(rows):04}.png",
                "label": nodule.label,
                "pixel_mm": round(series.scan.pixel_mm, 4),
                "diameter_mm": round(diameter * series.scan.pixel_mm, 1),
                "malignancy": round(fmean(r.malignancy for r in nodule.readings), 2),
                "readers": len(nodule.readings),
                "row": len(rows),
            }
            rows.append(_describe_series(series) | row)
    return rows


def list_slices(chosen: Sequence[Series]) -> tuple[list[Row], list[Row]]:
    """Return the lines of `luna_boxes/manifest.csv`, and the COCO annotations of those slices.

    A box that no majority outlined on that slice has `iscrowd` 1.
    """
    rows: list[Row] = []
    boxes: list[Row] = []
    for series in chosen:
        for z, nodule in series.slices.items():
            shown = [_describe_box(n, z) for n in series.scan.nodules if n.count_readers(z)]
            doubtful = sum(box["iscrowd"] for box in shown)
            # LIDC's outlines lie just outside the nodule; without them it is close to LUNA16's
            diameter = fmean(r.measure_diameter(with_outline=False) for r in nodule.readings)
            row = {
                "file": f"img/{len(rows):04}.jpg",
                "label": "nodule",
                "pixel_mm": round(series.scan.pixel_mm / _SCALE, 3),
                "boxes": len(shown) - doubtful,
                "doubtful": doubtful,
                "diameter_mm": round(diameter * series.scan.pixel_mm, 1),
            }
            rows.append(_describe_series(series) | row)
            boxes += [{"image_id": len(rows)} | box for box in shown]
    return rows, [{"id": key} | box for key, box in enumerate(boxes, 1)]


def make_coco(rows: Sequence[Row], boxes: Sequence[Row]) -> Row:
    """Return the content of `coco.json` for the result of `list_slices`."""
    images = [
        {"id": key, "file_name": row["file"], "width": SLICE_SIDE, "height": SLICE_SIDE}
        | {name: row[name] for name in ("patient", "site", "scanner")}
        for key, row in enumerate(rows, 1)
    ]
    agreed = [box for box in boxes if not box["iscrowd"]]
    return {"images": images, "annotations": agreed, "categories": [{"id": 1, "name": "nodule"}]}


def _describe_series(series: Series) -> Row:
    return {
        "patient": series.patient,
        "site": series.site,
        "scanner": series.scanner,
        "model": series.model,
        "slice_mm": series.scan.slice_mm,
        "contrast": series.scan.contrast,
    }


def _describe_box(nodule: Nodule, z: float) -> Row:
    left, top, right, bottom = (nodule.find_box(z) * _SCALE).tolist()
    box = [round(value, 1) for value in (left, top, right - left, bottom - top)]
    readers = nodule.count_readers(z)
    return {
        "category_id": 1,
        "bbox": box,
        "area": round(box[2] * box[3], 1),
        "iscrowd": int(readers < MAJORITY),
        "readers": readers,
    }
