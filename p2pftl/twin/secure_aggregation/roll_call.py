"""Choose the members of a secure sum from the twins' replies to a roll call."""

from collections.abc import Sequence, Set

from p2pftl.twin.secure_aggregation.masking import Roster
from p2pftl.twin.secure_aggregation.wire import (
    FEW_SITES,
    MAX_ROUND,
    SILENT,
    SecureSumOutcome,
    SubtreeAvailability,
)
from p2pftl.twin.security.keys import KeyRing


def merge_availability_reports(calls: Sequence[SubtreeAvailability]) -> SubtreeAvailability:
    """Merge the subtrees' reports of which twins can contribute to a secure sum."""
    opened = [call.open for call in calls if call.open]
    latest = max(opened, key=lambda roster: (roster.round, roster), default=None)
    bound = {name for call in calls if call.open in (latest, None) for name in call.bound}
    offers = {name for call in calls for name in call.offers}
    present = min(sum(call.present for call in calls), MAX_ROUND - 1)
    return SubtreeAvailability(tuple(sorted(offers)), latest, tuple(sorted(bound)), present)


def find_non_contributing_sites(names: Sequence[str], awaited: Set[str], ring: KeyRing) -> set[str]:
    """Return the sites of the `awaited` twins that have no twin among the contributors `names`."""
    return set(map(ring.get_site, awaited)) - set(map(ring.get_site, names))


def choose_roster(
    call: SubtreeAvailability, round: int, ring: KeyRing, k: int
) -> Roster | SecureSumOutcome:
    """Choose the members of the next secure sum, or return the reason why none is possible.

    An unfinished roster is repeated if all its members are present. Otherwise a new roster is
    formed without them: their values stay reserved, even if they have not masked them yet.
    """
    reserved = set(call.open.names) if call.open else set()
    absent = reserved - {*call.offers, *call.bound}
    if call.open and not absent:
        return call.open
    names = [name for name in call.offers if name not in reserved and name in ring.public]
    if ring.count_sites(names) >= k:
        return Roster(tuple((name, round) for name in names))
    return (
        SecureSumOutcome(SILENT, tuple(sorted(absent))) if absent else SecureSumOutcome(FEW_SITES)
    )
