"""Reproducible random number generators, keyed by names.

Each draw has a key of its own, so a new twin or message never changes the draws of others.
"""

import hashlib
import struct

import numpy as np

KeyPart = str | int | float


def make_generator(seed: int, *key_parts: KeyPart) -> np.random.Generator:
    """Return a reproducible random generator that depends only on the seed and the given key.

    The same key gives the same numbers on every machine and in every process:
    `make_generator(7, "link", "ct-01", "ct-02", 3).random()`.
    """
    return np.random.Generator(np.random.Philox(key=derive_seed(seed, *key_parts, bits=128)))


def derive_seed(seed: int, *key_parts: KeyPart, bits: int = 63) -> int:
    """Return a non-negative integer that depends only on `seed` and `key_parts`.

    Args:
        bits: size of the integer, a multiple of 8, or 63
    """
    digest = hashlib.blake2b(digest_size=(bits + 7) // 8)
    for part in (seed, *key_parts):
        digest.update(_encode_key_part(part))
    return int.from_bytes(digest.digest(), "big") >> (-bits % 8)


def _encode_key_part(part: KeyPart) -> bytes:
    if isinstance(part, str):
        text = part.encode()
        return b"s" + struct.pack(">I", len(text)) + text
    if isinstance(part, float):
        return b"f" + struct.pack(">d", part)
    return b"i" + int(part).to_bytes(16, "big", signed=True)
