"""Test that the stand-in for a GPU refuses what CUDA refuses, and allows what it allows."""

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from tests.support.cases import slow
from tests.support.stand_in_gpu import use_stand_in_gpu


@pytest.fixture(autouse=True)
def gpu() -> Iterator[None]:
    with use_stand_in_gpu():
        yield


@pytest.mark.parametrize(
    "operation",
    [
        lambda gpu, cpu: gpu + cpu,
        lambda gpu, cpu: (2 * gpu)[:1].detach() * cpu,
        lambda gpu, cpu: torch.cat([cpu, gpu]),
        lambda gpu, cpu: cpu.sum().add_(gpu.sum()),
        lambda gpu, cpu: cpu[gpu > 0],
        lambda gpu, cpu: gpu.index_select(0, cpu.long()),
        lambda gpu, cpu: nn.Linear(2, 2)(gpu),
        lambda gpu, cpu: nn.Linear(2, 2).to("cuda")(cpu),
        slow(
            lambda gpu, cpu: (
                torch.func.vmap(torch.func.grad(torch.sin))(gpu) + cpu
            ),  # torch.func imports the compiler
        ),
        lambda gpu, cpu: gpu.normal_(generator=torch.Generator()),
        lambda gpu, cpu: gpu.numpy(),
        lambda gpu, cpu: np.asarray(gpu),
    ],
)
def test_fake_gpu_rejects_mixed_device_operations(
    operation: Callable[[Tensor, Tensor], Any],
) -> None:
    with pytest.raises((RuntimeError, TypeError), match="cuda"):
        operation(torch.ones(2, device="cuda"), torch.ones(2))


def test_fake_gpu_allows_cpu_scalars_indices_and_copies() -> None:
    values = torch.zeros(3, device="cuda").copy_(torch.arange(3.0)) * torch.tensor(2.0)
    chosen = values[torch.tensor([2, 1])]
    assert (chosen.device.type, chosen.cpu().numpy().tolist()) == ("cuda", [4, 2])


def test_fake_gpu_device_transfer_copies_tensor() -> None:
    source = torch.zeros(2)
    moved = source.to("cuda").add_(1)
    moved.cpu().add_(1)
    assert (source.tolist(), moved.tolist(), source.is_cuda) == ([0, 0], [1, 1], False)


def test_fake_gpu_keeps_gradients_on_parameter_device() -> None:
    layer = nn.Linear(2, 1).cuda()
    layer(torch.ones(2).cuda()).sum().backward()
    assert layer.weight.grad.is_cuda


@pytest.mark.slow  # torch.optim imports the compiler
@pytest.mark.parametrize("fused", [None, True])
def test_fake_gpu_supports_adamw_step(fused: bool | None) -> None:
    layer = nn.Linear(2, 1).cuda()
    before, optimizer = layer.bias.item(), torch.optim.AdamW(layer.parameters(), fused=fused)
    layer(torch.ones(2).cuda()).sum().backward()
    nn.utils.clip_grad_norm_(layer.parameters(), 1.0)
    optimizer.step()
    assert layer.bias.item() < before
    assert optimizer.state[layer.bias]["exp_avg"].is_cuda


def test_fake_gpu_has_separate_rng_state() -> None:
    before = torch.get_rng_state()
    assert not torch.equal(torch.rand(4, device="cuda"), torch.rand(4, device="cuda"))
    assert torch.equal(torch.get_rng_state(), before)
