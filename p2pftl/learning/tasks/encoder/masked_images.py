"""The network for masked image modelling (SimMIM): a backbone and a reconstruction head.

The backbone learns without labels, by predicting pixels that were hidden from it. With the
defaults, a 64 x 64 image has 64 squares of 8 x 8 pixels, of which 38 are masked. A linear head
predicts the pixels under each position of the last feature map. The loss is the mean absolute error
over the masked pixels only.

See Xie et al. 2022, https://arxiv.org/abs/2111.09886.
"""

from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate, layer_norm, pixel_shuffle

from p2pftl.core.utils.rng import derive_seed
from p2pftl.learning.config import ComputeSettings, PretrainedSpec
from p2pftl.learning.networks.backbones import HEAD_STD, StagedNetwork, build_backbone
from p2pftl.learning.networks.build import NetworkBuilder
from p2pftl.learning.networks.custom_model import translate_user_code_errors
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.networks.inputs import GREY_MEAN, GREY_STD
from p2pftl.learning.networks.pretrained.network import PretrainedNetwork, build_pretrained_network
from p2pftl.learning.networks.structure import GroupedNetwork
from p2pftl.learning.tasks.interfaces import DataShape
from p2pftl.learning.training_loop import use_isolated_random_state


class ReconstructionNetwork(GroupedNetwork):
    """Reconstructs images [B, C, H, W] with a linear head on the backbone's last feature map.

    That map is the deepest one that a classifier with the same `model` reads, so no layer is
    trained that the classifier would ignore. The tensors are named as in the classifier, so either
    network can initialise the other.

    Attributes:
        lacks_weights: whether `model.weights` is still to be loaded
    """

    def __init__(self, data: DataShape) -> None:
        super().__init__()
        spec = data.model
        example = torch.zeros(1, data.channels, *[data.size] * 2)
        classifier: PretrainedNetwork | StagedNetwork
        if isinstance(spec, PretrainedSpec):
            with translate_user_code_errors(spec, "choose another model.size, or another model"):
                classifier, self.lacks_weights = build_pretrained_network(spec, 1)
                _, channels, _, side = classifier.eval().compute_last_feature_map(example).shape
        else:
            classifier = build_backbone(replace(spec, embedding="all"), 1)
            self.lacks_weights = True
            _, channels, _, side = classifier.eval().compute_last_feature_map(example).shape
        classifier.exclude_unread_layers(lambda: classifier.compute_last_feature_map(example))
        self.groups = classifier.groups
        self.unread = classifier.unread
        self._compute_map = classifier.compute_last_feature_map
        self._size = data.size
        self._stride = -(-data.size // side)
        # Adopt the classifier's layers, with a head that predicts stride x stride pixels.
        for name, child in classifier.named_children():
            self.add_module(name, child)
        head = nn.Linear(channels, data.channels * self._stride**2)
        generator = torch.Generator().manual_seed(torch.initial_seed())
        nn.init.normal_(head.weight, std=HEAD_STD, generator=generator)
        nn.init.zeros_(head.bias)
        self.set_submodule(self.groups[-1][0], head)

    def nearest_split_point(self, depth: int) -> int:
        return 0

    def forward_groups(self, values: Tensor, start: int, stop: int) -> Tensor:
        values = self._compute_map(values) if start == 0 else values
        if stop < len(self.groups):
            return values
        head = self.get_submodule(self.groups[-1][0])
        assert isinstance(head, nn.Linear)
        squares = head(layer_norm(values.permute(0, 2, 3, 1), (head.in_features,)))
        images = pixel_shuffle(squares.permute(0, 3, 1, 2), self._stride)
        return GREY_MEAN + GREY_STD * interpolate(images, self._size)


def build_reconstruction_network(
    data: DataShape, seed: int, compute: ComputeSettings
) -> FlatModule:
    """Build and initialise the image reconstruction network. See `build_model` for errors."""
    with use_isolated_random_state(torch.device("cpu"), derive_seed(seed, "init")):
        network = ReconstructionNetwork(data)
        example = torch.zeros(2, data.channels, data.size, data.size)
        spec = data.model if network.lacks_weights else replace(data.model, weights=None)
        return NetworkBuilder(spec, example, compute, data.transfer).wrap_as_flat_module(network)
