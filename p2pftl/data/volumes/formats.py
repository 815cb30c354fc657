"""Read a volume or a mask from a NIfTI, MetaImage or NRRD file."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.findings import SkipReason
from p2pftl.data.volumes.geometry import INDEX_AFFINE, Affine, Array
from p2pftl.data.volumes.itk_files import count_itk_voxels, is_itk_file, read_itk_file
from p2pftl.data.volumes.nifti import (
    IDENTITY_AFFINE,
    UNRELIABLE_ORIENTATIONS,
    choose_channel,
    count_nifti_voxels,
    read_nifti,
)

LABELS_CAP = 1000  # distinct values in a mask; more suggest an image
_LABEL_TOLERANCE = 0.05
_SUFFIX = re.compile(r"\.(nii(\.gz)?|mh[ad]|nrrd|nhdr)$", re.IGNORECASE)


@dataclass(frozen=True)
class LabelMap:
    """The integer labels [slices, rows, columns] of a mask file.

    Attributes:
        values: the labels that occur, except 0
        is_placed: whether the affine is reliable
        names: the name of each label, if the file names them
    """

    labels: Array
    values: list[int]
    affine: Affine
    is_placed: bool = True
    names: Mapping[int, str] = field(default_factory=dict)


def is_volume_file(path: Path) -> bool:
    """Return whether a file is named as a NIfTI, MetaImage or NRRD file.

    The content is not checked, so that a damaged file is reported instead of being overlooked.
    """
    return bool(_SUFFIX.search(path.name))


def get_stem(path: Path) -> str:
    """Return the name of a volume file without its suffix, such as .nii.gz."""
    return _SUFFIX.sub("", path.name)


def name_mask_file(path: Path) -> str:
    """Return the structure that a file may be named after: liver for p7/p7_liver.seg.nrrd."""
    name = re.sub(r"(?i)(?<=\D)\.seg$", "", get_stem(path))
    if not re.search(r"\d", path.parent.name):  # liver/liver_tumour.nii names no case
        return name
    return re.sub(rf"^{re.escape(path.parent.name)}[ _-](?=\D)", "", name)


def get_suffix(path: Path) -> str:
    """Return the suffix of any file in lower case. That of a volume can be .nii.gz."""
    return (path.name.removeprefix(get_stem(path)) or path.suffix).lower()


def read_volume_file(
    path: Path, where: str, channel: int | None = None
) -> tuple[Array, Affine, list[SkipReason]]:
    """Read one volume of a file. See `read_nifti` for the arguments, results and errors."""
    if not is_itk_file(path):
        return read_nifti(path, where, channel)
    voxels, affine, _ = read_itk_file(path, where)
    reasons = [IDENTITY_AFFINE] if np.array_equal(affine, INDEX_AFFINE) else []
    return _select_channel(voxels, channel, where), affine, reasons


def count_voxels(path: Path, where: str) -> int:
    """Return the voxels in all channels of a volume file by its header, or 0 if that is damaged.

    Raises:
        DataError: E301, E307, E308, E330
    """
    return count_itk_voxels(path, where) if is_itk_file(path) else count_nifti_voxels(path, where)


def read_label_maps(path: Path, where: str) -> list[LabelMap]:
    """Read the label map of a volume file, or one for each layer of a .seg.nrrd file.

    Raises:
        DataError: the errors of `read_volume_file` and `convert_to_labels`
    """
    if not is_itk_file(path):
        voxels, affine, reasons = read_nifti(path, where)
        is_placed = UNRELIABLE_ORIENTATIONS.isdisjoint(reasons)
        return [LabelMap(*convert_to_labels(voxels, where), affine, is_placed)]
    layers, affine, segments = read_itk_file(path, where)
    maps = []
    for number, voxels in enumerate(layers if segments else [_select_channel(layers, None, where)]):
        names = {value: name for (layer, value), name in segments.items() if layer == number}
        maps.append(LabelMap(*convert_to_labels(voxels, where), affine, names=names))
    return maps


def convert_to_labels(voxels: Array, where: str) -> tuple[Array, list[int]]:
    """Return a mask [slices, rows, columns] as integers, and its non-zero values.

    Nearly integer values are rounded, because nibabel rescales floats that are saved with an
    integer header.

    Raises:
        DataError: E330 for fractional values or too many distinct values
    """
    found = np.unique(np.concatenate([np.unique(image[image != 0]) for image in voxels]))
    problem = ""
    fix = "keep only masks beside the volume, or name the mask in a table"
    if not (np.abs(found) < 2**31).all() or len(values := np.unique(np.rint(found))) > LABELS_CAP:
        problem = "the voxel values are too many, too large or not finite"
    elif (np.abs(found - np.rint(found)) > _LABEL_TOLERANCE).any():
        problem = "the voxel values are not whole numbers"
        fix = "threshold probabilities, and resample masks by nearest neighbour"
    if problem:
        raise DataError(
            codes.UNREADABLE_IMAGE, f"the file is not a mask: {problem}", where=where, fix=fix
        )
    dtype = np.uint8 if ((values >= 0) & (values <= 255)).all() else np.int32
    whole = np.rint(voxels) if voxels.dtype.kind == "f" else voxels
    return whole.astype(dtype, copy=False), [int(value) for value in values if value]


def _select_channel(voxels: Array, channel: int | None, where: str) -> Array:
    index = choose_channel(len(voxels), channel)
    if index is None:
        problem = f"the file has {len(voxels)} channels, and it is not clear which to read"
        raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix="store it as a 3-D file")
    return np.asarray(voxels[index])
