"""Write cohorts with the faults of real exports, in each layout that privacy accepts."""

import csv
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

import nibabel
import numpy as np
from PIL import Image

from tests.support.hospital.pacs_studies import encode, make_series

FAULTS = (
    "two labels",
    "long study",
    "own copy",
    "foreign copies",
    "second id",
    "blank image",
    "id spelling",
    "label spelling",
    "unknown label",
    "no label",
    "no id",
    "no study",
    "foreign study",
    "only scanner",
    "institutions",
    "given test",
    "two parts",
    "broken file",
    "foreign lines",
)
LAYOUTS = {
    "picture table": "images",
    "patient folders": "images",
    "class folders": "images",
    "dicom table": "dicom",
    "dicom headers": "dicom",
    "dicom accessions": "dicom",
    "dicom boxes": "dicom_boxes",
    "labelled volumes": "labelled_volumes",
    "dicom volumes": "labelled_volumes",
    "masked volumes": "volumes",
    "lesions in volumes": "volume_boxes",
    "coco": "coco_boxes",
    "archive": "npz",
}
"""The data source of each layout."""
UNNAMED_LAYOUTS = ("class folders", "archive")
BLANK = -1


@dataclass(frozen=True)
class Scan:
    """One file and its line in a table. `person` is the truth, and `patient` the written ID."""

    person: int
    name: str
    pixels: int
    patient: str
    label: str
    study: str
    scanner: str = ""
    split: str = ""
    institution: str = "St Mary"
    is_broken: bool = False


def make_scans(person: int, faults: Sequence[str] = ()) -> list[Scan]:
    """Return a study of two scans, and more scans for each fault. These refer to persons 1 to 4."""
    first = Scan(person, f"{person}-a", 100 * person, str(person), "ab"[person % 2], f"s{person}")
    scans = [first, replace(first, name=f"{person}-b", pixels=first.pixels + 1)]
    for fault in faults:
        for change in _list_changes(first, fault):
            new = replace(first, name=f"{person}-{len(scans)}", pixels=first.pixels + len(scans))
            scans.append(replace(new, **change))
    return [replace(one, split="test") for one in scans] if "given test" in faults else scans


def _list_changes(first: Scan, fault: str) -> list[dict[str, Any]]:
    others = range(1, 5)
    changes: dict[str, list[dict[str, Any]]] = {
        "two labels": [{"label": "ba"[first.person % 2]}],
        "long study": [{}] * 7,
        "own copy": [{"pixels": first.pixels}],
        "foreign copies": [{"pixels": 100 * other} for other in others],
        "second id": [{"pixels": first.pixels, "patient": f"X{first.person}"}],
        "blank image": [{"pixels": BLANK}],
        "id spelling": [{"patient": f"00{first.patient}"}, {"patient": f"{first.patient}.0"}],
        "label spelling": [{"label": first.label.upper()}],
        "unknown label": [{"label": "c"}],
        "no label": [{"label": ""}],
        "no id": [{"patient": "", "study": f"unnamed{first.person}"}],
        "no study": [{"study": ""}],
        "foreign study": [{"study": f"s{other}"} for other in others],
        "only scanner": [{"scanner": "CT1"}],
        "institutions": [{"institution": name, "study": first.study + name} for name in "XY"],
        "given test": [],
        "two parts": [{"split": "val"}],
        "broken file": [{"is_broken": True}],
        "foreign lines": [{"name": f"{other}-a", "pixels": 100 * other} for other in others],
    }
    return changes[fault]


def write_cohort(folder: Path, layout: str, scans: Sequence[Scan]) -> dict[str, Any]:
    """Write the scans into a new folder, and return the section `data` that reads them."""
    folder.mkdir(parents=True)
    use = LAYOUTS[layout]
    data = {"use": use, "path": str(folder), "size": 16, "classes": ["a", "b"], "broken": "skip"}
    if use == "npz":
        images = np.stack([_make_picture(one) for one in scans])
        labels = np.array([one.label == "b" for one in scans])
        is_test = np.array([one.person % 3 == 0 or one.split == "test" for one in scans])
        np.savez(
            folder / "a.npz",
            train_images=images[~is_test],
            train_labels=labels[~is_test],
            test_images=images[is_test],
            test_labels=labels[is_test],
        )
        return {"use": use, "path": str(folder / "a.npz"), "size": 16, "classes": ["a", "b"]}
    files = [_write_scan(folder, layout, one) for one in scans]
    if layout == "class folders":
        return data
    if use == "coco_boxes":
        _write_coco(folder / "boxes.json", files, scans)
        return data | {"size": 64, "annotations": str(folder / "boxes.json")}
    table = folder / "table.csv"
    lines = [*{repr(line): line for line in _list_lines(layout, files, scans)}.values()]
    with table.open("w") as stream:
        csv.writer(stream).writerows([[*lines[0]], *(line.values() for line in lines)])
    if use == "dicom_boxes":
        return {"use": use, "path": str(folder), "boxes": str(table), "size": 64, "broken": "skip"}
    data["manifest"] = str(table)
    if use == "volume_boxes":
        del data["classes"]
        return data | {"size": 64}
    if use == "volumes":
        mask = np.pad(np.ones((8, 8, 4), np.uint8), ((8, 8), (8, 8), (2, 2)))
        nibabel.save(nibabel.Nifti1Image(mask, np.diag([3, 3, 3, 1])), folder / "mask.nii")
        del data["size"], data["classes"]
        return data | {"structures": {"organ": "1"}}
    return data | {"slices": 8} if use == "labelled_volumes" else data


def _list_lines(
    layout: str, files: Sequence[str], scans: Sequence[Scan]
) -> Iterator[dict[str, Any]]:
    for file, scan in zip(files, scans, strict=True):
        cells = {"label": scan.label, "scanner": scan.scanner, "split": scan.split}
        if layout == "dicom boxes":
            if scan.label == "a":
                yield {"file": file, "left": 2, "top": 2, "right": 9, "bottom": 9}
        elif layout == "patient folders":
            if scan.patient:
                place = Path(file).parent
                yield {"file": str(place), "label": place.parent.name, "patient": place.name}
        elif layout == "masked volumes":
            yield {"image": file, "mask": "mask.nii", "patient": scan.patient, "split": scan.split}
        elif layout == "lesions in volumes":
            lesions = "-30 -30 9 12" if scan.label == "a" else ""
            yield {"file": file, "lesions": lesions, "patient": scan.patient, "split": scan.split}
        elif layout == "dicom accessions":
            yield {"AccessionNumber": scan.study, "patient": scan.patient, **cells}
        elif layout in ("dicom headers", "dicom volumes"):
            yield {"file": file, "study": scan.study, **cells}
        else:
            yield {"file": file, "patient": scan.patient, "study": scan.study, **cells}


def _make_picture(scan: Scan) -> np.ndarray:
    if scan.pixels == BLANK:
        return np.zeros((24, 24), np.uint8)
    return np.random.default_rng(scan.pixels).integers(0, 256, (24, 24), np.uint8)


def _write_scan(folder: Path, layout: str, scan: Scan) -> str:
    """Write a scan unless its file exists, and return its path relative to the folder."""
    path = folder / f"{scan.name}.png"
    if layout == "patient folders":
        path = folder / (scan.label or "c") / (scan.patient and f"P{scan.person}") / path.name
    elif layout == "class folders":
        path = folder / (scan.label or "c") / path.name
    elif layout.startswith("dicom"):
        path = path.with_suffix("" if layout == "dicom volumes" else ".dcm")
    elif layout.endswith("volumes"):
        path = path.with_suffix(".nii")
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        _write_file(path, scan)
    return str(path.relative_to(folder))


def _write_file(path: Path, scan: Scan) -> None:
    if scan.is_broken:
        path.write_bytes(b"broken")
    elif path.suffix == ".png":
        Image.fromarray(_make_picture(scan)).save(path)
    elif path.suffix == ".nii":
        voxels = np.dstack([_make_picture(scan).astype(np.int16) - 100] * 8)
        voxels[:3] = -1000
        nibabel.save(nibabel.Nifti1Image(voxels, np.diag([3, 3, 3, 1])), path)
    elif path.suffix == ".dcm":
        path.write_bytes(_encode_slices(scan)[0])
    else:
        path.mkdir()
        for number, content in enumerate(_encode_slices(scan)):
            (path / f"{number}.dcm").write_bytes(content)


@cache
def _encode_slices(scan: Scan) -> list[bytes]:
    slices = make_series(
        scan.name,
        scan.pixels - BLANK,
        PatientID=scan.patient,
        PatientBirthDate="",
        AccessionNumber=scan.study,
        InstitutionName=scan.institution,
    )
    return [*map(encode, slices[:3])]


def _write_coco(path: Path, files: Sequence[str], scans: Sequence[Scan]) -> None:
    images = [
        {"id": k, "file_name": files[k], "patient": one.patient, "split": one.split}
        for k, one in enumerate(scans)
    ]
    boxes = [
        {"image_id": k, "category_id": one.label, "bbox": [2, 2, 9, 9]}
        for k, one in enumerate(scans)
        if one.label
    ]
    categories = [{"id": name, "name": name} for name in "abcAB"]
    path.write_text(json.dumps({"images": images, "annotations": boxes, "categories": categories}))
