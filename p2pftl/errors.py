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

# A traceback names each class as users import it. Ray can pickle a class by that name only once
# this module is imported, so the name must not be set earlier.
for _class in P2pftlError.__subclasses__():
    if _class.__name__ in __all__:
        _class.__module__ = __name__
