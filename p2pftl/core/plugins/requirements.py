"""Requirements that a policy declares on the other keys of a scenario.

The core checks `requires` and `find_conflicts` of every `Component`. It never compares a policy's
name, so a user's policy gets the same checks as a built-in one.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple

from p2pftl.core import codes

LEAVE_OUT = "leave it out"


class Conflict(NamedTuple):
    """A scenario setting that conflicts with other settings, with a message and a fix.

    Attributes:
        path: the key to report, dotted or as its parts: "training.lr" or ("attacks", 0, "use")
        where: place of the error if it is in another file, such as a topology file
        key: whether the key is wrong, not its value
        cause: the other key in the conflict, which is reported if the user has not set `path`
    """

    path: str | tuple[str | int, ...]
    problem: str
    fix: str = LEAVE_OUT
    code: str = codes.CONFLICTING_SETTINGS
    where: str = ""
    key: bool = False
    cause: str = ""

    @property
    def parts(self) -> tuple[str | int, ...]:
        """The parts of `path`."""
        return tuple(self.path.split(".")) if isinstance(self.path, str) else self.path


@dataclass(frozen=True)
class Requires:
    """A condition on one key of a scenario.

    Attributes:
        key: dotted key, such as "training.optimizer"; the error points at it. If a section on the
            way is null, the condition holds.
        value: the required value, or a function that returns whether a value is allowed
        fix: how to fix it; by default "use KEY: VALUE"
        unless: a function of the scenario that returns True if the condition does not apply
    """

    key: str
    value: Any | Callable[[Any], object]
    because: str
    fix: str = ""
    code: str = codes.CONFLICTING_SETTINGS
    unless: Callable[[Any], object] | None = None

    def is_met(self, scenario: object) -> bool:
        """Return whether a scenario meets the condition."""
        if self.unless is not None and self.unless(scenario):
            return True
        found = scenario
        for name in self.key.split("."):
            if found is None:
                return True
            found = getattr(found, name)
        return bool(self.value(found) if callable(self.value) else found == self.value)

    def describe_fix(self) -> str:
        """Return how to meet the condition."""
        words: dict[object, str] = {None: "null", True: "true", False: "false"}
        is_word = self.value is None or isinstance(self.value, bool)
        return self.fix or f"use {self.key}: {words[self.value] if is_word else self.value}"


class Component:
    """Base class of policies and settings that can place requirements on the rest of a scenario."""

    @property
    def requires(self) -> tuple[Requires, ...]:
        """Conditions on single keys of the scenario. A class attribute can override it."""
        return ()

    def find_conflicts(self, scenario: Any) -> Iterable[Conflict]:
        """Return the scenario's incompatible settings, for checks too complex for `requires`."""
        return ()
