"""Run the model on one series and encode the PACS result, in the PyTorch process."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.data.dicom.derived_object import DerivedObjectIdentity
from p2pftl.hospital.pacs.answers.series_list import name_result_series, read_series_name
from p2pftl.hospital.pacs.model_files import load_serving_model, redact_exception_messages
from p2pftl.learning.config import DeviceChoice

if TYPE_CHECKING:
    from p2pftl.experiments.inference.trained_model import TrainedModel


MAX_FINDINGS = 50  # nobody reads more, and each delays the answer
_UNUSUAL = {True: "yes", False: "no", None: "not checked"}


@dataclass(frozen=True)
class PacsResultRequest:
    """A request to create the PACS result for one series.

    Attributes:
        model: file of the twin's serving model
        folder: folder with the series' original DICOM files
        label: UIDs of the new result, and the model's hash
        replaces: UIDs and model hash of the previous result, if the series has grown since
        quarantine: warning sentence if the scanner is not trusted, else ""
        is_doubtful: whether the series may be incomplete
        taken: series numbers used by the other results in the study
        device: device on which the model runs
    """

    twin: str
    model: Path
    folder: Path
    label: DerivedObjectIdentity
    replaces: DerivedObjectIdentity | None = None
    quarantine: str = ""
    is_doubtful: bool = False
    taken: frozenset[int] = frozenset()
    device: DeviceChoice = "cpu"


@dataclass(frozen=True)
class PacsResult:
    """A PACS result, encoded as a DICOM file.

    Attributes:
        is_unusual: whether the input series is unlike the training images, None if not checked
        number: the result's SeriesNumber
        kind, prediction: what it says, for the table `predictions`; empty if no label can judge it
    """

    content: bytes
    is_unusual: bool | None
    number: int
    kind: str = ""
    prediction: dict[str, Any] = field(default_factory=dict)


def prepare_model(twin: str, file: Path, device: DeviceChoice) -> None:
    """Load a model and the libraries, so that the first series does not wait for them.

    Raises:
        P2pftlError: as `load_model`, or E620 if the model was not trained on CT in Hounsfield units
    """
    from p2pftl.hospital.pacs.answers.report import preload_dicom_tables

    model = load_serving_model(twin, file, device)
    if model.card["input"]["unit"] != "HU":
        problem = "PACS results require a model that was trained on CT in Hounsfield units (HU)"
        raise UsageError(codes.CANNOT_USE_MODEL, problem)
    import_module("p2pftl.experiments.inference.prediction")
    preload_dicom_tables()


def create_pacs_result(order: PacsResultRequest) -> PacsResult:
    """Predict on a series and encode a DICOM SEG (segmentation) or SR (other tasks).

    Raises:
        P2pftlError: E3xx if the series cannot be read, E620 if the model fails on it
    """
    model = load_serving_model(order.twin, order.model, order.device)
    with redact_exception_messages("answering"):
        if model.task.is_detector:
            return _compose_detections(model, order)
        compose = _compose_segmentation if "masks" in model.task.data_kinds else _compose_report
        return compose(model, order)


def _compose_report(model: TrainedModel, order: PacsResultRequest) -> PacsResult:
    """Predict a series' class or target values, and encode them as a structured report."""
    from p2pftl.experiments.inference.prediction import predict_files
    from p2pftl.experiments.inference.series import UNFAMILIAR
    from p2pftl.hospital.pacs.answers.report import Findings, encode_report

    predictions = predict_files(model, [order.folder], order.folder, "series")  # it writes no masks
    row = _take_only(predictions.rows)
    numbers = {name: value for name, value in row.items() if isinstance(value, float)}
    if not all(map(math.isfinite, numbers.values())):
        raise UsageError(codes.CANNOT_USE_MODEL, "the model's output is not a number")
    if threshold := model.card.get("threshold"):
        positive = model.data.classes[threshold["positive"]]
        numbers[f"Threshold for p({positive})"] = float(threshold["value"])
    # List the images that the report cites as evidence.
    files = sorted({Path(one["file"]) for one in predictions.slices})
    images = row["images"]
    if model.card["input"]["slices"]:  # a row stands for a volume, and names only its first file
        files = sorted(order.folder.glob("*.dcm"))
        images = len(files)
    is_unusual = row.get(UNFAMILIAR)
    choices = {"Class": row["prediction"]} if model.is_classifier else {}
    keys = [
        (Path(key["file"]), key["frame"] if key["frames"] > 1 else 0)
        for key in predictions.key_slices
    ]
    findings = Findings(choices | {"Unusual input": _UNUSUAL[is_unusual]}, numbers, images, keys)
    label = _complete_label(model, order, is_unusual, predictions.notes)
    content = encode_report(findings, files, label, order.replaces)
    return PacsResult(content, is_unusual, label.number, *_extract_prediction(model, row))


def _extract_prediction(model: TrainedModel, row: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the kind of a prediction, and the values that a later label can judge."""
    names = model.data.classes
    if model.is_classifier:
        return "class", {"label": row["prediction"]}
    if model.task.answer_kind == "labels" and all(f"p({name})" in row for name in names):
        return "labels", {name: row[f"p({name})"] for name in names}
    if model.task.answer_kind == "values" and names[0] in row:
        deviation = model.card["outputs"].get("deviation", 1.0)
        return "values", {"target": names[0], "estimate": row[names[0]], "deviation": deviation}
    return "", {}


def _compose_detections(model: TrainedModel, order: PacsResultRequest) -> PacsResult:
    """Run a detector on a series, and encode the findings as a structured report."""
    from p2pftl.experiments.inference.findings import join_boxes
    from p2pftl.experiments.inference.prediction import predict_files
    from p2pftl.hospital.pacs.answers.report import Findings, encode_report

    predictions = predict_files(model, [order.folder], order.folder, "series")
    _take_only([*{row["series"] for row in predictions.slices}])
    slices = {(Path(row["file"]), row["frame"]) for row in predictions.slices}
    found = join_boxes(predictions.slices)
    notes = predictions.notes
    if len(found) > MAX_FINDINGS:
        notes.append(f"only the {MAX_FINDINGS} findings with the highest scores are marked")
    numbers = {"Findings": len(found), "Threshold for the score": model.threshold}
    findings = Findings({}, numbers, len(slices), located=found[:MAX_FINDINGS])
    files = sorted({file for file, _ in slices})
    label = _complete_label(model, order, None, notes)
    content = encode_report(findings, files, label, order.replaces)
    # A useful detector may mark something in every scan, so the highest score is judged.
    score = max((one.score for one in found), default=0.0)
    return PacsResult(content, None, label.number, "boxes", {"score": score})


def _compose_segmentation(model: TrainedModel, order: PacsResultRequest) -> PacsResult:
    import torch

    from p2pftl.data.volumes.mask_writer import encode_segmentation
    from p2pftl.experiments.inference.prediction import list_structures, segment_volumes

    notes = model.list_notes()
    with torch.no_grad():
        volumes = [*segment_volumes(model, order.folder, notes)]
    volume, mask, geometry, is_unusual = _take_only(volumes)
    label = _complete_label(model, order, is_unusual, notes)
    if content := encode_segmentation(mask, geometry, volume, list_structures(model), label):
        return PacsResult(content, is_unusual, label.number, "masks")
    problem = "the series lacks DICOM elements that are required to write a segmentation (SEG)"
    raise DataError(codes.MALFORMED_HEADER, problem)


def _take_only[T](parts: Sequence[T]) -> T:
    if len(parts) != 1:
        problem = f"the images make up {len(parts)} volumes or series, but exactly one is required"
        raise DataError(codes.INCONSISTENT_SERIES, problem)
    return parts[0]


def _complete_label(
    model: TrainedModel, order: PacsResultRequest, is_unusual: bool | None, notes: Sequence[str]
) -> DerivedObjectIdentity:
    """Add the series number, description and warnings to a PACS result's metadata.

    Short warnings go into the description, which a viewer shows in its series list.
    """
    marks = {
        "QUARANTINE": order.quarantine,
        "UNUSUAL": is_unusual,
        "INCOMPLETE": order.is_doubtful,
        "REVISED": order.replaces,
    }
    remarks = ["For research only, not for clinical use. No person has verified this result."]
    if order.quarantine:
        remarks.append(order.quarantine)
    if order.is_doubtful:
        remarks.append("The series may be incomplete: its transfer was interrupted.")
    remarks.append(f"Model: {order.label.model}.")
    if model.card["synthetic"]:
        remarks.append("The model was trained on synthetic images.")
    remarks.append(f"Unusual input: {_UNUSUAL[is_unusual]}.")
    if is_unusual:
        remarks.append("The series is unlike the training images: do not rely on this result.")
    if order.replaces:
        remarks.append(f"The series has grown: this replaces {order.replaces.instance}.")
    remarks += [f"Note: {note}." for note in notes]
    source = read_series_name(order.folder)
    number, description = name_result_series(source, [*filter(marks.get, marks)], order.taken)
    return replace(order.label, description=description, remarks=tuple(remarks), number=number)
