"""Findings: what a reader must know in order to judge a result.

The checks in `reporting/results/checks.py` make the findings of a run. Outputs only sort and filter
them.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from p2pftl.core.utils.terminal_text import format_count


class Level(StrEnum):
    """How much a finding matters, from the gravest level down."""

    PROBLEM = "problem"  # the result is not to be trusted, and the run is degraded
    WARNING = "warning"  # the result may mislead
    NOTE = "note"  # needed to interpret the result
    SCRIPTED = "scripted"  # an effect of what the scenario asked for
    ROUTINE = "routine"  # true of many sound runs


@dataclass(frozen=True)
class Finding:
    """One fact that bears on a result.

    Attributes:
        code: stable code, such as E348, which the reference of error codes explains
        level: "problem", "warning", "note", "scripted" or "routine"
        text: the fact, without a capital or a full stop. Its wording may change.
        in_card: whether every model card states it. A card leaves the site, so the finding must
            follow from the scenario, or from what the twins have sent to each other.
    """

    code: str
    level: Level
    text: str
    in_card: bool = False

    def __str__(self) -> str:
        return f"{self.level if self.is_grave else Level.NOTE} {self.code} {self.text}"

    @property
    def is_grave(self) -> bool:
        """Whether this is a problem or a warning, which must stand beside the result."""
        return self.level in (Level.PROBLEM, Level.WARNING)


def read_findings(entries: Iterable[Mapping[str, Any]]) -> list[Finding]:
    """Convert the entry `findings` of summary.json to findings."""
    return [
        Finding(entry["code"], Level(entry["level"]), entry["text"], entry["in_card"])
        for entry in entries
    ]


def sort_findings(findings: Iterable[Finding]) -> list[Finding]:
    """Sort findings from the gravest down, and drop repeated ones and those without text."""
    distinct = {finding.text: finding for finding in findings if finding.text}
    return sorted(distinct.values(), key=lambda finding: list(Level).index(finding.level))


def select_findings(findings: Iterable[Finding], *levels: Level) -> list[Finding]:
    """Return the findings that have one of the levels."""
    return [finding for finding in findings if finding.level in levels]


def format_findings(findings: Sequence[Finding], place: str) -> Iterator[str]:
    """Yield a terminal line for each finding, but only one line for all routine ones.

    Args:
        place: where the reader finds the routine ones, such as "in the report"
    """
    routine = select_findings(findings, Level.ROUTINE)
    yield from (str(finding) for finding in findings if finding not in routine)
    if routine:
        yield f"{format_count(len(routine), 'routine note')} {place}"
