"""Find the faulty files that `p2pftl new` can afford to look for. `p2pftl plan` finds the rest."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.archives import measure_file, open_file
from p2pftl.data.cache.decode_cache import DecodeCache, ListedFile
from p2pftl.data.dicom.decoders import SliceDecoder
from p2pftl.data.faults import Fault, format_fault_list, summarize_faults
from p2pftl.data.files import LFS_POINTER, POINTER_CAP, is_text_file
from p2pftl.data.volumes.formats import is_volume_file
from p2pftl.data.volumes.itk_files import list_detached_files
from p2pftl.data.volumes.volume_reader import VolumeFiles, read_volume
from p2pftl.importing.layouts.image_folder import is_image

# The search for blank images ends after so many good files, or bytes of them.
CHECKED_FILES = 64
CHECKED_BYTES = 4 * 2**20


def find_lfs_pointers(files: Sequence[Path], where: str) -> list[Fault]:
    """Return a fault for each Git LFS pointer.

    Raises:
        DataError: E330 if at least half of the files are pointers, not counting text files
    """
    faults = []
    for file in (file for file in files if measure_file(file) < POINTER_CAP):
        try:
            open_file(file, where, POINTER_CAP).close()
        except DataError as error:
            if error.problem == LFS_POINTER:
                faults.append(Fault(error, file))
    if faults and 2 * len(faults) >= sum(not is_text_file(file) for file in files):
        raise summarize_faults(faults)
    return faults


def find_blank_images(images: Iterable[Path], where: str) -> list[Fault]:
    """Return a fault for each blank image among the smallest files, as blank ones compress best."""
    faults = []
    sizes: list[int] = []
    for file in sorted(images, key=measure_file):
        size = measure_file(file) + sum(map(measure_file, list_detached_files(file)))
        if len(sizes) == CHECKED_FILES or sum(sizes) + size > CHECKED_BYTES:
            break
        try:
            if is_image(file) or is_volume_file(file):
                read_volume(VolumeFiles(where, file))
            else:
                SliceDecoder(size=16).decode(ListedFile(file, where))
        except DataError as error:
            if error.code == codes.CONSTANT_IMAGE:
                faults.append(Fault(error.with_traceback(None), file))
                continue
        sizes.append(size)
    return faults


def count_faults(faults: Iterable[Fault]) -> list[str]:
    """Return one phrase with a count for each kind of fault."""
    counts = Counter(fault.error.problem for fault in faults)
    return [f"{format_count(count, 'file')}: {problem}" for problem, count in counts.items()]


def save_faults(faults: Sequence[Fault], data: Path) -> Path | None:
    """List the faulty files in the cache of the data set, and return the list's path, if any."""
    return DecodeCache(str(data)).save_fault_list(format_fault_list(faults)) if faults else None
