"""Count the mask voxels that are kept or lost between the files and the training grid.

For each structure, `IN_FILE` equals `KEPT` plus the sum of all `LOSSES`. These counts are in voxels
of the original volume.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum

from p2pftl.core import codes
from p2pftl.data.findings import DataWarning

MAX_LISTED_VALUES = 20


class VoxelOutcome(StrEnum):
    """The ways in which mask voxels, contours or masks are kept, changed or lost on loading.

    Each value is a text that completes a phrase such as "3 of 12 volumes".
    """

    IN_FILE = "have voxels in their masks"
    KEPT = "have voxels on the training grid"
    # voxels that are neither learnt nor scored
    UNLISTED = "have label values that match no structure; their voxels are background"
    UNCHECKED = "have voxels that are excluded by the table's column structures"
    FAINT = "have voxels of a fractional SEG below one half, which are background"
    OUTSIDE = "have voxels outside the image, which are left out"
    REPEATED = "have voxels that are drawn twice, and count once"
    # voxels that are scored, but not learnt
    COVERED = "have voxels that overlap a smaller structure, which gets them in training"
    CUT_OFF = "have voxels in the black border that is cut off, which are scored but not learnt"
    RESAMPLED = "have voxels that are lost at data.spacing, which are scored but not learnt"
    # outcomes that count structures, masks or contours instead of voxels
    VANISHED = "have structures that vanish on the training grid; a finer data.spacing may help"
    COARSE = "have structures that lose most of their voxels; choose a finer data.spacing"
    BLACK = "have structures that are as black as their surroundings; set a wider data.window"
    WHITE = "have structures that are as white as their surroundings; set a wider data.window"
    UNMATCHED = "have masks whose names match none of data.structures, which are left out"
    AUTOMATIC = "have automatic masks, which are left out without data.automatic_masks"
    REPLACED = "have masks that are replaced by a newer mask of the same name or by a manual mask"
    JOINED = "have several masks of one structure, which are joined"
    MANY_VALUES = "have several values in the file of one structure; all above 0 count"
    SMEARED = "have masks blurred by JPEG or resizing, whose pixels get the nearest label"
    SCALED = "have masks of another size, which are scaled to their picture"
    NO_AREA = "have contours that are left out: points, open lines, or not parallel to the slices"
    BETWEEN = "have contours between slices, which are moved to the nearest slice"
    SPARSE = "have contours that skip slices, where the structure counts as absent"
    FEW_SLICES = "have masks on only some slices; the others count as background"
    FILLED = "have whole slices filled with one value, which counts as drawn"
    UNDRAWN = "have voxels that nobody has drawn, which count neither in training nor in a score"
    CROSSING = "have contours that cross in one slice, which are joined"
    TINY = "have contours that enclose no voxel centre, which get the nearest voxel"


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
"""One volume's counts, by `VoxelOutcome` name and then by structure, label value or ""."""


def sum_outcome_counts(accounts: Iterable[Account], outcome: VoxelOutcome) -> Counter[str]:
    """Total one mask-loading counter, such as lost voxels, over all volumes, per structure."""
    total: Counter[str] = Counter()
    for account in accounts:
        total.update(account.get(outcome.name, {}))
    return total


def explain_mask_changes(accounts: Sequence[Account], unit: str = "volumes") -> list[DataWarning]:
    """Return a warning for each kind of mask loss or change, with counts by structure."""
    in_file = sum_outcome_counts(accounts, VoxelOutcome.IN_FILE)
    warnings = []
    for outcome in VoxelOutcome:
        counts = sum_outcome_counts(accounts, outcome)
        if outcome in (VoxelOutcome.IN_FILE, VoxelOutcome.KEPT) or not counts:
            continue
        if outcome in LOSSES:
            text = ", ".join(
                f"{name} {n:,} of {in_file[name]:,}" for name, n in counts.most_common()
            )
        elif counts.keys() == {""}:  # whole masks, whose names come from files and are not shown
            text = f"{counts.total():,}"
        else:
            text = format_counts(
                counts, MAX_LISTED_VALUES if outcome is VoxelOutcome.UNLISTED else None
            )
        volumes = sum(outcome.name in account for account in accounts)
        problem = f"{outcome}: {text}"
        warnings.append(DataWarning(codes.MASK_CHANGED, problem, volumes, len(accounts), unit))
    return warnings


def format_counts(counts: Counter[str], most: int | None = None) -> str:
    """Format counts as "liver (12), spleen (3)".

    At most `most` names are shown, and the rest are summed as "others".
    """
    shown = dict(counts.most_common(most))
    if rest := counts.total() - sum(shown.values()):
        shown["others"] = rest
    return ", ".join(f"{name} ({count:,})" for name, count in shown.items())
