"""Choose the kind of window for volume files, which do not record the unit of their values."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from p2pftl.core.errors import DataError
from p2pftl.data.grouping import sample_evenly
from p2pftl.data.manifest import resolve_cell_path
from p2pftl.data.volumes.cases import parse_channel
from p2pftl.data.volumes.formats import read_volume_file
from p2pftl.data.volumes.geometry import Array
from p2pftl.data.volumes.nifti import require_volume_readers
from p2pftl.data.volumes.normalisation import PER_IMAGE
from p2pftl.data.volumes.scales import OTHER, SHIFTED, guess_common_scale
from p2pftl.data.volumes.volume_finder import VolumeFinder
from p2pftl.importing.imported_data import ImportedData
from p2pftl.importing.volume_masks import SAMPLED_CASES

_WINDOWS = {SHIFTED: [750, 1500], OTHER: PER_IMAGE}


def add_volume_window(data: ImportedData) -> ImportedData:
    """Add the key `window` if a sample of the volume files does not hold HU."""
    is_known = data.is_dicom or data.keys.keys() & {"window", "pictures"}
    if is_known or data.use not in ("volumes", "labelled_volumes"):
        return data
    require_volume_readers()
    window = _WINDOWS.get(guess_common_scale(_read_sample(data)))
    return replace(data, keys={**data.keys, "window": window}) if window else data


def _read_sample(data: ImportedData) -> Iterator[Array]:
    finder = VolumeFinder("skip")
    for row in sample_evenly(data.rows, SAMPLED_CASES):
        with suppress(DataError):  # the source reports it
            path = resolve_cell_path(row["file"], data.path, "")
            for volume in finder.find_volumes(finder.identify_files(path, ""), path, ""):
                if volume.file:
                    yield read_volume_file(volume.file, "", parse_channel(row))[0]
