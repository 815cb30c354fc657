"""Read and write volumes in MetaImage (.mha, .mhd) and NRRD files, with SimpleITK."""

import math
import mmap
import os
import re
import tempfile
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import open_file
from p2pftl.data.files import check_regular_file
from p2pftl.data.volumes.geometry import Affine, Array
from p2pftl.data.volumes.nifti import SIDE_CAP, require_volume_readers

_META = "MetaImageIO"
_READERS = {".mha": _META, ".mhd": _META, ".nrrd": "NrrdImageIO", ".nhdr": "NrrdImageIO"}
_FILE_CAP = 16 * 2**30  # bytes
_HEADER_CAP = 2**20  # bytes
_VOXEL_CAP = 2**31
_META_KEY = b"ElementDataFile"
# ITK gives a meaning to LIST, to % and to a leading - or ~.
_PLAIN_NAME = re.compile(r"(?!(SKIP)?LIST)\w[\w .,+()-]{0,200}")


class ItkVolume(NamedTuple):
    """The content of a MetaImage or NRRD file.

    Attributes:
        voxels: [channels, slices, rows, columns]
        affine: from the last three indices to mm in DICOM's coordinates
        segments: the names in a .seg.nrrd file of 3D Slicer, by channel and value
    """

    voxels: Array
    affine: Affine
    segments: dict[tuple[int, int], str]


def is_itk_file(path: Path) -> bool:
    """Return whether a file name ends in .mha, .mhd, .nrrd or .nhdr."""
    return path.suffix.lower() in _READERS


def list_detached_files(path: Path) -> list[Path]:
    """Return the separate file of voxels that a valid header names, if there is one."""
    with suppress(DataError):
        return _find_detached_files(path, "") if is_itk_file(path) else []
    return []


def read_itk_file(path: Path, where: str) -> ItkVolume:
    """Read a MetaImage or NRRD file.

    Raises:
        DataError: E301, E307, E308; E330 if the file is damaged, holds no volume, or refers to
            anything other than one file beside it
    """
    require_volume_readers()
    import SimpleITK

    itk: Any = SimpleITK
    reader = _make_reader(path, where)
    with suppress(RuntimeError, TypeError, ValueError, OSError, zlib.error):  # they name the path
        reader.SetFileName(os.path.abspath(path))
        reader.ReadImageInformation()
        shape = reader.GetSize()[::-1]
        count = math.prod(shape) * reader.GetNumberOfComponents()
        if len(shape) == 3 and max(shape) <= SIDE_CAP and count <= _VOXEL_CAP and _is_intact(path):
            image = reader.Execute()
            voxels = np.moveaxis(itk.GetArrayFromImage(image).reshape(*shape, -1), -1, 0)
            affine = _read_affine(image)
            is_regular = np.isfinite(affine).all() and np.linalg.cond(affine[:3, :3]) <= 1e4
            if is_regular and voxels.dtype.kind in "iuf":
                return ItkVolume(voxels, affine, _read_segments(image))
    problem = "the file is not an MHA or NRRD file with one volume, or is damaged"
    raise DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix="export the file again")


def count_itk_voxels(path: Path, where: str) -> int:
    """Count the voxels of a MetaImage or NRRD file. See `formats.count_voxels`."""
    reader = _make_reader(path, where)
    with suppress(RuntimeError, TypeError, ValueError):
        reader.SetFileName(os.path.abspath(path))
        reader.ReadImageInformation()
        return int(math.prod(reader.GetSize()) * reader.GetNumberOfComponents())
    return 0


def encode_itk_files(voxels: Array, affine: Affine, name: str) -> dict[str, bytes]:
    """Encode a volume [slices, rows, columns] in the format of the file name `name`.

    Returns:
        The content of each file by name. The formats .mhd and .nhdr have two files.
    """
    import SimpleITK

    itk: Any = SimpleITK
    axes = affine[:3, 2::-1]
    spacing = np.linalg.norm(axes, axis=0)
    image = itk.GetImageFromArray(voxels)
    image.SetSpacing(spacing.tolist())
    image.SetDirection((axes / spacing).ravel().tolist())
    image.SetOrigin(affine[:3, 3].tolist())
    with tempfile.TemporaryDirectory() as folder:
        itk.WriteImage(image, os.path.join(folder, name), useCompression=True)
        return {file.name: file.read_bytes() for file in Path(folder).iterdir()}


def _make_reader(path: Path, where: str) -> Any:
    """Return SimpleITK's reader for a file, after checking which files its header refers to."""
    import SimpleITK

    itk: Any = SimpleITK
    for file in _find_detached_files(path, where):
        check_regular_file(file, where)
    reader = itk.ImageFileReader()
    reader.SetImageIO(_READERS[path.suffix.lower()])  # the format whose header was checked
    if reader.GetImageIO() == _META:
        _check_single_reference(path, where)
    return reader


def _is_intact(path: Path) -> bool:
    """Return whether compressed voxels match their checksum, which ITK does not verify."""
    with path.open("rb") as file:
        start = file.read(_HEADER_CAP)
    is_meta = _READERS[path.suffix.lower()] == _META
    end = re.search(_META_KEY + rb".*\n" if is_meta else rb"\n\r?\n", start)
    header = start[: end.end()] if end else start
    if not re.search(rb"(?im)^(CompressedData *= *[T1]|encoding: *gz)", header):
        return True
    detached = list_detached_files(path)
    stream = zlib.decompressobj(zlib.MAX_WBITS | 32)  # accepts zlib and gzip
    with (detached[0] if detached else path).open("rb") as file:
        file.seek(0 if detached else len(header))
        while not stream.eof and (chunk := file.read(2**14)):
            stream.decompress(chunk)
    return stream.eof


def _read_affine(image: Any) -> Affine:
    affine = np.eye(4)
    affine[:3, 2::-1] = np.reshape(image.GetDirection(), (3, 3)) * image.GetSpacing()
    affine[:3, 3] = image.GetOrigin()
    return affine


def _read_segments(image: Any) -> dict[tuple[int, int], str]:
    fields: dict[str, str] = {key: image.GetMetaData(key) for key in image.GetMetaDataKeys()}
    segments = {}
    for key, name in fields.items():
        if match := re.fullmatch(r"Segment(\d+)_Name", key):
            # Before Slicer 4.11, each segment had its own layer.
            layer = fields.get(f"Segment{match[1]}_Layer") or match[1]
            value = fields.get(f"Segment{match[1]}_LabelValue", 1)
            segments[int(layer), int(value)] = name
    return segments


def _find_detached_files(path: Path, where: str) -> list[Path]:
    """Return the file that a header refers to, or raise E330 unless it lies beside the header."""
    with open_file(path, where, _FILE_CAP) as file:
        start = file.read(_HEADER_CAP)
    if _READERS[path.suffix.lower()] == _META:
        names = re.findall(_META_KEY + rb"[ \t]*=?([^\n]*)", start)
        is_whole = bool(re.search(_META_KEY + rb"[^\n]*\n", start))
        names = [name for name in names if name.strip() not in (b"LOCAL", b"Local", b"local")]
    else:
        header, *voxels = re.split(rb"\n\r?\n", start, maxsplit=1)
        names = re.findall(rb"(?i)data ?file:([^\n]*)", header)
        is_whole = bool(voxels)
    names = [os.fsdecode(name.strip()).removeprefix("./") for name in names]
    if not all(map(_PLAIN_NAME.fullmatch, names)) or (len(start) == _HEADER_CAP and not is_whole):
        raise _make_reference_error(where)
    return [path.with_name(name) for name in names]


def _check_single_reference(path: Path, where: str) -> None:
    """Raise E330 unless a MetaImage file names its voxels once, in a well-formed line.

    ITK can take a line for the value of the previous one, and would then follow a later reference.
    """
    with (
        suppress(OSError, ValueError),
        path.open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content,
    ):
        is_single = content.find(_META_KEY) == content.rfind(_META_KEY)
        if is_single and re.search(_META_KEY + rb"[ \t]*=", content[:_HEADER_CAP]):
            return
    raise _make_reference_error(where)


def _make_reference_error(where: str) -> DataError:
    problem = "the header is damaged, or refers to voxels that are not in one file beside it"
    fix = "store the volume as a single .mha or .nrrd file"
    return DataError(codes.UNREADABLE_IMAGE, problem, where=where, fix=fix)
