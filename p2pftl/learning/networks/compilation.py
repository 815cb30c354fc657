"""Switch off `torch.compile` where p2pftl watches a network by hooks."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import torch


@contextmanager
def run_uncompiled() -> Iterator[None]:
    """Run all code as it is written, because cached compiled code skips hooks that came later."""
    # Without the compiler, nothing is compiled, and importing it would take a second.
    is_loaded = "torch._dynamo" in sys.modules
    with torch.compiler.set_stance("force_eager") if is_loaded else nullcontext():
        yield
