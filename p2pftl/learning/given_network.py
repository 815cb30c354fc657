"""Networks that were passed as Python objects, and so exist in this process only.

A scenario names one as `{use: GIVEN_NETWORK, name: ..., fingerprint: ...}`. The fingerprint covers
its layers, code and initial weights, so that no run continues with another network.
"""

from __future__ import annotations

from collections.abc import Callable

from torch import nn

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError

BUILDERS: dict[str, Callable[[int], nn.Module]] = {}
"""Fingerprint -> function that returns a new network for a number of classes."""


def build(name: str, fingerprint: str, num_classes: int) -> nn.Module:
    """Build a new network from the Python object that the user passed as `model`.

    Raises:
        ScenarioError: E139 if the object was passed in another process
    """
    if fingerprint not in BUILDERS:
        raise ScenarioError(
            codes.USER_CODE_NOT_LOADED,
            f"the network {name} was passed as a Python object and cannot be rebuilt from a file",
            fix="pass the object again: p2pftl.load_model(file, model=...), or to resume the run"
            " p2pftl.run(folder, model=...)",
        )
    return BUILDERS[fingerprint](num_classes)
