"""Write a predicted mask in the form of the training masks, and as DICOM SEG for a series."""

import gzip
import io
import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, count
from pathlib import Path
from typing import Any
from urllib.parse import quote

import numpy as np
from PIL import Image
from pydicom.dataset import Dataset
from pydicom.multival import MultiValue
from pydicom.uid import generate_uid
from pydicom.valuerep import DS

from p2pftl import __version__
from p2pftl.core import codes
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.data.archives import is_folder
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
from p2pftl.data.image_file import FORMATS
from p2pftl.data.npz_file import read_array_shapes
from p2pftl.data.volumes.dicom_masks import DAMAGES, closing_segmentation
from p2pftl.data.volumes.formats import get_suffix, is_volume_file
from p2pftl.data.volumes.geometry import Array, Geometry
from p2pftl.data.volumes.grid import allocate_array, choose_grid, resample_labels
from p2pftl.data.volumes.itk_files import encode_itk_files, is_itk_file, list_detached_files
from p2pftl.data.volumes.mask_style import SUFFIXES, MaskStyle, list_label_values
from p2pftl.data.volumes.nifti import RAS_TO_LPS
from p2pftl.data.volumes.picture_masks import unpack_colours
from p2pftl.data.volumes.pictures import ArrayRow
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
    "have nested structures: the mask holds the label of the innermost structure, but the sizes"
    " and the SEG also count it for the outer structure",
)
_NO_SEG = SkipReason(
    codes.MISSING_MASK, "are only NIfTI, no DICOM SEG: the series lacks UIDs or other elements"
)
_RESAMPLED = SkipReason(
    codes.IMAGE_CONVERTED,
    "are resampled to an even, rectangular grid in NIfTI, as their slices are tilted or unevenly"
    " spaced; the DICOM SEG lies on the slices themselves",
)


@dataclass
class MaskNames:
    """Names each mask after its input, with the same subfolders.

    Attributes:
        folder: the folder of the masks
        inputs: the files and folders that the user gave
        structures: the structures that get a file of their own
    """

    folder: Path
    inputs: Sequence[Path]
    structures: Sequence[str]
    _taken: set[str] = field(default_factory=set, init=False)

    @cached_property
    def _root(self) -> str:
        folders = (path if is_folder(path) else path.parent for path in self.inputs)
        return os.path.commonpath([*map(os.path.abspath, folders)])

    def choose_stem(self, volume: VolumeFiles) -> Path:
        """Return an unused path without a suffix. A DICOM series is named after its folder.

        Inputs that would share a name, such as a.png and a.jpg, get "a" and "a-2".
        """
        source = Path(os.path.abspath(volume.file or volume.paths[0].parent))
        is_below_root = Path(self._root) in source.parents
        name = os.path.relpath(source, self._root) if is_below_root else source.name
        if volume.file:
            name = name[: len(name) - len(get_suffix(source))]
        for stem in chain([name], (f"{name}-{number}" for number in count(2))):
            files = stem, *(_name_structure_file(stem, one) for one in self.structures)
            keys = {file.casefold() for file in files}  # some file systems ignore the case
            if self._taken.isdisjoint(keys):
                break
        self._taken |= keys
        return self.folder / stem


def write_masks(
    mask: Array,
    geometry: Geometry,
    volume: VolumeFiles,
    structures: Structures,
    stem: Path,
    style: MaskStyle | None = None,
) -> tuple[dict[str, str], list[SkipReason]]:
    """Write a mask as a label map, and also as DICOM SEG if the volume is a DICOM series.

    Only the owner can read the files.

    Args:
        mask: uint8 on the voxels of `read_volume(volume)`: 0, or the number of a structure from 1
        structures: mask labels of each structure, see `list_structure_labels`
        stem: path of the files without a suffix
        style: the form of the training masks. By default a mask has the format of its image.

    Returns:
        The paths under the keys "mask" and, if written, "dicom_seg" and "STRUCTURE mask"; and any
        warnings.
    """
    style = style or {}
    reasons = []
    suffix = _choose_suffix(volume, style, len(mask))
    paths = {"mask": stem.with_name(stem.name + suffix)}
    values = list_label_values(style, [*structures], is_picture=volume.is_picture)
    make_private_folder(stem.parent)
    _write_label_map(_relabel(mask, values), geometry, volume, style, paths["mask"])
    if style.get("separate") and len(structures) > 1:
        for name, labels in structures.items():
            path = stem.with_name(_name_structure_file(stem.name, name) + suffix)
            values = list_label_values(style, [name], is_picture=volume.is_picture)
            own = _relabel(_select_labels(mask, labels).view(np.uint8), values)
            _write_label_map(own, geometry, volume, style, path)
            paths[f"{name} mask"] = path
    if volume.slices:
        identity = DerivedObjectIdentity()
        if segmentation := encode_segmentation(mask, geometry, volume, structures, identity):
            paths["dicom_seg"] = stem.with_name(f"{stem.name}.dcm")
            write_atomically(paths["dicom_seg"], segmentation, mode=0o600)
        else:
            reasons.append(_NO_SEG)
        if not _is_regular(geometry):
            reasons.append(_RESAMPLED)
    if _has_nesting(structures):
        reasons.append(_NESTED)
    return {key: str(path) for key, path in paths.items()}, reasons


def write_mask_arrays(
    masks: Mapping[ArrayRow, Array],
    source: Path,
    structures: Structures,
    path: Path,
    style: MaskStyle,
) -> None:
    """Write the masks [pages, rows, columns] of the pictures in the .npz file `source` to `path`.

    Each array has the rows of its pictures, with zeros for a picture that was left out.
    """
    shapes = read_array_shapes(source, "data")
    values = list_label_values(style, [*structures], is_picture=False)
    arrays: dict[str, Any] = {}
    for row, mask in masks.items():
        labels = _relabel(mask, values).squeeze()
        if style.get("colours"):
            labels = unpack_colours(labels)
        name = row.masks or f"{row.images.removesuffix('images').rstrip('_')}_masks".lstrip("_")
        if name not in arrays:
            rows = () if row.number is None else shapes[row.images][:1]
            arrays[name] = np.zeros((*rows, *labels.shape), labels.dtype)
        arrays[name][row.number] = labels
    for name in arrays.keys() & shapes.keys():  # restore a channel axis of length 1
        if tuple(side for side in shapes[name] if side > 1) == arrays[name].squeeze().shape:
            arrays[name] = arrays[name].reshape(shapes[name])
    content = io.BytesIO()
    np.savez_compressed(content, **arrays)
    make_private_folder(path.parent)
    write_atomically(path, content.getvalue(), mode=0o600)


def delete_earlier_masks(folder: Path, earlier: Iterable[str], written: Sequence[Path]) -> None:
    """Delete the masks of an earlier prediction, which could be mistaken for new ones.

    Args:
        earlier: the cells of the earlier table. Only those that name a file in `folder` count.
    """
    marker = f"{os.sep}{folder.name}{os.sep}"  # the table may be from another working folder
    names = {f"{os.sep}{cell}".partition(marker)[2] for cell in earlier}
    for file in {*folder.rglob("*")}.difference(written):
        if str(file.relative_to(folder)) in names:
            for part in (*list_detached_files(file), file):
                part.unlink(missing_ok=True)


def _name_structure_file(stem: str, structure: str) -> str:
    return f"{stem}_{quote(structure, safe=' ')}"


def _choose_suffix(volume: VolumeFiles, style: MaskStyle, pages: int) -> str:
    if volume.file is None:
        return ".nii.gz"
    own = get_suffix(volume.file)
    if volume.is_picture and pages > 1:
        return own if own == ".tiff" else ".tif"
    trained = style.get("suffixes", {}).get(own)
    if trained and is_volume_file(Path(f"mask{trained}")) != volume.is_picture:
        return trained
    return own if own in SUFFIXES else ".png"


def _relabel(mask: Array, values: Sequence[int]) -> Array:
    """Replace each number in a mask by its value, in the smallest usual type."""
    fits_16_bits = all(0 <= value < 2**16 for value in values)
    dtype = np.min_scalar_type(max(values)) if fits_16_bits else np.dtype(np.int32)
    return np.asarray(np.array(values, dtype)[mask])


def _select_labels(mask: Array, labels: Sequence[int]) -> Array:
    """Return where a uint8 mask has one of `labels`. `numpy.isin` would copy the mask as int64."""
    return np.asarray(np.isin(np.arange(256), labels)[mask])


def _write_label_map(
    labels: Array, geometry: Geometry, volume: VolumeFiles, style: MaskStyle, path: Path
) -> None:
    for name, content in _encode(labels, geometry, volume, style, path).items():
        write_atomically(path.with_name(name), content, mode=0o600)


def _encode(
    labels: Array, geometry: Geometry, volume: VolumeFiles, style: MaskStyle, path: Path
) -> dict[str, bytes]:
    """Return the content of each file that a label map at `path` consists of, by name."""
    if volume.is_picture:
        return {path.name: _encode_picture(labels, style, FORMATS[path.suffix])}
    if is_itk_file(path):
        return encode_itk_files(labels, geometry.affine, path.name)
    if volume.file and not is_itk_file(volume.file):
        content = _make_nifti_like_file(labels, volume.file).to_bytes()
    else:
        content = _make_nifti(labels, geometry).to_bytes()
    return {path.name: gzip.compress(content, 1, mtime=0) if path.suffix == ".gz" else content}


def _encode_picture(labels: Array, style: MaskStyle, kind: str) -> bytes:
    pages = [*map(Image.fromarray, unpack_colours(labels) if style.get("colours") else labels)]
    if style.get("palette") and pages[0].mode == "L" and kind != "PPM":
        # A shorter palette would make Pillow drop the high bits of the labels.
        palette = unpack_colours(np.array(style["palette"])).tobytes().ljust(3 * 256, b"\0")
        for page in pages:
            page.putpalette(palette)
    content = io.BytesIO()
    # To optimise a GIF file, Pillow would renumber the labels.
    pages[0].save(content, kind, save_all=len(pages) > 1, append_images=pages[1:], optimize=False)
    return content.getvalue()


def _is_regular(geometry: Geometry) -> bool:
    return geometry.is_evenly_spaced and not geometry.is_tilted


def _has_nesting(structures: Structures) -> bool:
    return any(len(labels) > 1 for labels in structures.values())


def _make_nifti_like_file(mask: Array, volume: Path) -> Any:
    """Build a NIfTI mask with exactly the spatial header fields of the volume's file.

    The fields are copied unchanged, because programs interpret them differently.
    """
    import nibabel  # an optional dependency

    with silence_pydicom():
        source: Any = nibabel.load(volume)
    image = type(source)(mask.T.reshape(source.shape[:3]), None)
    for name in _PLACEMENT:
        image.header[name] = source.header[name]
    return image


def _make_nifti(mask: Array, geometry: Geometry) -> Any:
    """Build a NIfTI image from the mask of a volume in another format.

    An irregular series is resampled, because ITK opens only rectangular grids.
    """
    import nibabel

    affine = geometry.affine
    if not _is_regular(geometry):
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
        layers = allocate_array((len(structures), *frames.shape), np.bool_)
        for layer, labels in zip(layers, structures.values(), strict=True):
            layer[:] = _select_labels(frames, labels)
        frames = np.moveaxis(layers, 0, -1)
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
        with closing_segmentation(segmentation):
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
