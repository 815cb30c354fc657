"""Choose the data source for a folder, table or COCO file on which a model is evaluated."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.plugins.registry import find_policy
from p2pftl.data.cohort import DataSource
from p2pftl.data.dicom.box_table import BOX_TABLE_COLUMNS
from p2pftl.data.tables import TABLE_SUFFIXES
from p2pftl.experiments.inference.trained_model import TrainedModel
from p2pftl.importing.pictures import LayoutHints
from p2pftl.importing.recognition import read_columns, recognise_data
from p2pftl.reporting.results.table import Table


def detect_data_source(model: TrainedModel, path: Path, scratch: Path) -> DataSource:
    """Detect the format of the labelled data at `path`, and return a matching data source.

    Args:
        scratch: private folder for a generated table of labels taken from folder names

    Raises:
        DataError: E301 if there are no such data, E333 if they have no labels
    """
    if not path.exists():
        raise DataError(codes.DATA_NOT_FOUND, "no such folder or file", where=str(path))
    use = _choose_source(model)
    targets = model.data.classes if model.task.answer_kind else ()
    if use == "volumes" and model.card["input"]["unit"] == "grey":
        return _find_picture_masks(path)
    if path.suffix.lower() == ".npz":
        return _make_source("npz", {"path": path, "targets": targets})
    if model.task.is_detector:
        return _find_boxes(path, is_dicom=use == "dicom")
    if table := _find_table(path, targets):
        return _make_source(use, {"path": table.parent, "manifest": table, "targets": targets})
    found = recognise_data(path, LayoutHints(task="classification", classes=model.data.classes))
    if found.columns or targets:
        columns = ",".join(("file", *targets)) if targets else found.columns
        fix = f"put a table with the columns {columns} there, or give it as DATA"
        raise DataError(
            codes.INVALID_LABEL,
            "found no labels for this model in the evaluation data",
            where=str(path),
            fix=fix,
        )
    keys = {"path": found.path, **found.keys, "sites": ()}  # small sites count too
    if found.table:
        keys["manifest"] = table = scratch / "labels.csv"
        text = Table([*found.table[0]], [[*row.values()] for row in found.table]).to_csv()
        table.write_text(text, "utf-8", "surrogateescape")
    are_volumes = (use, found.use) == ("labelled_volumes", "dicom")
    return _make_source(use if are_volumes else found.use, keys)


def _choose_source(model: TrainedModel) -> str:
    images = model.card["input"]
    if "masks" in model.task.data_kinds:
        return "volumes"
    if images["unit"] != "HU":
        return "images"
    return "labelled_volumes" if images["slices"] else "dicom"


def _find_table(path: Path, targets: tuple[str, ...]) -> Path | None:
    """Find the label table at `path`, which may be the table itself or its folder.

    A table in a folder must have all the target columns.
    """
    if path.suffix.lower() in TABLE_SUFFIXES:
        return path
    tables = [file for suffix in TABLE_SUFFIXES for file in path.glob(f"*{suffix}") if targets]
    return _take_only([file for file in tables if {*targets} <= {*read_columns(file)}], path)


def _find_picture_masks(path: Path) -> DataSource:
    table = _find_table(path, ())
    found = recognise_data(path.parent if table else path, LayoutHints(table, task="segmentation"))
    return _make_source(found.use, {"path": found.path, **found.keys})


def _find_boxes(path: Path, *, is_dicom: bool) -> DataSource:
    if path.suffix.lower() == ".json":
        # COCO's own layout keeps the files in a folder `annotations`, beside the image folders.
        folder = path.absolute().parent
        root = folder.parent if folder.name.lower() == "annotations" else folder
        return _make_source("coco_boxes", {"path": root, "annotations": path.absolute()})
    if path.suffix.lower() in TABLE_SUFFIXES:
        return _make_source("dicom_boxes", {"path": path.absolute().parent, "boxes": path})
    found = recognise_data(path, LayoutHints(task="detection"))
    if found.use in ("coco_boxes", "dicom_boxes"):
        return _make_source(found.use, {"path": found.path, "boxes": found.keys.get("boxes")})
    wanted = (
        f"DICOM files with a table {BOX_TABLE_COLUMNS} or Pascal VOC files"
        if is_dicom
        else "images with COCO, Pascal VOC or YOLO files"
    )
    fix = f"this detector needs {wanted}; a scenario can name them in its section data"
    raise DataError(codes.INVALID_LABEL, "found no boxes in the data", where=str(path), fix=fix)


def _take_only(candidates: list[Path], folder: Path) -> Path | None:
    if len(candidates) > 1:
        problem = f"the folder holds {len(candidates)} sets of labels"
        fix = "give one file, or a scenario"
        raise DataError(codes.INVALID_LABEL, problem, where=str(folder), fix=fix)
    return next(iter(candidates), None)


def _make_source(use: str, keys: Mapping[str, object]) -> DataSource:
    """Create a data source by name, ignoring the settings that it does not accept."""
    # Skip faulty files as a starter scenario does. Skipping a whole class would bias the scores.
    keys = {**keys, "broken": "skip", "refuses_undeclared_classes": True}
    kind = find_policy("data", use)
    known = {field.name: keys[field.name] for field in fields(kind) if field.name in keys}
    known |= {key: str(value) for key, value in known.items() if isinstance(value, Path)}
    known |= {key: tuple(value) for key, value in known.items() if isinstance(value, list)}
    source: DataSource = kind(**known)
    return source
