"""Synthetic PACS exports, written with pydicom."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import CTImageStorage, EnhancedCTImageStorage, ExplicitVRLittleEndian

from tests.support.data.ct_file import SECRET


def draw_slice(seed: int, shape: tuple[int, int] = (16, 16)) -> np.ndarray:
    """Return HU: air, and a noisy body that no turn or mirroring leaves as it is."""
    hu = np.full(shape, -1000)
    hu[2:12, 3:14] = np.random.default_rng(seed).integers(-100, 100, (10, 11))
    return hu


def make_slice(
    hu: np.ndarray, study: int, series: int = 1, number: int = 1, **tags: Any
) -> Dataset:
    """Return slice `number` of a series; the patient has the number of the study."""
    data = Dataset()
    data.file_meta = FileMetaDataset()
    data.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    data.SOPClassUID, data.SOPInstanceUID = CTImageStorage, f"1.2.{study}.{series}.{number}"
    data.StudyInstanceUID, data.SeriesInstanceUID = f"1.2.{study}", f"1.2.{study}.{series}"
    data.ImageType, data.Modality = ["ORIGINAL", "PRIMARY", "AXIAL"], "CT"
    data.Manufacturer, data.ConvolutionKernel = "SIEMENS", ("B30f", "B70f")[study % 2]
    data.PatientID, data.SliceThickness, data.PixelSpacing = f"{SECRET}{study}", 5, [2, 2]
    data.ImagePositionPatient = [0, 0, 5 * number]
    data.ImageOrientationPatient = [1, 0, 0, 0, 1, 0]
    data.RescaleIntercept, data.RescaleSlope = -1024, 1
    stored = (hu + 1024).astype("<u2")
    data.set_pixel_data(stored, "MONOCHROME2", 16, generate_instance_uid=False)
    for keyword, value in tags.items():
        setattr(data, keyword, value)
    return data


def make_enhanced(slices: Sequence[Dataset]) -> Dataset:
    """Return the slices of a series as one enhanced CT image."""
    first = slices[0]
    hu = np.stack([data.pixel_array.astype(int) - 1024 for data in slices])
    enhanced = make_slice(hu, 0, SOPClassUID=EnhancedCTImageStorage)
    for keyword in ("SOPInstanceUID", "SeriesInstanceUID", "StudyInstanceUID", "PatientID"):
        enhanced[keyword] = first[keyword]
    shared = {
        "PixelMeasuresSequence": ("PixelSpacing", "SliceThickness"),
        "PlaneOrientationSequence": ("ImageOrientationPatient",),
        "PixelValueTransformationSequence": ("RescaleIntercept", "RescaleSlope"),
        "CTReconstructionSequence": ("ConvolutionKernel",),
    }
    own = {"PlanePositionSequence": ("ImagePositionPatient",)}
    enhanced.SharedFunctionalGroupsSequence = [_make_groups(first, shared)]
    enhanced.PerFrameFunctionalGroupsSequence = [_make_groups(data, own) for data in slices]
    for keywords in (shared | own).values():
        for keyword in keywords:
            del enhanced[keyword]
    return enhanced


def save(data: Dataset, path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    data.save_as(path, enforce_file_format=True)
    return path


def write_studies(root: Path, count: int = 4, slices: int = 1, **tags: Any) -> Path:
    """Write patients 1, 2, ... in folders of those names, with two kernels in turn."""
    for study in range(1, count + 1):
        for number in range(1, slices + 1):
            data = make_slice(draw_slice(100 * study + number), study, 1, number, **tags)
            save(data, root / str(study) / f"{number}.dcm")
    return root


def _make_groups(source: Dataset, keywords: dict[str, tuple[str, ...]]) -> Dataset:
    groups = Dataset()
    for sequence, names in keywords.items():
        item = Dataset()
        for name in names:
            item[name] = source[name]
        setattr(groups, sequence, [item])
    return groups
