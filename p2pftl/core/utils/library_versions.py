"""Bridge the differences between the supported versions of torch and typer.

No other module asks for a library's version, or whether a library has a name. Remove a branch when
the lower bound in pyproject.toml passes it. `make test-oldest` runs the branches for old versions.
Libraries are imported within the functions, because the command line starts without torch.
"""

from contextlib import suppress
from importlib import import_module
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
