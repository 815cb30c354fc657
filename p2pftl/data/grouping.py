"""Group items by a key. The groups are in the order in which their keys first occur."""

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence


def group_by[Item, Key: Hashable](
    items: Iterable[Item], key: Callable[[Item], Key]
) -> dict[Key, list[Item]]:
    """Return the items of each key, in their order. The items need not be sorted."""
    groups: dict[Key, list[Item]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


def collect_values[Key: Hashable, Item](
    pairs: Iterable[tuple[Key, Item]],
) -> defaultdict[Key, set[Item]]:
    """Return the distinct values of each key in (key, value) pairs. Any other key has none."""
    values = defaultdict(set)
    for key, value in pairs:
        values[key].add(value)
    return values


def take_most_common[Key: Hashable, Item](pairs: Iterable[tuple[Key, Item]]) -> dict[Key, Item]:
    """Map each key to the value with which it occurs most often."""
    return dict(pair for pair, _ in reversed(Counter(pairs).most_common()))


def sample_evenly[Item](items: Sequence[Item], count: int) -> Sequence[Item]:
    """Return at most `count` items, evenly spread."""
    count = min(count, len(items))
    return [items[k * len(items) // count] for k in range(count)]
