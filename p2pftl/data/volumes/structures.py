"""Structures found in the masks of a volume, by the patterns of their names."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from p2pftl.data.volumes.geometry import Array

Patterns = Sequence[re.Pattern[str]]


@dataclass(frozen=True)
class FoundStructures:
    """The structures in one file of masks.

    Attributes:
        mask: uint8: 0, or the number of a structure, from 1
        numbers: numbers of the structures that the file has
    """

    mask: Array
    numbers: set[int] = field(default_factory=set)

    def add(self, numbers: set[int], inside: Array) -> None:
        """Add structures with the same voxels. Where structures overlap the last one counts."""
        self.numbers.update(numbers)
        np.maximum(self.mask, max(numbers), out=self.mask, where=inside)


def match_name(name: str, patterns: Patterns) -> set[int]:
    """Return the numbers of the structures, from 1, that have this name."""
    return {number for number, pattern in enumerate(patterns, 1) if pattern.fullmatch(name)}
