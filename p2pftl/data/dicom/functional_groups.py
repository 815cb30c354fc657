"""Flatten the functional groups of an enhanced multi-frame image into per-frame headers.

See PS3.3 C.7.6.16: an element stands in the frame's own functional groups, in the shared ones, or
in the data set itself.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from pydicom.dataset import Dataset

SHARED_GROUPS, PER_FRAME_GROUPS = 0x52009229, 0x52009230
_GROUPS = (
    0x00289110,  # pixel measures
    0x00209113,  # plane position
    0x00209116,  # plane orientation
    0x00289145,  # pixel value transformation
    0x00189329,  # CT image frame type
    0x00189314,  # CT reconstruction
    0x00189341,  # contrast usage
    0x00209170,  # of legacy converted images: unassigned shared elements
    0x00209171,  # and unassigned elements of one frame
)

Elements = Mapping[int, Any]
"""Tag -> element as pydicom found it, its value not converted."""


def collect_elements(dataset: Dataset, tags: Collection[int]) -> Elements:
    """Return the elements with these tags that a data set has at its top level."""
    present = dataset.keys()
    return {tag: dataset.get_item(tag, keep_deferred=True) for tag in tags if tag in present}


def list_frame_elements(dataset: Dataset, tags: Collection[int]) -> list[Elements]:
    """Return the elements with these tags for each frame; nothing for an image without frames.

    Raises:
        Exception: whatever pydicom raises for a damaged sequence; it can quote the header
    """
    shared = dict(collect_elements(dataset, tags))
    for groups in _list_items(dataset, SHARED_GROUPS):
        shared |= _flatten_groups(groups, tags)
    return [
        shared | _flatten_groups(groups, tags) for groups in _list_items(dataset, PER_FRAME_GROUPS)
    ]


def _flatten_groups(groups: Dataset, tags: Collection[int]) -> dict[int, Any]:
    items = (item for group in _GROUPS for item in _list_items(groups, group))
    return {tag: element for item in items for tag, element in collect_elements(item, tags).items()}


def _list_items(dataset: Dataset, tag: int) -> Iterator[Dataset]:
    if tag in dataset:
        yield from dataset[tag].value
