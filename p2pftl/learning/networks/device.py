"""Choose between the CPU and a GPU, and explain why a GPU cannot be used.

`torch.cuda.is_available` only counts cards. It is also true for a card that torch's build has no
code for, for a full card, and in forked actors for a driver that is too old. A GPU therefore counts
only after a kernel has run on it.
"""

import os
import re
import warnings
from dataclasses import dataclass, replace
from functools import cache

import torch

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.utils.resources import list_gpus
from p2pftl.learning.config import Device, DeviceChoice


@dataclass(frozen=True)
class GpuProblem:
    """The reason why this process cannot compute on a GPU, and its remedy."""

    cause: str
    fix: str


@cache
def find_gpu_problem() -> GpuProblem | None:
    """Run a kernel on the GPU, once in each process, and return None if that works."""
    with warnings.catch_warnings(action="ignore"):  # the result explains the failure
        try:
            torch.ones(2, device="cuda").sum().item()
        except Exception as error:  # the type depends on the cause, and on torch's version
            problem = _explain_failure(error)
        else:
            return None
        if torch.cuda.device_count() > 1:  # only the first card was tried
            fix = f"{problem.fix}, or choose another card with CUDA_VISIBLE_DEVICES"
            return replace(problem, fix=fix)
    return problem


def resolve_device_name(choice: DeviceChoice) -> Device:
    """Resolve `auto` for this machine, without checking that a requested GPU exists.

    The machine that plans a cluster run may have no GPU of its own.
    """
    if choice != "auto":
        return choice
    return "cpu" if find_gpu_problem() else "cuda"


def choose_device(choice: DeviceChoice, setting: str = "compute.device") -> Device:
    """Return the device to compute on. `auto` becomes the GPU if a kernel runs on it.

    Args:
        setting: name of the setting that holds `choice`, for the error message

    Raises:
        ScenarioError: E138 if a GPU is asked for and cannot be used
    """
    if choice == "cuda" and (problem := find_gpu_problem()):
        fix = f"{problem.fix}, or use the device auto or cpu"
        raise ScenarioError(codes.NO_GPU, problem.cause, where=f"{setting} = cuda", fix=fix)
    return resolve_device_name(choice)


def explain_cpu_fallback(choice: DeviceChoice) -> str:
    """Return why `auto` leaves this machine's GPU unused, or "" if it is used or there is none."""
    problem = find_gpu_problem() if choice == "auto" else None
    if problem is None or not (torch.cuda.device_count() or list_gpus()):
        return ""
    return f"the CPU is used, because {problem.cause}; to use the GPU, {problem.fix}"


def _explain_failure(error: Exception) -> GpuProblem:
    text = str(error)
    build = f"torch {torch.__version__}"
    if not (torch.version.cuda or torch.version.hip):
        return GpuProblem(f"{build} was built without CUDA", "install a CUDA build (pytorch.org)")
    if found := re.search(r"driver .*too old \(found version (\d+)\)", text):
        major, rest = divmod(int(found[1]), 1000)
        return GpuProblem(
            f"the NVIDIA driver supports CUDA {major}.{rest // 10}, but {build} needs CUDA"
            f" {torch.version.cuda}",
            f"update the driver or install a build of torch for CUDA {major} (pytorch.org)",
        )
    if "no kernel image" in text:
        major, minor = torch.cuda.get_device_capability()
        # CUDA 12.6 is the last whose builds cover Maxwell to Volta, 12.8 the first with Blackwell.
        fitting = "12.6" if major < 10 else "12.8 or newer"
        return GpuProblem(
            f"{build} has no code for this GPU, whose compute capability is {major}.{minor}",
            f"install a build of torch for CUDA {fitting} (pytorch.org)",
        )
    if "out of memory" in text:
        return GpuProblem("the GPU has no free memory", "end other jobs on it (nvidia-smi)")
    if "no NVIDIA driver" in text:
        return GpuProblem("no NVIDIA driver was found", "install it or pass it to the container")
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is not None and not torch.cuda.device_count():
        return GpuProblem(f'CUDA_VISIBLE_DEVICES="{visible}" selects no GPU', "name a card in it")
    # The kernel has seen no data, so torch's message is safe to show.
    first_line = text.partition("\n")[0]
    return GpuProblem(f"a trial on the GPU failed ({first_line})", "check it with nvidia-smi")
