"""SCAFFOLD, FedProx and bfloat16 combine with other tasks and transfer policies."""

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.events import TrainingRejected
from p2pftl.scenario.load import load_scenario
from tests.support.experiments.task_cases import BASE, CASES, predict, write_new_image
from tests.support.experiments.task_runs import read_weights, train
from tests.support.runs import write_scenario
from tests.support.textbook import EXAMPLES

CUSTOM_TASK = """
from dataclasses import dataclass
from p2pftl.learning.tasks.classification.policy import Classification

@dataclass(frozen=True)
class Custom(Classification):
    supports_bf16 = False

    def build_task(self, setup):
        return self.build_learner(setup)
"""


@pytest.mark.parametrize("task", ["regression", "multilabel", "segmentation", "detection"])
@pytest.mark.slow
def test_scaffold_equals_fedavg_in_first_round_only(tmp_path: Path, task: str) -> None:
    for rounds in (1, 2):
        fedavg = train(tmp_path / f"fedavg-{rounds}", task, method="fedavg", rounds=rounds)
        scaffold = train(tmp_path / f"scaffold-{rounds}", task, method="scaffold", rounds=rounds)
        assert np.array_equal(read_weights(scaffold), read_weights(fedavg)) == (rounds == 1)
    assert predict(scaffold, write_new_image(tmp_path, CASES[task]["data"]))


@pytest.mark.slow
@pytest.mark.parametrize("task", ["regression", "multilabel-head", "segmentation", "detection"])
def test_feddyn_ditto_and_moon_give_other_weights_than_plain_training_across_tasks(
    tmp_path: Path, task: str
) -> None:
    plain = read_weights(train(tmp_path / "plain", task))
    has_trained_embeddings = task in ("regression", "segmentation")
    for name in ("FedDyn", "Ditto", "Moon") if has_trained_embeddings else ("FedDyn", "Ditto"):
        folder = tmp_path / name
        folder.mkdir()
        shutil.copy(EXAMPLES / f"{name.lower()}.py", folder)
        result = train(folder, task, algorithm=f"{name.lower()}:{name}")
        assert not result.of(TrainingRejected)
        assert not np.array_equal(read_weights(result), plain)


@pytest.mark.slow
@pytest.mark.parametrize("task", ["regression", "multilabel", "segmentation"])
def test_bf16_training_is_close_to_fp32(tmp_path: Path, task: str) -> None:
    fp32 = train(tmp_path / "fp32", task, rounds=1)
    bf16 = train(tmp_path / "bf16", task, rounds=1, compute={"precision": "bf16"})
    assert 0 < np.abs(read_weights(bf16) - read_weights(fp32)).max() < 0.05


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        (CASES["regression"] | {"knowledge": "mutual"}, "logits"),
        (CASES["detection"] | {"knowledge": "lda"}, "one prediction"),
        ({"task": "custom:Custom", "compute": {"precision": "bf16"}}, "bfloat16"),
        ({"task": "custom:Custom", "method": "scaffold"}, "build_task"),
    ],
)
def test_unsupported_task_combination_is_refused_with_its_reason(
    tmp_path: Path, settings: dict[str, Any], reason: str
) -> None:
    (tmp_path / "custom.py").write_text(CUSTOM_TASK)
    with pytest.raises(ScenarioError, match=reason) as caught:
        load_scenario(write_scenario(tmp_path, BASE, **settings))
    assert caught.value.code == codes.CONFLICTING_SETTINGS
