"""Load a trained model, predict with it and export it."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, suggest_name
from p2pftl.core.plugins.given_objects import GivenObject, provide_objects
from p2pftl.core.plugins.trust import grant_trust
from p2pftl.core.utils.logs import notices, show_notices
from p2pftl.experiments.api.callers_process import preserve_process
from p2pftl.experiments.api.images import ShapedArray, convert_batch, convert_items
from p2pftl.experiments.api.policy_objects import convert_objects
from p2pftl.experiments.api.tables import make_table
from p2pftl.experiments.inference import trained_model
from p2pftl.learning.model_card import is_read_in_colour
from p2pftl.reporting.report.terminal.progress_bar import show_progress

if TYPE_CHECKING:
    from pandas import DataFrame
    from torch import nn

    from p2pftl.experiments.inference.prediction import Predictions

PathOrText = str | PathLike[str]


@preserve_process()
@show_notices()
def load_model(
    path: PathOrText, *, model: object = None, task: object = None, trust: bool = False
) -> Model:
    """Load a model file, such as RUN/models/ct-01.safetensors, wherever it was copied to.

    Loading runs a self-check: the model must reproduce the predictions that its run recorded for a
    few synthetic images. See `Model.check`.

    Args:
        path: path of the model file
        model: the network as a module, class or function, if the run got it as a Python object. A
            module is not modified, and its weights are ignored.
        task: the task or its class, if the run got a task class of your own as a Python object
        trust: allow the model to run the Python files beside it, and to build its network with any
            installed package, not only torchvision and MONAI

    Raises:
        P2pftlError: E501, E502 or E505 for an invalid file; E139 if the model's custom code is not
            next to the file or needs `trust`, or if `model` or `task` is required
    """
    objects: list[GivenObject] = []
    given = convert_objects({"model": model, "task": task}, objects)
    network, task_keys = ({"use": v} if isinstance(v, str) else v for v in given.values())
    with provide_objects(objects):
        file = Path(path).expanduser()
        return Model(trained_model.load_model(file, trust, network, task_keys=task_keys))


@dataclass(frozen=True, repr=False)
class Model:
    """The trained model of a twin."""

    _trained: trained_model.TrainedModel

    @property
    def card(self) -> Mapping[str, Any]:
        """The model card stored in the file: class order, input format and architecture."""
        return self._trained.card

    @property
    def check(self) -> str:
        """The result of the self-check against the run's recorded predictions, as text."""
        return self._trained.describe_self_check(self._trained.self_check_difference)

    def model(self) -> nn.Module:
        """Return the network in evaluation mode; it takes images [B, C, H, W] from 0 to 1.

        C is 3 (RGB) for a model that was trained in colour, else 1.
        A network that was trained on PyTorch datasets takes their items instead.
        Your own network keeps its class, the keys of its `state_dict` and its number types.
        See docs/reference/model-files.md for the output of each task.
        """
        return self._trained.users_network

    @preserve_process()
    @show_notices()
    @show_progress()
    def predict(
        self,
        *inputs: Any,
        masks: PathOrText = "masks",
        by: str | None = None,
        table: PathOrText | None = None,
    ) -> DataFrame:
        """Return a table with a prediction for every image or volume.

        Inputs are preprocessed as in training, and notes about them are printed.

        Args:
            inputs: files, folders or zip files, or lists of them. Or images as tensors, arrays or
                PIL images: a single image ([H, W], [1, H, W], [3, H, W]), a batch [N, C, H, W], or
                a list, in uint8 or as floats from 0 to 1. A classifier that was trained on PyTorch
                datasets takes one or more inputs that are like those of its items.
            masks: folder for the masks of a segmentation; it must not exist
            by: unit of each row: "image", "folder", or for DICOM "series", "study" or "patient".
                For files, the default is the unit that was labelled in training.
            table: CSV table with the covariates of the files, if the model has any

        Raises:
            P2pftlError: E301 if nothing can be read, E331 for images of another shape or range,
                E601 if `masks` exists, E510 if it cannot be written, E613 for `by`, E620
        """
        items = []
        for part in inputs:
            if _is_one_input(part):
                items.append(part)
            else:
                items.extend(part)
        if all(isinstance(item, str | PathLike) for item in items):
            files = [Path(item).expanduser() for item in items]
            predictions = self._predict_files(files, Path(masks).expanduser(), by, table)
        elif by not in (None, "image"):
            problem = "images in memory have no series or study to be grouped by"
            raise UsageError(codes.INVALID_OPTIONS, problem, fix="pass DICOM files, or omit `by`")
        else:
            predictions = self._predict_images(items[0] if len(items) == 1 else items)
        for message in predictions.format_messages():
            notices.info(message)
        return make_table(predictions.rows, None)

    def _predict_images(self, images: object) -> Predictions:
        from p2pftl.experiments.inference.prediction import predict_items, predict_pixels

        form = self._trained.card["input"]
        if "shape" in form:
            shape = self._trained.task.make_example(self._trained.data).shape[1:]
            return predict_items(self._trained, convert_items(images, shape, form["range"]))
        if "masks" in self._trained.task.data_kinds and form["unit"] == "grey":
            problem = "a segmentation model reads and writes files, and takes no tensor"
            fix = 'pass pictures, or the file of numpy.savez("new.npz", images=images)'
            raise UsageError(codes.CANNOT_USE_MODEL, problem, fix=fix)
        if form["slices"] or not form["size"] or "masks" in self._trained.task.data_kinds:
            problem = "a model for volumes needs their spacing, which a tensor lacks"
            raise UsageError(codes.CANNOT_USE_MODEL, problem, fix="pass NIfTI or DICOM files")
        is_colour = is_read_in_colour(form)
        pixels, notes = convert_batch(images, form["size"], is_colour=is_colour)
        predictions = predict_pixels(self._trained, pixels)
        predictions.notes += notes
        return predictions

    def _predict_files(
        self, files: list[Path], masks: Path, by: str | None, table: PathOrText | None
    ) -> Predictions:
        from p2pftl.experiments.inference.prediction import predict_files

        if "masks" in self._trained.task.data_kinds and masks.exists():
            raise UsageError(
                codes.OUTPUT_EXISTS,
                "the folder for the masks already exists",
                where=str(masks),
                fix="choose another folder",
            )
        try:
            return predict_files(
                self._trained, files, masks, by, table=Path(table) if table else None
            )
        except OSError as error:  # a write error, since the readers raise their own error types
            raise trained_model.make_write_error(masks, error) from None

    @preserve_process()
    @show_notices()
    @show_progress()
    def what_if(
        self,
        data: PathOrText,
        *,
        dose: float | Iterable[float] = (),
        kernel: str | Iterable[str] = (),
        hu_offset: float | Iterable[float] = (),
        kernels: PathOrText | None = None,
        original_kernel: str | None = None,
        pixel_mm: float | None = None,
        hu_window: tuple[float, float] | None = None,
        max_flips: float = 0.05,
        previews: bool = False,
        out: PathOrText | None = None,
        trust: bool = False,
    ) -> DataFrame:
        """Return a table of how many decisions flip if the images are scanned with other settings.

        Without `dose`, `kernel` and `hu_offset`, a range of each is tried. The first row is for
        the stored images. The columns `flips` and, with labels, `sensitivity` and `specificity`
        have their 95 % limits in `flips_low`, `flips_high` and so on. A row with
        `is_stress_test` does not predict a real change. The table's `attrs` hold the `findings`
        that say why, and the `tolerances`.

        Args:
            data: a file or folder of images; or a table, scenario or run folder, for their labels
            dose: shares of the present dose
            kernel: soft, standard, lung, bone, or names in `kernels`
            hu_offset: shifts of the CT numbers in HU
            kernels: YAML file with custom kernels, as `p2pftl twin fit` writes it
            original_kernel: kernel of the images that name no known one
            pixel_mm: pixel size of pictures such as PNG, in mm
            hu_window: window (centre, width) in HU that pictures show; by default the model's
            max_flips: share of flipped decisions that is tolerated
            previews: whether the page shows real patients' images
            out: HTML page to write or replace, with a .json file beside it; None for no files
            trust: allow any code that `data` names, if it is a run folder or a scenario

        Raises:
            P2pftlError: E118 or E336 if the images cannot be rescanned in this way, E620 if the
                model is no classifier, E613 for a value out of range, E3xx for unreadable data
        """
        from p2pftl.experiments.validation.what_if import WhatIfOptions, run_what_if
        from p2pftl.reporting.report.pages import what_if_report
        from p2pftl.scenario.load import load_kernels

        options = WhatIfOptions(
            dose=[*map(float, _list_values(dose))],
            kernel=_list_values(kernel),
            hu_offset=[*map(float, _list_values(hu_offset))],
            kernels=load_kernels(Path(kernels).expanduser()) if kernels else {},
            original_kernel=original_kernel,
            pixel_mm=pixel_mm,
            hu_window=hu_window,
            max_flips=max_flips,
            previews=previews,
        )
        with grant_trust(trust):
            result = run_what_if(self._trained, Path(data).expanduser(), options)
        for finding in result.findings:
            notices.info(str(finding))
        for note in what_if_report.list_limitations(result):
            notices.info(f"note {note}")
        if out:
            page = Path(f"{str(out).removesuffix('.html')}.html").expanduser()
            try:
                what_if_report.write_what_if_report(result, page)
            except OSError as error:
                raise trained_model.make_write_error(page, error) from None
        table = make_table(result.list_rows(), None)
        table.attrs["tolerances"] = result.to_document()["tolerances"]
        table.attrs["findings"] = result.to_document()["findings"]
        return table

    @preserve_process()
    @show_notices()
    def export(self, format: str = "torch", out: PathOrText | None = None) -> Path:
        """Export the model to a file that runs without p2pftl, and return the path.

        The exported model is checked against the predictions that the run recorded.

        Args:
            format: torch (a program of `torch.export`) or onnx
            out: output folder; None for the folder of the model file

        Raises:
            P2pftlError: E613 for another format, E620 if the network cannot be converted, E510 if
                the file cannot be written
        """
        from p2pftl.experiments.inference.export import FORMATS, export_model

        if format not in FORMATS:
            raise UsageError(
                codes.INVALID_OPTIONS,
                f"unknown export format {format}",
                fix=suggest_name(format, FORMATS),
            )
        folder = Path(out or self._trained.path.parent).expanduser()
        file, check = export_model(self._trained, format, folder)
        notices.info(f"model {file} ({check})")
        return file

    def __repr__(self) -> str:
        outputs = ", ".join(self.card["classes"]) or "features"
        return f"<Model of {self.card['twin']}: {outputs} ({self.check})>"


def _list_values(value: Any) -> list[Any]:
    return [value] if _is_one_input(value) else [*value]


def _is_one_input(value: object) -> bool:
    """Return whether a value is a single path, image or batch rather than a collection."""
    has_rows = isinstance(value, ShapedArray) and len(value.shape) > 1
    return has_rows or isinstance(value, str) or not isinstance(value, Iterable)
