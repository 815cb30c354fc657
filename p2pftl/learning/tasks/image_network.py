"""Build and run the network of a task on whole images."""

from collections.abc import Callable

import torch
from torch import Tensor, nn

from p2pftl.core.utils.progress import track_items
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.metrics import join_batches, pool_outputs
from p2pftl.learning.networks.backbones import build_backbone
from p2pftl.learning.networks.covariates import attach_covariates
from p2pftl.learning.result_cache import Predictor


def build_image_network(spec: ModelSpec, outputs: int) -> nn.Module:
    """Build the backbone of `spec` with `outputs` outputs per image or volume.

    It has torch's and torchvision's default initialisation. If `spec` is not a built-in network,
    the smallest built-in one is returned, only to show the expected output shape.
    """
    if type(spec) is not ModelSpec:
        spec = ModelSpec(volume_slices=spec.volume_slices, image_channels=spec.image_channels)
    return build_backbone(spec, outputs)


def read_inputs(cohort: Cohort, rows: slice) -> Tensor:
    """Return the images at `rows` as a network input, with any covariates attached."""
    return attach_covariates(torch.from_numpy(cohort.images(rows)), cohort.get_covariates(rows))


def compute_image_predictions(network: Callable[[Tensor], Tensor], cohort: Cohort) -> Tensor:
    """Return the output of a network for all images of a cohort, [N, outputs]."""
    if isinstance(network, Predictor) and network.predict_cohort:
        return network.predict_cohort(cohort)
    parts = track_items("evaluating batches", cohort.split_for_inference())
    batches = (read_inputs(cohort, rows) for rows in parts)
    return join_batches(map(network, batches), len(cohort))


def compute_case_predictions(network: Callable[[Tensor], Tensor], cohort: Cohort) -> Tensor:
    """Return a network's output per case, pooled over the slices that share one label."""
    return pool_outputs(compute_image_predictions(network, cohort), cohort)
