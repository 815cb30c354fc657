"""Export a trained model to a file that runs without p2pftl, and verify it."""

from __future__ import annotations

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
from p2pftl.core.utils.optional import require_extra
from p2pftl.experiments.inference.trained_model import TrainedModel, make_write_error
from p2pftl.learning.networks.covariates import split_covariates
from p2pftl.learning.networks.model_file import CARD_KEY, encode_card
from p2pftl.learning.tasks.probes import TOLERANCE

COMPLETE_FOLDER = "complete"
TRACED_BATCH = 2  # not the number of probe images, so that a fixed batch size shows

INPUT_NAMES = ("images", "covariates")

Inputs = tuple[Tensor, ...]
Conversion = tuple[bytes, Callable[..., Any]]
"""Content of the file, and a function that answers as the file does."""


def export_model(model: TrainedModel, format: str, folder: Path) -> tuple[Path, str]:
    """Write a model with its card. It takes a batch of images from 0 to 1; a detector one image.

    Args:
        folder: folder of the file, which is called like the twin; it is made if it is missing

    Returns:
        The file, and in words how its answers compare with those that the run recorded.

    Raises:
        P2pftlError: E620 if the network cannot be converted, or would answer otherwise; E510 if
            the file cannot be written
    """
    if format == "onnx":
        require_extra("onnx", "the ONNX export")
    if format == "safetensors" and folder.resolve() == model.path.parent.resolve():
        folder /= COMPLETE_FOLDER  # not in the place of the model itself
    file = folder / f"{model.path.stem}{FORMATS[format][0]}"
    try:
        make_private_folder(folder)
        content, difference = _convert_model(model, format)
        write_atomically(file, content, mode=0o600)
    except OSError as error:
        raise make_write_error(folder, error) from None
    return file, model.describe_check(difference)


def _convert_model(model: TrainedModel, format: str) -> tuple[bytes, float]:
    """Return the content of the file, and how far its answers are from those of the run."""
    network = model.network
    takes_one = model.task.is_detector
    where = str(model.path)
    fix = "try another --format"
    channels, *sides = model.task.make_example(model.data).shape[1:]
    count = model.data.model.covariate_width
    shape = (1 if takes_one else TRACED_BATCH, channels + count, *sides)

    def split(values: Tensor) -> Inputs:
        return tuple(p.contiguous() for p in split_covariates(values, count) if p is not None)

    # no probe image, so that values which the conversion takes for constants show
    example = torch.rand(shape, generator=torch.Generator().manual_seed(0))
    try:
        with torch.no_grad(), _silence_converters():
            content, answer = FORMATS[format][1](network, split(example), model)
            difference = model.measure_difference(
                (lambda images: torch.cat([*map(answer, torch.split(images, 1))]))
                if takes_one
                else (lambda values: answer(*split(values)))
            )
    except Exception as error:  # the converters raise many kinds
        problem = f"its network cannot be converted to {format} ({type(error).__name__})"
        raise UsageError(codes.CANNOT_USE_MODEL, problem, where=where, fix=fix) from error
    if not difference <= TOLERANCE:
        problem = f"as {format} it would answer otherwise: by {difference:.2g}, allowed {TOLERANCE}"
        raise UsageError(codes.CANNOT_USE_MODEL, problem, where=where, fix=fix)
    return content, difference


def _export_program(network: nn.Module, example: Inputs) -> torch.export.ExportedProgram:
    batch = ({0: torch.export.Dim.AUTO},) * len(example) if len(example[0]) > 1 else None
    return torch.export.export(network, example, dynamic_shapes=batch)


def _convert_to_torch(network: nn.Module, example: Inputs, model: TrainedModel) -> Conversion:
    program = _export_program(network, example)
    content = io.BytesIO()
    torch.export.save(program, content, extra_files={f"{CARD_KEY}.json": json.dumps(model.card)})
    return content.getvalue(), program.module()


def _convert_to_torchscript(network: nn.Module, example: Inputs, model: TrainedModel) -> Conversion:
    traced = torch.jit.trace(network, example, check_trace=False)  # type: ignore[no-untyped-call]
    content = io.BytesIO()
    torch.jit.save(traced, content, {f"{CARD_KEY}.json": json.dumps(model.card)})
    return content.getvalue(), traced


def _convert_to_onnx(network: nn.Module, example: Inputs, model: TrainedModel) -> Conversion:
    import onnxruntime  # an extra of its own

    exported = _export_program(network, example)
    names = model.task.output_names[: len(exported.graph_signature.user_outputs)]
    program = torch.onnx.export(
        exported, input_names=INPUT_NAMES[: len(example)], output_names=names, verbose=False
    )
    assert program is not None
    program.model.metadata_props[CARD_KEY] = json.dumps(model.card)
    content: bytes = program.model_proto.SerializeToString()
    session = onnxruntime.InferenceSession(content, providers=["CPUExecutionProvider"])

    def answer(*inputs: Tensor) -> object:
        given = {name: part.numpy() for name, part in zip(INPUT_NAMES, inputs, strict=False)}
        outputs = [*map(torch.from_numpy, session.run(None, given))]
        return outputs[0] if len(outputs) == 1 else outputs

    return content, answer


def _convert_to_safetensors(network: nn.Module, example: Inputs, model: TrainedModel) -> Conversion:
    """Return one model file with the frozen layers, and LoRA merged."""
    card = {key: value for key, value in model.card.items() if key != "backbone"}
    return save(dict(model.tensors), encode_card(card, model.tensors)), network


@contextmanager
def _silence_converters() -> Iterator[None]:
    """Hide their advice to developers; whether the result is right is checked afterwards."""
    logging.disable(logging.WARNING)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            yield
    finally:
        logging.disable(logging.NOTSET)


FORMATS: dict[str, tuple[str, Callable[[nn.Module, Inputs, TrainedModel], Conversion]]] = {
    "torch": (".pt2", _convert_to_torch),
    "torchscript": (".pt", _convert_to_torchscript),
    "onnx": (".onnx", _convert_to_onnx),
    "safetensors": (".safetensors", _convert_to_safetensors),
}
