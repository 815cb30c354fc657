"""Detect duplicate images, and merge and pseudonymise patient keys."""

import hashlib
import os
from collections.abc import Hashable, Iterable, Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pftl.data.cells import normalize_id
from p2pftl.data.cohort import Sample, SampleIdentity
from p2pftl.data.files import natural_sort_key

FINGERPRINT_BYTES = 16
MIN_DISTINCT_VALUES = 32  # slices of air or table can be equal in different patients


def hash_pixels(pixels: npt.NDArray[np.generic]) -> bytes:
    """Hash an image's shape and pixels, to find copies regardless of header and encoding."""
    checksum = hashlib.sha256(repr(pixels.shape).encode())
    checksum.update(np.ascontiguousarray(pixels).data)
    return checksum.digest()[:FINGERPRINT_BYTES]


def hash_samples(samples: Sequence[Sample], contents: Iterable[object]) -> str:
    """Compute a catalogue's checksum from its samples and their contents.

    `contents` holds one plain value per sample that changes with its pixels, mask or boxes.
    """
    checksum = hashlib.sha256()
    for s, content in zip(samples, contents, strict=True):
        facts = content, s.label, s.targets, s.patient, s.scanner, s.split, *(s.place or ())
        checksum.update(ascii((*facts, *filter(None, (s.site, s.covariates)))).encode())
    return checksum.hexdigest()[:32]


def make_sample_identity(
    names: Iterable[str], fingerprints: Iterable[bytes], lacks_patient_id: bool = False
) -> SampleIdentity:
    """Build a sample's identity from its non-empty patient names and image fingerprints."""
    texts = [name.encode(errors="surrogatepass") for name in names if name]
    return SampleIdentity(
        tuple(hashlib.sha256(text).digest() for text in texts),
        tuple(fingerprints),
        lacks_patient_id,
    )


def hash_given_ids(ids: Iterable[str]) -> tuple[bytes, ...]:
    """Hash the non-empty IDs for `SampleIdentity.given_ids`."""
    texts = (text.strip().encode(errors="surrogatepass") for text in ids)
    return tuple(hashlib.sha256(text).digest() for text in texts if text)


def normalize_patient_id(patient: str) -> str:
    """Return the common form of an ID's spellings in tables, such as 7 and 007, or ab and AB."""
    return normalize_id(patient.casefold())


def hash_table_ids(ids: Iterable[str]) -> tuple[bytes, ...]:
    """Hash each ID as written, and also in a form that all its spellings in tables share."""
    written = [one.strip() for one in ids if one.strip()]
    return hash_given_ids([*written, *(f"table\0{normalize_patient_id(one)}" for one in written)])


def name_patient_by_path(file: Path, root: str) -> str:
    """Return a file's path relative to `root`, as a stable name for an unnamed patient."""
    return os.path.relpath(file, os.path.expanduser(root))


def has_distinctive_pixels(hu: npt.NDArray[np.float32]) -> bool:
    """Return whether a slice has enough detail that an identical slice must be a copy."""
    lowest = hu.min()
    parts = (hu[::64], hu)  # try a few rows first, which is nearly always enough
    counts = (np.bincount((part - lowest).astype(np.intp).ravel()) for part in parts)
    return any(np.count_nonzero(count) >= MIN_DISTINCT_VALUES for count in counts)


def merge_linked_patient_keys(keys: Sequence[str], links: Iterable[Hashable]) -> list[str]:
    """Give one common key to linked items, such as two patients who share an image.

    Each item has a key, such as its patient, and a link, such as an image hash. Empty links are
    ignored. The result holds the merged key of each item.
    """
    parents: dict[str, str] = {}

    def find_root(key: str) -> str:
        while key in parents:
            # Skip a level on each visit, so that long chains do not take quadratic time.
            parents[key] = parents.get(parents[key], parents[key])
            key = parents[key]
        return key

    first: dict[Hashable, str] = {}
    for key, link in zip(keys, links, strict=True):
        if link and (root := find_root(key)) != (other := find_root(first.setdefault(link, key))):
            parents[root] = other
    return [find_root(key) for key in keys]


def pseudonymize_keys(keys: Sequence[str]) -> list[str]:
    """Replace patient keys by p0001, p0002, ... in natural order of the keys."""
    # Unlike a set, this keeps the order, and keys that are nearly in order are sorted faster.
    distinct = sorted(dict.fromkeys(keys), key=lambda key: (natural_sort_key(key), key))
    pseudonyms = {key: f"p{i:04d}" for i, key in enumerate(distinct, 1)}
    return [pseudonyms[key] for key in keys]
