"""Lost messages leave no error in the cloud's mean over all twins."""

from pathlib import Path
from typing import Any

import pytest
from safetensors.numpy import load

from p2pftl.core import events
from tests.support.textbook import run_scenario, write_textbook_scenario

SOURCE = """
import torch
from dataclasses import dataclass
from p2pftl.policies import LocalAlgorithm, SentValue

@dataclass(frozen=True)
class SendNumber(LocalAlgorithm):
    sends = {"number": SentValue("the twin's number", shape=(1,), includes_unsampled=True)}

    def after_training(self, context):
        context.outgoing["number"] = torch.tensor([float(context.twin[-1])])

    def after_merge(self, context):
        context.parameters["5.bias"][:] = context.received["number"]
"""


@pytest.mark.slow
@pytest.mark.parametrize("secure", [None, {"k": 3}])
@pytest.mark.parametrize(
    "incident",
    [
        {"kind": "cut_link", "link": ["ct-02", "cloud"], "at": 1, "until": 3, "unit": "rounds"},
        {"kind": "outage", "twin": "cloud", "at": 1, "until": 3, "unit": "rounds"},
        {
            "kind": "slow_link",
            "link": ["ct-02", "cloud"],
            "factor": 900,
            "at": 1,
            "until": 3,
            "unit": "rounds",
        },
    ],
    ids=["lost upload", "no cloud", "late reply"],
)
def test_mean_over_all_twins_is_exact_again_after_lost_messages(
    incident: dict[str, Any], secure: dict[str, int] | None, tmp_path: Path
) -> None:
    (tmp_path / "number.py").write_text(SOURCE)
    scenario = write_textbook_scenario(
        tmp_path,
        rounds=10,
        algorithm="number:SendNumber",
        topology={"use": "ring", "twins": 5},
        cloud={"fraction": 0.8, "deadline": 30, "wait": 60},
        secure_aggregation=secure,
        incidents=[incident],
        evaluate={"every": 10},
    )
    result = run_scenario(scenario)
    assert result.of(events.CloudMissed)
    assert load(result.models["ct-01.safetensors"])["5.bias"] == pytest.approx(3, abs=1e-4)
