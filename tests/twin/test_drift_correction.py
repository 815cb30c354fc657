"""Test the drift correction on twins whose best common model is known, and in local training."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.core.params import Vector
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.algorithms.drift_correction import DriftCorrection
from p2pftl.learning.interfaces import CurrentData, LocalTrainingResult
from p2pftl.policies.exchanges.tree import SpanningTree
from p2pftl.policies.pace import Asynchronous
from p2pftl.policies.partners import NoPartners
from p2pftl.topology.incidents import Leave
from p2pftl.topology.topologies import Complete, Ring
from p2pftl.twin.settings import CloudSettings
from tests.support import textbook
from tests.support.cases import keep_fast, slow
from tests.support.learning.toy_algorithms import ToyLearner
from tests.support.simulation.restarts import simulate_with_restarts
from tests.support.toys import LAYOUT, Pull, Toy, simulate, toy

CORRECTION = (DriftCorrection(0.5),)
EXCHANGES: dict[str, dict[str, Any]] = {
    "tree": {"exchange": SpanningTree()},
    "fedavg": {"partners": NoPartners(), "cloud": CloudSettings(1, 5.0, 2.0)},
    "gossip": {},
    "asynchronous": {"pace": Asynchronous()},
}


@dataclass(frozen=True)
class Bowl(ToyLearner):
    """Takes five steps down a parabola, whose bottom and steepness are the twin's own."""

    def describe_loss(self) -> tuple[Vector, Vector]:
        generator = make_generator(self.seed, "bowl", self.name)
        bottom, steepness = (
            generator.normal(3, 1, LAYOUT.size),
            generator.uniform(1, 8, LAYOUT.size),
        )
        return bottom.astype(np.float32), steepness.astype(np.float32)

    def initial_parameters(self) -> Vector:
        return np.zeros(LAYOUT.size, np.float32)

    def train_locally(self, vector: Vector, round: int, data: CurrentData, state: Any) -> Any:
        bottom, steepness = self.describe_loss()
        rate = np.float32(self.training_config.lr) * steepness
        vector = self.take_steps(vector, data, lambda x: x - rate * (x - bottom), steps=5)
        return LocalTrainingResult(vector, 0.0, self.samples, 5, 1.0)


def measure_error(run: Toy, folder: Path, names: tuple[str, ...] = ()) -> float:
    """Return the distance of the twins' last models from the minimum of their summed losses."""
    names = names or run.settings.everyone
    bottoms, steepnesses = zip(*(Bowl(name).describe_loss() for name in names), strict=True)
    vectors, best = simulate(run, folder).vectors, np.average(bottoms, 0, steepnesses)
    return float(np.mean([np.abs(vectors[name] - best).mean() for name in names]))


@pytest.mark.slow
@pytest.mark.parametrize("exchange", keep_fast(EXCHANGES, "tree"))
def test_drift_correction_removes_most_client_drift_error(exchange: str, tmp_path: Path) -> None:
    options = {"rounds": 16, "task": Bowl, **EXCHANGES[exchange]}
    plain = measure_error(toy(Ring(4).build(1), **options), tmp_path)
    corrected = measure_error(toy(Ring(4).build(1), algorithms=CORRECTION, **options), tmp_path)
    assert corrected < plain / 3


@pytest.mark.slow
def test_drift_correction_bias_from_departed_twin_decays(tmp_path: Path) -> None:
    def run(rounds: int) -> float:
        played = toy(
            Complete(3).build(1), rounds=rounds, task=Bowl, algorithms=CORRECTION,
            incidents=[Leave("ct-03", 5.0)],
        )  # fmt: skip
        return measure_error(played, tmp_path, ("ct-01", "ct-02"))

    assert run(80) < run(16) / 5


@pytest.mark.slow
def test_drift_corrections_of_unequal_twins_cancel_in_the_mean(tmp_path: Path) -> None:
    """With one step in a round, no gradient is computed at a corrected model."""
    models = []
    for gain in (0.0, 0.5):
        training = {"steps": 1, "decay": 0.5, "drift_correction": gain}
        scenario = textbook.write_textbook_scenario(tmp_path / str(gain), training=training)
        models.append(load(textbook.run_scenario(scenario).models["ct-01.safetensors"]))
    for name in models[0]:
        np.testing.assert_allclose(models[0][name], models[1][name], atol=1e-6)


@pytest.mark.parametrize("exchange", ["asynchronous", slow("fedavg")])
def test_drift_correction_state_survives_checkpoint_restore(exchange: str, tmp_path: Path) -> None:
    run = toy(Ring(3).build(1), rounds=4, task=Bowl, algorithms=CORRECTION, **EXCHANGES[exchange])
    resumed = simulate_with_restarts(run, tmp_path / "resumed", steps=7)
    assert resumed.digest == simulate(run, tmp_path / "whole").digest


def test_run_raises_when_task_ignores_drift_correction(tmp_path: Path) -> None:
    with pytest.raises(P2pftlError) as raised:
        simulate(toy(algorithms=CORRECTION, task=Pull), tmp_path)
    assert raised.value.code == codes.CONFLICTING_SETTINGS
