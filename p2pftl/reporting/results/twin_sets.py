"""Sets of participants as bit masks, which take 125 bytes for 1,000 twins."""

from collections.abc import Iterable
from functools import reduce
from operator import or_


class TwinSets:
    """A conversion between names and bit masks. Bit k stands for `names[k]`."""

    def __init__(self, names: Iterable[str]) -> None:
        self._bits = {name: 1 << position for position, name in enumerate(names)}

    def pack(self, *names: str) -> int:
        """Return the mask of the given names, without any that are unknown."""
        return unite(self._bits.get(name, 0) for name in names)

    def unpack(self, mask: int) -> list[str]:
        """Return the names in a mask."""
        return [name for name, bit in self._bits.items() if mask & bit]


def unite(masks: Iterable[int]) -> int:
    """Return the union of sets."""
    return reduce(or_, masks, 0)
