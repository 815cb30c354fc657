"""Compute Grad-CAM saliency maps with captum, for CNNs and transformers.

Grad-CAM shows which image regions support a class. It weights each channel of a spatial layer by
the mean gradient of the class score, sums the channels, and keeps the positive part. Maps are
scaled to a maximum of 1.

The layer is found automatically, because the network may be the user's. Transformer tokens are
reshaped to a grid: 197 tokens are read as one class token and 14 x 14 patches.

Reference: Selvaraju et al. 2017, "Grad-CAM", https://arxiv.org/abs/1610.02391
"""

import math
from contextlib import ExitStack
from functools import partial

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from p2pftl.core import codes
from p2pftl.core.errors import UsageError

MAX_EXTRA_TOKENS = 8  # class and register tokens, which come before those of the patches
_TOKEN_NORMS = (nn.LayerNorm, nn.RMSNorm)


class GradCam:
    """Grad-CAM saliency maps from the deepest spatial layer that affects the prediction.

    Args:
        network: in evaluation mode; takes images [B, C, H, W] and returns logits [B, classes]
        example: an image [1, C, H, W]

    Raises:
        UsageError: E620 if the network has no such layer
    """

    def __init__(self, network: nn.Module, example: Tensor) -> None:
        self.network = network
        try:
            layer = _find_layer(network, example)
        except RuntimeError:  # a custom network may not be differentiable
            layer = None
        if layer is None:
            problem = "no saliency map: no layer of the network has spatial features"
            fix = "use a CNN or a vision transformer whose gradients reach these layers"
            raise UsageError(codes.CANNOT_USE_MODEL, problem, fix=fix)
        self.layer = layer

    @torch.enable_grad()
    def compute_map(self, image: Tensor, label: int) -> npt.NDArray[np.float32]:
        """Return the saliency map [h, w], from 0 to 1, of an image [1, C, H, W] for a class."""
        from captum.attr import LayerGradCam

        def compare_classes(images: Tensor) -> Tensor:
            logits: Tensor = self.network(images)
            return logits - logits.mean(1, keepdim=True)  # a common offset favours no class

        # captum expects features as [B, C, h, w], so attach it to an identity layer that receives
        # them in this shape.
        tap = nn.Identity()
        with self.layer.register_forward_hook(partial(_pass_through, tap)):
            inputs = image.clone().requires_grad_()  # frozen layers have no gradients otherwise
            heat = LayerGradCam(compare_classes, tap).attribute(inputs, label)[0, 0].detach().relu()
        return np.asarray(heat / heat.max().clamp(min=1e-30), np.float32)


def _view_as_grid(features: object) -> Tensor | None:
    """View features or tokens as a grid [B, C, h, h], or return None if not spatial."""
    if not isinstance(features, Tensor) or not features.is_floating_point():
        return None
    grid: Tensor = features
    if features.dim() == 3:
        side = math.isqrt(features.shape[1])
        extra = features.shape[1] - side * side
        if extra > MAX_EXTRA_TOKENS:
            return None
        grid = torch.unflatten(features[:, extra:], 1, (side, side)).permute(0, 3, 1, 2)
    elif features.dim() == 4 and features.shape[2] != features.shape[3]:  # channels last (Swin)
        grid = features.permute(0, 3, 1, 2)
    return grid if grid.dim() == 4 and grid.shape[2] == grid.shape[3] > 1 else None


def _pass_through(tap: nn.Module, layer: nn.Module, inputs: object, output: Tensor) -> Tensor:
    if (grid := _view_as_grid(output)) is None:  # a layer may be used in several places
        return output
    result = output.clone()
    _view_as_grid(result).copy_(tap(grid))  # type: ignore[union-attr]
    return result


@torch.enable_grad()
def _find_layer(network: nn.Module, example: Tensor) -> nn.Module | None:
    """Return the last layer with a spatial output and a non-zero gradient.

    This excludes layers after `model.levels`, and the last block of a transformer whose head sees
    only the class token. In a transformer, only blocks and their norm layers are candidates.
    """
    grids: list[tuple[nn.Module, Tensor]] = []

    def record_activations(layer: nn.Module, _: object, output: Tensor) -> Tensor:
        has_seen_weights = grids or any(True for _ in layer.parameters())
        if _view_as_grid(output) is None or not (has_seen_weights and output.requires_grad):
            return output
        # One copy gets only the gradient of what follows; the other may be changed in place.
        grids.append((layer, copy := output.clone()))
        return copy.clone()

    with ExitStack() as hooks:
        for module in network.modules():
            hooks.enter_context(module.register_forward_hook(record_activations))
        logits = network(example.clone().requires_grad_())
    normed = [grid for grid in grids if any(isinstance(m, _TOKEN_NORMS) for m in grid[0].modules())]
    tokens = [grid for grid in normed if grid[1].dim() == 3]
    grids = normed if tokens else [grid for grid in grids if grid[1].dim() == 4]
    if not grids:
        return None
    outputs = [output for _, output in grids]
    gradients = torch.autograd.grad(logits[0, 0], outputs, allow_unused=True)
    for (layer, _), gradient in reversed([*zip(grids, gradients, strict=True)]):
        if (grid := _view_as_grid(gradient)) is not None and grid.any():
            return layer
    return None
