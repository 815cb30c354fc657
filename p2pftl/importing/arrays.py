"""Import an .npz file: pictures with masks, with classes, or with several label columns."""

from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.findings import WarningCollector
from p2pftl.data.npz_file import read_array_shapes
from p2pftl.data.volumes.picture_cases import list_picture_cases, pair_arrays
from p2pftl.data.volumes.pictures import is_single_picture
from p2pftl.importing.imported_data import ImportedData
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.picture_masks import choose_picture_keys

MIN_SIZE = 16  # pixels
MAX_SIZE = 224


def import_archive(path: Path, options: ImportOptions) -> ImportedData:
    """Choose the data source and its keys for an .npz file, which needs no table.

    Raises:
        DataError: E301, E330, E331; E333 if it has neither masks nor labels
    """
    where = str(path)
    layout = "in an .npz file"
    shapes = read_array_shapes(path, where)
    if options.allows("segmentation") and any(pair_arrays(shapes).values()):
        cases = list_picture_cases(where, None, WarningCollector()).cases
        return ImportedData("volumes", path, layout, keys=choose_picture_keys(cases))
    if len(shapes.get("train_images", ())) < 3 or len(shapes.get("train_labels", ())) not in (1, 2):
        problem = "found no pictures with labels or masks in the .npz file"
        fix = "name the arrays train_images, and train_labels or train_masks"
        raise DataError(codes.INVALID_LABEL, problem, where=where, fix=fix)
    shape = shapes["train_images"][1:]
    is_picture = is_single_picture(shape)
    side = max(shape if is_picture else shape[1:])
    keys: dict[str, object] = {"size": min(max(side, MIN_SIZE), MAX_SIZE)}
    if not is_picture:
        keys["slices"] = shape[0]
    if (columns := sum(shapes["train_labels"][1:]) or 1) > 1 or options.has_targets:
        keys["targets"] = [f"label {column}" for column in range(columns)]
    return ImportedData("npz", path, layout, keys=keys, image_side=side)
