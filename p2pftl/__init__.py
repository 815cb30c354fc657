"""Decentralised federated transfer learning between digital twins of CT scanners."""

import logging
from importlib import import_module

__version__ = "0.4.0"
# `open` is public too, but a star import of it would shadow the built-in.
__all__ = ["Comparison", "Model", "Run", "compare", "load_model", "run"]

logging.getLogger(__name__).addHandler(logging.NullHandler())


def __getattr__(name: str) -> object:
    """Import the public API lazily, so that commands and workers start quickly."""
    if name in (*__all__, "open"):
        return getattr(import_module("p2pftl.experiments.api"), name)
    raise AttributeError(f"module 'p2pftl' has no attribute {name!r}")


def __dir__() -> list[str]:
    """List the public names for completion, without importing them."""
    return [*__all__, "open", "__version__"]
