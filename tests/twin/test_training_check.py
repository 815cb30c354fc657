"""One faulty twin does not spoil the others unnoticed, and honest twins are never refused."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import p2pftl
from p2pftl.core import codes
from tests.support.cases import slow

FAULTY = "ct-01"


def train(network: nn.Module, loader: Any, round: Any, fault: Any = None, lr: float = 0.05) -> None:
    optimizer = torch.optim.SGD(network.parameters(), lr=lr)
    for batch, labels in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(network(batch), labels).backward()
        optimizer.step()
    if fault and round.twin == FAULTY:
        for parameter in network.parameters():
            parameter.data = fault(parameter.data)


def measure_accuracy(network: nn.Module, loader: Any) -> dict[str, float]:
    hits = torch.cat([network(batch).argmax(1) == labels for batch, labels in loader])
    return {"accuracy": hits.float().mean().item()}


def run(folder: Path, split: Any = "iid", offset: float = 0.0, **keys: Any) -> p2pftl.Run:
    inputs = torch.randn(600, 8, generator=torch.Generator().manual_seed(0))
    data = p2pftl.Data((inputs + offset, labels := (inputs.sum(1) > 0).long()), labels=labels)
    defaults = {"topology": {"use": "ring", "twins": 5}, "rounds": 6, "seed": 1}
    return p2pftl.run(
        model=lambda: nn.Linear(8, 2),
        data={"use": data, "split": split},
        out=folder / "run",
        quiet=True,
        report=False,
        **defaults | keys,
    )


def list_problems(result: p2pftl.Run) -> list[tuple[str, str]]:
    return [(one.code, one.text) for one in result.findings if one.level.name == "PROBLEM"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        {},
        slow({"method": "fedavg"}),
        slow({"method": "gossip_exact", "secure_aggregation": {}}),
        slow({"evaluate": measure_accuracy, "monitor": {"accuracy": "max"}}),
    ],
)
def test_twin_that_inverts_its_model_sends_nothing(keys: dict[str, Any], tmp_path: Path) -> None:
    result = run(tmp_path, train=partial(train, fault=lambda values: -5 * values), **keys)
    others = [one["test"] for name, one in result.summary["twins"].items() if name != FAULTY]
    assert min(scores["accuracy"] for scores in others) > 0.75  # about 0.6 without the check
    ((code, text),) = list_problems(result)
    assert (code, result.summary["status"]) == (codes.TRAINING_DIVERGED, "degraded")
    assert FAULTY in text


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", [torch.zeros_like, lambda values: values + 5 * torch.randn_like(values)]
)
def test_harmful_training_that_got_through_degrades_the_run(
    fault: Callable[[Tensor], Tensor], tmp_path: Path
) -> None:
    result = run(tmp_path, train=partial(train, fault=fault))
    assert result.summary["status"] == "degraded"
    assert any(f"the training of {FAULTY} changed" in text for _, text in list_problems(result))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.parametrize("split", ["one_class", {"use": "dirichlet", "alpha": 0.1}])
def test_honest_twins_under_label_skew_are_never_refused(
    split: Any, seed: int, tmp_path: Path
) -> None:
    # With inputs that are not centred, twins with unlike classes invert each other's weights.
    result = run(tmp_path, split, offset=3.0, train=partial(train, lr=0.5), seed=seed)
    assert not [one for one in list_problems(result) if one[0] != codes.LEARNT_NOTHING]
    assert not result.summary["missed_rounds"]
