"""Write a volume's mask as NIfTI, and also as DICOM SEG for a DICOM series."""

from __future__ import annotations

import gzip
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from pydicom.dataset import Dataset
from pydicom.multival import MultiValue
from pydicom.uid import generate_uid
from pydicom.valuerep import DS

from p2pftl import __version__
from p2pftl.core import codes
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.data.dicom.derived_object import (
    COMMENT,
    MANUFACTURER,
    DerivedObjectIdentity,
    encode_object,
    read_source_header,
    sanitize_dicom_text,
)
from p2pftl.data.dicom.elements import silence_pydicom
from p2pftl.data.findings import SkipReason
from p2pftl.data.volumes.dicom_masks import DAMAGES
from p2pftl.data.volumes.geometry import Array, Geometry
from p2pftl.data.volumes.grid import choose_grid, resample_labels
from p2pftl.data.volumes.nifti import RAS_TO_LPS
from p2pftl.data.volumes.volume_reader import VolumeFiles

Structures = Mapping[str, Sequence[int]]

# Some scanners write these decimals with more than the 16 characters that DICOM allows.
_DECIMALS = ("ImagePositionPatient", "ImageOrientationPatient", "PixelSpacing", "SliceThickness")
_SOURCE_KEYWORDS = (
    *(*_DECIMALS, "Rows", "Columns", "FrameOfReferenceUID", "NumberOfFrames"),
    *("SharedFunctionalGroupsSequence", "PerFrameFunctionalGroupsSequence"),
    *("LossyImageCompression", "LossyImageCompressionRatio", "LossyImageCompressionMethod"),
)
# The NIfTI fields that position the voxels. Other fields can identify the patient.
_PLACEMENT = (
    *("pixdim", "xyzt_units", "qform_code", "sform_code", "srow_x", "srow_y", "srow_z"),
    *("quatern_b", "quatern_c", "quatern_d", "qoffset_x", "qoffset_y", "qoffset_z"),
)
_NESTED = SkipReason(
    codes.MASK_CHANGED,
    "have nested structures: NIfTI holds the label of the innermost structure, but the volumes in"
    " ml and the SEG also count it for the outer structure",
)
_NO_SEG = SkipReason(
    codes.MISSING_MASK, "are only NIfTI, no DICOM SEG: the series lacks UIDs or other elements"
)
_RESAMPLED = SkipReason(
    codes.IMAGE_CONVERTED,
    "are resampled to an even, rectangular grid in NIfTI, as their slices are tilted or unevenly"
    " spaced; the DICOM SEG lies on the slices themselves",
)


def write_masks(
    mask: Array, geometry: Geometry, volume: VolumeFiles, structures: Structures, stem: Path
) -> tuple[dict[str, str], list[SkipReason]]:
    """Write a mask as NIfTI, and also as DICOM SEG if the volume is a DICOM series.

    Only the owner can read the files.

    Args:
        mask: uint8 on the voxels of `read_volume(volume)`: 0, or the number of a structure from 1
        structures: mask labels of each structure, see `list_structure_labels`
        stem: path of the files without a suffix

    Returns:
        The paths under the keys "mask" and, if written, "dicom_seg"; and any warnings.
    """
    reasons = []
    segmentation = b""
    if volume.file:
        image = _make_nifti_like_file(mask, volume.file)
    else:
        segmentation = encode_segmentation(
            mask, geometry, volume, structures, DerivedObjectIdentity()
        )
        is_regular = geometry.is_evenly_spaced and not geometry.is_tilted
        image = _make_nifti_for_series(mask, geometry, is_regular)
        if not segmentation:
            reasons.append(_NO_SEG)
        if not is_regular:
            reasons.append(_RESAMPLED)
    if _has_nesting(structures):
        reasons.append(_NESTED)
    contents = {"mask": (".nii.gz", gzip.compress(image.to_bytes(), 1, mtime=0))}
    if segmentation:
        contents["dicom_seg"] = ".dcm", segmentation
    make_private_folder(stem.parent)
    for suffix, content in contents.values():
        write_atomically(stem.with_suffix(suffix), content, mode=0o600)
    return {key: str(stem.with_suffix(suffix)) for key, (suffix, _) in contents.items()}, reasons


def _has_nesting(structures: Structures) -> bool:
    return any(len(labels) > 1 for labels in structures.values())


def _make_nifti_like_file(mask: Array, volume: Path) -> Any:
    """Build a NIfTI mask with exactly the spatial header fields of the volume's file.

    The fields are copied unchanged, because programs interpret them differently.
    """
    import nibabel  # an optional dependency

    with silence_pydicom():
        source: Any = nibabel.load(volume)
    image = type(source)(mask.T, None)
    for name in _PLACEMENT:
        image.header[name] = source.header[name]
    return image


def _make_nifti_for_series(mask: Array, geometry: Geometry, is_regular: bool) -> Any:
    """Build a NIfTI image from the mask of a DICOM series.

    An irregular series is resampled, because ITK opens only rectangular grids.
    """
    import nibabel

    affine = geometry.affine
    if not is_regular:
        grid = choose_grid(geometry, (slice(None),) * 3, None)
        mask = resample_labels(mask, geometry, grid)
        affine = np.array(grid.affine)
    image: Any = nibabel.Nifti1Image(mask.T, None)  # type: ignore[no-untyped-call]
    for set_form in (image.set_qform, image.set_sform):
        set_form(RAS_TO_LPS @ affine[:, [2, 1, 0, 3]], "scanner")
    image.header.set_xyzt_units("mm")
    return image


def encode_segmentation(
    mask: Array,
    geometry: Geometry,
    volume: VolumeFiles,
    structures: Structures,
    label: DerivedObjectIdentity,
) -> bytes:
    """Encode the mask of a series as a DICOM SEG file.

    See `write_masks` for the arguments. The result is empty if the series lacks UIDs or other
    elements that a SEG needs.
    """
    import highdicom
    from pydicom.sr.codedict import codes as concepts

    first = volume.read_first_header()
    if not (first.study and first.series and first.instance):
        return b""
    algorithm = highdicom.AlgorithmIdentificationSequence(
        MANUFACTURER, concepts.DCM.ArtificialIntelligence, label.model or __version__
    )
    tissue = concepts.SCT.Tissue
    segments = [
        highdicom.seg.SegmentDescription(number, name, tissue, tissue, "AUTOMATIC", algorithm)
        for number, name in enumerate(map(sanitize_dicom_text, structures), 1)
    ]
    # Restore the frame order and orientation of the source files.
    order = np.argsort([frame for _, frame in volume.slices], kind="stable")
    frames = np.stack([first.reorientation.restore_image(mask[k]) for k in order])
    if _has_nesting(structures):  # segments may overlap
        frames = np.stack([np.isin(frames, labels) for labels in structures.values()], -1)
    with silence_pydicom(), suppress(*DAMAGES):
        sources = _read_sources(volume, min(geometry.thicknesses))
        segmentation = highdicom.seg.Segmentation(
            sources,
            frames,
            "BINARY",
            segments,
            omit_empty_frames=bool(frames.any()),
            content_label="RESEARCH",
            content_description=label.description,
            **label.to_arguments(),
        )
        if label.remarks:
            segmentation.ImageComments = sanitize_dicom_text(" ".join(label.remarks), COMMENT)
        return encode_object(segmentation, sources[0], [*structures, *label.remarks])
    return b""


def _read_sources(volume: VolumeFiles, slice_mm: float) -> list[Dataset]:
    """Read and repair the headers of a series, using `slice_mm` for a missing thickness."""
    sources = [read_source_header(path, volume.where, _SOURCE_KEYWORDS) for path in volume.paths]
    frame_of_reference = sources[0].get("FrameOfReferenceUID") or generate_uid()
    for source in sources:
        source.FrameOfReferenceUID = frame_of_reference
        source.Modality = "CT"
        if "PixelSpacing" in source and (source.get("SliceThickness") or 0) <= 0:
            source.SliceThickness = round(slice_mm, 6)
        for keyword in _DECIMALS:
            if (value := source.get(keyword)) is not None:
                numbers = value if isinstance(value, MultiValue) else [value]
                setattr(source, keyword, [DS(str(number), auto_format=True) for number in numbers])
    return sources
