"""Test the sensitivity and the noise of DP-SGD steps."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import gather_ranges
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ModelSpec, TrainingConfig
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.privacy.dp_sgd import NoiseSource, PrivacyUnitGradients, PrivateTraining
from p2pftl.learning.privacy.settings import GaussianMechanism, Privacy
from p2pftl.learning.tasks.classification.policy import Classification
from p2pftl.learning.tasks.network_objective import NetworkObjective
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.training_loop import TrainingResult
from p2pftl.learning.transfer import Full, Head, Transfer
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import fit_model, make_objective, uncached
from tests.support.learning.unfreezing import FrozenStatistics

prepare_torch()
MODEL, COHORT, KEY = build_model(ModelSpec(), 2, 1), blobs(12, 16), (1, "ct-01", 0)
START, LAYOUT = MODEL.to_vector(), MODEL.layout
PATIENTS = ((0, 1, 2), (3, 4, 5), (6, 7, 8), (9, 10, 11))
ONE_STEP = TrainingConfig(lr=1.0, momentum=0.0, batch=12)


def train_locally(
    cohort: Cohort = COHORT,
    training_config: TrainingConfig = ONE_STEP,
    transfer: Transfer = Full(),
    *,
    clip: float = 1.0,
    noise: float = 0.0,
    rate: float = 1.0,
    key: tuple[int, str, int] | None = KEY,
    objective: type[NetworkObjective] = NetworkObjective,
    units: Any = PATIENTS,
) -> TrainingResult:
    mechanism = GaussianMechanism(Privacy(noise=1, clip=clip), units, rate, noise)
    made = objective(uncached(MODEL), Classification(), cohort, training_config, KEY)
    private = PrivateTraining(
        MODEL, made, training_config, transfer, KEY, mechanism, NoiseSource(key)
    )
    return private.run(START, transfer.plan(0, LAYOUT))


@pytest.mark.parametrize(("transfer", "mu"), [(Head(), 0.0), (FrozenStatistics(), 5.0)])
def test_dp_sgd_without_noise_and_clipping_matches_plain_training(
    transfer: Transfer, mu: float
) -> None:
    training_config = replace(ONE_STEP, lr=0.1, epochs=2, proximal=mu)
    plan = transfer.plan(0, LAYOUT)
    plain = fit_model(
        MODEL, START, COHORT, training_config, plan, transfer, seed=1, twin="a", round=0
    )
    private = train_locally(training_config=training_config, transfer=transfer, clip=1e6)
    assert np.allclose(private.vector, plain.vector, atol=1e-3 * np.abs(plain.vector - START).max())
    assert private.loss == pytest.approx(plain.loss, rel=1e-4)


@pytest.mark.parametrize("batch", [12, 2], ids=["vmap", "in parts"])
def test_dp_sgd_limits_each_patient_contribution_to_clip_norm(batch: int) -> None:
    training_config = replace(ONE_STEP, batch=batch, steps=1)
    with_all, without = (
        train_locally(training_config=training_config, clip=0.01, units=u)
        for u in (PATIENTS, PATIENTS[1:])
    )
    difference = 4 * (with_all.vector - START) - 3 * (without.vector - START)
    assert np.linalg.norm(difference) == pytest.approx(0.01, rel=0.01)


def test_dp_sgd_does_not_update_batch_norm_statistics() -> None:
    statistics, result = LAYOUT.ranges(MODEL.statistics), train_locally(noise=1.0)
    assert np.array_equal(
        gather_ranges(result.vector, statistics), gather_ranges(START, statistics)
    )
    assert not MODEL.statistics & set(result.trained)


@pytest.mark.parametrize("key", [KEY, None], ids=["seed", "system"])
def test_dp_sgd_adds_correctly_scaled_noise_on_empty_batch(key: Any) -> None:
    result = train_locally(
        training_config=replace(ONE_STEP, lr=1e-9), clip=3.0, noise=2.0, rate=1e-9, key=key
    )
    moved = gather_ranges(result.vector - START, LAYOUT.ranges(result.trained))
    assert (result.samples, result.steps) == (0, 1)
    assert moved.std() == pytest.approx(2.0 * 3.0 / 4, rel=0.02)
    assert np.mean(np.abs(moved) > 2 * 1.5) == pytest.approx(0.0455, abs=0.005)


def test_dp_noise_is_reproducible_only_when_seeded() -> None:
    draws = [NoiseSource(key).draw_uniform(1)[0] for key in (KEY, KEY, (1, "ct-01", 1), None, None)]
    assert draws[0] == draws[1]
    assert len(set(draws)) == 4


@pytest.mark.slow
def test_dp_sgd_uses_poisson_sampling_of_patients(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    monkeypatch.setattr(
        PrivacyUnitGradients,
        "iterate_gradient_chunks",
        lambda _, units: sizes.append(len(units)) or (),
    )
    train_locally(training_config=replace(ONE_STEP, steps=600), transfer=Head(), rate=0.25)
    assert np.mean(sizes) == pytest.approx(4 * 0.25, abs=0.1)
    assert np.var(sizes) == pytest.approx(4 * 0.25 * 0.75, abs=0.15)


@pytest.mark.parametrize("units", [PATIENTS, [(row,) for row in range(4)]])
def test_per_patient_gradients_from_vmap_match_loop(units: Any) -> None:
    phase = FrozenStatistics().plan(0, LAYOUT).phase
    objective, found = make_objective(MODEL, COHORT, ONE_STEP, KEY), []
    MODEL.load(START)
    MODEL.set_trainable(phase.trained)
    objective.begin_phase(phase, 0)
    objective.begin_epoch(0)
    for uses_vmap in (True, False):
        gradients = PrivacyUnitGradients(
            MODEL, objective, dict(MODEL.parameters), 12, NoiseSource(KEY)
        )
        gradients.uses_vmap = uses_vmap
        found.append(torch.cat([stack for stack, _ in gradients.iterate_gradient_chunks(units)]))
        assert gradients.uses_vmap == uses_vmap
    assert torch.allclose(*found, atol=1e-6)


def test_dp_sgd_ignores_patient_with_non_finite_loss() -> None:
    class Failing(NetworkObjective):
        def compute_loss(self, outputs: torch.Tensor, targets: Any) -> torch.Tensor:
            return super().compute_loss(outputs, targets) / int(targets[0])  # not with vmap

    failing = train_locally(transfer=Head(), objective=Failing)
    others = train_locally(transfer=Head(), units=PATIENTS[1::2])
    assert np.allclose(2 * (failing.vector - START), others.vector - START, atol=1e-6)


def test_dp_sgd_raises_when_buffer_changes_during_training() -> None:
    class Leaking(NetworkObjective):
        def make_batch(self, rows: Any, step: int) -> Any:
            MODEL.module.get_buffer(min(MODEL.statistics)).add_(float(rows[0]))
            return super().make_batch(rows, step)

    with pytest.raises(ScenarioError, match="E167"):
        train_locally(objective=Leaking)
