"""Give a trained network the value range of the datasets that it was trained on."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from p2pftl.data.colour import LUMA
from p2pftl.experiments.api.images import ValueRange


class DatasetInput(nn.Module):
    """A wrapper that rescales dataset images [B, C, H, W] to a network's 0..1 input.

    Args:
        channels: 3 if the network takes colour images, else 1
    """

    black: Tensor
    span: Tensor

    def __init__(self, network: nn.Module, value_range: ValueRange, channels: int) -> None:
        super().__init__()
        self.network = network
        self.channels = channels
        black, white = torch.tensor(value_range, dtype=torch.float64).T[:, :, None, None]
        self.register_buffer("black", black.float(), persistent=False)
        self.register_buffer("span", (white - black).float(), persistent=False)

    def forward(self, images: Tensor) -> object:
        given = images.shape[1]
        images = (images - self.black[:given]) / self.span[:given]
        if given > self.channels:
            # This form of the luma is exact for equal channels.
            red = images[:, :1]
            weights = images.new_tensor(LUMA)[:, None, None]
            images = red + ((images - red) * weights).sum(1, keepdim=True)
        return self.network(images)
