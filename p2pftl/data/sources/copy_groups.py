"""Keep near copies together in every split, and warn where that is not possible."""

import hashlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.data.bags import encode_keys_as_integers, group_rows
from p2pftl.data.cache.decode_cache import DecodeCache, DecodedItem, Decoder
from p2pftl.data.cohort import Catalogue, Sample, SiteSource, number_patients
from p2pftl.data.findings import DataWarning
from p2pftl.data.grouping import group_by
from p2pftl.data.near_copies import NearCopies, Rows, find_near_copies
from p2pftl.data.patients import merge_linked_patient_keys

MIN_CACHED_IMAGES = 2000  # a smaller search takes a fraction of a second
# In an oversized group, a pair stays linked if its distance is below this fraction of the median.
_STANDS_OUT = 0.25
_TOGETHER = "are near copies of others, and stay with them in the split"
_TOO_MANY = (
    "look like near copies of too many others to stay with them in the split; if they show the"
    " same patients, scores are optimistic: name the patients in a table"
)
_OTHER_PATIENT = (
    "have near copies under another patient id. The patients stay as named; if two ids are one"
    " person, scores are optimistic until you give that person one id"
)
_OTHER_SITE = "have near copies at another site or scanner"
_PRIVATE = (
    "have near copies under another patient id. Differential privacy splits and protects each id"
    " separately, so give one person only one id"
)


def group_near_copies(
    catalogue: Catalogue, signatures: Sequence[bytes], source: SiteSource
) -> Catalogue:
    """Group near-duplicate images whose patients are unknown, to limit leakage between splits.

    The groups go to `Catalogue.copy_groups` and `Catalogue.fold_groups`, and the samples stay
    unchanged. Copies are only counted among stated patients, whom a similar slice must not merge,
    and under differential privacy, where one patient must not affect another.

    Args:
        signatures: result of `compute_signature` or `compute_volume_signature` for each sample

    Returns:
        The updated catalogue, with warnings in its notes.
    """
    samples = catalogue.samples
    pairs, correlations = _search_with_cache(_Search(signatures, number_patients(samples)), source)
    if not len(pairs):
        return catalogue
    same_part = _are_equal([sample.split or "train" for sample in samples], pairs)
    same_site = _are_equal([(sample.site, sample.scanner) for sample in samples], pairs)
    if source.independent_patients:
        counts = {_PRIVATE: len(np.unique(pairs))}
    else:
        is_stated = np.full(len(samples), catalogue.group == "patient")
        is_stated[[k for k, one in enumerate(catalogue.identities) if one.lacks_patient_id]] = False
        may_merge = ~is_stated[pairs].any(axis=1)
        inside = may_merge & same_part
        groups = _merge_patients(samples, NearCopies(pairs[inside], correlations[inside]))
        together = _are_equal(groups, pairs)
        counts = {
            _TOGETHER: _count_copies(pairs[together]),
            _TOO_MANY: len(np.unique(pairs[inside & ~together])),
            _OTHER_PATIENT: len(np.unique(pairs[same_part & ~may_merge])),
            _OTHER_SITE: len(np.unique(pairs[together & ~same_site])),
        }
        catalogue = replace(catalogue, copy_groups=tuple(groups))
        if (across := may_merge & ~same_part).any():
            crossing = NearCopies(pairs[across], correlations[across])
            linked = _merge_patients(merge_near_copies(catalogue).samples, crossing)
            catalogue = replace(catalogue, fold_groups=tuple(linked))
    unit = "volumes" if source.has_volumes else "images"
    warnings = [
        DataWarning(codes.DUPLICATE_IMAGE, problem, count, len(samples), unit)
        for problem, count in counts.items()
    ]
    warnings += _count_leaks_between_parts(samples, pairs[~same_part], unit)
    notes = (str(warning) for warning in warnings if warning.count)
    return replace(catalogue, notes=(*catalogue.notes, *notes))


def merge_near_copies(catalogue: Catalogue) -> Catalogue:
    """Make each of `Catalogue.copy_groups` one patient.

    A sample with no split follows its copy to "train".
    """
    if not catalogue.copy_groups:
        return catalogue
    keyed = [*zip(catalogue.samples, catalogue.copy_groups, strict=True)]
    parts = {key: sample.split for sample, key in keyed if sample.split}
    renamed = []
    for sample, key in keyed:
        part = sample.split or parts.get(key, "")
        is_changed = (key, part) != (sample.patient, sample.split)
        renamed.append(replace(sample, patient=key, split=part) if is_changed else sample)
    return replace(catalogue, samples=tuple(renamed), copy_groups=())


class _Search(NamedTuple):
    """The image fingerprints and patient numbers to search for near duplicates.

    One search is one item of the decode cache.
    """

    signatures: Sequence[bytes]
    patients: Rows
    where: str = "data"


@dataclass(frozen=True)
class _NearCopySearch(Decoder[_Search, None]):
    """The near-duplicate search, wrapped as a decoder so that its result is cached."""

    def list_files(self, item: _Search) -> Sequence[Path]:
        return ()

    def describe_item(self, item: _Search) -> str:
        return hashlib.sha256(b"".join(item.signatures) + item.patients.tobytes()).hexdigest()

    def decode(self, item: _Search) -> DecodedItem[None]:
        return DecodedItem(None, find_near_copies(item.signatures, item.patients)._asdict())


def _search_with_cache(search: _Search, source: SiteSource) -> NearCopies:
    cache = source.open_cache() if len(search.patients) >= MIN_CACHED_IMAGES else DecodeCache()
    (found,) = cache.load(_NearCopySearch(), [search])
    return NearCopies(**found.arrays)


def _are_equal(values: Sequence[str | tuple[str, str]], pairs: Rows) -> npt.NDArray[np.bool_]:
    """Return for each pair of samples whether both have the same value."""
    numbers = encode_keys_as_integers(values)
    return np.equal(numbers[pairs[:, 0]], numbers[pairs[:, 1]])


def _connect_pairs(ends: Sequence[str]) -> dict[str, str]:
    """Find the connected components of a graph whose edges are pairs of keys.

    `ends` lists the pairs one after another. Each key is mapped to one key of its component.
    """
    links = (k // 2 + 1 for k in range(len(ends)))
    return dict(zip(ends, merge_linked_patient_keys(ends, links), strict=True))


def _count_copies(pairs: Rows) -> int:
    """Count the redundant images among pairs of near duplicates.

    One image of each connected group is the original, and does not count.
    """
    return sum(key != root for key, root in _connect_pairs([*map(str, pairs.flat)]).items())


def _merge_patients(samples: Sequence[Sample], copies: NearCopies) -> list[str]:
    """Return each sample's patient key after merging the patients who share a near copy.

    Images of a phantom, or the frames of a video, can chain into a group that no split could
    balance. Such a group keeps only the pairs that are much closer than its typical pair.
    """
    strata = {s.patient: (s.label, s.split, s.site, s.scanner) for s in samples}
    sizes = Counter(strata.values())
    distances = (1 - copies.correlations).clip(1e-4)  # smaller distances are rounding errors
    merged: dict[str, str] = {}
    pending = [np.arange(len(distances))]
    while pending:
        links = pending.pop()
        ends = [samples[row].patient for row in copies.pairs[links].ravel().tolist()]
        roots = _connect_pairs(ends)
        members = group_by(roots, roots.__getitem__)
        for rows in group_rows(roots[patient] for patient in ends[::2]):
            group = members[roots[ends[2 * rows[0]]]]
            counts = Counter(strata[patient] for patient in group)
            fits = all(count <= _limit_group_size(sizes[key]) for key, count in counts.items())
            if fits or len(group) == 2:  # a lone pair is no chain, even in a site's rarest class
                merged |= dict.fromkeys(group, min(group))
            else:
                own = links[rows]
                pending.append(own[distances[own] < _STANDS_OUT * np.median(distances[own])])
    return [merged.get(sample.patient, sample.patient) for sample in samples]


def _limit_group_size(patients: int) -> int:
    """Return the maximum number of patients that near duplicates may merge into one group.

    `patients` is the number of patients of one class and site.

    The share falls from a half of very few patients, over a fifth, to a twentieth of many.
    """
    return max(1, min(patients // 2, 4), min(patients // 5, 50), patients // 20)


def _count_leaks_between_parts(
    samples: Sequence[Sample], pairs: Rows, unit: str
) -> list[DataWarning]:
    """Warn of test and validation images that have a near duplicate in another split."""
    leaked: dict[str, set[int]] = {"test": set(), "val": set()}
    for pair in pairs.tolist():
        rows = {samples[row].split: row for row in pair}
        part = next(part for part in leaked if part in rows)
        leaked[part].add(rows[part])
    sizes = Counter(sample.split for sample in samples)
    problem = "have near copies in another part of the data's own split, so scores are optimistic"
    return [
        DataWarning(codes.DUPLICATE_IMAGE, problem, len(own), sizes[part], f"{part} {unit}")
        for part, own in leaked.items()
    ]
