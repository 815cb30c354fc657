"""The universal network, whose parameters are one flat vector.

The parameters of the encoder come first, followed by those of a head or a decoder.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
from torch import Tensor, nn

from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.learning.config import Compute
from p2pftl.learning.networks.backbones import HEAD_STD, initialise_network
from p2pftl.learning.networks.flat_module import CPU_FP32, FlatModule
from p2pftl.learning.networks.inputs import GREY_MEAN, GREY_STD
from p2pftl.learning.networks.precision import resolve_compute
from p2pftl.learning.networks.structure import GroupedNetwork, read_structure
from p2pftl.learning.networks.weights import load_pretrained_weights
from p2pftl.learning.tasks.encoder.config import EncoderSpec
from p2pftl.learning.tasks.encoder.network import (
    Decoder,
    MeanMaxPool,
    build_encoder_with_decoder,
    build_encoder_with_head,
)

HEAD_ENTRIES = ("head.weight", "head.bias")
DECODER_ENTRIES = ("decoder.token", "decoder.cells.weight", "decoder.cells.bias")


@dataclass(frozen=True)
class _EncoderWeights:
    """A file with weights, as `load_pretrained_weights` needs it."""

    weights: str
    backbone: str = "universal encoder"


class UniversalModel(FlatModule):
    """An encoder with a head or a decoder.

    Attributes:
        classes: outputs of the head; 0 for a decoder of masked images
        outputs: outputs of the head that are used now, see `limit_outputs`
        encoder_length: number of parameters of the encoder, which come first in a vector
    """

    def __init__(
        self,
        spec: EncoderSpec,
        classes: int,
        seed: int,
        compute: Compute = CPU_FP32,
        weights: str | None = None,
    ) -> None:
        """Build the network and set its initial parameters.

        Args:
            classes: outputs of the head; 0 for a decoder of masked images
            weights: .safetensors file with initial parameters of the encoder, and of the decoder if
                it has one; None: all random

        Raises:
            ScenarioError: E127, if the weights do not fit; E138, if there is no GPU
        """
        self.classes = self.outputs = classes
        network = _build_encoder_network(spec, classes)
        initialise_network(network, seed, _choose_std)
        structure = read_structure(network, (nn.GroupNorm,))
        if weights:
            network.load_state_dict(read_encoder_weights(weights, structure.layout), strict=False)
        super().__init__(network, structure, resolve_compute(compute, "compact"))
        self.encoder_length = encoder_size(self.layout)

    def forward_from(self, values: Tensor, depth: int) -> Tensor:
        """Return the logits [B, outputs] of a head, or the images [B, 1, H, W] of a decoder.

        Args:
            values: output of layer groups 0..depth-1
            depth: first layer group to compute
        """
        result: Tensor = super().forward_from(values, depth)
        return result[:, : self.outputs] if self.classes else result

    @contextmanager
    def limit_outputs(self, outputs: int) -> Iterator[None]:
        """Use only the first `outputs` of the head; the others get no gradient and no score."""
        self.outputs = outputs
        try:
            yield
        finally:
            self.outputs = self.classes

    def features(self, images: Tensor) -> Tensor:
        """Return the encoder's features of grey images [B, 1, H, W] in [0, 1].

        They are [B, C, H / 8, W / 8] with a decoder, and pooled, [B, 2 C], with a head.
        """
        return self.forward_until(images, self.layout.depth - 1)

    def compute_pooled_features(self, images: Tensor) -> Tensor:
        """Return mean and maximum of the features of grey images, [B, 2 C] on the CPU."""
        features = self.features(images)
        pooled: Tensor = features if self.classes else MeanMaxPool()(features)
        return pooled.cpu()

    def restore_images(self, images: Tensor, mask: Tensor) -> Tensor:
        """Return images as the decoder restores them, [B, 1, H, W].

        Args:
            images: grey images in [0, 1], [B, 1, H, W]
            mask: 1 where a pixel is masked, else 0, [B, 1, H, W]
        """
        decoder = self.module.get_submodule("decoder")
        assert isinstance(decoder, Decoder)
        token = decoder.token * GREY_STD + GREY_MEAN  # the token is a normalised value
        masked = images.to(self.device) * (1 - mask) + token * mask
        return self.forward_from(self.features(masked), self.layout.depth - 1)


def read_encoder_weights(weights: str, layout: ParameterLayout) -> dict[str, Tensor]:
    """Return the tensors of the encoder in a file, and of the decoder if file and layout have one.

    Raises:
        ScenarioError: E127, if the file has no encoder with this layout
    """
    shapes = dict(zip(layout.names, layout.shapes, strict=True))
    spec = _EncoderWeights(weights)

    def read(ignored: frozenset[str]) -> dict[str, Tensor]:
        wanted = {name: shape for name, shape in shapes.items() if name not in ignored}
        return load_pretrained_weights(spec, wanted, ignored)

    missing_decoder = {name for name in DECODER_ENTRIES if name not in shapes}
    try:
        return read(frozenset((*HEAD_ENTRIES, *missing_decoder)))
    except ScenarioError:
        if not shapes.keys() & set(DECODER_ENTRIES):
            raise
        return read(frozenset((*HEAD_ENTRIES, *DECODER_ENTRIES)))


def get_encoder_layout(spec: EncoderSpec, classes: int) -> ParameterLayout:
    """Return the layout of the encoder with a head for `classes` classes; 0: with a decoder."""
    return read_structure(_build_encoder_network(spec, classes), (nn.GroupNorm,)).layout


def encoder_size(layout: ParameterLayout) -> int:
    """Return the number of parameters of the encoder, which come first in a vector."""
    return layout.ranges(layout.names_in_groups(layout.depth - 1))[0][0]


def replace_encoder(vector: Vector, encoder: Vector) -> Vector:
    """Return `vector` with the parameters of another encoder."""
    return np.concatenate((encoder, vector[len(encoder) :]))


def _build_encoder_network(spec: EncoderSpec, classes: int) -> GroupedNetwork:
    return build_encoder_with_head(spec, classes) if classes else build_encoder_with_decoder(spec)


def _choose_std(name: str, he_std: float) -> float:
    """Halve the weights of the decoder, and of layers whose output is added to their input."""
    if name.startswith("head."):
        return HEAD_STD
    return he_std * (0.5 if name.endswith(".conv.weight") or name.startswith("decoder.") else 1)
