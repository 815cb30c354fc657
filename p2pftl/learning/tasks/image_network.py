"""Build and run the network of a task on whole images."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn

from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.metrics import join_batches, pool_outputs
from p2pftl.learning.networks.backbones import build_backbone


def build_image_network(spec: ModelSpec, outputs: int) -> nn.Module:
    """Return the backbone of `spec` with `outputs` numbers for each grey image or volume.

    Its initial values are torch's and torchvision's own. For a network that is not built in, it is
    the smallest backbone, which only shows the shape of an answer.
    """
    if type(spec) is not ModelSpec:
        spec = ModelSpec(volume_slices=spec.volume_slices)
    return build_backbone(spec, outputs)


def compute_answers(network: Callable[[Tensor], Tensor], cohort: Cohort) -> Tensor:
    """Return the output of a network for all images of a cohort, [N, outputs]."""
    batches = map(cohort.images, cohort.split_for_inference())
    return join_batches((network(torch.from_numpy(batch)) for batch in batches), len(cohort))


def compute_case_answers(network: Callable[[Tensor], Tensor], cohort: Cohort) -> Tensor:
    """Return the output of a network for each of a cohort's `case_rows`, pooled over its bag."""
    return pool_outputs(compute_answers(network, cohort), cohort)
