"""Build a built-in network for an image task other than classification."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn

from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import CustomModelSpec, ModelSpec
from p2pftl.learning.networks.backbones import build_backbone
from p2pftl.learning.networks.flat_module import normalise_input


def build_image_network(spec: ModelSpec, outputs: int) -> nn.Module:
    """Return the backbone of `spec` with `outputs` numbers for each grey image or volume.

    Its initial values are torch's and torchvision's own. A network of the user's replaces the
    smallest backbone, which only shows the shape of an answer.
    """
    if isinstance(spec, CustomModelSpec):
        spec = ModelSpec(volume_slices=spec.volume_slices)
    network = build_backbone(spec, outputs)
    mean, std = (torch.tensor(part)[:, None, None] for part in (network.mean, network.std))
    normalise_input(network.module, mean, std)
    return network.module


def compute_answers(network: Callable[[Tensor], Tensor], cohort: Cohort) -> Tensor:
    """Return the output of a network for all images of a cohort, [N, outputs]."""
    batches = map(cohort.images, cohort.split_for_inference())
    return torch.cat([network(torch.from_numpy(batch)) for batch in batches])
