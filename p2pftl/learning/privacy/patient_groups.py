"""Protect statistics without noise against differencing attacks, by grouping patients.

A twin sends a new version of its statistics when its data change. Subtracting two versions reveals
the patients in which they differ. So released patients are partitioned into groups of at least m
(`min_patients`), and every version is a union of whole groups. Any linear combination of versions
then also consists of whole groups. Groups can be split, but are never merged or extended.

For example, take m = 3 and a released group of 8 patients of one class. Two new patients wait for a
third. If one of the 8 withdraws, two others are removed as cover, which splits the group into 5 and
3.

It is not enough that two versions differ by m patients. If m new patients replace one who
withdraws, the difference of the outer products has a negative eigenvalue, whose eigenvector reveals
that patient.

With several labels, the sums of different labels can be subtracted too. Each combination of labels
therefore counts as a class, and each set of known labels needs m patients in a group.

If labels belong to studies, a twin sends sums of study means and sums of key slices. A patient's
division into studies and first key slices therefore stay fixed. Studies of one slice cancel when
the two sums are subtracted, so the patients with longer studies must meet the minimums alone.
A study has one set of key slices for all its labels. If two labels selected the same slices in all
studies but one, the difference of their sums would show that study.
"""

import hashlib
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from p2pftl.data.bags import encode_keys_as_integers

MIN_PER_CLASS = 3  # with fewer patients, a class's sum is close to one patient's embedding
_KNOWN_PREFIX = "\tknown "  # no class name has a control character
_SLICES_SUFFIX = "\tslices"


class CandidateImage(NamedTuple):
    """A candidate image for a twin's class statistics.

    Attributes:
        image: hash of its pixels
        is_key: whether the image is proposed as a key slice, or None if all slices are wanted.
            Only a patient's first proposal counts, because a change would show in the difference.
        targets: the labels or the value of an image that has no class, with NaN for unknown
        bag: number of the study whose label the image shares with other images, or None
    """

    patient: int
    image: bytes
    label: str
    is_key: bool | None = None
    targets: tuple[float, ...] = ()
    bag: int | None = None

    @property
    def content_hash(self) -> bytes:
        """A hash that changes with the pixels, the label or the targets."""
        text = repr(self.targets) if self.targets else self.label
        return hashlib.sha256(self.image + text.encode()).digest()[:16]

    @property
    def categories(self) -> tuple[str, ...]:
        """The names of this image's groups, such as its class, whose sum a receiver can isolate."""
        if not self.targets and self.bag is not None:
            return self.label, self.label + _SLICES_SUFFIX, _KNOWN_PREFIX + _SLICES_SUFFIX
        if not self.targets:
            return (self.label,)
        # Values of 0 and 1 also count as classes in regression. If all other values are 0, the sum
        # of value times embedding is the embedding of one patient.
        combination = "".join(str(int(value)) if value in (0, 1) else "x" for value in self.targets)
        known = "".join("n" if math.isnan(value) else "y" for value in self.targets)
        names = combination, _KNOWN_PREFIX + known
        return names if self.bag is None else (*names, *(name + _SLICES_SUFFIX for name in names))


@dataclass(frozen=True)
class ReleasedPatient:
    """The image hashes and labels that a patient had when their statistics were first shared.

    Attributes:
        bags: for each image, the number of its study within the patient. Empty if no images share
            a label.
        key_slices: those of `images` that were released as key slices, if any
    """

    patient: int
    images: tuple[bytes, ...]
    labels: tuple[str, ...]
    bags: tuple[int, ...] = ()
    key_slices: tuple[bytes, ...] = ()


PatientGroup = tuple[ReleasedPatient, ...]


@dataclass(frozen=True)
class ReleaseSelection:
    """The images whose statistics may be shared, and counts of the patients left out.

    Attributes:
        groups: the partition, which must be stored before the statistics are sent
        is_used: whether each offered image is selected
        waiting: number of new patients who must wait for more patients, in all or of their class
        changed: number of patients who were released with other images or labels
        covering: number of patients who are left out to hide another patient's withdrawal
    """

    groups: tuple[PatientGroup, ...]
    is_used: tuple[bool, ...]
    waiting: int
    changed: int
    covering: int


def select_groups(
    groups: Sequence[PatientGroup], offered: Sequence[CandidateImage], min_patients: int
) -> ReleaseSelection:
    """Select the images to share statistics of, in patient groups that hide each individual.

    A patient counts as withdrawn while one of the images first released is missing, relabelled
    or moved to another study. The same offer gives the same selection again.
    """
    keys = [image.content_hash for image in offered]
    # A copy of a file must not count twice, or the difference would be that image.
    row_of = {key: row for row, key in enumerate(keys)}
    # Studies of different patients can contain the same image, such as a blank slice.
    own_row_of = {
        (one.patient, keys[row]): row for row, one in enumerate(offered) if one.bag is not None
    }

    def find_rows(member: ReleasedPatient, images: Iterable[bytes]) -> list[int]:
        return [own_row_of.get((member.patient, key), row_of[key]) for key in images]

    def is_intact(member: ReleasedPatient) -> bool:
        if not all(key in row_of for key in member.images):
            return False
        return member.bags == _number_bags(
            [offered[row] for row in find_rows(member, member.images)]
        )

    def fix_key_slices(member: ReleasedPatient) -> ReleasedPatient:
        proposed = (keys[row] for row in find_rows(member, member.images) if offered[row].is_key)
        return replace(member, key_slices=member.key_slices or tuple(proposed))

    known = {member.patient for group in groups for member in group}
    new = _list_patients(one for one in offered if one.patient not in known)
    # Split withdrawn patients off their groups, and form one group of the new patients.
    parts = [part for group in groups for part in _split_group(group, is_intact, min_patients)]
    if len(fresh := _drop_rare_classes(new, min_patients)) >= min_patients:
        parts.append(fresh)
    wants_key_slices = any(one.is_key is not None for one in offered)
    if wants_key_slices:
        parts = [
            tuple(map(fix_key_slices, part)) if all(map(is_intact, part)) else part
            for part in parts
        ]
    used = [member for part in parts if all(map(is_intact, part)) for member in part]
    if len(used) < min_patients:  # these groups were formed under a lower limit
        used = []
    rows = {
        row
        for member in used
        for row in find_rows(member, member.key_slices if wants_key_slices else member.images)
    }
    left_out = {image.patient for image in offered} - {offered[row].patient for row in rows}
    intact = {m.patient for group in groups for m in group if is_intact(m)}
    return ReleaseSelection(
        tuple(parts),
        tuple(row in rows for row in range(len(offered))),
        waiting=len(left_out - known),
        changed=len(left_out & known - intact),
        covering=len(left_out & intact),
    )


def _list_patients(offered: Iterable[CandidateImage]) -> PatientGroup:
    """Group images by patient, sorted by image hash so that the order reveals nothing."""
    by_patient: dict[int, dict[bytes, CandidateImage]] = defaultdict(dict)
    for image in offered:
        by_patient[image.patient][image.content_hash] = image
    members = [
        ReleasedPatient(
            patient,
            tuple(sorted(own)),
            tuple(sorted({name for i in own.values() for name in i.categories})),
            _number_bags([own[key] for key in sorted(own)]),
        )
        for patient, own in by_patient.items()
    ]
    return tuple(sorted(members, key=lambda member: member.images))


def _number_bags(images: Sequence[CandidateImage]) -> tuple[int, ...]:
    """Number a patient's studies independently of other patients. See `ReleasedPatient.bags`."""
    if all(image.bag is None for image in images):
        return ()
    studies = (image.image if image.bag is None else image.bag for image in images)
    return tuple(encode_keys_as_integers(studies).tolist())


def _count_classes(members: Iterable[ReleasedPatient]) -> Counter[str]:
    return Counter(label for member in members for label in member.labels)


def _get_minimum(label: str, min_patients: int) -> int:
    """Return the number of patients that a class, or a set of known labels, needs in a group."""
    return min_patients if label.startswith(_KNOWN_PREFIX) else min(MIN_PER_CLASS, min_patients)


def _drop_rare_classes(members: Sequence[ReleasedPatient], min_patients: int) -> PatientGroup:
    """Drop the patients of classes that have too few patients, until no such class remains."""
    while rare := {
        label
        for label, count in _count_classes(members).items()
        if count < _get_minimum(label, min_patients)
    }:
        members = [member for member in members if rare.isdisjoint(member.labels)]
    return tuple(members)


def _split_group(
    group: PatientGroup, is_intact: Callable[[ReleasedPatient], bool], min_patients: int
) -> list[PatientGroup]:
    """Split withdrawn patients off a group, along with enough others to hide who withdrew.

    The others, called the cover, come from every class, so that the class counts do not reveal a
    withdrawn patient's label. The group stays whole if too few patients would remain.
    """
    staying = [member for member in group if is_intact(member)]
    if len(staying) == len(group):
        return [group]
    cover_size = min_patients if min_patients > 1 else 0
    leaving = _count_classes({*group} - {*staying})

    def add_patient_with_label(label: str) -> bool:
        cover = next((member for member in staying if label in member.labels), None)
        if cover:
            staying.remove(cover)
            leaving.update(cover.labels)
        return cover is not None

    # Take cover from every class first, then fill up from the largest class.
    for label in sorted(
        _count_classes(group), key=lambda one: (_get_minimum(one, cover_size), one)
    ):
        while leaving[label] < _get_minimum(label, cover_size) and add_patient_with_label(label):
            pass
    while staying and len(group) - len(staying) < cover_size:
        counts = _count_classes(staying)
        add_patient_with_label(max(sorted(counts), key=counts.__getitem__))
    kept = _drop_rare_classes(staying, min_patients)
    if len(kept) < min_patients:
        return [group]
    gone = {*group} - {*kept}
    return [kept, tuple(member for member in group if member in gone)]
