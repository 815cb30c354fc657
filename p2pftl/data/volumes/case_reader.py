"""Reader for the volume and the masks of one case, whatever their formats."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pftl import codes
from p2pftl.data.volumes.cases import Case
from p2pftl.data.volumes.dicom_masks import Series, read_segments, read_structures
from p2pftl.data.volumes.geometry import Affine, Array
from p2pftl.data.volumes.grid import allocate, reorient
from p2pftl.data.volumes.nifti import get_stem, read_nifti_mask
from p2pftl.data.volumes.structures import FoundStructures, Patterns, match_name
from p2pftl.data.volumes.volume_finder import (
    MASK_KINDS,
    NIFTI,
    VolumeFinder,
)
from p2pftl.data.volumes.volume_reader import VolumeFacts, VolumeFiles, read_volume
from p2pftl.errors import DataError


@dataclass(frozen=True)
class CaseFiles:
    """The files of a case.

    Attributes:
        masks: file -> "NIfTI", "RTSTRUCT" or "SEG"
    """

    volume: VolumeFiles
    masks: Mapping[Path, str]


@dataclass(frozen=True)
class MaskedVolume:
    """A volume and its mask on the same voxels.

    Attributes:
        hu: int16 HU
        facts: its geometry, and what else reading has shown
        mask: uint8: 0, or the number of a structure, from 1
        contoured: [structures] bool, whether the masks have it
    """

    hu: Array
    facts: VolumeFacts
    mask: Array
    contoured: npt.NDArray[np.bool_]


def find_case_files(case: Case, finder: VolumeFinder) -> CaseFiles | None:
    """Tell volume and masks of a case apart by their content.

    Returns:
        None if `finder` has left out all its series.

    Raises:
        DataError: E301, E307, E308; E341 unless there is one volume, E343 without a mask
    """
    images = finder.identify_files(case.image, case.where)
    masks = images if case.mask == case.image else finder.identify_files(case.mask, case.where)
    references = frozenset[str]().union(*(kind.references for kind in masks.values()))
    volumes = finder.find_volumes(images, case.image, case.where, references)
    if not volumes and (finder.broken == "skip" or any(k.name == "CT" for k in images.values())):
        return None
    if len(volumes) != 1:
        raise DataError(
            codes.INVALID_VOLUME,
            f"holds {len(volumes)} volumes, not one",
            where=case.where,
            fix="a volume is a DICOM series (data.series chooses among several), or in a folder"
            " ct.nii.gz or image.nii.gz",
        )
    mask_files = {
        path: kind.name
        for path, kind in masks.items()
        if kind.name in MASK_KINDS and path != volumes[0].nifti
    }
    if not mask_files:
        raise DataError(
            codes.MISSING_MASK,
            "has no mask",
            where=case.where,
            fix="add a NIfTI, RTSTRUCT or DICOM SEG file, or leave this volume out",
        )
    return CaseFiles(replace(volumes[0], channel=case.channel), mask_files)


def read_case(files: CaseFiles, patterns: Patterns, labels: Mapping[str, int]) -> MaskedVolume:
    """Read a volume and its masks.

    Args:
        patterns: pattern for the names of each structure
        labels: name -> number in masks of NIfTI files; empty if they have no names

    Raises:
        DataError: E3xx
    """
    hu, facts = read_volume(files.volume)
    where, slices, affine = files.volume.where, files.volume.slices, facts.geometry.affine
    series = Series(facts.geometry, slices[0].header.series) if slices else None
    mask = allocate(hu.shape, np.uint8)
    contoured = np.zeros(len(patterns), np.bool_)
    for path, kind in files.masks.items():
        if kind == NIFTI:
            found = _read_nifti_structures(path, where, patterns, labels, (affine, hu.shape))
        else:
            found = _read_dicom_structures(path, kind, where, patterns, series)
        np.maximum(mask, found.mask, out=mask)  # of structures that overlap the last one counts
        contoured[[number - 1 for number in found.numbers]] = True
    return MaskedVolume(hu, facts, mask, contoured)


def _read_nifti_structures(
    path: Path,
    where: str,
    patterns: Patterns,
    labels: Mapping[str, int],
    grid: tuple[Affine, tuple[int, ...]],
) -> FoundStructures:
    """Read the structures in a NIfTI file.

    A file whose name is that of a structure has this one only, any other has a number for each.
    """
    names = {number: name for name, number in labels.items()} or {n: str(n) for n in range(1, 256)}
    stem = get_stem(path)  # one of digits is a patient's number, not a label's
    by_file = set() if labels or stem.isdigit() else match_name(stem, patterns)
    by_label = {label: match_name(name, patterns) for label, name in names.items()}
    if not by_file and not any(by_label.values()):
        return FoundStructures(np.zeros((), np.uint8))
    voxels, affine = read_nifti_mask(path, where)
    new_numbers = np.zeros(256, np.uint8)  # of each label
    if by_file:
        found = by_file
        new_numbers[1:] = max(by_file)
    else:
        found = set()
        for label in np.flatnonzero(np.bincount(voxels.ravel("K"))).tolist():
            if matches := by_label.get(label):
                found |= matches
                new_numbers[label] = max(matches)
    mask = reorient(new_numbers[voxels], affine, *grid)
    if mask is None:
        raise DataError(
            codes.MASK_MISMATCH,
            "the mask does not have the voxels of its volume",
            where=where,
            fix="export the mask on the voxels of the volume",
        )
    return FoundStructures(mask, found)


def _read_dicom_structures(
    path: Path, kind: str, where: str, patterns: Patterns, series: Series | None
) -> FoundStructures:
    """Read the structures in an RTSTRUCT or SEG file."""
    if series is None:
        raise DataError(
            codes.MASK_MISMATCH,
            f"the mask is a DICOM {kind}, but the volume is no DICOM series",
            where=where,
            fix="give the series to which the mask refers",
        )
    read = read_segments if kind == "SEG" else read_structures
    return read(path, series, patterns, where)
