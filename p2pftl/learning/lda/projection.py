"""Dimensionality reduction of embeddings, fitted to public images only. Imports no torch."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import safetensors.numpy
from safetensors import SafetensorError

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.patients import FINGERPRINT_BYTES

Floats = npt.NDArray[np.float64]

MAX_AXES = 128
MAX_ORIGIN_BYTES = 200
WHITENING_POWER = 0.25  # exponent on the eigenvalues; full whitening (0.5) amplifies weak axes
COVARIATE_LENGTH = 1.0  # joint norm of the covariates at their extremes; an image's is about 1


@dataclass(frozen=True, eq=False)
class Projection:
    """A linear projection (x - mean) @ matrix, with `mean` [width] and `matrix` [width, axes].

    Attributes:
        origin: description of the public images that it was fitted to, or "" if unknown
        fingerprints: hashes of these images, by which a site can recognise its own patients
    """

    mean: Floats
    matrix: Floats
    origin: str = ""
    fingerprints: tuple[bytes, ...] = ()

    def project(self, embeddings: Floats) -> Floats:
        """Project embeddings [images, width] to [images, axes]."""
        return np.asarray((embeddings - self.mean) @ self.matrix)

    def to_bytes(self) -> bytes:
        """Return the projection as a safetensors file."""
        parts: dict[str, npt.NDArray[np.generic]] = {
            "mean": np.ascontiguousarray(self.mean),
            "matrix": np.ascontiguousarray(self.matrix),
            "origin": np.frombuffer(self.origin.encode(errors="replace"), np.uint8),
            "fingerprints": np.frombuffer(b"".join(self.fingerprints), np.uint8),
        }
        return safetensors.numpy.save(parts)

    @classmethod
    def from_bytes(cls, content: bytes) -> Projection:
        """Parse the result of `to_bytes`, or raise E127. The shapes are not checked."""
        try:
            parts = safetensors.numpy.load(content)
            mean, matrix = (parts[name].astype(np.float64) for name in ("mean", "matrix"))
        except KeyError, TypeError, SafetensorError:
            problem = "the file does not contain a projection"
            raise DataError(
                codes.INVALID_WEIGHTS,
                problem,
                where="privacy.public",
                fix="name a folder of images",
            ) from None
        text, hashes = (
            parts.get(name, np.empty(0)).tobytes() for name in ("origin", "fingerprints")
        )
        # The organiser writes this text, and other sites show it.
        origin = "".join(filter(str.isprintable, text[:MAX_ORIGIN_BYTES].decode(errors="replace")))
        starts = range(0, len(hashes), FINGERPRINT_BYTES)
        return cls(mean, matrix, origin, tuple(hashes[k : k + FINGERPRINT_BYTES] for k in starts))

    def describe_origin(self) -> str:
        """Name the public images, for the consent screen and the model card."""
        return self.origin or "images of unknown origin"


def count_projected_dims(width: int) -> int:
    """Return the number of dimensions to which embeddings of this width are projected."""
    return min(width, MAX_AXES)


def fit_projection(public: Floats, covariates: Sequence[str] = ()) -> Projection:
    """Fit a partly whitened PCA projection to the embeddings [images, width] of public images.

    The images are mapped to a root mean square length of 1.

    Args:
        covariates: the column name of each covariate input appended to the embedding. Each input
            keeps a separate axis.
    """
    mean = public.mean(0)
    deviation = public.std(0)
    # An element that hardly varies in the public images may vary in the private ones.
    deviation = deviation + 0.1 * deviation.mean()
    values, vectors = np.linalg.eigh(np.atleast_2d(np.cov(((public - mean) / deviation).T)))
    axes = count_projected_dims(len(mean) + len(covariates)) - len(covariates)
    values = np.maximum(values[-axes:], 1e-6 * values[-1])
    matrix = vectors[:, -axes:] / values**WHITENING_POWER / deviation[:, None]
    length = np.sqrt(np.square((public - mean) @ matrix).sum(1).mean())
    # Covariates bypass the PCA through a scaled identity block.
    count = len(covariates)
    matrix = np.pad(matrix / length, (0, count))
    matrix[len(mean) :, axes:] = (
        np.eye(count) * COVARIATE_LENGTH / max(len({*covariates}), 1) ** 0.5
    )
    return Projection(np.pad(mean, (0, count)), matrix)
