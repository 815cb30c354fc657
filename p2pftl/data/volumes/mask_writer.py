"""Writer for the mask of a volume as NIfTI, and as DICOM SEG if the volume is a DICOM series."""

from __future__ import annotations

import gzip
import io
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from pydicom import dcmread
from pydicom.dataset import Dataset
from pydicom.uid import generate_uid

from p2pftl import __version__
from p2pftl.atomic_write import make_private_folder, write_atomically
from p2pftl.data.dicom.header_parser import CT_STORAGE
from p2pftl.data.dicom.slice_file import MULTI_FRAME_FILE_CAP, open_dicom_file, silence_pydicom
from p2pftl.data.volumes.dicom_masks import DAMAGES
from p2pftl.data.volumes.geometry import Affine, Array
from p2pftl.data.volumes.nifti import RAS_TO_LPS
from p2pftl.data.volumes.volume_reader import VolumeFiles

# DICOM wants these in every object, if need be empty; de-identification often removes them
_REQUIRED = (
    "PatientID",
    "PatientName",
    "PatientBirthDate",
    "PatientSex",
    "AccessionNumber",
    "StudyID",
    "StudyDate",
    "StudyTime",
)


def write_masks(
    mask: Array, affine: Affine, volume: VolumeFiles, names: Sequence[str], stem: Path
) -> dict[str, str]:
    """Write a mask, and return "mask" and maybe "dicom_seg" -> file. Only the owner can read them.

    There is no DICOM SEG for a series that lacks what it must refer to, such as its UIDs.

    Args:
        mask: uint8 on the voxels of `read_volume(volume)`: 0, or the number of a structure from 1
        affine: voxel indices to mm, in DICOM's coordinates
        stem: path of the files without a suffix
    """
    import nibabel  # an extra of its own

    axes = [2, 1, 0]  # viewers expect columns, rows, slices
    image: Any = nibabel.Nifti1Image(mask.transpose(axes), RAS_TO_LPS @ affine[:, [*axes, 3]])  # type: ignore[no-untyped-call]
    image.header.set_xyzt_units("mm")
    contents = {"mask": (".nii.gz", gzip.compress(image.to_bytes(), 1, mtime=0))}
    if volume.slices and (segmentation := _encode_segmentation(mask, volume, names)):
        contents["dicom_seg"] = ".dcm", segmentation
    make_private_folder(stem.parent)
    for suffix, content in contents.values():
        write_atomically(stem.with_suffix(suffix), content, mode=0o600)
    return {key: str(stem.with_suffix(suffix)) for key, (suffix, _) in contents.items()}


def _encode_segmentation(mask: Array, volume: VolumeFiles, names: Sequence[str]) -> bytes:
    import highdicom
    from pydicom.sr.codedict import codes

    first = volume.slices[0].header
    if not (first.study and first.series and first.instance):
        return b""
    algorithm = highdicom.AlgorithmIdentificationSequence(
        "p2pftl", codes.DCM.ArtificialIntelligence, __version__
    )
    tissue = codes.SCT.Tissue
    segments = [
        highdicom.seg.SegmentDescription(number, name[:64], tissue, tissue, "AUTOMATIC", algorithm)
        for number, name in enumerate(names, 1)
    ]
    # frames in the order and the orientation of the files
    order = np.argsort([entry.header.frame for entry in volume.slices], kind="stable")
    frames = np.stack([volume.slices[k].header.turn.restore_image(mask[k]) for k in order])
    with silence_pydicom(), suppress(*DAMAGES):
        content = io.BytesIO()
        highdicom.seg.Segmentation(
            _read_sources(volume),
            frames,
            "BINARY",
            segments,
            series_instance_uid=generate_uid(),
            omit_empty_frames=bool(frames.any()),
            series_number=900,
            sop_instance_uid=generate_uid(),
            instance_number=1,
            manufacturer="p2pftl",
            manufacturer_model_name="p2pftl",
            software_versions=__version__,
            device_serial_number="none",
            series_description="p2pftl, for research only",
        ).save_as(content)
        return content.getvalue()
    return b""


def _read_sources(volume: VolumeFiles) -> list[Dataset]:
    """Return the headers of the files of a series."""
    sources: list[Dataset] = []
    frame_of_reference = generate_uid()
    for file in dict.fromkeys(entry.file for entry in volume.slices):
        with open_dicom_file(file.path, file.where, MULTI_FRAME_FILE_CAP) as stream:
            source = dcmread(stream, stop_before_pixels=True, force=True)
        for keyword in _REQUIRED:
            source.setdefault(keyword, "")
        source.setdefault("FrameOfReferenceUID", frame_of_reference)
        source.SOPClassUID = source.get("SOPClassUID") or CT_STORAGE
        source.SpecificCharacterSet = source.get("SpecificCharacterSet") or "ISO_IR 192"
        sources.append(source)
    return sources
