"""Test a shared encoder with private heads for different classes."""

from __future__ import annotations

import numpy as np

from p2pftl.core.params import Vector
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.tasks.encoder.config import EncoderSpec
from p2pftl.learning.tasks.encoder.model import UniversalModel
from p2pftl.learning.tasks.encoder.private_heads import PrivateHeadTask
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import FedPer, Full, Transfer
from tests.learning.classifiers import build_classifier
from tests.learning.tasks.encoder.shapes import domain

prepare_torch()
SPEC = EncoderSpec(width=8)
MODEL = UniversalModel(SPEC, 5, 1)
START = MODEL.to_vector()
RECIPE = TrainingConfig(optimizer="adam", lr=2e-3, batch=8, epochs=3)


def task(classes: int, transfer: Transfer | None = None, name: str = "ct-01") -> PrivateHeadTask:
    one = domain(classes, classes)
    cohorts = {"train": one.train, "validation": one.test, "test": one.test}
    return PrivateHeadTask(name, MODEL, START, cohorts, RECIPE, transfer or FedPer(), 7, classes)


def rows(vector: Vector) -> Vector:
    return MODEL.layout.unflatten(vector)["head.weight"]


def test_twins_with_other_classes_have_one_layout_and_share_the_encoder_only() -> None:
    two, five = task(2), task(5)
    assert two.layout.digest == five.layout.digest
    shared = two.workload(0, CurrentData()).shared
    assert shared == five.workload(0, CurrentData()).shared
    assert two.layout.ranges(shared) == ((0, MODEL.encoder_length),)


def test_outputs_that_a_twin_has_no_class_for_stay_as_they_were() -> None:
    learnt = task(3).train_locally(START, 0, CurrentData(), None).vector
    assert np.array_equal(rows(learnt)[3:], rows(START)[3:])
    assert not np.array_equal(rows(learnt)[:3], rows(START)[:3])


def test_a_score_knows_a_twin_s_own_classes_only() -> None:
    found = task(3).score(START, "test", CurrentData(), 0)
    assert np.shape(found["confusion"]) == (3, 3)
    assert np.sum(found["confusion"]) == 24


def test_a_large_head_with_unused_outputs_learns_as_a_small_one() -> None:
    small = UniversalModel(SPEC, 2, 1)
    one = domain(2, 2)
    cohorts = {"train": one.train, "validation": one.test, "test": one.test}
    tensors = MODEL.layout.unflatten(START)
    begin = small.layout.flatten(
        {
            **tensors,
            "head.weight": tensors["head.weight"][:2],
            "head.bias": tensors["head.bias"][:2],
        }
    )
    own = build_classifier("ct-01", small, begin, cohorts, RECIPE, Full(), 7, 2).train_locally(
        begin, 0, CurrentData(), None
    )
    mine = task(2, Full()).train_locally(START, 0, CurrentData(), None)
    assert abs(own.loss - mine.loss) < 1e-4
    assert np.allclose(
        own.vector[: small.encoder_length], mine.vector[: MODEL.encoder_length], atol=2e-3
    )


def test_the_model_counts_all_outputs_again_after_local_training_and_a_score() -> None:
    one = task(2)
    one.score(one.train_locally(START, 0, CurrentData(), None).vector, "test", CurrentData(), 0)
    assert MODEL.outputs == MODEL.classes == 5


def test_two_twins_in_turn_learn_what_each_learns_alone() -> None:
    alone = task(3).train_locally(START, 0, CurrentData(), None).vector
    task(5, name="ct-02").train_locally(START, 0, CurrentData(), None)
    assert task(3).train_locally(START, 0, CurrentData(), None).vector.tobytes() == alone.tobytes()
