"""Base classes of events and event sinks."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

from p2pftl.core.plugins.requirements import Component


@dataclass(frozen=True, kw_only=True)
class Event:
    """Base class of all events of a run.

    Attributes:
        t: virtual time of the event, in seconds
        twin: name of the participant; "" for facts about the whole run
    """

    t: float
    twin: str = ""


class SinkPolicy(Component, ABC):
    """Base class of event sinks, which receive the events of a run in the driver process.

    Entry-point group: `p2pftl.sink`.

    Examples:
        >>> from contextlib import contextmanager
        >>> from dataclasses import dataclass
        >>> from pathlib import Path
        >>> from p2pftl.policies import Merged, SinkPolicy
        >>> @dataclass(frozen=True)
        ... class PrintMerges(SinkPolicy):
        ...     @contextmanager
        ...     def open(self, folder):
        ...         def write(event):
        ...             if isinstance(event, Merged):
        ...                 print(event.twin, "merged", *event.weights)
        ...         yield write
        >>> with PrintMerges().open(Path("sinks")) as write:
        ...     write(Merged(t=1.0, twin="ct-01", round=0, weights={"ct-02": 0.5}, staleness=0.0))
        ct-01 merged ct-02
    """

    @abstractmethod
    def open(self, folder: Path) -> AbstractContextManager[Callable[[Event], None]]:
        """Return a context manager that yields a callback, which receives each event in order.

        The context exits after the last event. An exception stops the sink, but not the run.

        Args:
            folder: the sink's output folder, inside the run folder
        """
        ...

    def check(self) -> None:
        """Check before the run starts that the sink can work.

        Raises:
            P2pftlError: the sink cannot work, for example because a library is missing
        """
