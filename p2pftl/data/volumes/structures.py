"""Collect the structures in the masks of one volume, by the patterns of their names."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import SupportsInt

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.volumes.accounts import VoxelOutcome
from p2pftl.data.volumes.geometry import Shape
from p2pftl.data.volumes.regions import Region, join_regions


@dataclass
class FoundStructures:
    """The structures that the readers have found in the masks of a volume.

    Attributes:
        patterns: structure -> regular expression for the whole of its names
        regions: structure -> its voxels; one that was not contoured is missing
    """

    patterns: Mapping[str, str]
    shape: Shape
    where: str
    regions: dict[str, Region] = field(default_factory=dict)
    account: dict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))

    def match(self, name: str) -> list[str]:
        """Return the structures that a name in the masks belongs to."""
        return [own for own, pattern in self.patterns.items() if re.fullmatch(pattern, name)]

    def number_regions(self) -> dict[int, Region]:
        """Return the regions by the numbers of their structures, from 1."""
        numbers = {name: number for number, name in enumerate(self.patterns, 1)}
        return {numbers[name]: region for name, region in self.regions.items()}

    def count(self, fate: VoxelOutcome, structures: Iterable[str], number: SupportsInt = 1) -> None:
        """Add `number` to the account of each structure."""
        for name in structures if number else ():
            self.account[fate.name][name] += int(number)

    def add(self, structures: Sequence[str], parts: Sequence[Region], faint: int = 0) -> None:
        """Add one mask to each of some structures.

        Args:
            parts: its voxels; they may overlap, and reach beyond the volume
            faint: number of further voxels whose values are too low to count

        Raises:
            DataError: E342 if it has voxels, and none of them counts
        """
        inside = [part.clip(self.shape) for part in parts]
        drawn, size = (sum(part.size for part in each) for each in (parts, inside))
        if drawn + faint and not size:
            fault = "lies outside the image" if drawn else "has only fractions below one half"
            raise DataError(
                codes.MASK_MISMATCH,
                f"the mask of {structures[0]} {fault}",
                where=self.where,
                fix="export it as a binary mask on the voxels of its volume",
            )
        self.count(VoxelOutcome.IN_FILE, structures, drawn + faint)
        self.count(VoxelOutcome.FAINT, structures, faint)
        self.count(VoxelOutcome.OUTSIDE, structures, drawn - size)
        for name in structures:
            earlier = [self.regions[name]] if name in self.regions else []
            self.regions[name] = joined = join_regions([*earlier, *inside])
            self.count(VoxelOutcome.JOINED, [name], len(earlier))
            self.count(
                VoxelOutcome.REPEATED, [name], size + sum(r.size for r in earlier) - joined.size
            )
