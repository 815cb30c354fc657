"""Choose the data source for a folder, table or COCO file on which a model is evaluated."""

from collections.abc import Mapping
from dataclasses import fields, replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.plugins.registry import find_policy
from p2pftl.data.archives import is_folder
from p2pftl.data.cohort import DataSource
from p2pftl.data.import_record import check_table_is_current, is_imported
from p2pftl.data.npz_file import is_npz
from p2pftl.experiments.inference.trained_model import TrainedModel
from p2pftl.importing.case_files import (
    list_source_keys,
    name_case_file,
    read_recorded_options,
    write_cases,
)
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.recognition import import_folder


def detect_data_source(
    model: TrainedModel, path: Path, scratch: Path
) -> tuple[DataSource, list[str]]:
    """Import the labelled data at `path`, and return their source and the importer's notes.

    Args:
        scratch: private folder for the table of the cases

    Raises:
        DataError: E301 if there are no such data, E333 if they have no labels; the errors of
            `import_folder`
    """
    if not path.exists():
        raise DataError(codes.DATA_NOT_FOUND, "no such folder or file", where=str(path))
    use = _choose_source(model)
    options = _describe_model(model, use)
    if is_npz(path) and use != "volumes":
        return _make_source("npz", {"path": path, "targets": options.label_columns}), []
    folder = path
    if not (is_folder(path) or is_npz(path)):
        options = replace(options, labels=path)
        folder = path.absolute().parent
        if is_imported(path):
            folder, _ = read_recorded_options(path)
            check_table_is_current(path, folder)
        elif folder.name.lower() == "annotations":  # COCO keeps this folder beside the images
            folder = folder.parent
    data = import_folder(folder, options)
    if data.is_unlabelled:
        problem = "found no labels for this model in the evaluation data"
        fix = f"put a table with the columns file,{data.label_column} there, or give it as DATA"
        raise DataError(codes.INVALID_LABEL, problem, where=str(path), fix=fix)
    case_file = name_case_file(data, scratch / "cases")
    write_cases(data, case_file, options)
    notes = [*map(str, data.notes)]
    are_volumes = (use, data.use) == ("labelled_volumes", "dicom")
    return _make_source(use if are_volumes else data.use, list_source_keys(data, case_file)), notes


def _describe_model(model: TrainedModel, use: str) -> ImportOptions:
    """Return the options that ask for the labels of a model."""
    if use == "volumes":
        return ImportOptions("segmentation")
    if model.task.is_detector:
        return ImportOptions("detection")
    if model.task.answer_kind:
        return ImportOptions("multilabel", label_columns=model.data.classes, source=use)
    return ImportOptions("classification", classes=model.data.classes, source=use)


def _choose_source(model: TrainedModel) -> str:
    images = model.card["input"]
    if "masks" in model.task.data_kinds:
        return "volumes"
    if images["unit"] != "HU":
        return "images"
    return "labelled_volumes" if images["slices"] else "dicom"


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
