"""The exceptions and error codes of p2pftl, for code that calls or extends it."""

from p2pftl.core import codes
from p2pftl.core.errors import (
    CheckpointError,
    DataError,
    MessageError,
    P2pftlError,
    ScenarioError,
    TopologyError,
    UsageError,
)

__all__ = [
    "CheckpointError",
    "DataError",
    "MessageError",
    "P2pftlError",
    "ScenarioError",
    "TopologyError",
    "UsageError",
    "codes",
]
