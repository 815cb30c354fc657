"""Build the text of a scenario, and the types of the scenario fixtures."""

from collections.abc import Callable
from pathlib import Path

from p2pftl.core.errors import P2pftlError

BASE = {
    "name": "small",
    "seed": "7",
    "rounds": "5",
    "topology": "{use: ring, twins: 8}",
    "data": "{use: synthetic_ct, split: {use: dirichlet, alpha: 0.3}}",
}
Write = Callable[..., Path]
Refusal = Callable[..., P2pftlError]


def text(**changes: str | None) -> str:
    """The base scenario with top-level keys replaced, added or (None) left out, one per line in
    this order.
    """
    entries = {**BASE, **changes}
    return "".join(f"{key}: {value}\n" for key, value in entries.items() if value is not None)
