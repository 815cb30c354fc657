"""Describe the installation and the machine, and try a training step: `p2pftl doctor`."""

import math
import platform
from collections.abc import Generator, Iterator
from importlib.metadata import version
from importlib.util import find_spec

import numpy as np
import psutil

from p2pftl import __version__
from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.params import Vector
from p2pftl.core.plugins.registry import find_policy
from p2pftl.core.utils.cache_folder import get_cache_folder
from p2pftl.core.utils.optional import FEATURES, format_install_command, list_missing_packages
from p2pftl.core.utils.resources import count_usable_cores
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ComputeSettings, Device, TrainingConfig
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.tasks.interfaces import DataShape, TwinSetup
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Full

LOSS_TOLERANCE = 1e-3
UPDATE_TOLERANCE = 0.05  # relative to the update's norm; rounding can flip ReLUs and max-pools
_FIXES = {
    "cpu": "reinstall torch and torchvision together, as pytorch.org says",
    "cuda": "check the GPU with nvidia-smi, or run with --set compute.device=cpu",
}

Row = tuple[str, str]


def examine_installation() -> Iterator[Row]:
    """Check the installation, and yield each result as (label, text) as soon as it is known.

    An empty pair separates the sections.

    Raises:
        UsageError: E621 if the training step fails, or differs between GPU and CPU
    """
    yield "p2pftl", __version__
    yield "Python", platform.python_version()
    yield from ((name, version(name)) for name in ("torch", "torchvision", "ray"))
    yield "", ""
    for feature in FEATURES:
        missing = list_missing_packages(feature)
        yield feature, f"missing: {format_install_command(*missing)}" if missing else "installed"
    yield "", ""
    yield from _describe_machine()
    yield "", ""
    device: Device = "cpu"
    try:
        prepare_torch()
        has_gpu = yield from _describe_gpu()
        losses, update = _train_one_step(device)
        yield "step on CPU", _format_losses(losses)
        if not has_gpu:
            return
        device = "cuda"
        gpu_losses, gpu_update = _train_one_step(device)
    except Exception as error:
        # The images are random, so the message holds no patient data.
        yield "failure", f"{type(error).__name__}: {error}".splitlines()[0]
        problem = f"a training step on {device} failed ({type(error).__name__})"
        raise UsageError(codes.TRAINING_CHECK_FAILED, problem, fix=_FIXES[device]) from None
    distance = np.linalg.norm(gpu_update - update) / np.linalg.norm(update)
    yield "step on GPU", _format_losses(gpu_losses)
    yield "difference", f"{distance:.2%} of the CPU's update, allowed {UPDATE_TOLERANCE:.0%}"
    if not (distance <= UPDATE_TOLERANCE and np.allclose(gpu_losses, losses, LOSS_TOLERANCE)):
        problem = "a training step on cuda gives a different loss or update than on the CPU"
        raise UsageError(codes.TRAINING_CHECK_FAILED, problem, fix=_FIXES[device])


def _describe_machine() -> Iterator[Row]:
    memory = psutil.virtual_memory()
    yield "cores", f"{count_usable_cores()} usable"
    free = memory.available / 2**30
    total = memory.total / 2**30
    yield "memory", f"{free:.1f} of {total:.1f} GiB free; a container or job may get less"
    yield "cache", f"{get_cache_folder()} (P2PFTL_CACHE)"
    if find_spec("huggingface_hub"):
        from huggingface_hub import constants

        yield "Hugging Face", f"{constants.HF_HUB_CACHE} (HF_HOME)"
        yield "downloads", "off (HF_HUB_OFFLINE)" if constants.HF_HUB_OFFLINE else "allowed"


def _describe_gpu() -> Generator[Row, None, bool]:
    """Yield rows on the CUDA build and the GPU, and return whether the GPU can be used."""
    import torch

    from p2pftl.learning.networks.device import find_gpu_problem

    yield "CUDA build", torch.version.cuda or "none"
    if problem := find_gpu_problem():
        yield "GPU", f"none: {problem.cause}; {problem.fix}"
        return False
    gpu = torch.cuda.get_device_properties(0)
    count = torch.cuda.device_count()
    others = f" (the first of {count})" if count > 1 else ""
    yield "GPU", f"{gpu.name}, {gpu.total_memory / 2**30:.1f} GiB{others}"
    return True


def _train_one_step(device: Device) -> tuple[tuple[float, float], Vector]:
    """Train and score the default classifier on random images.

    Returns:
        the training loss and the test loss after the step, and the update of the weights
    """
    count = 8
    size = 32
    data = CurrentData()
    pixels = make_generator(0, "doctor").integers(0, 256, (count, size, size), np.uint8)
    setup = TwinSetup(
        name="doctor",
        data=DataShape(("a", "b"), size),
        cohorts=dict.fromkeys(
            ("train", "validation", "test"), Cohort(pixels, np.arange(count) % 2, "grey")
        ),
        training_config=TrainingConfig(batch=count, steps=1),
        transfer=Full(),
        seed=0,
        compute=ComputeSettings("fp32", device),
        last_round=0,
        preview_path=None,
        make_once=lambda _, make: make(),
    )
    task = find_policy("task", "classification")().build_task(setup)
    start = task.initial_parameters()
    result = task.train_locally(start, 0, data, None)
    # Running statistics move much further than weights, and would hide a wrong gradient.
    layout = task.layout
    is_trained = np.repeat(
        [kind != "statistic" for kind in layout.kinds],
        [math.prod(shape) for shape in layout.shapes],
    )
    losses = result.loss, task.score(result.vector, "test", data, 0)["loss"]
    return losses, (result.vector - start)[is_trained]


def _format_losses(losses: tuple[float, float]) -> str:
    return "training loss {:.5f}, test loss {:.5f}".format(*losses)
