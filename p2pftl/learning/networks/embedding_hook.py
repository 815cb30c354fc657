"""Record the embeddings of a network during its forward passes."""

from contextlib import ExitStack

import torch
from torch import Tensor, nn

from p2pftl.learning.networks.compilation import run_uncompiled
from p2pftl.learning.networks.flat_module import FlatModule


class EmbeddingHook:
    """A forward hook that records embeddings: the input of a model's last layer with weights.

    An input [B, C, H, W] is averaged over its pixels.

    Attributes:
        embeddings: embeddings [B, width] of the last forward pass
    """

    def __init__(self, model: FlatModule) -> None:
        with_weights = [
            layer
            for layer in model.leaf_modules(model.layout.depth - 1)
            if any(True for _ in layer.parameters(recurse=False))
        ]
        self._exit = ExitStack()
        self._exit.enter_context(with_weights[-1].register_forward_pre_hook(self._record))
        self._exit.enter_context(run_uncompiled())
        self.embeddings = torch.empty(0)

    def close(self) -> None:
        self._exit.close()

    def _record(self, layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        (values,) = inputs
        self.embeddings = pool_embeddings(values)


def pool_embeddings(values: Tensor) -> Tensor:
    """Average feature maps [B, C, H, W] over their pixels. Other shapes are unchanged."""
    return values.flatten(2).mean(2) if values.dim() == 4 else values
