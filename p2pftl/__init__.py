"""Decentralised federated transfer learning between digital twins of CT scanners.

Where to start reading:

    twin        twin/twin.py, with its inputs and outputs in twin/io.py
    gossip      twin/gossip.py; the recommended method is in gossip_lda/
    Ray actor   simulation/ray/actor.py
    cloud       twin/cloud.py, with its strategies in policies/cloud/
    topology    topology/topologies.py, with dropouts in topology/incidents.py
    policies    learning/transfer.py and policies/aggregators.py

A simulation needs nothing from hospital/, which holds the service for real sites.
"""

import logging
from importlib import import_module

__version__ = "0.7.0"
# `open` is public too, but a star import of it would shadow the built-in.
__all__ = ["Comparison", "Data", "Model", "Run", "compare", "load_model", "run"]
_PUBLIC_MODULES = ("errors", "policies")

logging.getLogger(__name__).addHandler(logging.NullHandler())


def __getattr__(name: str) -> object:
    """Import the public API lazily, so that commands and workers start quickly."""
    if name in (*__all__, "open"):
        import_module("p2pftl.core.utils.operating_system").check_operating_system()
        import_module("p2pftl.errors")  # which gives the API's exceptions their public names
        return getattr(import_module("p2pftl.experiments.api"), name)
    if name in _PUBLIC_MODULES:
        return import_module(f"p2pftl.{name}")
    raise AttributeError(f"module 'p2pftl' has no attribute {name!r}")


def __dir__() -> list[str]:
    """List the public names for completion, without importing them."""
    return [*__all__, "open", *_PUBLIC_MODULES, "__version__"]
