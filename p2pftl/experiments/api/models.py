"""Load a trained model, predict with it and export it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, suggest_name
from p2pftl.core.utils.logs import notices, show_notices
from p2pftl.experiments.api.images import UNIT_RANGE, ShapedArray, convert_batch
from p2pftl.experiments.api.tables import make_table
from p2pftl.experiments.inference import trained_model

if TYPE_CHECKING:
    from pandas import DataFrame
    from torch import nn

    from p2pftl.experiments.inference.prediction import Predictions

PathOrText = str | PathLike[str]


@show_notices()
def load_model(path: PathOrText, *, model: object = None, trust: bool = False) -> Model:
    """Load a model file, such as RUN/models/ct-01.safetensors, wherever it was copied to.

    It must give the answers that its run recorded for a few drawn images; see `Model.check`.

    Args:
        path: the file
        model: its network as a module, class or function, if the file cannot rebuild it; a module
            is not changed, and its weights do not matter
        trust: let it build its network with any installed package, not only torchvision and MONAI

    Raises:
        P2pftlError: E501, E502 or E505 for a bad file, E139 if code of its own is not beside it,
            or `model` is needed
    """
    network = None
    if model is not None:
        from p2pftl.experiments.api.networks import register_network

        network = register_network(model)
    return Model(trained_model.load_model(Path(path).expanduser(), trust, network))


@dataclass(frozen=True, repr=False)
class Model:
    """The trained model of a twin."""

    _trained: trained_model.TrainedModel

    @property
    def card(self) -> Mapping[str, Any]:
        """What the file says of itself: classes in order, input, architecture."""
        return self._trained.card

    @property
    def check(self) -> str:
        """In words, how it compared with the answers of its run when it was loaded."""
        return self._trained.describe_check(self._trained.difference)

    def model(self) -> nn.Module:
        """Return the network in evaluation mode; it takes grey images [B, 1, H, W] from 0 to 1.

        One that was trained on datasets takes their values and channels instead.
        docs/how-to/predict.md says what it returns for each task.
        """
        if not (value_range := self.card["input"].get("dataset_range")):
            return self._trained.network
        from p2pftl.experiments.api.networks import DatasetInput

        return DatasetInput(self._trained.network, value_range).eval()

    @show_notices()
    def predict(
        self,
        *inputs: Any,
        masks: PathOrText = "masks",
        by: str | None = None,
        table: PathOrText | None = None,
    ) -> DataFrame:
        """Return the answer for every image or volume, prepared as in training; notes are printed.

        Args:
            inputs: files, folders or zip files, or lists of them. Or images as tensors, arrays or
                PIL images: one ([H, W], [1, H, W], [3, H, W]), a batch [N, C, H, W], or a list.
                They have the size of the training images, and the values of the datasets that it
                was trained on; after training on files, uint8 or floats from 0 to 1.
            masks: folder for the masks of a segmentation; it must not exist
            by: what a row stands for: "image", "folder", or for DICOM "series", "study" or
                "patient"; for files by default what the model's labels belonged to
            table: CSV table with the covariates of the files, if the model has any

        Raises:
            P2pftlError: E301 if nothing can be read, E331 for images of another shape or range,
                E601 if `masks` exists, E510 if it cannot be written, E613 for `by`, E620
        """
        items = [item for part in inputs for item in ([part] if _is_one_input(part) else part)]
        if all(isinstance(item, str | PathLike) for item in items):
            files = [Path(item).expanduser() for item in items]
            predictions = self._predict_files(files, Path(masks).expanduser(), by, table)
        elif by not in (None, "image"):
            problem = "images in memory name no series or study"
            raise UsageError(codes.INVALID_OPTIONS, problem, fix="pass DICOM files, or no `by`")
        else:
            predictions = self._predict_images(items[0] if len(items) == 1 else items)
        for message in predictions.format_messages():
            notices.info(message)
        return make_table(predictions.rows, None)

    def _predict_images(self, images: object) -> Predictions:
        from p2pftl.experiments.inference.prediction import predict_pixels

        form = self.card["input"]
        if form["slices"] or not form["size"] or "masks" in self._trained.task.data_kinds:
            problem = "a model for volumes needs their spacing, which a tensor lacks"
            raise UsageError(codes.CANNOT_USE_MODEL, problem, fix="pass NIfTI or DICOM files")
        pixels, notes = convert_batch(images, form["size"], form.get("dataset_range") or UNIT_RANGE)
        predictions = predict_pixels(self._trained, pixels)
        predictions.notes += notes
        return predictions

    def _predict_files(
        self, files: list[Path], masks: Path, by: str | None, table: PathOrText | None
    ) -> Predictions:
        from p2pftl.experiments.inference.prediction import predict_files

        if "masks" in self._trained.task.data_kinds and masks.exists():
            raise UsageError(
                codes.OUTPUT_EXISTS, "exists", where=str(masks), fix="choose another folder"
            )
        try:
            return predict_files(
                self._trained, files, masks, by, table=Path(table) if table else None
            )
        except OSError as error:  # the readers have errors of their own
            raise trained_model.make_write_error(masks, error) from None

    @show_notices()
    def export(self, format: str = "torch", out: PathOrText | None = None) -> Path:
        """Write a file that runs without p2pftl, check it against the run's answers, return it.

        Args:
            format: torch (a program of `torch.export`), torchscript or onnx
            out: folder of the file; None for that of the model

        Raises:
            P2pftlError: E613 for another format, E620 if the network cannot be converted, E510 if
                the file cannot be written
        """
        from p2pftl.experiments.inference.export import FORMATS, export_model

        if format not in FORMATS:
            raise UsageError(
                codes.INVALID_OPTIONS, f"no format {format}", fix=suggest_name(format, FORMATS)
            )
        folder = Path(out or self._trained.path.parent).expanduser()
        file, check = export_model(self._trained, format, folder)
        notices.info(f"model {file} ({check})")
        return file

    def __repr__(self) -> str:
        outputs = ", ".join(self.card["classes"]) or "features"
        return f"<Model of {self.card['twin']}: {outputs} ({self.check})>"


def _is_one_input(value: object) -> bool:
    """Return whether a value is a path, an image or a batch, and no collection of them."""
    has_rows = isinstance(value, ShapedArray) and len(value.shape) > 1
    return has_rows or isinstance(value, str) or not isinstance(value, Iterable)
