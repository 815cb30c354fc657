"""Studies of tiny images, with a network and an estimator for them."""

from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from torch import nn

from p2pftl.data.bags import Bags, Pooling
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.estimator import Estimator
from p2pftl.gossip_lda.policy import LdaHead
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.transfer import Head
from tests.support.learning.classifiers import build_classifier, flatten_module
from tests.support.policies.lda_sites import build_lda_learner

SLICES, SIDE = 20, 4
DATA = CurrentData()


def draw_studies(patients: Iterable[int], finding: int = 100) -> Cohort:
    """Return noise; patients with odd numbers have a brighter corner in slice 3."""
    numbers = np.array([*patients])
    shape = SLICES, SIDE, SIDE
    pixels = np.stack([np.random.default_rng(k).integers(0, 100, shape) for k in numbers])
    pixels[numbers % 2 == 1, 3, 0, :2] += finding
    owners = numbers.repeat(SLICES)
    bags = Bags("study", owners, owners, Pooling(0.05, negative=0))
    flat = pixels.reshape(-1, SIDE, SIDE).astype(np.uint8)
    return Cohort(flat, owners % 2, "grey", patients=owners, bags=bags)


def build_learner(cohort: Cohort, *layers: nn.Module) -> Any:
    torch.manual_seed(0)
    body = nn.Sequential(nn.Flatten(), nn.Linear(SIDE**2, SIDE**2), *layers)
    module = nn.Sequential(body, nn.Linear(SIDE**2, 2))
    model = flatten_module(module, torch.zeros(2, 1, SIDE, SIDE), ("0", "1"))
    fields = (
        model,
        model.to_vector(),
        {"train": cohort, "validation": cohort},
        TrainingConfig(),
        Head(),
        1,
        2,
    )
    return build_classifier("ct-01", *fields)


def build_estimator(cohort: Cohort, policy: LdaHead, **setup: Any) -> Estimator:
    return build_lda_learner(build_learner(cohort), policy, **setup).get_estimator(DATA)
