"""Import a data set in the layout of nnU-Net or of the Medical Segmentation Decathlon."""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.files import is_stray_file, list_files
from p2pftl.data.findings import DataWarning
from p2pftl.data.manifest import read_json
from p2pftl.data.path_names import is_image
from p2pftl.data.volumes.cases import CHANNEL_NUMBER
from p2pftl.data.volumes.normalisation import PER_IMAGE
from p2pftl.importing.imported_data import ImportedData, format_cell
from p2pftl.importing.layouts.image_folder import UNLABELLED_TEST
from p2pftl.importing.picture_masks import choose_picture_window, list_imported_cases

NNUNET_FILE = "dataset.json"
_IGNORE = "ignore"  # the label of the voxels that nobody has drawn
_CT_NAME = re.compile(r"(?i)(?<![a-z])(cb|ce|nc)?ct(a|res)?(?![a-z])")  # not SPECT or nonCT


def is_nnunet_folder(root: Path) -> bool:
    """Return whether a folder has the layout of nnU-Net."""
    return (root / NNUNET_FILE).is_file() and (root / "imagesTr").is_dir()


def import_nnunet(root: Path, folder: Path) -> ImportedData:
    """Import the data set in `folder`, which lies in the data folder `root`.

    Training cases come from imagesTr and labelsTr. If labelsTs exists, imagesTs and labelsTs form
    the test set. Only the CT channel is read, or else the first. That channel is a separate file
    or, in the Decathlon, part of a 4-D file.

    Raises:
        DataError: E301, E334
    """
    where = f"{folder}: {NNUNET_FILE}"
    content = read_json(folder / NNUNET_FILE, where, codes.INVALID_MANIFEST)
    labels = parse_labels(content, where)
    channel, is_ct, notes = choose_channel(content, where)
    shared = {} if channel is None else {"channel": str(channel)}
    pairs = {"": _pair_files(folder / "imagesTr", folder / "labelsTr", channel)}
    if (folder / "labelsTs").is_dir():
        pairs["test"] = _pair_files(folder / "imagesTs", folder / "labelsTs", channel)
    rows = [
        {
            "file": format_cell(root, image),
            "mask": format_cell(root, mask) if mask.exists() else "",
            "split": split,
            **shared,
        }
        for split, own in pairs.items()
        for image, mask in dict(own).items()
    ]
    if not rows:
        problem = "the folder imagesTr holds no images"
        raise DataError(codes.DATA_NOT_FOUND, problem, where=str(folder))
    tests = folder / "imagesTs"
    unlabelled = list_files(tests) if tests.is_dir() and "test" not in pairs else []
    data = ImportedData(
        "volumes",
        root,
        "in nnU-Net's layout",
        rows,
        sources=[folder / NNUNET_FILE],
        left_out=dict.fromkeys(unlabelled, UNLABELLED_TEST),
        notes=notes,
    )
    return add_declared_structures(data, labels, is_ct=is_ct)


def add_declared_structures(
    data: ImportedData, labels: Mapping[str, Sequence[int]], *, is_ct: bool
) -> ImportedData:
    """Name the values of the masks by the result of `parse_labels`, and add the source's keys."""
    shared = {"undrawn": str(labels[_IGNORE][0])} if _IGNORE in labels else {}
    labels = {name: values for name, values in labels.items() if name != _IGNORE}
    shared["mask_values"] = ";".join(
        f"{value}={name.replace(';', ',')}" for name, values in labels.items() for value in values
    )
    rows = [{**row, **shared} for row in data.rows]
    data = replace(data, rows=rows)
    structures = {name: "|".join(map(str, values)) for name, values in labels.items()}
    keys: dict[str, object] = {"structures": structures, "complete": [*structures]}
    if is_image(Path(rows[0]["file"])):
        keys = {"pictures": True, **keys, **choose_picture_window(list_imported_cases(data))}
    elif not is_ct:  # as nnU-Net does
        keys = {**keys, "window": PER_IMAGE}
    return replace(data, keys=keys)


def _pair_files(images: Path, masks: Path, channel: int | None) -> Iterator[tuple[Path, Path]]:
    """Yield the CT file and the label map of each file's case, whether or not they exist."""
    for file in list_files(images):
        if is_stray_file(file):
            continue
        # In the Decathlon layout the digits of `amos_0001` number the case, not a channel.
        if (masks / file.name).exists():
            yield file, masks / file.name
        else:
            ct_name = CHANNEL_NUMBER.sub(f"_{channel or 0:04d}", file.name)
            yield file.with_name(ct_name), masks / CHANNEL_NUMBER.sub("", file.name)


def choose_channel(content: Any, where: str) -> tuple[int | None, bool, tuple[DataWarning, ...]]:
    """Return the channel to read (None for single-channel data), whether it is a CT, and warnings.

    Raises:
        DataError: E334 if the channels are not numbered
    """
    names = content.get("channel_names") or content.get("modality") or {0: "CT"}
    if isinstance(names, str | list):  # as in MONAI's data lists
        names = dict(enumerate([names] if isinstance(names, str) else names))
    if not isinstance(names, dict) or not all(str(number).isdecimal() for number in names):
        fix = 'write "channel_names": {"0": "CT"}'
        problem = "the channels in nnU-Net's dataset.json are not keyed by numbers"
        raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
    texts = {int(number): str(name) for number, name in names.items()}
    found = [number for number in sorted(texts) if _CT_NAME.search(texts[number])]
    # Prefer a channel named exactly "CT" to a name such as "PET of PET/CT".
    found.sort(key=lambda number: texts[number].upper() != "CT")
    if len(names) == 1:
        return None, bool(found), ()
    channel = found[0] if found else min(texts)
    kind = "the CT in channel" if found else "channel"
    problem = f"of {len(names)} channels in {NNUNET_FILE} only {kind} {channel} is read"
    return channel, bool(found), (DataWarning(codes.NOT_A_CT_SLICE, problem),)


def parse_labels(
    content: Any, where: str, *, keeps_zero: bool = False
) -> dict[str, tuple[int, ...]]:
    """Map each nnU-Net label or region name to its values. 0 is the background, unless it is kept.

    Raises:
        DataError: E334 if the file is damaged
    """
    problem = "the file has no valid nnU-Net list of labels"
    fix = 'write "labels": {"liver": 1}'
    with suppress(ValueError, KeyError, TypeError, AttributeError):
        pairs = content["labels"].items()
        if all(key.isdecimal() and isinstance(name, str) for key, name in pairs):  # nnU-Net 1
            pairs = [(name, key) for key, name in pairs]
        labels: dict[str, tuple[int, ...]] = {}
        for name, given in pairs:
            listed = given if isinstance(given, list) else [given]
            values = [int(str(value)) for value in listed]
            labels[name] = (*labels.get(name, ()), *(one for one in values if one or keeps_zero))
        return {name: values for name, values in labels.items() if values}
    raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
