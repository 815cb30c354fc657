"""Export a trained model to a file that runs without p2pftl, and verify it."""

import io
import json
import logging
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from safetensors.numpy import save
from torch import Tensor, nn

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.core.utils.optional import require_packages
from p2pftl.experiments.inference.trained_model import TrainedModel, make_write_error
from p2pftl.learning.networks.covariates import split_covariates
from p2pftl.learning.networks.model_file import CARD_KEY, encode_card
from p2pftl.learning.networks.structure import GroupedNetwork
from p2pftl.learning.tasks.probes import TOLERANCE

COMPLETE_FOLDER = "complete"
TRACED_BATCH = 2  # differs from the number of probe images, to detect a hard-coded batch size

INPUT_NAMES = ("images", "covariates")

Inputs = tuple[Tensor, ...]
Conversion = tuple[bytes, Callable[..., Any]]
"""The content of an exported file, and a function that runs the exported model."""


def export_model(model: TrainedModel, format: str, folder: Path) -> tuple[Path, str]:
    """Export a model with its model card to the given format, and verify its predictions.

    The exported model takes a batch of images from 0 to 1. A detector takes a single image.

    Args:
        folder: output folder, created if necessary; the file is named after the model file

    Returns:
        The path of the file, and a description of how its predictions compare with the run's.

    Raises:
        P2pftlError: E620 if the network cannot be converted or its predictions would change; E510
            if the file cannot be written
    """
    if format == "onnx":
        require_packages("onnx", "the ONNX export")
    if format == "safetensors" and folder.resolve() == model.path.parent.resolve():
        folder /= COMPLETE_FOLDER  # do not overwrite the original model file
    file = folder / f"{model.path.stem}{FORMATS[format][0]}"
    try:
        make_private_folder(folder)
        content, difference = _convert_model(model, format)
        write_atomically(file, content, mode=0o600)
    except OSError as error:
        raise make_write_error(folder, error) from None
    return file, model.describe_self_check(difference)


def export_card(model: TrainedModel, file: Path) -> None:
    """Write a model's card as readable JSON, or raise E510 if the file cannot be written."""
    card = {
        key: value
        for key, value in model.card.items()
        if key not in ("answers", "backbone", "digest")
    }
    try:
        write_atomically(file, json.dumps(card, indent=2) + "\n")
    except OSError as error:
        raise make_write_error(file, error) from None


def _convert_model(model: TrainedModel, format: str) -> tuple[bytes, float]:
    """Return the exported file's bytes, and how far its predictions deviate from the run's."""
    network = model.network
    takes_one = model.task.is_detector
    where = str(model.path)
    fix = "try another --format"
    channels, *sides = model.task.make_example(model.data).shape[1:]
    count = model.data.model.covariate_width
    shape = (1 if takes_one else TRACED_BATCH, channels + count, *sides)

    def split_inputs(values: Tensor) -> Inputs:
        return tuple(p.contiguous() for p in split_covariates(values, count) if p is not None)

    # Trace with random values instead of a probe image, so that the check detects input-dependent
    # values that the conversion turned into constants.
    example = torch.rand(shape, generator=torch.Generator().manual_seed(0))
    try:
        with torch.no_grad(), _silence_converters():
            content, predict = FORMATS[format][1](network, split_inputs(example), model)
            difference = model.measure_output_difference(
                (lambda images: torch.cat([*map(predict, torch.split(images, 1))]))
                if takes_one
                else (lambda values: predict(*split_inputs(values)))
            )
    except Exception as error:  # the converters raise many exception types
        problem = f"the network cannot be converted to {format} ({type(error).__name__})"
        if format == "onnx":  # an older torch lacks operators, and fails with a newer onnxscript
            fix += ", or the newest torch and onnxscript"
        raise UsageError(codes.CANNOT_USE_MODEL, problem, where=where, fix=fix) from error
    if not difference <= TOLERANCE:
        problem = (
            f"the export to {format} would change the model's predictions by {difference:.2g},"
            f" more than the allowed {TOLERANCE}"
        )
        raise UsageError(codes.CANNOT_USE_MODEL, problem, where=where, fix=fix)
    return content, difference


def _export_program(network: nn.Module, example: Inputs) -> torch.export.ExportedProgram:
    batch = ({0: torch.export.Dim.AUTO},) * len(example) if len(example[0]) > 1 else None
    return torch.export.export(network, example, dynamic_shapes=batch, strict=False)


def _convert_to_torch(network: nn.Module, example: Inputs, model: TrainedModel) -> Conversion:
    program = _export_program(network, example)
    if any(isinstance(part, GroupedNetwork) and part.unread for part in network.modules()):
        # Without its in-place operations, the program does not compute the layers that nothing
        # reads. The file still holds their weights.
        program = program.run_decompositions({})
    content = io.BytesIO()
    torch.export.save(program, content, extra_files={f"{CARD_KEY}.json": json.dumps(model.card)})
    return content.getvalue(), program.module()


def _convert_to_onnx(network: nn.Module, example: Inputs, model: TrainedModel) -> Conversion:
    import onnxruntime  # an optional dependency

    exported = _export_program(network, example)
    names = model.task.output_names[: len(exported.graph_signature.user_outputs)]
    program = torch.onnx.export(
        exported, input_names=INPUT_NAMES[: len(example)], output_names=names, verbose=False
    )
    assert program is not None
    program.model.metadata_props[CARD_KEY] = json.dumps(model.card)
    content: bytes = program.model_proto.SerializeToString()
    session = onnxruntime.InferenceSession(content, providers=["CPUExecutionProvider"])

    def predict(*inputs: Tensor) -> object:
        given = {name: part.numpy() for name, part in zip(INPUT_NAMES, inputs, strict=False)}
        outputs = [*map(torch.from_numpy, session.run(None, given))]
        return outputs[0] if len(outputs) == 1 else outputs

    return content, predict


def _convert_to_safetensors(network: nn.Module, example: Inputs, model: TrainedModel) -> Conversion:
    """Build a self-contained model file that includes frozen layers and merged LoRA weights."""
    card = {key: value for key, value in model.card.items() if key != "backbone"}
    return save(dict(model.tensors), encode_card(card, model.tensors)), network


@contextmanager
def _silence_converters() -> Iterator[None]:
    """Suppress the converters' warnings, since the exported model is verified afterwards."""
    disabled_level = logging.root.manager.disable
    logging.disable(max(disabled_level, logging.WARNING))
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    finally:
        logging.disable(disabled_level)


FORMATS: dict[str, tuple[str, Callable[[nn.Module, Inputs, TrainedModel], Conversion]]] = {
    "torch": (".pt2", _convert_to_torch),
    "onnx": (".onnx", _convert_to_onnx),
    "safetensors": (".safetensors", _convert_to_safetensors),
}
