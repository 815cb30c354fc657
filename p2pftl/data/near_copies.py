"""Find pairs of images that differ only by compression, size, brightness or a small shift.

An image's *signature* is its high-pass filtered Fourier spectrum, up to 12 cycles per image. The
filter removes the coarse anatomy that all patients share. The search has two steps:

1. Random projection trees (Dasgupta and Freund, STOC 2008) find each image's nearest neighbours
   by the lowest frequencies, which a small shift hardly changes. This takes O(N log N) time.
2. Each such pair is cross-correlated over a grid of small shifts, using the whole signatures.

Mirrored, rotated and strongly cropped copies are not found.
"""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from p2pftl.core.utils.rng import make_generator

MIN_CORRELATION = 0.9
MAX_SHIFT = 0.04  # as a fraction of the image's side
LEAF_SIZE = 256  # images that are all compared with each other
_TREES = 18
_NEIGHBOURS = 3  # per image
_MAX_CYCLES = 12
_COARSE_CYCLES = 6
_MIN_COARSE_CORRELATION = 0.5
_MAX_SIDE = 128  # pixels; larger images are shrunk first
_TAPER = 0.15  # fraction of the side over which each border fades out
_PAIRS_PER_BATCH = 1024

Floats = npt.NDArray[np.float32]
Rows = npt.NDArray[np.int64]

# The frequencies of a signature. The spectrum of a real image is symmetric, so half is enough.
_VERTICAL, _HORIZONTAL = np.mgrid[-_MAX_CYCLES : _MAX_CYCLES + 1, : _MAX_CYCLES + 1].reshape(2, -1)
_USED = np.flatnonzero(
    (np.hypot(_VERTICAL, _HORIZONTAL) <= _MAX_CYCLES) & ((_HORIZONTAL > 0) | (_VERTICAL > 0))
)
_FREQUENCIES = np.stack((_VERTICAL, _HORIZONTAL), axis=1)[_USED]
_CYCLES = np.hypot(*_FREQUENCIES.T).repeat(2).astype(np.float32)  # for real and imaginary parts
_HIGH_PASS = _CYCLES**1.5
SIGNATURE_BYTES = len(_CYCLES)


class NearCopies(NamedTuple):
    """Pairs of near-duplicate images, with the correlation of each pair.

    `pairs` holds the images' indices [P, 2], and `correlations` has the shape [P].
    """

    pairs: Rows
    correlations: Floats


def compute_signature(image: npt.NDArray[Any]) -> bytes:
    """Compute a grey image's fingerprint for near-duplicate search.

    The fingerprint does not depend on the image's size and brightness.
    """
    levels = image.astype(np.float32, copy=False)
    if max(levels.shape) > _MAX_SIDE:
        from PIL import Image  # imported here, as a listing from the cache does not need it

        small = Image.fromarray(levels).resize((64, 64), Image.Resampling.HAMMING, reducing_gap=1)
        levels = np.asarray(small)
    vertical, horizontal = _make_fourier_bases(*levels.shape)
    centred = levels - levels.sum() / levels.size
    spectrum = vertical @ (centred @ horizontal).view(np.complex64)
    values = spectrum.take(_USED).view(np.float32) * _HIGH_PASS
    values *= 127 / (np.abs(values).max() or 1)
    return bytes(np.rint(values).astype(np.int8).data)


def find_near_copies(signatures: Sequence[bytes], patients: Rows) -> NearCopies:
    """Find near-duplicate images that belong to different patients.

    Each image is paired with its few closest copies, which connects a larger family too. The
    result is deterministic.

    Args:
        patients: patient number of each image, [N]
    """
    spectra = np.frombuffer(b"".join(signatures), np.int8).reshape(-1, SIGNATURE_BYTES)
    is_coarse = _CYCLES <= _COARSE_CYCLES
    coarse = _normalize_rows(spectra.compress(is_coarse, axis=1) / _CYCLES[is_coarse])
    pairs = _find_neighbours(coarse, patients)
    correlations = _correlate_at_best_shift(spectra, pairs)
    is_copy = correlations >= MIN_CORRELATION
    return NearCopies(pairs[is_copy], correlations[is_copy])


@lru_cache(maxsize=256)
def _make_fourier_bases(height: int, width: int) -> tuple[npt.NDArray[np.complex64], Floats]:
    """Build the two matrices that compute an image's low-frequency Fourier spectrum.

    They transform the columns and the rows, and fade out the image's borders.
    """

    def make_fourier_basis(pixels: int, lowest: int) -> npt.NDArray[np.complex64]:
        places = (np.arange(pixels) + 0.5) / pixels
        window = np.sin(np.pi / 2 * np.minimum(np.minimum(places, 1 - places) / _TAPER, 1)) ** 2
        cycles = np.arange(lowest, _MAX_CYCLES + 1)
        waves = np.exp(-2j * np.pi * np.outer(cycles, places)) * window
        waves[2 * np.abs(cycles) >= pixels] = 0  # a tiny image lacks these frequencies
        return np.asarray(waves, np.complex64)

    return make_fourier_basis(height, -_MAX_CYCLES), make_fourier_basis(width, 0).T.copy().view(
        np.float32
    )


def _normalize_rows(vectors: npt.NDArray[Any]) -> Floats:
    floats = vectors.astype(np.float32)
    floats /= np.sqrt(np.einsum("ij,ij->i", floats, floats)).clip(1e-6)[:, None]
    return floats


def _find_neighbours(vectors: Floats, patients: Rows) -> Rows:
    """Find the approximate nearest neighbours of each image among other patients' images.

    `vectors` holds a unit vector for each image.

    Returns:
        The distinct pairs of image indices, [P, 2].
    """
    count = len(vectors)
    trees = _TREES if count > LEAF_SIZE else 1
    found = np.zeros((count, trees * _NEIGHBOURS), np.int64)
    scores = np.zeros(found.shape, np.float32)
    # Compare the vectors within each leaf, except those of the same patient.
    for tree in range(trees):
        generator = make_generator(0, "near copies", tree)
        for rows in _split_into_leaves(vectors, np.arange(count), generator):
            similarity = vectors[rows] @ vectors[rows].T
            own = patients[rows].astype(np.int32)
            similarity[own[:, None] == own] = -1
            for column in range(tree * _NEIGHBOURS, (tree + 1) * _NEIGHBOURS):
                best = (np.arange(len(rows)), similarity.argmax(axis=1))
                found[rows, column] = rows[best[1]]
                scores[rows, column] = similarity[best]
                similarity[best] = -1
    # Keep the best distinct neighbours of all trees.
    pairs = []
    for _ in range(_NEIGHBOURS):
        best = (np.arange(count), scores.argmax(axis=1))
        is_close = scores[best] >= _MIN_COARSE_CORRELATION
        pairs.append(np.column_stack((best[0], found[best]))[is_close])
        scores[found == found[best][:, None]] = -1
    low, high = np.sort(np.concatenate(pairs), axis=1).T
    return np.column_stack(np.divmod(np.unique(low * count + high), count))


def _split_into_leaves(
    vectors: Floats, rows: Rows, generator: np.random.Generator
) -> Iterator[Rows]:
    """Split images recursively into small groups of similar ones (a random projection tree).

    Each group is a leaf of the tree, given as a part of `rows`.
    """
    if len(rows) <= LEAF_SIZE:
        yield rows
        return
    first, second = vectors[generator.choice(rows, 2, replace=False)]
    order = np.argsort(vectors[rows] @ (first - second), kind="stable")
    for half in np.array_split(rows[order], 2):
        yield from _split_into_leaves(vectors, half, generator)


def _correlate_at_best_shift(spectra: npt.NDArray[np.int8], pairs: Rows) -> Floats:
    """Compute the similarity of image pairs as their best correlation over small shifts.

    Returns:
        The highest normalised cross-correlation of each pair within `MAX_SHIFT`, [P].
    """
    steps = np.linspace(-MAX_SHIFT, MAX_SHIFT, 13)
    shifts = np.stack(np.meshgrid(steps, steps), axis=-1).reshape(-1, 2)
    # A shift multiplies each frequency by a phase, so one matrix product tries all shifts.
    phases = np.exp(2j * np.pi * shifts @ _FREQUENCIES.T).astype(np.complex64).view(np.float32)
    correlations = np.empty(len(pairs), np.float32)
    for start in range(0, len(pairs), _PAIRS_PER_BATCH):
        batch = slice(start, start + _PAIRS_PER_BATCH)
        first, second = (
            _normalize_rows(spectra[rows]).view(np.complex64) for rows in pairs[batch].T
        )
        correlations[batch] = ((first * second.conj()).view(np.float32) @ phases.T).max(axis=1)
    return correlations
