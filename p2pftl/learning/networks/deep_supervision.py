"""Deep supervision: the first output is the prediction, the others are auxiliary."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch import Tensor

from p2pftl.learning.networks.structure import iterate_tensors


class DeepSupervisionOutputs(tuple[Tensor, ...]):
    """A network's main output, followed by its auxiliary outputs for deep supervision."""


def select_and_upsample_outputs(
    outputs: object, like: Tensor, chosen: str | int | None = None
) -> DeepSupervisionOutputs:
    """Select a network's main and auxiliary predictions, and upsample them to one size.

    Args:
        outputs: one tensor, or several in a tuple, list or mapping, or stacked along axis 1
        like: an example prediction. An output must have as many axes and channels.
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
        return DeepSupervisionOutputs()
    main = max(parts, key=Tensor.numel)  # the first one wins a tie
    others = (_enlarge(part, main.shape) for part in parts if part is not main)
    return DeepSupervisionOutputs([main, *(part for part in others if part.shape == main.shape)])


def compute_mean_loss(
    compute_loss: Callable[[Any, Any], Tensor], outputs: Any, targets: Any
) -> Tensor:
    """Return the loss of one output, or the weighted mean loss of several outputs.

    Each output has half the weight of the previous one, as in nnU-Net (Isensee et al. 2021,
    https://doi.org/10.1038/s41592-020-01008-z).
    """
    if not isinstance(outputs, DeepSupervisionOutputs):
        return compute_loss(outputs, targets)
    weights = [0.5**place for place in range(len(outputs))]
    losses = [compute_loss(output, targets) for output in outputs]
    total = sum(weight * loss for weight, loss in zip(weights, losses, strict=True))
    return total / sum(weights)  # type: ignore[return-value]


def get_main_output(outputs: Tensor | DeepSupervisionOutputs) -> Tensor:
    """Return the main output of a network, without the auxiliary outputs."""
    return outputs[0] if isinstance(outputs, DeepSupervisionOutputs) else outputs


def _split_stack(outputs: object, axes: int) -> Iterator[Tensor]:
    for part in iterate_tensors(outputs):
        yield from part.unbind(1) if part.dim() == axes + 1 else (part,)


def _enlarge(part: Tensor, shape: Sequence[int]) -> Tensor:
    """Upsample by repeating values, which unlike interpolation is deterministic on a GPU."""
    for axis, side in enumerate(shape):
        part = part.repeat_interleave(side // part.shape[axis], axis)
    return part
