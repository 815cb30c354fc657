from dataclasses import replace

import numpy as np
import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import ParameterLayout
from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.learning.config import ModelSpec, TrainingConfig
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.training_loop import TrainingResult
from p2pftl.learning.transfer import (
    FedBN,
    FedPer,
    Full,
    Head,
    Transfer,
)
from tests.support.cases import keep_fast
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import fit_model
from tests.support.learning.unfreezing import BodyOnly, FrozenStatistics, GradualUnfreezing

prepare_torch()
COHORT = blobs(20)
POLICIES: tuple[Transfer, ...] = (
    Full(),
    Head(),
    GradualUnfreezing(every=2),
    FedPer(),
    FedPer(layers=2),
    BodyOnly(),
    FedBN(),
    FrozenStatistics(),
)
PLAIN = ParameterLayout(
    ("a", "b", "c"), ((2,), (3,), (4,)), ("weight", "weight", "weight"), (0, 1, 2)
)


@pytest.fixture(scope="module")
def model() -> FlatModule:
    return build_model(ModelSpec(), 2, 1)


@pytest.fixture(scope="module")
def start(model: FlatModule) -> np.ndarray:
    return build_model(ModelSpec(), 2, 1).to_vector()


def fit_once(
    model: FlatModule, start: np.ndarray, policy: Transfer, round: int = 0
) -> TrainingResult:
    return fit_model(
        model,
        start,
        COHORT,
        TrainingConfig(lr=0.1),
        policy.plan(round, model.layout),
        policy,
        seed=1,
        twin="ct-01",
        round=round,
    )


@pytest.mark.parametrize("policy", POLICIES, ids=str)
@pytest.mark.parametrize("round", [0, 2])
def test_transfer_policy_updates_trainable_and_preserves_frozen_parameters(
    model: FlatModule, start: np.ndarray, policy: Transfer, round: int
) -> None:
    after = fit_once(model, start, policy, round)
    for name, (first, stop) in zip(model.layout.names, model.layout.spans, strict=True):
        same = np.array_equal(after.vector[first:stop], start[first:stop])
        assert same == (name not in after.trained), name


@pytest.mark.parametrize("policy", POLICIES, ids=str)
def test_transfer_policy_shares_only_trained_parameters(
    model: FlatModule, policy: Transfer
) -> None:
    seen: set[str] = set()
    for round in range(12):
        lesson = policy.plan(round, model.layout)
        seen |= set(lesson.phase.trained)
        assert set(lesson.shared) <= seen
        if policy.fixed:
            assert lesson.shared == policy.plan(0, model.layout).shared


def test_head_only_transfer_shares_head_and_freezes_batch_norm_statistics(
    model: FlatModule, start: np.ndarray
) -> None:
    assert Head().plan(4, model.layout).shared == ("head.weight", "head.bias")
    statistics = model.layout.ranges(model.statistics)
    after = fit_once(model, start, Head()).vector
    assert all(np.array_equal(after[a:b], start[a:b]) for a, b in statistics)
    after = fit_once(model, start, Full()).vector
    assert not any(np.array_equal(after[a:b], start[a:b]) for a, b in statistics)


def test_fedper_keeps_last_layer_groups_local() -> None:
    assert FedPer().plan(0, PLAIN).shared == ("a", "b")
    assert FedPer(layers=2).plan(0, PLAIN).shared == ("a",)
    assert FedPer(layers=2).plan(0, PLAIN).phase.trained == ("a", "b", "c")
    with pytest.raises(ScenarioError, match="at most 2"):
        FedPer(layers=3).plan(0, PLAIN)


def test_fedbn_keeps_batch_norm_parameters_and_statistics_local(model: FlatModule) -> None:
    private = set(model.layout.names) - set(FedBN().plan(0, model.layout).shared)
    assert private == {
        n
        for n, k in zip(model.layout.names, model.layout.kinds, strict=True)
        if k in ("norm", "statistic")
    }
    assert "stem.1.running_mean" in private


def test_fedbn_without_batch_norm_layers_equals_full_training() -> None:
    squeezenet = build_model(ModelSpec("squeezenet1_1_linear"), 2, 1)
    assert FedBN().plan(3, squeezenet.layout) == Full().plan(3, squeezenet.layout)
    start = squeezenet.to_vector()
    one = fit_model(
        squeezenet,
        start,
        COHORT,
        TrainingConfig(lr=0.01),
        FedBN().plan(0, squeezenet.layout),
        FedBN(),
        seed=1,
        twin="a",
        round=0,
    )
    two = fit_model(
        squeezenet,
        start,
        COHORT,
        TrainingConfig(lr=0.01),
        Full().plan(0, squeezenet.layout),
        Full(),
        seed=1,
        twin="a",
        round=0,
    )
    assert one.vector.tobytes() == two.vector.tobytes()


@pytest.mark.slow
def test_fedprox_with_larger_mu_stays_closer_to_initial_weights(
    model: FlatModule, start: np.ndarray
) -> None:
    weights, training_config = (
        model.layout.ranges(model.parameters),
        TrainingConfig(lr=0.01, epochs=4, momentum=0),
    )
    lesson = Full().plan(0, model.layout)
    configs = [replace(training_config, proximal=mu) for mu in (0.0, 1.0, 5.0, 20.0)]
    moved = [
        fit_model(model, start, COHORT, config, lesson, Full(), seed=1, twin="a", round=0).vector
        - start
        for config in configs
    ]
    distances = [sum(float(np.square(step[a:b]).sum()) for a, b in weights) for step in moved]
    assert distances == sorted(distances, reverse=True)
    assert len(set(distances)) == 4


@pytest.mark.parametrize("name", keep_fast(sorted(list_policies("transfer")), "fedbn"))
def test_every_transfer_policy_shares_valid_parameter_names(name: str) -> None:
    policy = find_policy("transfer", name)()
    for backbone in ("compact", "mobilenet_v3_small"):
        spec = ModelSpec(backbone, image_size=32)  # type: ignore[arg-type]
        layout = build_model(spec, 3, 0).layout
        if name == "lora":  # it adds its own layers
            layout = build_model(spec, 3, 0, transfer=policy).layout
        lesson = policy.plan(0, layout)
        assert lesson.shared
        assert set(lesson.shared) <= set(layout.names)
        assert lesson.shared == tuple(n for n in layout.names if n in lesson.shared)
