"""The rule for several DICOM masks of one series, in folders and at a node.

1. A region that a program has drawn counts only if the user asks for that, and then only for a
   structure that no person has drawn. The answers of p2pftl are such regions.
2. Of regions with the same name, the one in the newest file counts. All others are joined.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from pydicom.dataset import Dataset

from p2pftl.data.dicom.dicom_file import read_elements
from p2pftl.data.dicom.elements import Elements
from p2pftl.data.volumes.accounts import VoxelOutcome
from p2pftl.data.volumes.structures import FoundStructures

# In a de-identified copy, different names may have become one. Its descriptions keep them apart.
NAME_MARK = "p2pftl name "
_MOMENTS = [
    (f"{name}Date", f"{name}Time")
    for name in ("StructureSet", "Content", "InstanceCreation", "Series")
]
_DUMMY_DATE = "19000101"


@dataclass(frozen=True)
class Drawing:
    """A region of an RTSTRUCT, or a segment of a SEG.

    Attributes:
        key: equal for those that replace each other
        is_automatic: whether its file says that no person had a part in it
    """

    name: str = field(repr=False)
    key: str = field(repr=False)
    is_automatic: bool

    @classmethod
    def from_item(cls, item: Dataset) -> Drawing:
        """Read an item of StructureSetROISequence or SegmentSequence."""

        def read(of_region: str, of_segment: str) -> str:
            return str(item.get(of_region) or item.get(of_segment) or "")

        name = read("ROIName", "SegmentLabel")
        mark = read("ROIDescription", "SegmentDescription")
        algorithm = read("ROIGenerationAlgorithm", "SegmentAlgorithmType").strip().upper()
        key = mark if mark.startswith(NAME_MARK) else name.strip().casefold()
        return cls(name, key, algorithm == "AUTOMATIC")


def read_creation_time(elements: Elements) -> str:
    """Return when a mask was made as YYYYMMDDHHMMSSFFFFFF, "" if it does not say."""
    for keywords in _MOMENTS:
        date, time = (re.sub(r"\D", "", elements.text(keyword)) for keyword in keywords)
        if len(date) == len(_DUMMY_DATE) and date != _DUMMY_DATE:
            return date + time[:12].ljust(12, "0")
    return ""


class MaskChoice:
    """Decides which drawings count, while the files are read as `order_files` yields them."""

    def __init__(self, found: FoundStructures, takes_automatic: bool) -> None:
        self._found = found
        self._takes_automatic = takes_automatic
        self._age = ("", 0)  # of the file that is being read; newer is greater
        self._ages: dict[str, tuple[str, int]] = {}  # key of a drawing -> that of its newest file
        self._by_people: frozenset[str] | None = None  # known once their drawings are read

    def order_files(self, places: Mapping[Path, int]) -> Iterator[Path]:
        """Yield the files, the newest first; then again for what programs have drawn, if asked.

        Args:
            places: file -> its place in the user's list; at equal times the later one is newer
        """
        where = self._found.where
        keywords = [key for pair in _MOMENTS for key in pair]
        ages = {
            path: (read_creation_time(read_elements(path, where, *keywords)), place)
            for path, place in places.items()
        }
        for _ in range(1 + self._takes_automatic):
            for path in sorted(ages, key=ages.__getitem__, reverse=True):
                self._age = ages[path]
                yield path
            self._by_people = frozenset(self._found.regions)
            self._ages = {}

    def admit(self, drawing: Drawing) -> list[str]:
        """Return the structures for which a drawing counts, and account for the others."""
        found = self._found
        is_turn_of_programs = self._by_people is not None
        structures = found.match(drawing.name)
        if not is_turn_of_programs:
            found.count(VoxelOutcome.UNMATCHED, [""], not structures)
            is_unasked = drawing.is_automatic and not self._takes_automatic
            found.count(VoxelOutcome.AUTOMATIC, structures, is_unasked)
        if drawing.is_automatic != is_turn_of_programs:
            return []
        is_old = self._ages.get(drawing.key, self._age) > self._age
        replaced = [name for name in structures if is_old or name in (self._by_people or ())]
        found.count(VoxelOutcome.REPLACED, replaced)
        return [name for name in structures if name not in replaced]

    def note_drawn(self, drawing: Drawing) -> None:
        """Let a drawing replace older ones. A region without contours is only a name."""
        self._ages.setdefault(drawing.key, self._age)
