from dataclasses import replace

import numpy as np
import pytest
import torch

from p2pftl.core.errors import DataError
from p2pftl.core.params import Vector
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Cohort
from p2pftl.learning.batching import samples_seen
from p2pftl.learning.config import ModelSpec, TrainingConfig
from p2pftl.learning.interfaces import TrainingDiverged
from p2pftl.learning.metrics import compute_log_priors
from p2pftl.learning.networks.backbones import BACKBONES
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.networks.structure import trace_structure
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.training_loop import TrainingResult
from p2pftl.learning.transfer import Full, Phase, TrainingPlan, Transfer
from tests.support.cases import slow
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import fit_model, score_model
from tests.support.learning.unfreezing import BodyOnly, GradualUnfreezing

prepare_torch()
COHORT = blobs(20)
TRAINING_CONFIG = TrainingConfig(lr=0.02, batch=8)
ADAM = replace(TRAINING_CONFIG, optimizer="adam", lr=0.003)


@pytest.fixture(scope="module")
def model() -> FlatModule:
    return build_model(ModelSpec(), 2, 1)


@pytest.fixture(scope="module")
def start() -> Vector:
    return build_model(ModelSpec(), 2, 1).to_vector()


def study(
    model: FlatModule,
    start: Vector,
    cohort: Cohort = COHORT,
    training_config: TrainingConfig = TRAINING_CONFIG,
    policy: Transfer | None = None,
    *,
    twin: str = "ct-01",
    round: int = 0,
    **more: object,
) -> TrainingResult:
    policy = policy or Full()
    lesson = policy.plan(round, model.layout)
    return fit_model(
        model,
        start,
        cohort,
        training_config,
        lesson,
        policy,
        seed=7,
        twin=twin,
        round=round,
        **more,
    )  # type: ignore[arg-type]


@pytest.mark.slow
def test_local_training_improves_auroc_on_held_out_data(model: FlatModule, start: Vector) -> None:
    cohort, unseen = blobs(96), blobs(64, seed=1)
    before = score_model(model, start, unseen, 2)
    vector = start
    for round in range(4):
        vector = study(
            model, vector, cohort, replace(TRAINING_CONFIG, epochs=2, lr=0.05), round=round
        ).vector
    after = score_model(model, vector, unseen, 2)
    assert before["auroc"] < 0.8 < 0.95 < after["auroc"]  # type: ignore[operator]
    assert after["accuracy"] > 0.85  # type: ignore[operator]


@pytest.mark.parametrize(
    "training_config",
    [replace(TRAINING_CONFIG, epochs=2, weight_decay=0.01), ADAM],
    ids=["sgd", "adam"],
)
def test_local_training_matches_plain_pytorch_loop(
    model: FlatModule, start: Vector, training_config: TrainingConfig
) -> None:
    """Adam to the last bits only: it takes torch's fused step, which rounds in another order."""
    network = BACKBONES["compact"](2)
    network.load_state_dict(
        {name: torch.from_numpy(values) for name, values in model.layout.unflatten(start).items()},
        strict=False,
    )
    network.train().to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    optimizer: torch.optim.Optimizer
    if training_config.optimizer == "adam":
        optimizer = torch.optim.Adam(network.parameters(), training_config.lr)
    else:
        optimizer = torch.optim.SGD(
            network.parameters(), training_config.lr, 0.9, weight_decay=0.01
        )
    for epoch in range(training_config.epochs):
        order = make_generator(7, "order", "ct-01", 0, epoch).permutation(20)
        for rows in (order[:8], order[8:16], order[16:]):
            optimizer.zero_grad()
            images = torch.from_numpy(COHORT.images(rows))  # type: ignore[arg-type]
            torch.nn.functional.cross_entropy(
                network(images), torch.from_numpy(COHORT.labels[rows])
            ).backward()
            optimizer.step()
    expected = model.layout.flatten(
        {name: network.state_dict()[name].numpy() for name in model.layout.names}
    )
    found = study(model, start, training_config=training_config).vector
    if training_config.optimizer == "adam":
        np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-6)
    else:
        assert found.tobytes() == expected.tobytes()


@pytest.mark.parametrize("optimizer", ["sgd", "adam"])
def test_training_gives_the_same_bytes_with_and_without_the_flat_gradient(optimizer: str) -> None:
    """Clipping reads the flat gradient. This limit is never reached."""

    class Irregular(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.table = torch.nn.Embedding(4, 2, sparse=True)
            self.unused = torch.nn.Linear(2, 2)
            self.head = torch.nn.Linear(2, 2)

        def forward(self, images: torch.Tensor) -> torch.Tensor:
            return self.head(self.table((4 * images.mean((1, 2, 3))).long().clamp(0, 3)))

    module = Irregular()
    network = FlatModule(module, trace_structure(module, torch.rand(2, 1, 4, 4), (), lambda x: x))
    start = network.to_vector()
    plain = replace(TRAINING_CONFIG, optimizer=optimizer, weight_decay=0.1)
    clipped = replace(plain, max_gradient_norm=1e9)
    vectors = [study(network, start, COHORT, one).vector for one in (plain, clipped, plain)]
    assert (vectors[0] != start).all()
    assert len({vector.tobytes() for vector in vectors}) == 1


def test_local_training_is_deterministic_per_twin_and_round(
    model: FlatModule, start: Vector
) -> None:
    first = study(model, start)
    torch.rand(5)  # somebody else's draws
    again = study(build_model(ModelSpec(), 2, 99), start)
    assert again.vector.tobytes() == first.vector.tobytes()
    assert again.loss == first.loss
    assert study(model, start, twin="ct-02").vector.tobytes() != first.vector.tobytes()
    assert study(model, start, round=1).vector.tobytes() != first.vector.tobytes()


def test_dropout_is_seeded_and_global_torch_rng_is_restored() -> None:
    model = build_model(ModelSpec("squeezenet1_1_linear"), 2, 0)
    start = model.to_vector()
    state = torch.random.get_rng_state()
    first = study(model, start)
    assert torch.equal(torch.random.get_rng_state(), state)
    torch.rand(5)
    assert study(model, start).vector.tobytes() == first.vector.tobytes()


def test_local_training_does_not_mutate_input_weights_or_optimizer_state(
    model: FlatModule, start: Vector
) -> None:
    keep = replace(ADAM, reset_optimizer=False)
    given = start.copy()
    given.flags.writeable = False
    memory = study(model, given, training_config=keep).optimizer_state
    assert memory is not None
    before = {name: values.copy() for name, values in memory.items()}
    study(model, given, training_config=keep, optimizer_state=memory, round=1)
    assert np.array_equal(given, start)
    assert all(np.array_equal(memory[name], before[name]) for name in before)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("training_config", [TRAINING_CONFIG, ADAM], ids=["sgd", "adam"])
def test_two_rounds_with_kept_optimizer_state_match_one_long_round(
    model: FlatModule, start: Vector, training_config: TrainingConfig
) -> None:
    """Full-batch steps: with the whole cohort in a batch the order of the images hardly matters."""
    keep = replace(training_config, batch=20, reset_optimizer=False, steps=2)
    long = study(model, start, training_config=replace(keep, steps=4)).vector
    first = study(model, start, training_config=keep)
    second = study(
        model, first.vector, training_config=keep, optimizer_state=first.optimizer_state, round=1
    ).vector
    forgetful = study(
        model,
        first.vector,
        training_config=replace(keep, reset_optimizer=True),
        optimizer_state=first.optimizer_state,
        round=1,
    )
    assert np.abs(second - long).max() < 0.05 * np.abs(forgetful.vector - long).max()
    assert forgetful.optimizer_state is None


def test_optimizer_state_survives_unfreezing(model: FlatModule, start: Vector) -> None:
    policy, keep = GradualUnfreezing(every=1), replace(ADAM, reset_optimizer=False)
    first = study(model, start, training_config=keep, policy=policy, round=0)
    second = study(
        model,
        first.vector,
        training_config=keep,
        policy=policy,
        round=1,
        optimizer_state=first.optimizer_state,
    )
    assert first.optimizer_state is not None
    assert second.optimizer_state is not None
    assert second.optimizer_state["head.weight/step"] == 6
    assert second.optimizer_state["block3.0.weight/step"] == 3
    assert "stem.0.weight/step" not in second.optimizer_state
    assert {values.dtype for values in second.optimizer_state.values()} == {np.dtype(np.float32)}


@pytest.mark.parametrize("backbone", ["compact", slow("mobilenet_v3_small")])
@pytest.mark.parametrize(
    ("n", "batch", "steps"),
    [(1, 16, 1), slow(9, 8, 1), slow(17, 8, 2), slow(3, 1, 3), slow(10, 8, 2)],
)
def test_epoch_uses_every_image_and_handles_single_leftover_image(
    backbone: str, n: int, batch: int, steps: int
) -> None:
    model = build_model(ModelSpec(backbone), 2, 0)  # type: ignore[arg-type]
    after = study(model, model.to_vector(), blobs(n), replace(TRAINING_CONFIG, batch=batch))
    assert (after.samples, after.steps) == (n, steps)
    assert np.isfinite(after.vector).all()


@pytest.mark.parametrize(
    "training_config",
    [
        TRAINING_CONFIG,
        slow(replace(TRAINING_CONFIG, epochs=3)),
        slow(replace(TRAINING_CONFIG, steps=1)),
        slow(replace(TRAINING_CONFIG, steps=7)),
    ],
)
@pytest.mark.parametrize("policy", [Full(), slow(BodyOnly(epochs=2))], ids=str)
@pytest.mark.parametrize("n", [17, slow(20)])
def test_predicted_sample_count_matches_actual_training(
    model: FlatModule, start: Vector, training_config: TrainingConfig, policy: Transfer, n: int
) -> None:
    lesson = policy.plan(0, model.layout)
    assert (
        samples_seen(training_config, lesson, n)
        == study(model, start, blobs(n), training_config, policy).samples
    )


def test_steps_setting_overrides_epochs(model: FlatModule, start: Vector) -> None:
    assert (
        study(model, start, training_config=replace(TRAINING_CONFIG, epochs=9, steps=4)).steps == 4
    )


def test_empty_training_plan_leaves_weights_unchanged(model: FlatModule, start: Vector) -> None:
    after = fit_model(
        model,
        start,
        COHORT,
        TRAINING_CONFIG,
        TrainingPlan(Phase((), epochs=0), model.layout.names),
        Full(),
        seed=1,
        twin="a",
        round=0,
    )
    assert np.array_equal(after.vector, start)
    assert (after.samples, after.steps, after.trained) == (0, 0, ())


def test_local_training_raises_on_divergence(model: FlatModule, start: Vector) -> None:
    with pytest.raises(
        TrainingDiverged,
        match=r"E340 ct-01, round 3: .* 100;.* 10",
    ) as caught:
        study(
            model,
            start * np.float32(1e30),
            training_config=replace(TRAINING_CONFIG, lr=100.0, epochs=3),
            round=3,
        )
    assert caught.value.code == "E340"


def test_local_training_without_images_raises_data_error(model: FlatModule, start: Vector) -> None:
    with pytest.raises(DataError, match="E304 ct-01"):
        study(model, start, blobs(0))


def test_balanced_loss_adds_log_class_priors_to_logits(model: FlatModule, start: Vector) -> None:
    """One step by hand on a cohort of 15 to 5."""
    rows = np.concatenate(
        [np.flatnonzero(COHORT.labels == 1)[:10], np.flatnonzero(COHORT.labels == 0)[:5]]
    )
    cohort = replace(COHORT, pixels=COHORT.pixels[rows], labels=COHORT.labels[rows])
    training_config = TrainingConfig(lr=0.02, momentum=0.0, batch=15, loss="balanced")
    network = BACKBONES["compact"](2)
    network.load_state_dict(
        {name: torch.from_numpy(values) for name, values in model.layout.unflatten(start).items()},
        strict=False,
    )
    network.train().to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    order = make_generator(7, "order", "ct-01", 0, 0).permutation(15)
    logits = network(torch.from_numpy(cohort.images(order)))
    shares = torch.tensor([6 / 17, 11 / 17])
    torch.nn.functional.cross_entropy(
        logits + shares.log(), torch.from_numpy(cohort.labels[order])
    ).backward()
    with torch.no_grad():
        for parameter in network.parameters():
            parameter.sub_(
                0.02 * (parameter.grad if parameter.grad is not None else torch.zeros(()))
            )
    expected = model.layout.flatten(
        {name: network.state_dict()[name].numpy() for name in model.layout.names}
    )
    np.testing.assert_allclose(
        study(model, start, cohort, training_config).vector, expected, rtol=1e-5, atol=1e-7
    )


def test_class_priors_use_laplace_smoothing() -> None:
    np.testing.assert_allclose(
        np.exp(compute_log_priors(np.array([0, 0, 1]), 3)), [3 / 6, 2 / 6, 1 / 6]
    )


def test_learning_rate_decays_exponentially_per_round(model: FlatModule, start: Vector) -> None:
    falling = replace(TRAINING_CONFIG, decay=0.5)
    assert falling.at_round(0).lr == TRAINING_CONFIG.lr
    assert falling.at_round(3).lr == TRAINING_CONFIG.lr / 8
    assert TRAINING_CONFIG.at_round(3) is TRAINING_CONFIG
