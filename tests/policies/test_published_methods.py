"""Without a robust rule, the update filter does not change a method's result."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import p2pftl
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.cases import slow
from tests.support.scenario.scenario_files import write

WIDTH = 400
CLASS_COUNTS = {
    "large": (250, 0, 250),
    "a": (0, 60, 0),
    "b": (0, 30, 0),
    "c": (0, 20, 0),
    "d": (10, 0, 0),
}


def make_skewed_sites() -> dict[str, TensorDataset]:
    generator = torch.Generator().manual_seed(0)
    means = 0.12 * torch.randn(3, WIDTH, generator=generator)
    sites = {}
    for name, counts in CLASS_COUNTS.items():
        labels = torch.arange(3).repeat_interleave(torch.tensor(counts))
        noise = torch.randn(len(labels), WIDTH, generator=generator)
        sites[name] = TensorDataset(0.3 * (means[labels] + noise), labels)
    return sites


@pytest.mark.parametrize("method", ["fedavg", slow("gossip"), slow("hybrid"), slow("fedprox")])
@pytest.mark.parametrize("scale", [1.0, slow(0.0)], ids=["random start", "zero start"])
def test_largest_honest_site_is_never_refused_under_label_skew(
    tmp_path: Path, method: str, scale: float
) -> None:
    model = nn.Linear(WIDTH, 3)
    generator = torch.Generator().manual_seed(1)
    for parameter in model.parameters():
        nn.init.uniform_(parameter, -0.05 * scale, 0.05 * scale, generator)
    filtered, unfiltered = (
        p2pftl.run(
            model=model,
            data=make_skewed_sites(),
            method=method,
            rounds=3,
            seed=1,
            training={"optimizer": "sgd", "lr": 0.05, "loss": "balanced"},
            update_filter=is_on,
            out=tmp_path / str(is_on),
            quiet=True,
            report=False,
        ).summary
        for is_on in (True, False)
    )
    assert filtered["refusals"] == []
    assert filtered["mean"] == unfiltered["mean"]


@pytest.mark.parametrize(
    ("keys", "is_strict"),
    [
        ({"method": "gossip"}, False),
        ({"method": "fedavg"}, False),
        ({"method": "clustered"}, False),
        ({"aggregator": "push_sum"}, False),
        ({"method": "gossip_robust"}, True),
        ({"method": "gossip", "aggregator": "median"}, True),
        ({"method": "fedavg", "cloud": "robust"}, True),
    ],
)
def test_filter_is_strict_only_with_a_robust_rule(
    tmp_path: Path, keys: dict[str, Any], is_strict: bool
) -> None:
    settings = build_federation(load_scenario(write(tmp_path, **keys))).settings
    assert settings.update_filter
    assert settings.has_strict_filter == is_strict
