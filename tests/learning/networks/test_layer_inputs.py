"""Test the Gram matrices of the inputs of layers."""

from collections.abc import Callable

import pytest
import torch
from torch import nn

from p2pftl.learning.networks.layer_inputs import GramMatrixRecorder


@pytest.mark.parametrize(
    ("build", "shape"),
    [
        (lambda: nn.Linear(4, 8), (3, 5, 4)),
        (lambda: nn.Conv1d(4, 8, 3, padding="valid"), (3, 4, 9)),
        (lambda: nn.Conv2d(4, 8, (3, 2), (2, 1), (2, 0), (1, 2), groups=2), (3, 4, 9, 8)),
        (lambda: nn.Conv2d(4, 4, 3, padding="same", dilation=2, groups=4), (3, 4, 9, 8)),
        (lambda: nn.Conv2d(4, 8, 3, padding=1, padding_mode="reflect"), (3, 4, 9, 8)),
        (lambda: nn.Conv3d(4, 8, 3, 2, 1), (3, 4, 5, 6, 7)),
    ],
)
@torch.no_grad()
def test_layer_input_gram_matrix_reproduces_sum_of_squared_outputs(
    build: Callable[[], nn.Linear], shape: tuple[int, ...]
) -> None:
    layer = build()
    layer.bias.zero_()
    with GramMatrixRecorder({"used": layer.weight, "unused": torch.ones(1)}) as recorder:
        outputs = torch.cat([layer(torch.randn(shape)) for _ in range(2)])
    (gram,) = recorder.grams.values()
    rows = layer.weight.reshape(len(gram), -1, gram.shape[1])
    by_channel = outputs.movedim(-1 if isinstance(layer, nn.Linear) else 1, 0).flatten(1)
    found = ((rows @ gram) * rows).sum(2).flatten()
    torch.testing.assert_close(found, by_channel.square().sum(1), rtol=1e-4, atol=0)
