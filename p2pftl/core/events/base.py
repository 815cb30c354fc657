"""Base class of the events, and the interface of those who take them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol


@dataclass(frozen=True, kw_only=True)
class Event:
    """Base class of all events of a run.

    Attributes:
        t: virtual time at which it happened, seconds
        twin: name of the participant; "" for facts about the whole run
    """

    t: float
    twin: str = ""


class SinkPolicy(Protocol):
    """Event sink that runs in the driver process (entry point `p2pftl.sink`)."""

    def open(self, folder: Path) -> AbstractContextManager[Callable[[Event], None]]:
        """Return a context manager that gives what is called with each event, in order.

        It is left after the last event. What raises ends the sink, not the run.

        Args:
            folder: for what the sink writes, part of the run folder
        """
        ...
