"""Pretrained weights that are installed with p2pftl. Imports no torch."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class BundledWeights:
    """A file of pretrained backbone weights that is installed with p2pftl.

    It is a safetensors file, without a head.
    """

    backbone: str
    file: Path


BUNDLED_WEIGHTS = {
    "SYNTHETIC_CT_V1": BundledWeights(
        "compact", Path(__file__).with_name("compact-synthetic-ct-v1.safetensors")
    ),
    "SYNTHETIC_CT_V2": BundledWeights(
        "compact", Path(__file__).with_name("compact-synthetic-ct-v2.safetensors")
    ),
}
"""The weights by their name in `model.weights`. See docs/reference/model-card.md."""


def resolve_bundled_weights(weights: str) -> str:
    """Resolve the name of pretrained weights installed with p2pftl to their file path.

    Any other value is returned unchanged.

    Scenarios keep the name, because the path differs between installations and cluster machines.
    """
    if weights in BUNDLED_WEIGHTS:
        return str(BUNDLED_WEIGHTS[weights].file)
    return weights
