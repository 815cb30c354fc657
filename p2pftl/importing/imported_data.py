"""The description of a data folder from which a starter scenario is written."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TypeVar

from p2pftl.core import codes
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import Sample
from p2pftl.data.faults import Fault
from p2pftl.data.findings import SkipReason, WarningCollector

Item = TypeVar("Item")
Row = Mapping[str, str]


@dataclass(frozen=True)
class RecognisedData:
    """The detected format and layout of a data folder, for a scenario's `data` section.

    Attributes:
        path: folder that the source reads
        patients: number of patients, or a lower bound if only a sample of the files was read
        has_patients: whether the patient of each image is known
        keys: further keys of the source; `manifest` is a Path
        table: rows of a table that the source needs and that is still to be written
        columns: columns of a table that the user must write, "" if none is missing
        origins: patient, site, scanner and split of each line or file, if these are known. A
            picture also has its file and label.
        classes: the names of the labels in `origins`, if each picture has one class
        left_out: counted phrases for the files that will not be read
        image_side: the longest side of the sampled pictures in pixels, or 0 if unknown
        has_large_boxes: whether the findings are so large that a detector learns from whole images
        boxed_slices: the number of DICOM slices with a box
        note: advice on another way to read the data, or ""
        images: the files of the images or volumes, without their masks
        faults: the files that are known to be faulty, which `left_out` does not count
    """

    use: str
    found: str
    path: Path
    patients: int
    keys: Mapping[str, object] = field(default_factory=dict)
    table: Sequence[Row] = field(default=(), repr=False)
    columns: str = ""
    origins: Sequence[Sample] = field(default=(), repr=False)
    classes: Sequence[str] = field(default=(), kw_only=True)
    has_patients: bool = False
    left_out: Sequence[str] = ()
    image_side: int = 0
    has_large_boxes: bool = False
    boxed_slices: int = 0
    note: str = ""
    images: Sequence[Path] = field(default=(), repr=False)
    faults: Sequence[Fault] = ()


def sample_evenly(items: Sequence[Item], count: int) -> Sequence[Item]:
    """Return at most `count` items, evenly spread."""
    count = min(count, len(items))
    return [items[k * len(items) // count] for k in range(count)]


def summarize_exclusion_reasons(reasons: Iterable[SkipReason], noun: str = "image") -> list[str]:
    """Return one phrase with a count for each distinct reason why items were left out."""
    return [
        f"{format_count(count, noun)}: {reason.text.removeprefix('left out: ')}"
        for reason, count in Counter(reasons).items()
    ]


def add_faults_of_listing(data: RecognisedData, notes: WarningCollector) -> RecognisedData:
    """Add the cases without a mask and the counts of other faulty table lines to a description."""
    lines = [reason for reason in notes.reasons["lines"] if reason.code != codes.MISSING_MASK]
    faults = [fault for fault in notes.skipped if fault.error.code == codes.MISSING_MASK]
    return replace(data, left_out=summarize_exclusion_reasons(lines, "table line"), faults=faults)
