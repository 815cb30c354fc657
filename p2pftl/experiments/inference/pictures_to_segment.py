"""List the pictures of a folder that a trained model is to segment."""

from pathlib import Path

from p2pftl.core import codes
from p2pftl.data.archives import explain_unsupported_file, is_folder
from p2pftl.data.files import describe_file_by_position
from p2pftl.data.findings import SkipReason, WarningCollector
from p2pftl.data.manifest import list_table_paths
from p2pftl.data.npz_file import is_npz, read_array_shapes
from p2pftl.data.path_names import is_image, normalise_path
from p2pftl.data.volumes.picture_cases import list_array_rows
from p2pftl.data.volumes.volume_reader import VolumeFiles
from p2pftl.importing.layouts.image_folder import MASK
from p2pftl.importing.layouts.masks import find_masks

_OTHER_FILE = SkipReason(codes.UNREADABLE_IMAGE, "left out: neither pictures nor .npz files")


def list_pictures_to_segment(path: Path, notes: WarningCollector) -> list[VolumeFiles]:
    """List the pictures in a folder or file, and count the masks and other files in `notes`."""
    root = normalise_path(path)
    files = list_table_paths(str(root)) if is_folder(root) else [root]
    found = find_masks([*filter(is_image, files)])
    wanted = found.images.keys() | found.doubtful
    notes.totals["files"] += len(files)
    pictures = []
    for number, file in enumerate(files, 1):
        where = describe_file_by_position(path, number, len(files))
        if file in wanted:
            pictures.append(VolumeFiles(where, file))
        elif is_npz(file):
            with notes.skip_on_error("files"):
                rows = list_array_rows(read_array_shapes(file, where), where)
                pictures += [VolumeFiles(where, file, row=row) for row in rows]
        else:
            reason = MASK if is_image(file) else _OTHER_FILE
            notes.reasons["files"] += explain_unsupported_file(file, reason)
    return pictures
