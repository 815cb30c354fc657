"""Detect twins that skipped to a round that nobody had reached."""

from collections.abc import Set

from p2pftl.core import events
from p2pftl.reporting.results.suspicion import abbreviate_names


class ForgedRoundCheck:
    """An event sink that detects twins that were tricked into skipping rounds.

    Without attackers, the first twin to enter a round has completed the previous round. The check
    therefore works without knowing who attacks.

    Args:
        attackers: the scripted attackers, whose skipped rounds are ignored
    """

    def __init__(self, attackers: Set[str]) -> None:
        self._attackers = attackers
        self._completed = 0  # rounds that were finished one after the other, by any twins
        self._misled: set[str] = set()

    def __call__(self, event: events.Event) -> None:
        if not isinstance(event, events.RoundDone):
            return
        if event.round == self._completed:
            self._completed += 1
        elif event.round > self._completed and event.twin not in self._attackers:
            self._misled.add(event.twin)

    @property
    def reasons(self) -> list[str]:
        """A one-item list naming the twins misled by forged round numbers, or []."""
        if not self._misled:
            return []
        return [
            f"{abbreviate_names(self._misled)} skipped to a round that no twin had reached: more"
            " participants forge their round than pace.witnesses tolerates (docs/security.md)"
        ]
