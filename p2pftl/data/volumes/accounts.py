"""Count by structure what becomes of the masks between their files and the training grid.

For each structure the voxels `IN_FILE` are those `KEPT` plus all `LOSSES`. They are voxels of the
original volume.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum

from p2pftl.core import codes
from p2pftl.data.findings import DataWarning

MAX_LISTED_VALUES = 20


class VoxelOutcome(StrEnum):
    """What became of voxels, contours or masks, in the words after "3 of 12 volumes"."""

    IN_FILE = "have voxels in their masks"
    KEPT = "have voxels on the training grid"
    # voxels that are neither learnt nor scored
    UNLISTED = "have label values that are no structure; their voxels are background"
    UNCHECKED = "have voxels that do not count, by the table's column structures"
    FAINT = "have voxels of a fractional SEG below one half, which are background"
    OUTSIDE = "have voxels outside the image, which are left out"
    REPEATED = "have voxels that are drawn twice, and count once"
    # voxels that are scored, but not learnt
    COVERED = "have voxels that overlap a smaller structure, which gets them in training"
    CUT_OFF = "have voxels in the black border that is cut off, which are scored but not learnt"
    RESAMPLED = "have voxels that are lost at data.spacing, which are scored but not learnt"
    # other things than voxels
    VANISHED = "have structures that vanish on the training grid; a finer data.spacing may help"
    UNMATCHED = "have masks whose names match none of data.structures, which are left out"
    AUTOMATIC = "have masks by a program, which are left out without data.automatic_masks"
    REPLACED = "have masks that a newer one of the same name, or a person's, replaces"
    JOINED = "have several masks of one structure, which are joined"
    MANY_VALUES = "have several values in the file of one structure; all above 0 count"
    NO_AREA = "have contours that are left out: points, open lines, or not parallel to the slices"
    BETWEEN = "have contours between slices, which are moved to the nearest slice"
    SPARSE = "have contours that skip slices, where the structure counts as absent"
    CROSSING = "have contours that cross in one slice, which are joined"
    TINY = "have contours around no voxel's centre, which get the nearest voxel"


LOSSES = (
    VoxelOutcome.UNCHECKED,
    VoxelOutcome.FAINT,
    VoxelOutcome.OUTSIDE,
    VoxelOutcome.REPEATED,
    VoxelOutcome.COVERED,
    VoxelOutcome.CUT_OFF,
    VoxelOutcome.RESAMPLED,
)
Account = Mapping[str, Mapping[str, int]]
"""Name of a `VoxelOutcome` -> structure, label value or "" -> how many, in one volume."""


def add_accounts(accounts: Iterable[Account], fate: VoxelOutcome) -> Counter[str]:
    """Return how many voxels, contours or masks of each structure have a fate, in all volumes."""
    total: Counter[str] = Counter()
    for account in accounts:
        total.update(account.get(fate.name, {}))
    return total


def explain_accounts(accounts: Sequence[Account]) -> list[DataWarning]:
    """Return a note for each loss or change in some volumes, with its count by structure."""
    in_file = add_accounts(accounts, VoxelOutcome.IN_FILE)
    findings = []
    for fate in VoxelOutcome:
        counts = add_accounts(accounts, fate)
        if fate in (VoxelOutcome.IN_FILE, VoxelOutcome.KEPT) or not counts:
            continue
        if fate in LOSSES:
            text = ", ".join(
                f"{name} {n:,} of {in_file[name]:,}" for name, n in counts.most_common()
            )
        elif fate is VoxelOutcome.UNMATCHED:  # their names are header text
            text = f"{counts.total():,}"
        else:
            text = format_counts(
                counts, MAX_LISTED_VALUES if fate is VoxelOutcome.UNLISTED else None
            )
        volumes = sum(fate.name in account for account in accounts)
        problem = f"{fate}: {text}"
        findings.append(DataWarning(codes.MASK_CHANGED, problem, volumes, len(accounts), "volumes"))
    return findings


def format_counts(counts: Counter[str], most: int | None = None) -> str:
    """Return "liver (12), spleen (3)"; beyond the `most` largest, the counts are added up."""
    shown = dict(counts.most_common(most))
    if rest := counts.total() - sum(shown.values()):
        shown["others"] = rest
    return ", ".join(f"{name} ({count:,})" for name, count in shown.items())
