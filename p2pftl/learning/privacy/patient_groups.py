"""Choose the patients of statistics without noise, so that no difference shows fewer than m.

Released patients are partitioned into groups of at least m, and every version of the statistics is
a union of whole groups. So is every linear combination of versions. A group is only ever split.

It is not enough that two versions differ by m patients: if m new ones replace one who withdraws,
the difference of the outer products has one negative eigenvector, which shows that patient.
"""

from __future__ import annotations

import hashlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass
from typing import NamedTuple

MIN_PER_CLASS = 3  # the sum of a class with fewer patients is nearly the embedding of one


class OfferedImage(NamedTuple):
    """An image that a twin would put into its statistics.

    Attributes:
        image: hash of its pixels
        is_key: False for a slice that is not chosen now. It counts only if it was released before:
            another choice among a patient's slices would show single ones in the difference
    """

    patient: int
    image: bytes
    label: str
    is_key: bool = True

    @property
    def key(self) -> bytes:
        """A hash that changes with the pixels or the label."""
        return hashlib.sha256(self.image + self.label.encode()).digest()[:16]


@dataclass(frozen=True)
class ReleasedPatient:
    """A patient as first released; `images` holds the sorted keys of `OfferedImage`."""

    patient: int
    images: tuple[bytes, ...]
    labels: tuple[str, ...]


PatientGroup = tuple[ReleasedPatient, ...]


@dataclass(frozen=True)
class Selection:
    """Result of `select_groups`.

    Attributes:
        groups: the partition, which must be stored before the statistics are sent
        is_used: for each offered image
        waiting: number of new patients who are too few for a group, or whose class is
        changed: number of patients who were released with other images or labels
        covering: number of patients who are left out so that another one does not show
    """

    groups: tuple[PatientGroup, ...]
    is_used: tuple[bool, ...]
    waiting: int
    changed: int
    covering: int


def select_groups(
    groups: Sequence[PatientGroup], offered: Sequence[OfferedImage], min_patients: int
) -> Selection:
    """Return the offered images that make up whole groups, after splitting and adding groups.

    A patient counts as withdrawn while one of the images first released is missing or relabelled.
    The same offer gives the same selection again.
    """
    keys = [image.key for image in offered]
    present = frozenset(keys)
    known = {member.patient for group in groups for member in group}
    new = _list_patients(one for one in offered if one.is_key and one.patient not in known)
    parts = [part for group in groups for part in _split_group(group, present, min_patients)]
    if len(fresh := _drop_rare_classes(new, min_patients)) >= min_patients:
        parts.append(fresh)
    used = [member for part in parts if _is_present(part, present) for member in part]
    if len(used) < min_patients:  # their groups are of a time with a lower limit
        used = []
    # A copy of a file must not count twice, or the difference would be that image.
    row_of = {key: row for row, key in enumerate(keys)}
    rows = {row_of[key] for member in used for key in member.images}
    left_out = {image.patient for image in offered} - {offered[row].patient for row in rows}
    intact = {m.patient for group in groups for m in group if _is_present([m], present)}
    return Selection(
        tuple(parts),
        tuple(row in rows for row in range(len(offered))),
        waiting=len(left_out - known),
        changed=len(left_out & known - intact),
        covering=len(left_out & intact),
    )


def _list_patients(offered: Iterable[OfferedImage]) -> PatientGroup:
    """Return the patients in the order of their hashes, which says nothing about them."""
    by_patient: dict[int, list[OfferedImage]] = defaultdict(list)
    for image in offered:
        by_patient[image.patient].append(image)
    members = [
        ReleasedPatient(
            patient, tuple(sorted({i.key for i in own})), tuple(sorted({i.label for i in own}))
        )
        for patient, own in by_patient.items()
    ]
    return tuple(sorted(members, key=lambda member: member.images))


def _is_present(members: Iterable[ReleasedPatient], present: Set[bytes]) -> bool:
    return all(key in present for member in members for key in member.images)


def _count_classes(members: Iterable[ReleasedPatient]) -> Counter[str]:
    return Counter(label for member in members for label in member.labels)


def _drop_rare_classes(members: Sequence[ReleasedPatient], min_patients: int) -> PatientGroup:
    """Leave out patients until each class that remains has enough of them."""
    least = min(MIN_PER_CLASS, min_patients)
    while rare := {label for label, count in _count_classes(members).items() if count < least}:
        members = [member for member in members if rare.isdisjoint(member.labels)]
    return tuple(members)


def _split_group(group: PatientGroup, present: Set[bytes], min_patients: int) -> list[PatientGroup]:
    """Split off the withdrawn patients with their cover, if both parts are then large enough.

    The cover has patients of every class, so that its counts do not tell the withdrawn one's label.
    """
    staying = [member for member in group if _is_present([member], present)]
    if len(staying) == len(group):
        return [group]
    cover_size = min_patients if min_patients > 1 else 0
    leaving = _count_classes({*group} - {*staying})

    def add_cover(label: str) -> bool:
        cover = next((member for member in staying if label in member.labels), None)
        if cover:
            staying.remove(cover)
            leaving.update(cover.labels)
        return cover is not None

    for label in sorted(_count_classes(group)):
        while leaving[label] < min(MIN_PER_CLASS, cover_size) and add_cover(label):
            pass
    while staying and len(group) - len(staying) < cover_size:
        counts = _count_classes(staying)
        add_cover(max(sorted(counts), key=counts.__getitem__))
    kept = _drop_rare_classes(staying, min_patients)
    if len(kept) < min_patients:
        return [group]
    gone = {*group} - {*kept}
    return [kept, tuple(member for member in group if member in gone)]
