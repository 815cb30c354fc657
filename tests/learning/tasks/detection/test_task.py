from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch

from p2pftl.core.errors import DataError
from p2pftl.learning.config import TrainingConfig
from p2pftl.learning.interfaces import CurrentData, Task, TrainingDiverged
from p2pftl.learning.tasks.detection.config import DetectorSpec
from p2pftl.learning.tasks.detection.geometry import GroundTruth
from p2pftl.learning.tasks.detection.model import Detector
from p2pftl.learning.tasks.detection.task import DetectionTask, flip_image, shift_image
from p2pftl.learning.transfer import FedProx, Full, Head, Transfer
from tests.learning.tasks.detection.squares import squares
from tests.learning.unfreezing import GradualUnfreezing, HeadThenBody

SPEC = DetectorSpec(channels=16, hidden=32, proposals=64, sampled=32)
FAST = TrainingConfig(optimizer="adam", lr=1e-3, batch=4, epochs=1)


@pytest.fixture(scope="module")
def model() -> Detector:
    return Detector(SPEC, 2, seed=1)


@pytest.fixture(scope="module")
def start(model: Detector) -> np.ndarray:
    return model.to_vector()


def task(
    model: Detector,
    start: np.ndarray,
    recipe: TrainingConfig = FAST,
    transfer: Transfer | None = None,
    n: int = 8,
) -> DetectionTask:
    cohorts = {"train": squares(n), "validation": squares(4, seed=1), "test": squares(0)}
    return DetectionTask("ct-01", model, start, cohorts, recipe, transfer or Full(), 7)


def test_it_is_a_task(model: Detector, start: np.ndarray) -> None:
    one: Task = task(model, start)
    assert one.samples == 8
    assert one.layout is model.layout
    assert one.initial_parameters() is start


def test_the_same_fit_gives_the_same_bytes_and_leaves_torchs_random_state_alone(
    model: Detector, start: np.ndarray
) -> None:
    moving = task(model, start, replace(FAST, flip=True, shift=4))
    state = torch.random.get_rng_state()
    first = moving.train_locally(start, 3, CurrentData(), None)
    model.load(start * 2)  # another twin of the process was here
    torch.rand(3)
    torch.random.set_rng_state(state)
    again = moving.train_locally(start, 3, CurrentData(), None)
    assert first.vector.tobytes() == again.vector.tobytes()
    assert (first.loss, first.samples, first.steps, first.trained_fraction) == (
        again.loss,
        8,
        2,
        1.0,
    )
    assert torch.equal(torch.random.get_rng_state(), state)
    assert (
        moving.train_locally(start, 4, CurrentData(), None).vector.tobytes()
        != first.vector.tobytes()
    )


def test_a_frozen_body_stays_as_it_was(model: Detector, start: np.ndarray) -> None:
    learnt = task(model, start, transfer=Head()).train_locally(start, 0, CurrentData(), None)
    head = model.layout.ranges(model.layout.names_in_groups(model.layout.depth - 1))[0][0]
    assert np.array_equal(learnt.vector[:head], start[:head])
    assert not np.array_equal(learnt.vector[head:], start[head:])
    assert learnt.trained_fraction == pytest.approx(1 - head / model.layout.size)


def test_a_scene_stands_in_for_the_own_images(model: Detector, start: np.ndarray) -> None:
    one = task(model, start)
    scene = CurrentData(version=1, cohorts={"train": squares(4, seed=5)})
    assert (
        one.workload(0, CurrentData()).available_samples,
        one.workload(0, scene).available_samples,
        one.workload(0, scene).samples,
    ) == (
        8,
        4,
        4,
    )
    assert one.train_locally(start, 0, scene, None).samples == 4
    with pytest.raises(DataError) as refused:
        one.train_locally(start, 0, CurrentData(version=2, cohorts={"train": squares(0)}), None)
    assert refused.value.code == "E304"


def test_steps_and_phases_are_counted(model: Detector, start: np.ndarray) -> None:
    three = task(model, start, replace(FAST, steps=3))
    assert (
        three.workload(0, CurrentData()).samples
        == three.train_locally(start, 0, CurrentData(), None).samples
        == 12
    )
    both = task(model, start, transfer=HeadThenBody())
    assert (
        both.workload(0, CurrentData()).samples
        == both.train_locally(start, 0, CurrentData(), None).samples
        == 16
    )


@pytest.mark.parametrize("optimizer", ["adam", "sgd"])
def test_optimizer_state_covers_only_trained_parameters(
    model: Detector, start: np.ndarray, optimizer: str
) -> None:
    recipe = TrainingConfig(
        optimizer="adam" if optimizer == "adam" else "sgd", lr=1e-3, batch=8, reset_optimizer=False
    )
    one = task(model, start, recipe, GradualUnfreezing(every=1))
    first = one.train_locally(start, 0, CurrentData(), None)
    second = one.train_locally(first.vector, 1, CurrentData(), first.optimizer_state)
    assert first.optimizer_state is not None
    assert second.optimizer_state is not None
    moment, last = "exp_avg" if optimizer == "adam" else "momentum_buffer", model.layout.depth - 1
    groups = dict(zip(model.layout.names, model.layout.groups, strict=True))
    for name in model.parameters:
        steps = {last: 2, last - 1: 1}.get(groups[name], 0)
        assert (f"{name}/{moment}" in first.optimizer_state) == (steps == 2)
        assert np.any(second.optimizer_state.get(f"{name}/{moment}", 0)) == (steps > 0)
        if optimizer == "adam":
            assert second.optimizer_state.get(f"{name}/step", 0) == steps


def test_the_loss_of_the_policy_counts(model: Detector, start: np.ndarray) -> None:
    free, held = (
        task(model, start, transfer=FedProx(mu)).train_locally(start, 0, CurrentData(), None).vector
        for mu in (0.0, 100.0)
    )
    assert np.abs(held - start).sum() < np.abs(free - start).sum()
    assert np.array_equal(
        free, task(model, start).train_locally(start, 0, CurrentData(), None).vector
    )


def test_local_training_that_diverges_says_so(model: Detector, start: np.ndarray) -> None:
    wild = task(model, start, TrainingConfig(optimizer="sgd", lr=100.0, batch=1, epochs=2))
    with pytest.raises(TrainingDiverged) as refused:
        wild.train_locally(start * np.float32(1e30), 0, CurrentData(), None)
    assert refused.value.code == "E340"


def test_a_split_without_images_has_no_score(model: Detector, start: np.ndarray) -> None:
    one = task(model, start)
    assert one.score(start, "test", CurrentData(), 0) == {}
    assert one.score(start, "validation", CurrentData(), 0).keys() >= {"map", "map_50", "accuracy"}


def test_boxes_move_with_their_image() -> None:
    image = torch.zeros(1, 8, 8)
    image[:, 2:4, 1:3] = 1
    there = GroundTruth(torch.tensor([[1.0, 2, 3, 4]]), torch.tensor([1]))
    flipped, mirrored = flip_image(image, there)
    assert mirrored.boxes.tolist() == [[5, 2, 7, 4]]
    assert flipped[:, 2:4, 5:7].sum() == 4
    moved, shifted = shift_image(image, there, 3, -1)
    assert shifted.boxes.tolist() == [[0, 5, 2, 7]]
    assert moved[:, 5:7, 0:2].sum() == 4
    assert shift_image(image, there, 0, -2)[1].boxes.tolist() == [[0, 2, 1, 4]]
    assert len(shift_image(image, there, 5, -2)[1].boxes) == 0


@pytest.mark.slow
def test_squares_are_found_after_a_few_steps(model: Detector, start: np.ndarray) -> None:
    cohorts = {"train": squares(24), "validation": squares(12, seed=1)}
    recipe = TrainingConfig(optimizer="adam", lr=3e-3, batch=4, epochs=12, flip=True)
    one = DetectionTask("ct-01", model, start, cohorts, recipe, Full(), 7)
    learnt = one.train_locally(start, 0, CurrentData(), None)
    before, after = (
        one.score(start, "validation", CurrentData(), 0),
        one.score(learnt.vector, "validation", CurrentData(), 0),
    )
    assert after["map_50"] > 0.5 > before["map_50"]
