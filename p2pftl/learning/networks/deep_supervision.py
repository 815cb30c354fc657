"""Deep supervision: the first output is the prediction, the others are auxiliary."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch import Tensor

from p2pftl.learning.networks.structure import iterate_tensors


class SeveralOutputs(tuple[Tensor, ...]):
    """Outputs of the same shape, the main one first."""


def choose_outputs(
    outputs: object, like: Tensor, chosen: str | int | None = None
) -> SeveralOutputs:
    """Return the outputs that answer the task, the largest first; the others are enlarged to it.

    Args:
        outputs: one tensor, or several in a tuple, list or mapping, or stacked along axis 1
        like: an answer; an output must have as many axes and channels
        chosen: number or name of the only output to use
    """
    if chosen is not None:
        outputs = outputs[chosen]  # type: ignore[index]
    parts = [
        part
        for part in _split_stack(outputs, like.dim())
        if part.dim() == like.dim() and part.shape[1] == like.shape[1]
    ]
    if not parts:
        return SeveralOutputs()
    answer = max(parts, key=Tensor.numel)  # the first of the largest
    others = (_enlarge(part, answer.shape) for part in parts if part is not answer)
    return SeveralOutputs([answer, *(part for part in others if part.shape == answer.shape)])


def compute_mean_loss(
    compute_loss: Callable[[Any, Any], Tensor], outputs: Any, targets: Any
) -> Tensor:
    """Return the loss; of several outputs the mean, each with half the weight of the one before.

    These are the weights of nnU-Net (Isensee et al. 2021).
    """
    if not isinstance(outputs, SeveralOutputs):
        return compute_loss(outputs, targets)
    weights = [0.5**place for place in range(len(outputs))]
    losses = [compute_loss(output, targets) for output in outputs]
    total = sum(weight * loss for weight, loss in zip(weights, losses, strict=True))
    return total / sum(weights)  # type: ignore[return-value]


def get_answer(outputs: Tensor | SeveralOutputs) -> Tensor:
    """Return the output that answers the task."""
    return outputs[0] if isinstance(outputs, SeveralOutputs) else outputs


def _split_stack(outputs: object, axes: int) -> Iterator[Tensor]:
    for part in iterate_tensors(outputs):
        yield from part.unbind(1) if part.dim() == axes + 1 else (part,)


def _enlarge(part: Tensor, shape: Sequence[int]) -> Tensor:
    """Repeat each value along the axes; unlike interpolation, it is deterministic on a GPU too."""
    for axis, side in enumerate(shape):
        part = part.repeat_interleave(side // part.shape[axis], axis)
    return part
