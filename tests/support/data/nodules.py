"""CT series with planted spheres, and their boxes as Pascal VOC files."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from pydicom.dataset import Dataset

from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.boxes import find_bounding_slices
from p2pftl.scanner.synthetic.dicom_write import DicomStudy, create_ct_slice

SIZE, PIXEL_MM, SLICE_MM, CORNER = 64, 1.5, 4.0, (-30.0, 10.0, -100.0)
Sphere = tuple[float, float, float, float]
"""Centre in patient coordinates, and diameter; mm."""
PLANTED: Sequence[Sphere] = ((-6, 70, -96, 15), (42, 34, -84, 21), (-6, 70, -68, 15))


def scan_spheres(patient: int, spheres: Sequence[Sphere], slices: int = 10) -> list[Dataset]:
    """Return a series of noisy lung with solid spheres."""
    k, row, column = np.ogrid[:slices, :SIZE, :SIZE]
    axes = CORNER[0] + column * PIXEL_MM, CORNER[1] + row * PIXEL_MM, CORNER[2] + k * SLICE_MM
    hu = np.random.default_rng(patient).normal(-850, 30, (slices, SIZE, SIZE))
    for *centre, diameter in spheres:
        hu += 1000 * (
            sum((a - c) ** 2 for a, c in zip(axes, centre, strict=True)) < diameter**2 / 4
        )
    study, series = DicomStudy(f"patient {patient}", ("spheres", patient), "F", 50), []
    for number, image in enumerate(hu.astype(np.int16)):
        data = create_ct_slice(image, AcquisitionSettings(), study, number + 1, 0, PIXEL_MM)
        data.ImagePositionPatient = [*CORNER[:2], CORNER[2] + number * SLICE_MM]
        data.SliceThickness = SLICE_MM
        series.append(data)
    return series


def save_series(series: Sequence[Dataset], folder: Path) -> list[Path]:
    folder.mkdir(parents=True, exist_ok=True)
    files = [folder / f"{data.SOPInstanceUID}.dcm" for data in series]
    for data, file in zip(series, files, strict=True):
        data.save_as(file, enforce_file_format=True)
    return files


def write_annotated(folder: Path, patients: int) -> dict[str, str]:
    """Write series with one sphere each; return `path` and `boxes` of the source dicom_boxes."""
    (folder / "boxes").mkdir(parents=True)
    for patient in range(patients):
        sphere = np.random.default_rng(patient).uniform((-18, 22, -103, 12), (52, 92, -99, 24))
        series = scan_spheres(patient, [tuple(sphere)], 3)
        save_series(series, folder / "ct")
        for data in series:
            for y, x in find_bounding_slices(data.pixel_array + data.RescaleIntercept > -300, 1):
                edges = {"xmin": x.start + 1, "ymin": y.start + 1, "xmax": x.stop, "ymax": y.stop}
                box = "".join(f"<{key}>{value}</{key}>" for key, value in edges.items())
                text = f"<annotation><object><bndbox>{box}</bndbox></object></annotation>"
                (folder / "boxes" / f"{data.SOPInstanceUID}.xml").write_text(text)
    return {"path": str(folder / "ct"), "boxes": str(folder / "boxes")}


def write_box_table(folder: Path, scans: Sequence[Sequence[Dataset]]) -> Path:
    """Save the scans in `folder`, and return a table with a box around each bright spot."""
    lines = ["file,left,top,right,bottom"]
    for number, series in enumerate(scans):
        for data, file in zip(series, save_series(series, folder / f"scan{number}"), strict=True):
            for y, x in find_bounding_slices(data.pixel_array + data.RescaleIntercept > -300, 1):
                lines.append(f"{file.relative_to(folder)},{x.start},{y.start},{x.stop},{y.stop}")
    table = folder / "boxes.csv"
    table.write_text("\n".join(lines) + "\n")
    return table
