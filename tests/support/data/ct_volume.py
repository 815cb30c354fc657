"""Small CT volumes with two structures, in every format that `volumes` reads."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt
from pydicom import dcmread
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import ExplicitVRLittleEndian, RTStructureSetStorage, generate_uid

from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.volumes.dicom_masks import closing_segmentation
from p2pftl.scanner.synthetic.dicom_write import DicomStudy, write_slice

SECRET = "Erika^Mustermann"
SHAPE = (6, 20, 20)  # slices, rows, columns
SLICE_MM, PIXEL_MM = 5.0, 2.0
Array = npt.NDArray[np.int16]


def make_volume(seed: int = 0) -> tuple[Array, Array]:
    """HU and mask: a liver (1) with a tumour (2) in it, high in front on the patient's right."""
    mask = np.zeros(SHAPE, np.int16)
    mask[2:5, 3:12, 2:9] = 1
    mask[3:5, 5:8, 4:7] = 2
    # Each seed has its own texture in all slices. With noise alone, the volumes are near copies.
    generator = np.random.default_rng(seed)
    texture = generator.integers(-18, 18, SHAPE[1:]) + generator.integers(-2, 3, SHAPE)
    return (np.choose(mask, (-100, 60, 130)) + texture).astype(np.int16), mask


def write_nifti(path: Path, array: Array, axes: str = "LPS") -> None:
    """Write an array [S, P, L] as NIfTI whose axes go in the given directions."""
    import nibabel

    path.parent.mkdir(parents=True, exist_ok=True)
    affine = np.diag([-PIXEL_MM, -PIXEL_MM, SLICE_MM, 1.0])
    image = nibabel.Nifti1Image(array.transpose(2, 1, 0), affine)
    old = nibabel.orientations.io_orientation(affine)
    new = nibabel.orientations.axcodes2ornt(axes)
    nibabel.save(image.as_reoriented(nibabel.orientations.ornt_transform(old, new)), path)


def write_series(folder: Path, hu: Array, patient: str = SECRET) -> list[Path]:
    """Write a DICOM series; the names of its files are in no order of theirs."""
    folder.mkdir(parents=True, exist_ok=True)
    study = DicomStudy(patient, (patient,), "F", 50)
    files = [folder / f"{(7 * k) % 11:02d}.dcm" for k in range(len(hu))]
    for k, (file, image) in enumerate(zip(files, hu, strict=True)):
        write_slice(file, image, AcquisitionSettings(), study, k + 1, k * SLICE_MM, PIXEL_MM)
    return files


def write_rtstruct(path: Path, series: Sequence[Path], mask: Array, names: Sequence[str]) -> None:
    """Write the outlines of boxes; the first structure has the next one as a hole."""
    data = Dataset()
    data.file_meta = FileMetaDataset()
    data.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    data.file_meta.MediaStorageSOPClassUID = data.SOPClassUID = RTStructureSetStorage
    data.file_meta.MediaStorageSOPInstanceUID = data.SOPInstanceUID = generate_uid()
    data.Modality, data.PatientName = "RTSTRUCT", SECRET
    headers = [dcmread(file) for file in series]
    item, study, frame = Dataset(), Dataset(), Dataset()
    item.SeriesInstanceUID = headers[0].SeriesInstanceUID
    study.RTReferencedSeriesSequence = [item]
    frame.RTReferencedStudySequence = [study]
    data.ReferencedFrameOfReferenceSequence = [frame]
    data.StructureSetROISequence, data.ROIContourSequence = [], []
    for number, name in enumerate(names, 1):
        roi, contours = Dataset(), Dataset()
        roi.ROINumber, roi.ROIName = number, name
        contours.ReferencedROINumber, contours.ContourSequence = number, []
        for header, plane in zip(headers, mask, strict=True):
            for box in (plane >= number, plane > number):  # a structure, and the hole in it
                if box.any():
                    contours.ContourSequence.append(_outline(header, box))
        data.StructureSetROISequence.append(roi)
        data.ROIContourSequence.append(contours)
    data.save_as(path, enforce_file_format=True)


def _outline(header: Dataset, box: Array) -> Dataset:
    """Return the edge of the voxels of a box."""
    left, top, z = map(float, header.ImagePositionPatient)
    rows, columns = np.nonzero(box)
    x0, x1 = (left + edge * PIXEL_MM for edge in (columns.min() - 0.5, columns.max() + 0.5))
    y0, y1 = (top + edge * PIXEL_MM for edge in (rows.min() - 0.5, rows.max() + 0.5))
    contour = Dataset()
    contour.ContourGeometricType = "CLOSED_PLANAR"
    contour.ContourData = [x0, y0, z, x1, y0, z, x1, y1, z, x0, y1, z]
    return contour


def write_seg(path: Path, series: Sequence[Path], mask: Array, names: Sequence[str]) -> None:
    """Write a DICOM SEG with one segment per structure."""
    import highdicom as hd
    from pydicom.sr.codedict import codes

    segments = [
        hd.seg.SegmentDescription(
            number,
            name,
            codes.SCT.Organ,
            codes.SCT.Liver,
            hd.seg.SegmentAlgorithmTypeValues.MANUAL,
        )
        for number, name in enumerate(names, 1)
    ]
    segmentation = hd.seg.Segmentation(
        [dcmread(file) for file in series],
        mask.astype(np.uint8),
        hd.seg.SegmentationTypeValues.BINARY,
        segments,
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
