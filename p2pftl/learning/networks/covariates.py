"""Feed covariates, such as a patient's age, to the head of a network.

Covariates are appended to the images or features as constant channels. A batch thus remains a
single tensor, as DP-SGD, distillation and all tasks expect.
"""

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.nn.functional import pad

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.learning.device_memory import upload
from p2pftl.learning.networks.structure import GroupedNetwork


def attach_covariates(
    values: Tensor, covariates: Tensor | npt.NDArray[np.float32] | None
) -> Tensor:
    """Return images or features [B, C, ...] with covariates [B, K] as [B, C + K, ...]."""
    if covariates is None:
        return values
    extra = covariates if isinstance(covariates, Tensor) else torch.tensor(covariates)
    extra = upload(extra, values.device)[(..., *[None] * (values.dim() - 2))]
    return torch.cat((values, extra.expand(-1, -1, *values.shape[2:])), 1)


def split_covariates(values: Tensor, count: int) -> tuple[Tensor, Tensor | None]:
    """Split a tensor into its images or features and its last `count` covariate channels."""
    if not count:
        return values, None
    return values[:, :-count], values[:, -count:, ..., None].flatten(2)[..., 0]


def widen_head(network: nn.Module, count: int, image_channels: int = 1) -> None:
    """Add `count` covariate inputs to the head, with weights initialised to 0.

    Raises:
        ScenarioError: E128 unless the network declares a head that is one linear layer
    """
    paths = network.groups[-1] if isinstance(network, GroupedNetwork) else ()
    head = network.get_submodule(paths[0]) if len(paths) == 1 else None
    if not (isinstance(head, nn.Linear) and isinstance(network, GroupedNetwork)):
        problem = "the head of this network cannot take covariates"
        fix = "use a model from timm or the hub, or a built-in backbone with embedding: all"
        raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, where="model.covariates", fix=fix)
    head.weight = nn.Parameter(pad(head.weight.detach(), (0, count)))
    head.in_features += count
    network.covariates = count
    network.image_channels = image_channels


class WithCovariates(nn.Module):
    """An inference network that takes images and covariates [B, K], apart or in one tensor."""

    def __init__(self, preprocess: nn.Module | None, network: GroupedNetwork) -> None:
        super().__init__()
        self.preprocess = preprocess or nn.Identity()
        self.network = network

    def forward(self, images: Tensor, covariates: Tensor | None = None) -> Tensor:
        count = self.network.covariates
        head = len(self.network.groups) - 1
        if covariates is None:
            if images.shape[1] != self.network.image_channels + count:
                raise ValueError(f"this network needs images and covariates [B, {count}]")
            images, covariates = split_covariates(images, count)
        features = self.network.forward_groups(self.preprocess(images), 0, head)
        return self.network.forward_groups(attach_covariates(features, covariates), head, head + 1)
