"""Reuse a result between rounds, in most of which neither the images nor the records change."""

from collections.abc import Callable


class LastResult[T]:
    """A cache that holds the result of the latest computation."""

    def __init__(self) -> None:
        self._entry: tuple[object, T] | None = None

    def get_or_compute(self, key: object, compute: Callable[[], T]) -> T:
        """Return the cached result if `key` equals the last key, and otherwise call `compute`."""
        if self._entry is None or self._entry[0] != key:
            self._entry = key, compute()
        return self._entry[1]
