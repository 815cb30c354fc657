"""Resolve the precision and device of a network, and enable bfloat16 autocast."""

import contextlib
from dataclasses import replace

import torch

from p2pftl.core.utils.library_versions import list_cpu_features
from p2pftl.learning.config import ComputeSettings, Precision
from p2pftl.learning.networks.device import choose_device, resolve_device_name

_DENSE_BACKBONES = (
    "compact",
    "squeezenet1_1",
    "squeezenet1_1_linear",
    "resnet18",
    "timm/resnet18.a1_in1k",
)
FASTER_IN_BF16 = {"amx": _DENSE_BACKBONES, "avx512_bf16": _DENSE_BACKBONES}
"""CPU instructions -> backbones that train and score faster in bfloat16 than in fp32.

Measured by benchmarks/precision.py, channels-last, one thread, batch 32, 64x64: avx512_bf16 on an
AMD EPYC; amx outside this package. mobilenet_v3_small is 2.4 times
slower to train, because its depthwise convolutions have no good kernels. GPUs and CPUs with neither
were not measured: there `auto` is fp32.
"""


def resolve_compute(compute: ComputeSettings, backbone: str) -> ComputeSettings:
    """Return `compute` with `auto` resolved for this machine.

    All processes of one run must use the same result.

    Raises:
        ScenarioError: E138 if a GPU is asked for and cannot be used
    """
    return replace(
        compute, device=choose_device(compute.device), precision=choose_precision(compute, backbone)
    )


def choose_precision(compute: ComputeSettings, backbone: str) -> Precision:
    """Return the precision of `compute`, resolving `auto` to the faster one on this machine."""
    if compute.precision != "auto":
        return compute.precision
    faster = FASTER_IN_BF16.get(detect_bf16_instructions(), ())
    return "bf16" if resolve_device_name(compute.device) == "cpu" and backbone in faster else "fp32"


def autocast_compute(compute: ComputeSettings) -> contextlib.AbstractContextManager[object]:
    """Return a context in which convolutions and matrix products use the precision of `compute`.

    Open a new one for every forward pass: autocast that is held across an optimizer step would
    reuse the weights from before the step.
    """
    if compute.precision == "fp32":
        return contextlib.nullcontext()
    return torch.autocast(compute.device, torch.bfloat16, cache_enabled=False)


def detect_bf16_instructions() -> str:
    """Return the best bfloat16 instructions of this processor: "amx", "avx512_bf16" or ""."""
    features = list_cpu_features()
    if {"amx_tile", "amx_bf16"} <= features:
        return "amx"
    return "avx512_bf16" if "avx512_bf16" in features else ""
