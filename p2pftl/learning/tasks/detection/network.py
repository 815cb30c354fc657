"""The network of a detector: torchvision's backbone, pyramid and proposals, then the cascade."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate

from p2pftl.learning.networks.inputs import IMAGENET_MEAN, IMAGENET_STD
from p2pftl.learning.tasks.detection.cascade import Cascade, Detections
from p2pftl.learning.tasks.detection.config import DetectorBackbone, DetectorSpec
from p2pftl.learning.tasks.detection.geometry import GroundTruth

ASPECT_RATIOS = (0.5, 1.0, 2.0)
FINE_MAP = "fine"  # name of the feature map of stride 2
CHANNELS_PER_GROUP = 8  # of GroupNorm

Cuts = tuple[tuple[str, ...], ...]


@dataclass(frozen=True)
class BackboneCuts:
    """Layers at which a torchvision classifier is cut into parts.

    Attributes:
        cuts: modules of each part; the parts end at strides 4, 8, 16 ...
        unused: modules that a detector does not need
        fine: the module in the first part whose output has stride 2, and its channels
    """

    cuts: Cuts
    channels: tuple[int, ...]
    unused: tuple[str, ...]
    fine: tuple[str, int]


def _cut_features(*stops: int) -> Cuts:
    starts = (0, *(stop + 1 for stop in stops))
    return tuple(
        tuple(f"features.{i}" for i in range(start, stop + 1))
        for start, stop in zip(starts, stops, strict=False)
    )


_STEM = ("conv1", "bn1", "relu", "maxpool", "layer1")
BACKBONE_CUTS: dict[DetectorBackbone, BackboneCuts] = {
    "mobilenet_v3_small": BackboneCuts(
        _cut_features(1, 3, 8, 12), (16, 24, 48, 576), ("avgpool", "classifier"), ("features.0", 16)
    ),
    "resnet18": BackboneCuts(
        (_STEM, ("layer2",), ("layer3",), ("layer4",)),
        (64, 128, 256, 512),
        ("avgpool", "fc"),
        ("relu", 64),
    ),
    "resnet50": BackboneCuts(
        (_STEM, ("layer2",), ("layer3",), ("layer4",)),
        (256, 512, 1024, 2048),
        ("avgpool", "fc"),
        ("relu", 64),
    ),
    "squeezenet1_1": BackboneCuts(
        _cut_features(4, 7, 12), (128, 256, 512), ("classifier",), ("features.1", 64)
    ),
}


class DetectorBody(nn.Module):
    """A torchvision classifier without its head, which returns one feature map per part."""

    def __init__(self, spec: DetectorSpec) -> None:
        super().__init__()
        self.backbone = BACKBONE_CUTS[spec.backbone]
        self.layers = _build_classifier(spec)
        for name in self.backbone.unused:
            delattr(self.layers, name)

    def forward(self, images: Tensor) -> dict[str, Tensor]:
        """Return the feature maps "0", "1", ... of images [B, 3, n, n], and `FINE_MAP`."""
        maps: dict[str, Tensor] = {}
        values = images
        for number, cut in enumerate(self.backbone.cuts):
            for path in cut:
                values = self.layers.get_submodule(path)(values)
                if path == self.backbone.fine[0]:
                    maps[FINE_MAP] = values
            maps[str(number)] = values
        return maps


class FineFeatureMap(nn.Module):
    """Adds a feature map of stride 2 to the pyramid, from which regions are pooled.

    It is a 1 x 1 convolution of the stem plus the finest level of the pyramid. It has no 3 x 3
    convolution, so that it is fast.
    """

    def __init__(self, inputs: int, channels: int) -> None:
        super().__init__()
        self.lateral = nn.Conv2d(inputs, channels, 1, bias=False)
        self.norm = _build_group_norm(channels)

    def forward(self, stem: Tensor, level: Tensor) -> Tensor:
        """Return the feature map, [B, channels, n / 2, n / 2].

        Args:
            stem: output of the backbone's stem, [B, inputs, n / 2, n / 2]
            level: finest level of the pyramid, [B, channels, n / 4, n / 4]
        """
        fine: Tensor = self.norm(self.lateral(stem) + interpolate(level, size=stem.shape[-2:]))
        return fine


class DetectorNetwork(nn.Module):
    """Computes losses or detections from grey images."""

    def __init__(self, spec: DetectorSpec, classes: int) -> None:
        super().__init__()
        self.body = DetectorBody(spec)
        levels = [str(number) for number in range(len(self.body.backbone.cuts))]
        self.pyramid = _build_feature_pyramid(self.body.backbone.channels, spec.channels)
        self.fine = FineFeatureMap(self.body.backbone.fine[1], spec.channels) if spec.fine else None
        self.proposals = _build_proposal_network(spec, len(levels) + 1)
        self.cascade = Cascade(spec, classes, [FINE_MAP, *levels] if spec.fine else levels)

    def losses(self, images: Tensor, truth: Sequence[GroundTruth]) -> dict[str, Tensor]:
        """Return the losses by name; their sum is to be minimised. Uses torch's random state.

        Args:
            images: grey images in [0, 1], [B, 1, n, n]
        """
        self.train()
        features = self.features(images)
        targets = [{"boxes": findings.boxes} for findings in truth]
        proposals, losses = self._run_proposal_network(images, features, targets)
        renamed = {"object": losses["loss_objectness"], "proposal": losses["loss_rpn_box_reg"]}
        return renamed | self.cascade.losses(features, proposals, truth, images.shape[-1])

    def detect(self, images: Tensor) -> list[Detections]:
        """Return the detections in grey images [B, 1, n, n] in [0, 1]."""
        features, proposals = self.propose_regions(images)
        return self.cascade.detect(features, proposals, images.shape[-1])

    def propose_regions(self, images: Tensor) -> tuple[dict[str, Tensor], list[Tensor]]:
        """Return the feature pyramid, and the proposals of each image when detecting, [n, 4]."""
        self.eval()
        features = self.features(images)
        return features, self._run_proposal_network(images, features, None)[0]

    def features(self, images: Tensor) -> dict[str, Tensor]:
        """Return the feature pyramid of grey images, finest level first.

        The last level, "pool", is used only for proposals; `FINE_MAP` only for pooling regions.
        """
        mean, std = (
            images.new_tensor(values)[:, None, None] for values in (IMAGENET_MEAN, IMAGENET_STD)
        )
        maps = self.body((images - mean) / std)
        stem = maps.pop(FINE_MAP)
        pyramid: dict[str, Tensor] = self.pyramid(maps)
        if self.fine is None:
            return pyramid
        return {FINE_MAP: self.fine(stem, pyramid["0"]), **pyramid}

    def _run_proposal_network(
        self, images: Tensor, features: dict[str, Tensor], truth: Any
    ) -> tuple[list[Tensor], dict[str, Tensor]]:
        from torchvision.models.detection.image_list import ImageList

        size = images.shape[-1]
        coarse = {name: level for name, level in features.items() if name != FINE_MAP}
        image_list = ImageList(images, [(size, size)] * len(images))
        proposals, losses = self.proposals(image_list, coarse, truth)
        return [boxes.detach() for boxes in proposals], losses


def _build_classifier(spec: DetectorSpec) -> nn.Module:
    from torchvision import models

    if spec.backbone == "squeezenet1_1":
        network: nn.Module = models.squeezenet1_1()
        # torchvision does not pad here, and the strides would not be powers of 2
        network.get_submodule("features.0").padding = (1, 1)  # type: ignore[assignment]
        return network
    built: nn.Module = getattr(models, spec.backbone)(norm_layer=_choose_norm_layer(spec))
    return built


def _choose_norm_layer(spec: DetectorSpec) -> Callable[..., nn.Module]:
    """Return a normalisation that does not need batch statistics, as batches have few images.

    A pretrained backbone keeps its statistics; otherwise each image is normalised on its own.
    """
    if spec.weights is not None:
        from torchvision.ops.misc import FrozenBatchNorm2d

        frozen: Callable[..., nn.Module] = FrozenBatchNorm2d
        return frozen
    return _build_group_norm


def _build_group_norm(channels: int) -> nn.Module:
    return nn.GroupNorm(channels // math.gcd(channels, CHANNELS_PER_GROUP), channels)


def _build_feature_pyramid(inputs: Sequence[int], channels: int) -> nn.Module:
    """Return a feature pyramid network (Lin et al. 2017) with GroupNorm.

    Not every backbone normalises its output; with GroupNorm the features of all levels have the
    same scale.
    """
    from torchvision.ops.feature_pyramid_network import FeaturePyramidNetwork, LastLevelMaxPool

    pyramid: nn.Module = FeaturePyramidNetwork(
        list(inputs), channels, LastLevelMaxPool(), _build_group_norm
    )
    return pyramid


def _build_proposal_network(spec: DetectorSpec, levels: int) -> nn.Module:
    """Return the region proposal network of Ren et al. 2015, with the settings of FPN.

    An anchor is positive from IoU 0.7 and negative below 0.3; it learns from 256 anchors per image,
    at most half of them positive.
    """
    from torchvision.models.detection.anchor_utils import AnchorGenerator
    from torchvision.models.detection.rpn import RegionProposalNetwork, RPNHead

    sides = tuple((spec.anchor * 4 * 2**level,) for level in range(levels))
    anchors = AnchorGenerator(sides, (ASPECT_RATIOS,) * levels)
    kept = {"training": spec.proposals, "testing": spec.proposals}
    before = {name: 2 * number for name, number in kept.items()}
    head = RPNHead(spec.channels, len(ASPECT_RATIOS))
    network: nn.Module = RegionProposalNetwork(
        anchors, head, 0.7, 0.3, 256, 0.5, before, kept, nms_thresh=0.7
    )
    return network


def build_detector_network(spec: DetectorSpec, classes: int) -> DetectorNetwork:
    """Build the network without changing torch's random state."""
    with torch.random.fork_rng(devices=[]):
        return DetectorNetwork(spec, classes)
