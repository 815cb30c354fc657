"""Test the knowledge transfer methods against their published steps and effects."""

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy, log_softmax, nll_loss, softmax

from p2pftl.core.params import Vector, weighted_sum
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ModelSpec, TrainingConfig
from p2pftl.learning.distillation.interfaces import (
    DistillationPolicy,
    NoDistillation,
    Student,
    count_equal_groups,
)
from p2pftl.learning.distillation.losses import compute_kl_loss
from p2pftl.learning.interfaces import Batch, DistillationLoss, Teacher
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.embedding_hook import EmbeddingHook
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.phase_optimizer import PhaseOptimizer
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Full, Head, Phase
from p2pftl.policies.knowledge.distil import Distil
from p2pftl.policies.knowledge.mutual import Mutual
from tests.support.cases import slow
from tests.support.learning.blobs import blobs
from tests.support.learning.classifiers import build_student

prepare_torch()
COHORT = blobs(24)
TRAINING_CONFIG = TrainingConfig(lr=0.05, momentum=0.9, batch=8)
LOGITS = torch.tensor([[1.0, -2.0, 0.5], [0.0, 3.0, 1.0]])
OTHERS = torch.tensor([[0.5, 1.0, -1.0], [2.0, 2.0, 2.0]])


@pytest.fixture(scope="module")
def pair() -> tuple[FlatModule, FlatModule]:
    return build_model(ModelSpec(), 2, 1), build_model(ModelSpec(), 2, 1)


def vector_of(seed: int) -> Vector:
    """A model that is sure of itself: with its head at 0.01 it would say next to nothing."""
    model = build_model(ModelSpec(), 2, seed)
    ((start, stop),) = model.layout.ranges(("head.weight",))
    vector = model.to_vector()
    vector[start:stop] *= 100
    return vector


def pupil_of(
    pair: tuple[FlatModule, FlatModule], own: Vector, cohort: Cohort = COHORT, round: int = 0
) -> Student:
    return build_student(*pair, own, cohort, TRAINING_CONFIG, (1, "ct-01", round))


def tutor(vector: Vector, name: str = "b", weight: float = 0.5) -> Teacher:
    return Teacher(name, vector, weight, 10)


def learn(
    pupil: Student,
    company: DistillationLoss,
    steps: int,
    phase: Phase | None = None,
    batch: int = 8,
) -> Vector:
    """Steps of SGD on batches in order, in company."""
    model, cohort = pupil.model, pupil.cohort
    phase = phase or Full().plan(0, model.layout).phase
    model.load(company.start)
    model.set_trainable(phase.trained)
    company.begin_phase(phase)
    own = PhaseOptimizer(model, phase, pupil.training_config)
    for step in range(steps):
        rows = np.arange(step * batch, (step + 1) * batch) % len(cohort)
        inputs, labels = (
            torch.from_numpy(cohort.images(rows)),
            torch.from_numpy(cohort.labels[rows]),
        )
        logits = model(inputs)
        model.grad.zero_()
        loss = company.loss(cross_entropy(logits, labels), logits, Batch(inputs, labels))
        loss.backward()  # type: ignore[no-untyped-call]
        own.step()
    model.freeze()
    vector = company.final_vector(model.to_vector())
    company.close()
    return vector


def compute_logits(model: FlatModule, vector: Vector, cohort: Cohort = COHORT) -> torch.Tensor:
    model.load(vector)
    model.freeze()
    with torch.no_grad():
        return model(torch.from_numpy(cohort.images()))


def right(model: FlatModule, vector: Vector, cohort: Cohort) -> float:
    return float(
        (compute_logits(model, vector, cohort).argmax(1) == torch.from_numpy(cohort.labels))
        .float()
        .mean()
    )


# ---------------------------------------------------------------------- the loss


@pytest.mark.parametrize("temperature", [1.0, 2.5])
def test_kl_loss_matches_formula_and_is_zero_for_equal_distributions(temperature: float) -> None:
    p, q = softmax(OTHERS / temperature, 1), softmax(LOGITS / temperature, 1)
    expected = temperature**2 * (p * (p / q).log()).sum(1).mean()
    assert torch.allclose(compute_kl_loss(OTHERS, LOGITS, temperature), expected)
    assert float(compute_kl_loss(LOGITS, LOGITS + 5, temperature)) == pytest.approx(0, abs=1e-6)
    turned = [2, 0, 1]
    assert torch.allclose(
        compute_kl_loss(OTHERS[:, turned], LOGITS[:, turned], temperature), expected
    )


def test_kl_loss_does_not_backpropagate_to_teacher() -> None:
    teacher, student = OTHERS.clone().requires_grad_(), LOGITS.clone().requires_grad_()
    compute_kl_loss(teacher, student).backward()  # type: ignore[no-untyped-call]
    assert teacher.grad is None
    assert student.grad is not None


# ---------------------------------------------------------------------- Def-KT


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("keep", ["received", "own"])
def test_mutual_learning_matches_plain_pytorch_reference(
    pair: tuple[FlatModule, FlatModule], keep: str
) -> None:
    """The two networks as torch modules under torch.optim, both losses from the predictions before
    the step.
    """
    one, other = vector_of(1), vector_of(2)
    pupil = pupil_of(pair, one)
    ours = learn(pupil, Mutual(0.7, keep).build_loss(pupil, [tutor(other)]), steps=4)  # type: ignore[arg-type]

    def trainable(vector: Vector) -> tuple[FlatModule, torch.optim.SGD]:
        model = build_model(ModelSpec(), 2, 1)
        model.load(vector)
        model.set_trainable(model.layout.names)
        return model, torch.optim.SGD(
            list(model.parameters.values()),
            lr=TRAINING_CONFIG.lr,
            momentum=TRAINING_CONFIG.momentum,
        )

    (own, own_steps), (received, received_steps) = trainable(one), trainable(other)
    for step in range(4):
        rows = np.arange(step * 8, (step + 1) * 8) % 24
        x, y = torch.from_numpy(COHORT.images(rows)), torch.from_numpy(COHORT.labels[rows])
        p, q = log_softmax(own(x), 1), log_softmax(received(x), 1)
        own.grad.zero_()
        received.grad.zero_()
        fixed_p, fixed_q = p.detach(), q.detach()
        (nll_loss(p, y) + 0.7 * (fixed_q.exp() * (fixed_q - p)).sum(1).mean()).backward()
        (nll_loss(q, y) + 0.7 * (fixed_p.exp() * (fixed_p - q)).sum(1).mean()).backward()
        own_steps.step()
        received_steps.step()
    expected = (received if keep == "received" else own).to_vector()
    assert np.allclose(ours, expected, rtol=1e-4, atol=1e-5)
    assert np.abs(ours - (other if keep == "received" else one)).max() > 1e-3


def test_mutual_learning_with_zero_kl_weight_equals_plain_training(
    pair: tuple[FlatModule, FlatModule],
) -> None:
    one, other = vector_of(1), vector_of(2)
    pupil = pupil_of(pair, one)
    beside = learn(pupil, Mutual(0.0).build_loss(pupil, [tutor(other)]), steps=3)
    alone = pupil_of(pair, other)
    assert (
        beside.tobytes()
        == learn(alone, Distil(weight=0.0).build_loss(alone, [tutor(one)]), steps=3).tobytes()
    )


def test_mutual_learning_is_symmetric_in_local_and_received_model(
    pair: tuple[FlatModule, FlatModule],
) -> None:
    one, other = vector_of(1), vector_of(2)
    there, came = pupil_of(pair, one), pupil_of(pair, other)
    own = learn(there, Mutual(keep="own").build_loss(there, [tutor(other)]), steps=3)
    received = learn(came, Mutual(keep="received").build_loss(came, [tutor(one)]), steps=3)
    assert own.tobytes() == received.tobytes()


@pytest.mark.slow
def test_mutual_learning_samples_one_teacher_per_round(
    pair: tuple[FlatModule, FlatModule],
) -> None:
    three = [tutor(vector_of(seed), name) for seed, name in ((2, "b"), (3, "c"), (4, "d"))]
    drawn = [
        Mutual()
        .build_loss(pupil_of(pair, vector_of(1), round=round), three)
        .final_vector(vector_of(1))
        .tobytes()
        for round in range(12)
    ]
    assert set(drawn) == {one.vector.tobytes() for one in three}


@pytest.mark.slow
def test_distillation_and_mutual_learning_are_deterministic(
    pair: tuple[FlatModule, FlatModule],
) -> None:
    for policy in (Mutual(), Distil()):
        pupil = pupil_of(pair, vector_of(1))
        some = [tutor(vector_of(2)), tutor(vector_of(3), "c", 0.2)]
        first, again = (
            learn(pupil, policy.build_loss(pupil, some), steps=3).tobytes() for _ in range(2)
        )
        assert first == again


def test_mutual_learning_leaves_frozen_layers_of_peer_model_unchanged(
    pair: tuple[FlatModule, FlatModule],
) -> None:
    model = pair[0]
    one = vector_of(1)
    ((start, stop),) = model.layout.ranges(model.layout.names_in_groups(model.layout.depth - 1))
    other = one.copy()
    other[start:stop] = vector_of(2)[start:stop]
    pupil = pupil_of(pair, one)
    kept = learn(
        pupil,
        Mutual().build_loss(pupil, [tutor(other)]),
        steps=3,
        phase=Head().plan(0, model.layout).phase,
    )
    assert kept[:start].tobytes() == other[:start].tobytes()
    assert (kept[start:stop] != other[start:stop]).any()


def test_single_image_batch_does_not_update_batch_norm_of_peer_model(
    pair: tuple[FlatModule, FlatModule],
) -> None:
    one, other = vector_of(1), vector_of(2)
    pupil = pupil_of(pair, one)
    company = Mutual().build_loss(pupil, [tutor(other)])
    pair[0].load(one)
    pair[0].freeze()
    company.begin_phase(Full().plan(0, pair[0].layout).phase)
    x, y = torch.from_numpy(COHORT.images([3])), torch.from_numpy(COHORT.labels[[3]])
    logits = pair[0](x)
    company.loss(cross_entropy(logits, y), logits, Batch(x, y))
    for start, stop in pair[1].layout.ranges(pair[1].statistics):
        assert company.final_vector(one)[start:stop].tobytes() == other[start:stop].tobytes()


# ---------------------------------------------------------------------- what it is good for


def of_class(cohort: Cohort, label: int) -> Cohort:
    rows = cohort.labels == label
    return Cohort(cohort.pixels[rows], cohort.labels[rows], cohort.unit)


def apart(model: FlatModule, student: Vector, teacher: Vector) -> float:
    return float(compute_kl_loss(compute_logits(model, teacher), compute_logits(model, student)))


@pytest.mark.slow
@pytest.mark.parametrize("policy", [Distil(), slow(Distil(weight=2, temperature=1))], ids=repr)
def test_distillation_reduces_kl_to_teacher_more_than_local_training(
    policy: DistillationPolicy, pair: tuple[FlatModule, FlatModule]
) -> None:
    one, other = vector_of(1), vector_of(2)
    pupil = pupil_of(pair, one)
    taught = learn(pupil, policy.build_loss(pupil, [tutor(other)]), steps=12)
    alone = learn(pupil, Distil(weight=0).build_loss(pupil, [tutor(other)]), steps=12)
    assert apart(pair[0], taught, other) < 0.8 * apart(pair[0], alone, other)


@pytest.mark.slow
def test_mutual_learning_reduces_kl_between_both_models(
    pair: tuple[FlatModule, FlatModule],
) -> None:
    one, other = vector_of(1), vector_of(2)
    pupil = pupil_of(pair, one)

    def afterwards(pull: float) -> float:
        own, received = (
            learn(pupil, Mutual(pull, keep).build_loss(pupil, [tutor(other)]), steps=12)
            for keep in ("own", "received")
        )  # type: ignore[arg-type]
        return apart(pair[0], own, received)

    assert afterwards(1.0) < 0.5 * afterwards(0.0)


def test_distillation_ignores_mixing_weight_of_single_teacher(
    pair: tuple[FlatModule, FlatModule],
) -> None:
    pupil, other = pupil_of(pair, vector_of(1)), vector_of(2)
    ways = [
        learn(pupil, Distil().build_loss(pupil, [tutor(other, weight=weight)]), steps=3)
        for weight in (0.0, 0.25)
    ]
    assert all(np.allclose(way, ways[0], atol=1e-6) for way in ways)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    "backbone", ["compact", "squeezenet1_1_linear", "mobilenet_v3_small", "resnet18"]
)
def test_embedding_hook_returns_one_vector_per_image(backbone: str) -> None:
    model = build_model(ModelSpec(backbone), 3, 1)  # type: ignore[arg-type]
    tap = EmbeddingHook(model)
    with torch.no_grad():
        model(torch.zeros(2, 1, 64, 64))
    assert tap.embeddings.shape[0] == 2
    assert tap.embeddings.dim() == 2
    tap.close()


def test_identical_layer_count_stops_at_first_differing_layer_group(
    pair: tuple[FlatModule, FlatModule],
) -> None:
    layout, one = pair[0].layout, vector_of(1)
    ((first, _),) = layout.ranges(layout.names_in_groups(2, 2))
    other = one.copy()
    other[first] = np.nextafter(other[first], np.float32(9))
    assert [
        count_equal_groups(layout, frozen, [one, one, other]) for frozen in range(layout.depth)
    ] == [min(frozen, 2) for frozen in range(layout.depth)]


def test_distillation_cost_estimate_accounts_for_teacher_count() -> None:
    assert [Mutual().relative_cost(tutors) for tutors in (0, 1, 3)] == [1, 2, 2]
    assert Distil().relative_cost(0) == 1
    assert Distil().relative_cost(3) == pytest.approx(2)


@pytest.mark.slow
def test_mutual_learning_beats_weight_averaging_on_single_class_shards(
    pair: tuple[FlatModule, FlatModule],
) -> None:
    """Two networks that see blobs, each in its own way: their mean sees none, and one class alone
    cannot teach it again.
    """
    gentle, test = TrainingConfig(lr=0.02, batch=8), blobs(60, seed=5)
    known = [
        build_student(
            *pair,
            build_model(ModelSpec(), 2, seed).to_vector(),
            blobs(96, seed=9),
            gentle,
            (1, "before", 0),
        )
        for seed in (1, 2)
    ]
    grown = [learn(pupil, NoDistillation(pupil.vector), steps=60) for pupil in known]
    assert [right(pair[0], vector, test) for vector in grown] == [1, 1]
    pupils = [
        build_student(*pair, own, of_class(blobs(48), label), gentle, (1, "ct", 0))
        for label, own in enumerate(grown)
    ]
    mean = weighted_sum(grown, [0.5, 0.5])
    averaged = [
        right(pair[0], learn(pupil, NoDistillation(mean), steps=3), test) for pupil in pupils
    ]
    mutual = [
        learn(pupil, Mutual().build_loss(pupil, [tutor(other)]), steps=3)
        for pupil, other in zip(pupils, grown[::-1], strict=True)
    ]
    assert max(averaged) < 0.7
    assert min(right(pair[0], vector, test) for vector in mutual) > 0.9
