"""Collect the structures in one volume's masks by matching mask names to patterns."""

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
        patterns: for each structure, a regular expression that must match a whole mask name
        regions: voxels of each structure. Structures that were not contoured are missing.
        values: the lowest value that each structure has in its first label map
        palette: the colour 0xRRGGBB of each value, if the masks have a palette
        has_colours: whether the values are themselves colours
        has_separate_files: whether structures have mask files of their own
        mask_values: see `VolumeFiles`
        undrawn_value: the value that marks the voxels that nobody has drawn, or None
        undrawn: those voxels
    """

    patterns: Mapping[str, str]
    shape: Shape
    where: str
    regions: dict[str, Region] = field(default_factory=dict)
    account: dict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    values: dict[str, int] = field(default_factory=dict)
    palette: dict[int, int] = field(default_factory=dict)
    has_colours: bool = False
    has_separate_files: bool = False
    mask_values: Sequence[tuple[int, str]] = ()
    undrawn_value: int | None = None
    undrawn: Region = field(default_factory=lambda: join_regions([]))

    def match_mask_name(self, name: str) -> list[str]:
        """Return the structures whose pattern matches a mask name."""
        return [own for own, pattern in self.patterns.items() if re.fullmatch(pattern, name)]

    def get_regions_by_structure_id(self) -> dict[int, Region]:
        """Return the regions keyed by structure number, counted from 1."""
        numbers = {name: number for number, name in enumerate(self.patterns, 1)}
        return {numbers[name]: region for name, region in self.regions.items()}

    def count_outcome(
        self, outcome: VoxelOutcome, structures: Iterable[str], number: SupportsInt = 1
    ) -> None:
        """Record how much of each structure's mask was kept, changed or lost during loading."""
        if not number:
            return
        for name in structures:
            self.account[outcome.name][name] += int(number)

    def add_mask(self, structures: Sequence[str], parts: Sequence[Region], faint: int = 0) -> None:
        """Add a mask's voxels to each of the named anatomical structures.

        Args:
            parts: pieces of the mask, which may overlap and extend beyond the volume
            faint: number of additional voxels whose fractional values are below the threshold

        Raises:
            DataError: E342 if the mask has voxels, but all are outside the volume or below the
                threshold
        """
        inside = [part.clip(self.shape) for part in parts]
        drawn = sum(part.size for part in parts)
        size = sum(part.size for part in inside)
        if drawn + faint and not size:
            fault = "lies outside the image" if drawn else "has only fractions below one half"
            raise DataError(
                codes.MASK_MISMATCH,
                f"the mask of {structures[0]} {fault}",
                where=self.where,
                fix="export a binary mask on the voxel grid of the volume",
            )
        self.count_outcome(VoxelOutcome.IN_FILE, structures, drawn + faint)
        self.count_outcome(VoxelOutcome.FAINT, structures, faint)
        self.count_outcome(VoxelOutcome.OUTSIDE, structures, drawn - size)
        for name in structures:
            earlier = [self.regions[name]] if name in self.regions else []
            self.regions[name] = joined = join_regions([*earlier, *inside])
            self.count_outcome(VoxelOutcome.JOINED, [name], len(earlier))
            self.count_outcome(
                VoxelOutcome.REPEATED, [name], size + sum(r.size for r in earlier) - joined.size
            )
