"""Decide which masks to use when a series has several RTSTRUCT or SEG files.

The same rules apply to data folders and to a live node:

1. An automatically generated region is used only if the user asks for that, and only for a
   structure that no person has drawn. The masks predicted by p2pftl are such regions.
2. Among regions with the same name, the region in the newest file is used. Regions with different
   names that match the same structure are merged.

Example: a person draws "liver" on Monday and again on Tuesday. A program draws "liver" and "spleen"
on Wednesday. Tuesday's liver is used. The spleen is used only with `automatic_masks`.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from pydicom.dataset import Dataset

from p2pftl.data.dicom.dicom_file import read_elements
from p2pftl.data.dicom.elements import DicomElements
from p2pftl.data.volumes.accounts import VoxelOutcome
from p2pftl.data.volumes.structures import FoundStructures

# De-identification can give different regions the same name. A description with this prefix keeps
# them apart.
NAME_MARK = "p2pftl name "
_MOMENTS = [
    (f"{name}Date", f"{name}Time")
    for name in ("StructureSet", "Content", "InstanceCreation", "Series")
]
_DUMMY_DATE = "19000101"


@dataclass(frozen=True)
class MaskAnnotation:
    """One annotated structure in a DICOM mask file: an RTSTRUCT region or a SEG segment.

    Attributes:
        key: identifier shared by drawings that replace each other
        is_automatic: whether the file marks the drawing as generated without human input
    """

    name: str = field(repr=False)
    key: str = field(repr=False)
    is_automatic: bool

    @classmethod
    def from_item(cls, item: Dataset) -> MaskAnnotation:
        """Read an item of StructureSetROISequence or SegmentSequence."""

        def read_attribute(of_region: str, of_segment: str) -> str:
            return str(item.get(of_region) or item.get(of_segment) or "")

        name = read_attribute("ROIName", "SegmentLabel")
        mark = read_attribute("ROIDescription", "SegmentDescription")
        algorithm = read_attribute("ROIGenerationAlgorithm", "SegmentAlgorithmType").strip().upper()
        key = mark if mark.startswith(NAME_MARK) else name.strip().casefold()
        return cls(name, key, algorithm == "AUTOMATIC")


def read_creation_time(elements: DicomElements) -> str:
    """Return a mask's creation time as YYYYMMDDHHMMSSFFFFFF, or "" if it is unknown."""
    for keywords in _MOMENTS:
        date, time = (re.sub(r"\D", "", elements.get_text(keyword)) for keyword in keywords)
        if len(date) == len(_DUMMY_DATE) and date != _DUMMY_DATE:
            return date + time[:12].ljust(12, "0")
    return ""


class MaskSelector:
    """A selector that prefers manual to automatic masks, and newer to older masks.

    The files must be read in the order in which `order_masks_by_preference` yields them.
    """

    def __init__(self, found: FoundStructures, takes_automatic: bool) -> None:
        self._found = found
        self._takes_automatic = takes_automatic
        self._age = ("", 0)  # (time, list position) of the current file; newer is greater
        self._ages: dict[str, tuple[str, int]] = {}  # age of the newest file, by drawing key
        self._by_people: frozenset[str] | None = None  # manual structures, set after the first pass

    def order_masks_by_preference(self, places: Mapping[Path, int]) -> Iterator[Path]:
        """Yield mask files newest first: for manual masks, then for automatic ones if allowed.

        Args:
            places: position of each file in the user's list. If creation times are equal, the later
                position counts as newer.
        """
        where = self._found.where
        keywords = [key for pair in _MOMENTS for key in pair]
        ages = {
            path: (read_creation_time(read_elements(path, where, *keywords)), place)
            for path, place in places.items()
        }
        passes = 2 if self._takes_automatic else 1
        for _ in range(passes):
            for path in sorted(ages, key=ages.__getitem__, reverse=True):
                self._age = ages[path]
                yield path
            self._by_people = frozenset(self._found.regions)
            self._ages = {}

    def select_structures(self, drawing: MaskAnnotation) -> list[str]:
        """Return the anatomical structures that should take their mask from this annotation."""
        found = self._found
        is_automatic_pass = self._by_people is not None
        structures = found.match_mask_name(drawing.name)
        if not is_automatic_pass:
            found.count_outcome(VoxelOutcome.UNMATCHED, [""], not structures)
            is_unwanted = drawing.is_automatic and not self._takes_automatic
            found.count_outcome(VoxelOutcome.AUTOMATIC, structures, is_unwanted)
        # The first pass takes manual drawings, and the second pass automatic drawings.
        if drawing.is_automatic != is_automatic_pass:
            return []
        is_old = self._ages.get(drawing.key, self._age) > self._age
        replaced = [name for name in structures if is_old or name in (self._by_people or ())]
        found.count_outcome(VoxelOutcome.REPLACED, replaced)
        return [name for name in structures if name not in replaced]

    def mark_annotation_used(self, drawing: MaskAnnotation) -> None:
        """Record a region or segment as used, so that it replaces older ones of that name.

        Do not call this for a region without contours, which must not replace anything.
        """
        self._ages.setdefault(drawing.key, self._age)
