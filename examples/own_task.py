"""Custom task: regression."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import nn

from p2pftl.policies import Batch, Metric, MetricSet, NetworkTask

ERROR = Metric("error", higher_is_better=False)


def measure_tissue(hu):  # yours would read a table
    return torch.from_numpy(hu > -300).float().mean((1, 2))


@dataclass(frozen=True)
class TissueShare(NetworkTask):
    """Estimate how much of a slice is tissue, as dose estimates need it."""

    width: int = 8  # a key of the scenario
    metrics: ClassVar = MetricSet((ERROR,))

    def build_network(self, data):
        convs = [nn.LazyConv2d(self.width << level, 3, 2) for level in range(2)]
        layers = [layer for conv in convs for layer in (conv, nn.ReLU())]
        return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(8), nn.Flatten(), nn.LazyLinear(1))

    def make_batch(self, cohort, rows, training_config, generator):
        return Batch(torch.from_numpy(cohort.images(rows)), measure_tissue(cohort.pixels[rows]))

    def compute_loss(self, outputs, targets):
        return nn.functional.mse_loss(outputs[:, 0], targets)

    def score(self, network, cohort):
        answers = network(torch.from_numpy(cohort.images()))[:, 0]
        return {"error": float((answers - measure_tissue(cohort.pixels)).abs().mean())}
