"""Bridge the differences between the supported versions of torch, typer and Ray.

No other module asks for a library's version, or whether a library has a name. Remove a branch when
the lower bound in pyproject.toml passes it. `make test-oldest` runs the branches for old versions.
Libraries are imported within the functions, because the command line starts without torch.
"""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from typing import Any


def list_cpu_features() -> set[str]:
    """Return this processor's instruction sets, such as "avx512_bf16", as far as they are known."""
    import torch

    if hasattr(torch.cpu, "get_capabilities"):
        return {name for name, value in torch.cpu.get_capabilities().items() if value}
    with suppress(OSError):  # only Linux has this file, which uses the same names
        return set(Path("/proc/cpuinfo").read_text().split())
    return set()


def find_typer_error() -> Any:
    """Return the base class of typer's usage errors.

    It belongs to click before typer 0.26, and has no public name in some later versions.
    """
    ancestors = import_module("typer").BadParameter.__mro__
    return ancestors[ancestors.index(Exception) - 1]


def does_ray_enable_tokens() -> bool:
    """Return whether `ray.init` switches to token authentication if RAY_AUTH_MODE is not set.

    Only Ray 2.60 does. Other versions keep the mode that they had when they were imported.
    """
    return _read_ray_version() == (2, 60)


def get_default_ray_auth_mode() -> str:
    """Return the mode that Ray has after its import if RAY_AUTH_MODE is not set."""
    return "token" if _read_ray_version() >= (2, 61) else "disabled"


def _read_ray_version() -> tuple[int, int]:
    major, minor = version("ray").split(".")[:2]
    return int(major), int(minor)
