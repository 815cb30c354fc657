"""Write and list folders of DICOM files."""

from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.data.cohort import Catalogue
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.whole_study import list_whole_study
from tests.support.data.ct_file import SECRET
from tests.support.data.hospital import draw_slice

HU = draw_slice(0)


def list_folder(root: Path, **keys: Any) -> Catalogue:
    label = None if "manifest" in keys else "kernel"
    catalogue = list_whole_study(Dicom(str(root), size=16, label=label, **keys), {}, 0)
    assert SECRET not in str(catalogue.notes)
    return catalogue


def write_table(folder: Path, text: str) -> str:
    (folder / "labels.csv").write_text(text)
    return str(folder / "labels.csv")


def count_patients(catalogue: Catalogue) -> int:
    return len({sample.patient for sample in catalogue.samples})


def lay_patient(hu: np.ndarray, turns: int, mirror: bool) -> tuple[np.ndarray, dict[str, Any]]:
    """Return how a scanner stores the slice, with the geometry that follows from that."""
    y, x = np.indices(hu.shape) * 2.0
    hu, x, y = (np.rot90(plane[:, :: -1 if mirror else 1], turns) for plane in (hu, x, y))
    place = np.stack([x, y, 0 * x], axis=-1)
    cosines = [*(place[0, 1] - place[0, 0]) / 2, *(place[1, 0] - place[0, 0]) / 2]
    return hu, {"ImageOrientationPatient": cosines, "ImagePositionPatient": list(place[0, 0])}


def make_scenario(root: Path, **data: Any) -> dict[str, Any]:
    return {
        "seed": 1,
        "rounds": 1,
        "topology": {"use": "line", "twins": 2},
        "data": {"use": "dicom", "path": str(root), "size": 16, "label": "kernel", **data},
        "training": {"steps": 1, "batch": 2},
    }
