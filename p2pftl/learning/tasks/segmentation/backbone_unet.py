"""A U-Net whose encoder is the start of a pretrained classifier.

The encoder ends at stride 8 by default, which for ResNet-18 keeps 0.7 of 11 million parameters. The
decoder comes from segmentation-models-pytorch. Its last skip connection is the image itself,
because a structure on a coarse CT grid can be only a few voxels wide.

See Iglovikov and Shvets 2018, https://arxiv.org/abs/1801.05746.
"""

import torch
from segmentation_models_pytorch.decoders.unet.decoder import UnetDecoder
from torch import Tensor, nn

from p2pftl.core.utils.rng import derive_seed
from p2pftl.learning.config import ModelSpec, PretrainedSpec
from p2pftl.learning.networks.feature_extractor import FeatureExtractor
from p2pftl.learning.networks.structure import GroupedNetwork

DEFAULT_LEVELS = 3
BACKGROUND_LOGIT = 3.0  # at the start, since most voxels are background


class BackboneUNet(GroupedNetwork):
    """Maps slices [B, inputs, H, W] in [0, 1] to logits [B, classes, H, W].

    The layer groups are the encoder's stem and blocks, and then all new layers together. So
    `transfer: head` trains the whole decoder.
    """

    def __init__(self, spec: ModelSpec, width: int, classes: int, inputs: int) -> None:
        """Build the network, and load the encoder's weights.

        Args:
            width: the decoder has `width` times the stride as channels, and at least twice `width`
            classes: number of classes, with the background
            inputs: number of neighbouring slices, of which the middle one is segmented

        Raises:
            ScenarioError: E127 for unusable weights, E128 if the backbone is not convolutional
        """
        super().__init__()
        levels = spec.levels if isinstance(spec, PretrainedSpec) else None
        *finer, deepest = (2 << level for level in range(levels or DEFAULT_LEVELS))
        self.body = FeatureExtractor(spec, deepest, finer)
        self.body.load_weights(spec)
        # The outer and middle slices stand for red, green and blue. The decoder sees all slices.
        stem = next(part for part in self.body.modules() if isinstance(part, nn.Conv2d))
        middle = inputs // 2
        self._encoded = slice(middle, middle + 1)
        if middle and stem.in_channels == 3:
            self._encoded = slice(0, inputs, middle)
        # Reseed, because libraries consume different amounts of random numbers.
        torch.default_generator.manual_seed(derive_seed(torch.initial_seed(), "decoder"))
        strides = [1, *self.body.levels][:-1]
        widths = [width * max(stride, 2) for stride in reversed(strides)]
        # The library takes only the size of its first input, so the image is given twice.
        self.decoder = UnetDecoder([inputs, inputs, *self.body.channels], widths, len(widths))
        self.head = nn.Conv2d(widths[-1], classes, 1)
        assert self.head.bias is not None
        nn.init.constant_(self.head.bias[:1], BACKGROUND_LOGIT)
        blocks = (tuple(f"body.backbone.{path}" for path in group) for group in self.body.groups)
        self.groups = (*blocks, ("head", "decoder"))

    def nearest_split_point(self, depth: int) -> int:
        return 0

    def forward_groups(self, values: Tensor, start: int, stop: int) -> Tensor:
        if start == 0 < stop:  # the encoder has several outputs, so the decoder runs with it
            maps = self.body(values[:, self._encoded])
            images = 4 * values - 2  # about as large as the feature maps
            values = self.decoder([images, images, *maps])
        return self.head(values) if stop == len(self.groups) else values
