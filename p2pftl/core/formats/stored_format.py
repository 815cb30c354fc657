"""Number a stored format, convert its older contents, and refuse newer ones."""

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError

FORMAT_KEY = "format"


class FormatError(CheckpointError):
    """A file has a format that this release does not read. It must not be taken for damaged."""


class suppress_damage(AbstractContextManager[None]):  # noqa: N801  # used like `suppress`
    """Suppress the error of a missing or damaged file, but not that of another format."""

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        return isinstance(error, CheckpointError) and not isinstance(error, FormatError)


def find_number(content: object) -> int:
    """Return the format that parsed content states, or 0 if it states none."""
    number = content.get(FORMAT_KEY) if isinstance(content, Mapping) else None
    return number if type(number) is int else 0


@dataclass(frozen=True)
class StoredFormat:
    """One kind of stored file.

    Attributes:
        name: what a message calls the file, such as "summary"
        steps: each converts the content of one format to that of the next, beginning with `oldest`
        oldest: the oldest format that can be read
        older_fix: what to do with a file that is older still
    """

    name: str
    steps: Sequence[Callable[..., Any]] = ()
    oldest: int = 0
    older_fix: str = "open it with the release that wrote it"

    @property
    def number(self) -> int:
        """The format that this release writes."""
        return self.oldest + len(self.steps)

    def check(self, found: int, where: object = "") -> None:
        """Raise E505 unless the format `found` can be read."""
        problem = f"the {self.name} has format {found}"
        if found > self.number:
            problem += f" of a newer release; this one reads up to {self.number}"
            fix = "upgrade p2pftl. The file is unchanged"
        elif found < self.oldest:
            problem += f", and the oldest that this release reads is {self.oldest}"
            fix = self.older_fix
        else:
            return
        raise FormatError(codes.INCOMPATIBLE_VERSION, problem, where=str(where), fix=fix)

    def convert(self, content: Any, found: int, where: object = "", *context: object) -> Any:
        """Return content of the format `found` in the current format, or raise E505.

        Args:
            context: further arguments of each step
        """
        self.check(found, where)
        for step in self.steps[found - self.oldest :]:
            content = step(content, *context)
        return content

    def stamp(self, content: Mapping[str, Any]) -> dict[str, Any]:
        """Return `content` with the number of the current format."""
        return {FORMAT_KEY: self.number, **content} | {FORMAT_KEY: self.number}

    def read_json(self, file: Path) -> dict[str, Any]:
        """Read a JSON file, and return its content in the current format.

        Raises:
            FormatError: E505
            OSError: if the file cannot be read
            ValueError: if it is damaged
        """
        try:
            content = json.loads(file.read_bytes())
            return self.stamp(self.convert(content, find_number(content), file))
        except (LookupError, TypeError, AttributeError, RecursionError) as error:
            raise ValueError(f"the {self.name} is damaged") from error


def keep_content(content: Any, *context: object) -> Any:
    """Convert a format that differs from the next only in stating no number."""
    return content
