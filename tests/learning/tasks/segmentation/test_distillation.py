"""Test knowledge distillation for segmentation with partial labels."""

import json
from typing import Any

import numpy as np
import pytest

from p2pftl.core.params import Vector
from p2pftl.learning.config import ComputeSettings, CustomModelSpec, ModelSpec, TrainingConfig
from p2pftl.learning.distillation.interfaces import DistillationPolicy
from p2pftl.learning.interfaces import CurrentData, Task, Teacher
from p2pftl.learning.tasks.interfaces import DataShape, TwinSetup
from p2pftl.learning.tasks.segmentation.policy import Segmentation
from p2pftl.learning.transfer import Full
from p2pftl.policies.knowledge.distil import Distil
from p2pftl.policies.knowledge.mutual import Mutual
from tests.support.learning.spheres import STRUCTURES, make_spheres

TRAINING_CONFIG = TrainingConfig(optimizer="adam", lr=0.01, batch=4, steps=40)
TEST = make_spheres(4, seed=9)
SHARED: dict[str, Any] = {}


def make_once(key: str, make: Any) -> Any:
    if key not in SHARED:
        SHARED[key] = make()
    return SHARED[key]


def build(
    contoured: tuple[bool, bool],
    knowledge: DistillationPolicy | None = None,
    model: ModelSpec = ModelSpec(),
    make_once: Any = make_once,
) -> Task:
    cohorts = {"train": make_spheres(8, contoured), "validation": make_spheres(0), "test": TEST}
    data, compute = DataShape(STRUCTURES, 32, model), ComputeSettings(device="cpu")
    return Segmentation(patch=(32, 32)).build_task(
        TwinSetup(
            "ct-01",
            data,
            cohorts,
            TRAINING_CONFIG,
            Full(),
            7,
            compute,
            9,
            None,
            make_once,
            knowledge=knowledge,
        )
    )


@pytest.fixture(scope="module")
def teacher() -> Vector:
    """Return a model that knows both structures."""
    task = build((True, True))
    return task.train_locally(task.initial_parameters(), 0, CurrentData(), None).vector


@pytest.mark.parametrize("knowledge", [Distil()], ids=type)
@pytest.mark.slow
def test_distillation_learns_locally_unlabelled_structure_from_peer(
    knowledge: DistillationPolicy, teacher: Vector
) -> None:
    def learn_fat(teachers: list[Teacher]) -> float:
        task = build((True, False), knowledge)
        vector = task.initial_parameters()
        vector = task.train_locally(vector, 0, CurrentData(), None, teachers).vector
        return float(task.score(vector, "test", CurrentData(), 0)["dice_by_structure"]["fat"])

    alone, taught = learn_fat([]), learn_fat([Teacher("ct-02", teacher, 1.0, 8)])
    assert alone < 0.3 < 0.6 < taught


@pytest.mark.parametrize("knowledge", [Mutual()], ids=type)
@pytest.mark.slow
def test_mutual_distillation_also_trains_received_segmentation_model(
    knowledge: DistillationPolicy, teacher: Vector
) -> None:
    task = build((True, True), knowledge)
    teachers = [Teacher("ct-02", teacher, 1.0, 8)]
    vector = task.train_locally(task.initial_parameters(), 0, CurrentData(), None, teachers).vector
    assert task.score(vector, "test", CurrentData(), 0)["dice"] > 0.9
    assert task.peer_model is not None
    peer = task.peer_model.to_vector()
    assert peer.tobytes() != teacher.tobytes()
    assert (peer.tobytes() == vector.tobytes()) == isinstance(knowledge, Mutual)


@pytest.mark.parametrize("knowledge", [Mutual(), Distil()], ids=type)
@pytest.mark.slow
def test_distillation_supports_deep_supervision_networks(
    knowledge: DistillationPolicy,
) -> None:
    spec = CustomModelSpec(
        "tests.learning.networks.test_deep_supervision:Deep", arguments=json.dumps({"form": "list"})
    )
    task = build((True, True), knowledge, spec, lambda _, make: make())
    start = task.initial_parameters()
    teachers = [Teacher("ct-02", start + np.float32(0.1), 1.0, 8)]
    fitted = task.train_locally(start, 0, CurrentData(), None, teachers)
    alone = task.train_locally(start, 0, CurrentData(), None)
    assert fitted.steps == alone.steps
    assert fitted.vector.tobytes() != alone.vector.tobytes()
