"""PyTorch's process-wide settings for float32 arithmetic: TensorFloat-32 and `cudnn.benchmark`.

They belong to the user, whose own `train` and `evaluate` see them unchanged. p2pftl's own code sets
what it needs for the length of a `with` block.

PyTorch has an old and a new interface for TensorFloat-32. Reading the old one raises an error while
the two disagree, and its compiler reads it. Both are therefore always set together.

This module imports torch lazily, because a run's driver may not need it.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class MathSettings:
    """The values of these settings. The defaults are those of PyTorch.

    Attributes:
        cudnn_tf32: `torch.backends.cudnn.allow_tf32`
        matmul: `torch.get_float32_matmul_precision()`
        benchmark: `torch.backends.cudnn.benchmark`
        precisions: `fp32_precision` of each entry of `_list_backends`
    """

    cudnn_tf32: bool = True
    matmul: str = "highest"
    benchmark: bool = False
    precisions: tuple[str, ...] = ("tf32", "tf32", "none", "none")

    @classmethod
    def read(cls) -> MathSettings:
        """Return the settings of this process, without importing torch."""
        if "torch" not in sys.modules:
            return cls()
        import torch

        return cls(
            _read_old_interface(lambda: torch.backends.cudnn.allow_tf32, cls.cudnn_tf32),
            _read_old_interface(torch.get_float32_matmul_precision, cls.matmul),
            torch.backends.cudnn.benchmark,
            tuple(backend.fp32_precision for backend in _list_backends()),
        )

    def apply(self) -> None:
        """Give this process these settings."""
        import torch

        torch.backends.cudnn.allow_tf32 = self.cudnn_tf32
        torch.set_float32_matmul_precision(self.matmul)
        torch.backends.cudnn.benchmark = self.benchmark
        for backend, precision in zip(_list_backends(), self.precisions, strict=True):
            backend.fp32_precision = precision
            # "none" takes the value of a more general setting, which the user may have made.
            if backend.fp32_precision != precision:
                backend.fp32_precision = "ieee"

    def adopt(self) -> None:
        """Apply the settings of the user's program in another process, if it has made any.

        Otherwise those stay that the user's files made when this process imported them.
        """
        if self not in (PYTORCH_DEFAULTS, self.read()):
            self.apply()


PYTORCH_DEFAULTS = MathSettings()
"""On a GPU, convolutions round their inputs to TensorFloat-32, and matrix products do not."""

FULL_FLOAT32 = MathSettings(cudnn_tf32=False, precisions=("none",) * 4)
_in_use = ContextVar[MathSettings | None]("math settings", default=None)


@contextmanager
def use_math(settings: MathSettings) -> Iterator[None]:
    """Compute with `settings` within a `with` block."""
    if _in_use.get() is settings:  # reading the settings takes as long as a pass through a head
        yield
        return
    before = MathSettings.read()
    if before != settings:
        settings.apply()
    token = _in_use.set(settings)
    try:
        yield
    finally:
        _in_use.reset(token)
        if before != settings:
            before.apply()


def _list_backends() -> tuple[Any, ...]:
    import torch

    backends: Any = torch.backends
    return backends.cudnn.conv, backends.cudnn.rnn, backends.cuda.matmul, backends.mkldnn.matmul


def _read_old_interface[T](read: Callable[[], T], default: T) -> T:
    try:
        return read()
    except RuntimeError:  # the user has used the new interface, which leaves the old one as it is
        return default
