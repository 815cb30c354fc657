"""Import the cases of a MONAI data list: a JSON file with lists such as "training"."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path, PureWindowsPath
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.column_aliases import SPLIT_NAMES, is_alias
from p2pftl.data.findings import SkipReason
from p2pftl.data.manifest import read_json
from p2pftl.data.path_names import is_image, normalise_path
from p2pftl.data.plain_layouts import MAX_TABLES
from p2pftl.importing.imported_data import ImportedData, Row, format_cell
from p2pftl.importing.layouts.image_folder import UNLABELLED_TEST
from p2pftl.importing.layouts.names import name_table
from p2pftl.importing.nnunet import (
    NNUNET_FILE,
    add_declared_structures,
    choose_channel,
    is_nnunet_folder,
    parse_labels,
)
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.picture_masks import add_picture_structures
from p2pftl.importing.volume_masks import add_structures

type _Entry = Mapping[str, Any]


def read_data_lists(files: Sequence[Path]) -> dict[Path, _Entry]:
    """Return the content of each data list among some files."""
    paths = [file for file in files if file.suffix.lower() == ".json"]
    lists = {}
    for path in sorted(paths, key=lambda file: len(file.parts))[:MAX_TABLES]:
        with suppress(DataError):  # any other JSON file may lie in the folder
            content = read_json(path, str(path), codes.INVALID_MANIFEST)
            parts = {split for split, entry in _list_entries(content) if "label" in entry}
            # nnU-Net reads its folders, and its list of training cases may name no real file.
            is_plain = path.name == NNUNET_FILE and is_nnunet_folder(path.parent)
            if parts - ({"train"} if is_plain else set()):
                lists[path] = content
    return lists


def import_data_list(
    root: Path, files: Sequence[Path], options: ImportOptions
) -> ImportedData | None:
    """Import the data list of a folder or of `--labels`, or return None if none suits the task.

    Raises:
        DataError: E335 if there are several; E334 for invalid names of the labels or channels
    """
    lists = read_data_lists([options.labels] if options.labels else files)
    if not lists or options.label_columns:
        return None
    if len(lists) > 1:
        problem = f"the folder has {len(lists)} data lists: which one is to be used?"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=str(root), fix="name it by --labels")
    ((path, content),) = lists.items()
    where = f"{root}: {name_table(path)}"
    entries = [*_list_entries(content)]
    labels = [entry["label"] for _, entry in entries if "label" in entry]
    has_masks = all(isinstance(label, str) and Path(label).suffix for label in labels)
    is_supported = all(isinstance(label, str | int) for label in labels)
    task = "segmentation" if has_masks else "classification"
    if not is_supported or options.task not in (None, task):
        return None
    channel, is_ct, notes = choose_channel(content, where)
    names = {}
    if "labels" in content and not has_masks:
        declared = parse_labels(content, where, keeps_zero=True)
        names = {str(value): name for name, own in declared.items() for value in own}
    places = {*files, *(file.parent for file in files)}
    rows: list[Row] = []
    left_out: dict[Path, SkipReason] = {}
    for split, entry in entries:
        images = entry["image"] if isinstance(entry["image"], list) else [entry["image"]]
        cells = [_locate(str(image), path.parent, root, places) for image in images]
        if "label" not in entry and split == "test":
            left_out |= {root / cell: UNLABELLED_TEST for cell in cells}
            continue
        label = str(entry.get("label", ""))
        row = {"file": cells[min(channel or 0, len(cells) - 1)], "split": split}
        if has_masks:
            row["mask"] = label and _locate(label, path.parent, root, places)
        else:
            row["label"] = names.get(label, label)
        if channel is not None and not cells[1:]:
            row["channel"] = str(channel)
        rows.append(row | _copy_origins(entry))
    origin = f"the data list {name_table(path)}"
    stated = {name: origin for row in rows for name in row.keys() & {"split", "patient", "site"}}
    has_pictures = is_image(Path(rows[0]["file"]))
    data = ImportedData(
        "images" if has_pictures else "labelled_volumes",
        root,
        f"in {origin}",
        rows,
        stated=stated,
        sources=[path],
        left_out=left_out,
        notes=notes,
    )
    if any("fold" in entry for _, entry in entries):
        problem = "the folds of the data list are not used; `compare --folds` draws its own"
        data = data.add_note(codes.INVALID_MANIFEST, problem)
    if not has_masks:
        return data
    data = replace(data, use="volumes")
    if "labels" in content:
        return add_declared_structures(data, parse_labels(content, where), is_ct=is_ct)
    return add_picture_structures(data, ()) if has_pictures else add_structures(data)


def _list_entries(content: Any) -> Iterator[tuple[str, _Entry]]:
    """Yield each case with its split. An unlabelled case can be given as a plain path."""
    if not isinstance(content, dict):
        return
    for key, listed in content.items():
        if (split := SPLIT_NAMES.get(key.lower())) and isinstance(listed, list):
            entries = ({"image": one} if isinstance(one, str) else one for one in listed)
            yield from (
                (split, one) for one in entries if isinstance(one, dict) and one.get("image")
            )


def _locate(name: str, near: Path, root: Path, places: Collection[Path]) -> str:
    """Return the cell of a listed path, which may begin with folders of its author's machine."""
    parts = PureWindowsPath(name).parts
    tails = (Path(*parts[start:]) for start in range(len(parts)))
    paths = (normalise_path(base / tail) for tail in tails for base in (near, root))
    return next((format_cell(root, path) for path in paths if path in places), name)


def _copy_origins(entry: _Entry) -> dict[str, str]:
    return {
        standard: str(value)
        for key, value in entry.items()
        for standard in ("patient", "site")
        if is_alias(key, standard) and value is not None
    }
