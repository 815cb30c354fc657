"""Write a volume and any masks in every format, with any spacing and order of the axes."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import CTImageStorage, ExplicitVRLittleEndian, RTStructureSetStorage, generate_uid

from p2pftl.data.volumes.dicom_masks import closing_segmentation

Masks = Mapping[str, np.ndarray]
Contour = tuple[str, Any]
"""ContourGeometricType, and points [k, 3] as indices of an array [S, P, L]."""


@dataclass(frozen=True)
class Layout:
    """How an array whose axes go up, back and left is stored.

    Attributes:
        spacing: of that array in mm
        order: its axes that become slices, rows and columns
        flips: whether each of these runs backwards
    """

    spacing: tuple[float, ...] = (3.0, 3.0, 3.0)
    order: tuple[int, ...] = (0, 1, 2)
    flips: tuple[bool, ...] = (False, False, False)

    def locate(self, indices: Any) -> np.ndarray:
        """Return the position in mm, in DICOM's coordinates, of indices [..., 3] of the array."""
        return np.asarray(np.multiply(indices, self.spacing)[..., ::-1] + (-17.0, 4.0, 100.0))

    def store(self, array: np.ndarray) -> np.ndarray:
        return np.flip(array.transpose(self.order), np.flatnonzero(self.flips).tolist())

    def find_affine(self, shape: Sequence[int]) -> np.ndarray:
        """Return the affine from the indices of the stored array to mm."""
        steps = np.eye(3)[list(self.order)] * np.where(self.flips, -1, 1)[:, None]
        first = (steps.sum(0) < 0) * np.subtract(shape, 1)
        affine = np.eye(4)
        affine[:3, 3] = self.locate(first)
        affine[:3, :3] = (self.locate(first + steps) - affine[:3, 3]).T
        return affine


PLAIN = Layout()


def write_image(path: Path, array: np.ndarray, layout: Layout = PLAIN) -> None:
    import nibabel

    path.parent.mkdir(parents=True, exist_ok=True)
    affine = np.diag([-1, -1, 1, 1]) @ layout.find_affine(array.shape)[:, [2, 1, 0, 3]]
    nibabel.save(nibabel.Nifti1Image(layout.store(array).T, affine), path)


def make_slices(hu: np.ndarray, layout: Layout = PLAIN) -> list[Dataset]:
    affine, slices, series = layout.find_affine(hu.shape), [], generate_uid()
    lengths = np.linalg.norm(affine[:3, :3], axis=0)
    for k, image in enumerate(layout.store(hu)):
        data = _make_dataset(CTImageStorage, "CT", slices[0] if slices else None)
        data.SeriesInstanceUID, data.ImageType = series, ["ORIGINAL", "PRIMARY", "AXIAL"]
        data.ImagePositionPatient = (affine @ (k, 0, 0, 1))[:3].round(4).tolist()
        data.ImageOrientationPatient = np.sign(affine[:3, [2, 1]]).T.ravel().tolist()
        data.SliceThickness, *data.PixelSpacing = lengths.round(4).tolist()
        data.RescaleSlope, data.RescaleIntercept = 1, 0
        data.set_pixel_data(np.ascontiguousarray(image, np.int16), "MONOCHROME2", 16)
        slices.append(data)
    return slices


def write_slices(folder: Path, hu: np.ndarray, layout: Layout = PLAIN) -> list[Dataset]:
    folder.mkdir(parents=True, exist_ok=True)
    slices = make_slices(hu, layout)
    for k, data in enumerate(slices):
        data.save_as(folder / f"{k}.dcm", enforce_file_format=True)
    return slices


def outline(k: float, rows: Any, columns: Any, kind: str = "CLOSED_PLANAR") -> Contour:
    """Return the contour around some voxels; `rows` and `columns` are start and stop."""
    (top, bottom), (left, right) = np.subtract(rows, 0.5), np.subtract(columns, 0.5)
    return kind, [(k, top, left), (k, top, right), (k, bottom, right), (k, bottom, left)]


def outline_mask(mask: np.ndarray, kind: str = "CLOSED_PLANAR") -> list[Contour]:
    """Return a contour around each run of voxels in a row."""
    edges = np.argwhere(np.diff(mask, prepend=False, append=False)).reshape(-1, 2, 3)
    return [outline(k, (row, row + 1), (a, b), kind) for (k, row, a), (_, _, b) in edges]


def write_contours(
    path: Path, regions: Mapping[str, Sequence[Contour]], layout: Layout = PLAIN
) -> None:
    data = _make_dataset(RTStructureSetStorage, "RTSTRUCT")
    data.StructureSetROISequence, data.ROIContourSequence = [], []
    for number, (name, contours) in enumerate(regions.items(), 1):
        roi, drawn = Dataset(), Dataset()
        roi.ROINumber, roi.ROIName = number, name
        drawn.ReferencedROINumber, drawn.ContourSequence = number, [Dataset() for _ in contours]
        for item, (kind, points) in zip(drawn.ContourSequence, contours, strict=True):
            item.ContourGeometricType = kind
            item.ContourData = layout.locate(points).round(4).ravel().tolist()
        data.StructureSetROISequence.append(roi)
        data.ROIContourSequence.append(drawn)
    data.save_as(path, enforce_file_format=True)


def write_segments(
    path: Path, series: str, masks: Masks, layout: Layout = PLAIN, kind: str = "BINARY"
) -> None:
    """Write a SEG that refers to `series`, whose frames may lie in another way than its slices."""
    import highdicom
    from pydicom.sr.codedict import codes

    sources = make_slices(np.zeros(next(iter(masks.values())).shape), layout)
    for source in sources:
        source.SeriesInstanceUID = series
    tissue = codes.SCT.Tissue
    segmentation = highdicom.seg.Segmentation(
        sources,
        np.stack([layout.store(mask) for mask in masks.values()], -1),
        kind,
        [
            highdicom.seg.SegmentDescription(number, name, tissue, tissue, "MANUAL")
            for number, name in enumerate(masks, 1)
        ],
        series_instance_uid=generate_uid(),
        series_number=2,
        sop_instance_uid=generate_uid(),
        instance_number=1,
        manufacturer="p2pftl",
        manufacturer_model_name="test",
        software_versions="1",
        device_serial_number="1",
    )
    with closing_segmentation(segmentation):
        segmentation.save_as(path)


def _make_dataset(sop_class: Any, modality: str, like: Dataset | None = None) -> Dataset:
    data = Dataset()
    data.file_meta = FileMetaDataset()
    data.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    data.SOPClassUID, data.SOPInstanceUID, data.Modality = sop_class, generate_uid(), modality
    data.FrameOfReferenceUID = "1.2.3"
    for key in ("PatientID", "StudyInstanceUID"):
        setattr(data, key, getattr(like, key) if like else generate_uid())
    for key in ("PatientBirthDate", "PatientSex", "AccessionNumber", "StudyID", "StudyDate"):
        setattr(data, key, "")
    data.PatientName, data.StudyTime = "Erika^Mustermann", ""
    return data
