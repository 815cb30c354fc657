"""Test local training for segmentation."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image
from safetensors.numpy import save_file

from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.learning.config import ComputeSettings, CustomModelSpec, ModelSpec, TrainingConfig
from p2pftl.learning.interfaces import CurrentData, Task
from p2pftl.learning.tasks.interfaces import DataShape, TwinSetup
from p2pftl.learning.tasks.segmentation.policy import Segmentation
from p2pftl.learning.transfer import (
    FedBN,
    FedPer,
    Full,
    Head,
    Transfer,
)
from tests.support.learning.spheres import STRUCTURES, make_spheres
from tests.support.learning.unfreezing import BodyOnly, GradualUnfreezing

FAST = TrainingConfig(optimizer="adam", lr=0.01, batch=4, steps=2, reset_optimizer=False, flip=True)
COHORTS = {"train": make_spheres(6), "validation": make_spheres(0), "test": make_spheres(3, seed=1)}
SHARED: dict[str, Any] = {}


def make_once(key: str, make: Any) -> Any:
    if key not in SHARED:
        SHARED[key] = make()
    return SHARED[key]


def build(
    transfer: Transfer | None = None,
    training_config: TrainingConfig = FAST,
    cohorts: Mapping[str, Any] = COHORTS,
    preview: Path | None = None,
) -> Task:
    data, compute = DataShape(STRUCTURES, 32), ComputeSettings(device="cpu")
    setup = TwinSetup(
        "ct-01",
        data,
        cohorts,
        training_config,
        transfer or Full(),
        7,
        compute,
        0,
        preview,
        make_once,
    )
    return Segmentation(patch=(32, 32)).build_task(setup)


def test_segmentation_parameter_layout_matches_built_network() -> None:
    layout = Segmentation().get_layout(DataShape(STRUCTURES, 32))
    assert layout == build().layout
    assert 90_000 < layout.size < 130_000


def test_segmentation_training_is_deterministic_regardless_of_earlier_calls() -> None:
    task = build()
    first = task.train_locally(task.initial_parameters(), 3, CurrentData(), None)
    task.train_locally(first.vector, 4, CurrentData(), first.optimizer_state)
    again = task.train_locally(task.initial_parameters(), 3, CurrentData(), None)
    assert first.vector.tobytes() == again.vector.tobytes()
    assert first.loss == again.loss
    assert (first.steps, first.samples) == (2, 6)


def test_optimizer_state_carries_over_to_the_next_round() -> None:
    task = build()
    first = task.train_locally(task.initial_parameters(), 0, CurrentData(), None)
    warm = task.train_locally(first.vector, 1, CurrentData(), first.optimizer_state)
    cold = task.train_locally(first.vector, 1, CurrentData(), None)
    assert (warm.vector != cold.vector).any()
    assert warm.optimizer_state is not None
    assert {float(n) for key, n in warm.optimizer_state.items() if key.endswith("/step")} == {4}


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize(
    "transfer", [Full(), Head(), FedPer(), BodyOnly(), FedBN(), GradualUnfreezing()]
)
def test_segmentation_updates_only_parameters_selected_by_transfer_policy(
    transfer: Transfer,
) -> None:
    task = build(transfer)
    start, plan = task.initial_parameters(), transfer.plan(0, task.layout)
    fitted = task.train_locally(start, 0, CurrentData(), None).vector
    trained = set(plan.phase.trained)
    changed = task.layout.unflatten(fitted != start)  # type: ignore[arg-type]
    assert {name for name, part in changed.items() if part.any()} <= trained
    assert any(part.any() for part in changed.values())
    assert task.workload(0, CurrentData()).shared == plan.shared


@pytest.mark.slow
def test_segmentation_training_improves_dice_and_writes_preview_image(tmp_path: Path) -> None:
    task = build(training_config=replace(FAST, steps=40), preview=tmp_path / "ct-01-found.png")
    start = task.initial_parameters()
    before = task.score(start, "test", CurrentData(), 1)
    after = task.score(
        task.train_locally(start, 0, CurrentData(), None).vector, "test", CurrentData(), 0
    )
    assert after["dice"] > 0.8 > 0.5 > before["dice"]
    with Image.open(tmp_path / "ct-01-found.png") as picture:
        assert np.asarray(picture).std() > 0
    assert task.score(start, "validation", CurrentData(), 0) == {}


def test_3d_segmentation_network_outputs_logits_per_voxel() -> None:
    task = Segmentation(dimensions=3, patch=(8, 16, 24))
    data = DataShape(STRUCTURES, 32)
    assert task.build_network(data)(task.make_example(data)).shape == (2, 3, 8, 16, 24)


def test_segmentation_training_without_volumes_raises_data_error() -> None:
    task = build(cohorts={**COHORTS, "train": make_spheres(0)})
    with pytest.raises(DataError, match="E304"):
        task.train_locally(task.initial_parameters(), 0, CurrentData(), None)


def test_3d_segmentation_rejects_2d_patch_size() -> None:
    with pytest.raises(ScenarioError, match="patch has 2 sides"):
        Segmentation(dimensions=3, patch=(32, 32))


def name_network(arguments: str) -> DataShape:
    """Data whose scenario names another network: `model: {use: "torch.nn:Conv2d", ...}`."""
    return DataShape(STRUCTURES, 32, CustomModelSpec("torch.nn:Conv2d", arguments=arguments))


def test_segmentation_accepts_custom_network() -> None:
    layout = Segmentation().get_layout(
        name_network('{"in_channels": 1, "kernel_size": 5, "padding": 2}')
    )
    assert dict(zip(layout.names, layout.shapes, strict=True)) == {
        "weight": (3, 1, 5, 5),
        "bias": (3,),
    }


def test_segmentation_rejects_network_with_wrong_output_shape() -> None:
    with pytest.raises(ScenarioError, match=r"E140.* needs \[2, 3, 64, 64\]"):
        Segmentation().get_layout(name_network('{"in_channels": 1, "kernel_size": 5}'))


def test_segmentation_rejects_weights_of_unet_with_different_width(tmp_path: Path) -> None:
    file = tmp_path / "ct-01.safetensors"
    save_file(build().layout.unflatten(build().initial_parameters()), file)
    data = DataShape(STRUCTURES, 32, ModelSpec(weights=str(file)))
    assert Segmentation().get_layout(data) == build().layout
    with pytest.raises(ScenarioError, match=r"E127.*U-Net in 2 .*shape"):
        Segmentation(width=16).get_layout(data)
