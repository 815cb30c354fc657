"""Test masked image modelling."""

from __future__ import annotations

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import CurrentData, TrainingDiverged
from p2pftl.learning.tasks.encoder.config import EncoderSpec, Masking
from p2pftl.learning.tasks.encoder.masked_images import MaskedImageTask, draw_masks
from p2pftl.learning.tasks.encoder.model import UniversalModel
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import FedPer, Full
from tests.learning.tasks.encoder.shapes import mislabelled, stripes

prepare_torch()
MODEL = UniversalModel(EncoderSpec(width=8), 0, 1)
START = MODEL.to_vector()
COHORTS = {"train": stripes(40), "validation": stripes(12, seed=1), "test": stripes(12, seed=2)}
ADAM = TrainingConfig(optimizer="adam", lr=3e-3, batch=8, steps=12)


def task(recipe: TrainingConfig = ADAM, name: str = "ct-01", **changes: object) -> MaskedImageTask:
    return MaskedImageTask(name, MODEL, START, {**COHORTS, **changes}, recipe, Full(), 7)  # type: ignore[dict-item]


@pytest.mark.parametrize(
    ("unit", "ratio", "hidden"), [(8, 0.6, 10), (16, 0.5, 2), (4, 0.1, 6), (32, 0.5, 1)]
)
def test_every_image_loses_the_same_number_of_whole_squares_each_its_own(
    unit: int, ratio: float, hidden: int
) -> None:
    masks = draw_masks(20, 32, Masking(unit, ratio), make_generator(1, "mask"))
    assert set(np.unique(masks)) <= {0.0, 1.0}
    assert (masks.sum((1, 2, 3)) == hidden * unit**2).all()
    squares = masks.reshape(20, 32 // unit, unit, 32 // unit, unit)
    assert np.array_equal(squares.min((2, 4)), squares.max((2, 4)))
    if 0 < hidden < (32 // unit) ** 2:
        assert len(np.unique(masks.reshape(20, -1), axis=0)) > 3


@pytest.mark.parametrize(("side", "unit"), [(36, 4), (40, 16)])
def test_images_that_squares_do_not_fill_are_refused(side: int, unit: int) -> None:
    with pytest.raises(DataError) as caught:
        draw_masks(1, side, Masking(unit), make_generator(1, "mask"))
    assert caught.value.code == "E315"


@pytest.mark.slow
def test_the_encoder_learns_to_restore_what_is_hidden() -> None:
    one = task(TrainingConfig(optimizer="adam", lr=3e-3, batch=8, steps=150))
    before = one.score(START, "validation", CurrentData(), 0)
    after = one.score(
        one.train_locally(START, 0, CurrentData(), None).vector, "validation", CurrentData(), 0
    )
    assert after["gain"] > 0.15 > before["gain"]
    assert after["loss"] < before["loss"]


def test_the_same_fit_gives_the_same_bytes_and_labels_have_no_part_in_it() -> None:
    poisoned = {split: mislabelled(cohort) for split, cohort in COHORTS.items()}
    one, other = (
        task().train_locally(START, 3, CurrentData(), None),
        task(**poisoned).train_locally(START, 3, CurrentData(), None),
    )
    assert one.vector.tobytes() == other.vector.tobytes()
    assert one.loss == other.loss
    assert task().score(START, "test", CurrentData(), 0) == task(**poisoned).score(
        START, "test", CurrentData(), 0
    )
    assert (
        task(name="ct-02").train_locally(START, 3, CurrentData(), None).vector.tobytes()
        != one.vector.tobytes()
    )


def test_a_score_is_under_the_same_masks_in_every_round() -> None:
    assert task().score(START, "test", CurrentData(), 0) == task().score(
        START, "test", CurrentData(), 9
    )


def test_optimizer_state_carries_over_to_the_next_round() -> None:
    recipe = TrainingConfig(optimizer="adam", lr=1e-3, batch=8, epochs=1, reset_optimizer=False)
    first = task(recipe).train_locally(START, 0, CurrentData(), None)
    assert first.optimizer_state is not None
    again, fresh = (
        task(recipe).train_locally(first.vector, 1, CurrentData(), memory)
        for memory in (first.optimizer_state, None)
    )
    assert again.vector.tobytes() != fresh.vector.tobytes()
    assert again.optimizer_state is not None
    assert {float(n) for key, n in again.optimizer_state.items() if key.endswith("/step")} == {10}


def test_a_scene_s_images_take_the_place_of_the_task_s_own() -> None:
    other = {"train": stripes(10, seed=5)}
    assert (
        task().train_locally(START, 0, CurrentData(1, other), None).vector.tobytes()
        == task(**other).train_locally(START, 0, CurrentData(), None).vector.tobytes()
    )
    assert task().workload(0, CurrentData(1, other)) == task(**other).workload(0, CurrentData())
    assert task().workload(0, CurrentData(1, other)).available_samples == 10


def test_a_private_decoder_does_not_travel() -> None:
    one = MaskedImageTask("ct-01", MODEL, START, COHORTS, ADAM, FedPer(), 7)
    assert not [
        name for name in one.workload(0, CurrentData()).shared if name.startswith("decoder.")
    ]


def test_local_training_that_diverges_says_so_and_one_without_images_cannot_begin() -> None:
    with pytest.raises(TrainingDiverged):
        task(TrainingConfig(lr=100.0, steps=30)).train_locally(START * 1e4, 0, CurrentData(), None)
    with pytest.raises(DataError):
        task(train=stripes(0)).train_locally(START, 0, CurrentData(), None)
    assert task(test=stripes(0)).score(START, "test", CurrentData(), 0) == {}
