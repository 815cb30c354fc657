"""Load a trained model, predict with it and export it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pftl import codes
from p2pftl.api.tables import make_table
from p2pftl.errors import UsageError, suggest_name
from p2pftl.inference import trained_model
from p2pftl.terminal_text import print_text

if TYPE_CHECKING:
    from pandas import DataFrame
    from torch import nn

PathOrText = str | PathLike[str]


def load_model(path: PathOrText, *, trust: bool = False) -> Model:
    """Load a model file, such as RUN/models/ct-01.safetensors, wherever it was copied to.

    It must give the answers that its run recorded for a few drawn images; see `Model.check`.

    Args:
        path: the file
        trust: let it build its network with any installed package, not only torchvision and MONAI

    Raises:
        P2pftlError: E501, E502 or E505 for a bad file, E139 if code of its own is not beside it
    """
    return Model(trained_model.load_model(Path(path).expanduser(), trust))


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

        docs/models.md says what it returns for each task.
        """
        return self._trained.network

    def predict(
        self, *paths: PathOrText | Iterable[PathOrText], masks: PathOrText = "masks"
    ) -> DataFrame:
        """Return the answer for every image or volume, prepared as in training; notes are printed.

        Args:
            paths: files, folders or zip files, or lists of them
            masks: folder for the masks of a segmentation; it must not exist

        Raises:
            P2pftlError: E301 if nothing can be read, E601 if `masks` exists, E510 if it cannot be
                written, E620
        """
        from p2pftl.inference.prediction import predict_files

        masks = Path(masks).expanduser()
        if "masks" in self._trained.task.data_kinds and masks.exists():
            raise UsageError(
                codes.OUTPUT_EXISTS, "exists", where=str(masks), fix="choose another folder"
            )
        lists = ([path] if isinstance(path, str | PathLike) else path for path in paths)
        files = [Path(path).expanduser() for part in lists for path in part]
        try:
            predictions = predict_files(self._trained, files, masks)
        except OSError as error:  # the readers have errors of their own
            raise trained_model.make_write_error(masks, error) from None
        for note in predictions.notes:
            print_text(f"note {note}")
        return make_table(predictions.rows, None)

    def export(self, format: str = "torch", out: PathOrText | None = None) -> Path:
        """Write a file that runs without p2pftl, check it against the run's answers, return it.

        Args:
            format: torch (a program of `torch.export`), torchscript or onnx
            out: folder of the file; None for that of the model

        Raises:
            P2pftlError: E613 for another format, E620 if the network cannot be converted, E510 if
                the file cannot be written
        """
        from p2pftl.inference.export import FORMATS, export_model

        if format not in FORMATS:
            raise UsageError(
                codes.INVALID_OPTIONS, f"no format {format}", fix=suggest_name(format, FORMATS)
            )
        folder = Path(out or self._trained.path.parent).expanduser()
        file, check = export_model(self._trained, format, folder)
        print_text(f"model {file} ({check})")
        return file

    def __repr__(self) -> str:
        outputs = ", ".join(self.card["classes"]) or "features"
        return f"<Model of {self.card['twin']}: {outputs} ({self.check})>"
