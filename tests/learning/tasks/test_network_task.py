"""Test the defaults of `NetworkTask` for custom tasks."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from p2pftl.core.errors import ScenarioError
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ComputeSettings, TrainingConfig
from p2pftl.learning.interfaces import CurrentData, Task, TrainingDiverged
from p2pftl.learning.tasks.interfaces import DataShape, TwinSetup
from p2pftl.learning.tasks.network_objective import NetworkObjective, move_tensors
from p2pftl.learning.tasks.network_task import NetworkTask
from p2pftl.learning.tasks.segmentation.patches import PatchTargets
from p2pftl.learning.transfer import Full
from tests.support.learning.classifiers import uncached
from tests.support.stand_in_gpu import GPU, use_stand_in_gpu


@dataclass(frozen=True)
class Brightness(NetworkTask):
    """Tell bright images from dark ones."""

    metrics: ClassVar[MetricSet] = MetricSet((Metric("accuracy"),))

    def build_network(self, data: DataShape) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Dropout(0.1), nn.LazyLinear(len(data.classes)))

    def compute_loss(self, outputs: Tensor, targets: Any) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets)

    def score(self, network: Callable[[Tensor], Tensor], cohort: Cohort) -> Mapping[str, float]:
        answers = network(torch.from_numpy(cohort.images())).argmax(1).numpy()
        return {"accuracy": float((answers == cohort.labels).mean())}


def make_images(count: int) -> Cohort:
    labels = np.arange(count) % 2
    noise = np.random.default_rng(count).integers(0, 60, (count, 8, 8))
    return Cohort((120 * labels[:, None, None] + noise).astype(np.uint8), labels, "grey")


def build(policy: Brightness | None = None, batch: int = 8, images: int = 24) -> Task:
    cohorts = {"train": make_images(images), "validation": make_images(0), "test": make_images(10)}
    training_config = TrainingConfig(lr=0.5, batch=batch, epochs=10, shift=1, flip=True)
    setup = TwinSetup(
        name="ct-01",
        data=DataShape(("dark", "bright"), 8),
        cohorts=cohorts,
        training_config=training_config,
        transfer=Full(),
        seed=7,
        compute=ComputeSettings(device="cpu"),
        last_round=0,
        preview_path=None,
        make_once=lambda _, make: make(),
    )
    return (policy or Brightness()).build_task(setup)


def test_custom_task_learns_image_classification() -> None:
    task = build()
    fitted = task.train_locally(task.initial_parameters(), 0, CurrentData(), None)
    assert task.score(fitted.vector, "test", CurrentData(), 0) == {"accuracy": 1}


def test_custom_task_training_is_independent_of_global_torch_seed() -> None:
    results = []
    for seed in (1, 2):
        torch.manual_seed(seed)  # what else happened in the process
        task = build()
        results.append(task.train_locally(task.initial_parameters(), 0, CurrentData(), None).vector)
    assert results[0].tobytes() == results[1].tobytes()


def test_model_returns_to_eval_mode_after_training_diverges() -> None:
    task = build()
    start = task.initial_parameters()
    before = task.score(start + 1, "test", CurrentData(), 0)
    with pytest.raises(TrainingDiverged):
        task.train_locally(start * np.float32(np.nan), 0, CurrentData(), None)
    assert not any(part.training for part in task.model.module.modules())  # type: ignore[attr-defined]
    assert task.score(start + 1, "test", CurrentData(), 0) == before


@use_stand_in_gpu()
def test_batch_targets_are_moved_to_network_device() -> None:
    network = Brightness().build_inference_network(DataShape(("a", "b"), 32), 0)
    network.device = GPU
    objective = NetworkObjective(
        uncached(network), Brightness(), make_images(4), TrainingConfig(), (1, "ct-01", 0)
    )
    targets = objective.make_batch(np.arange(2), 0).targets
    assert targets.device == GPU
    masks = PatchTargets(torch.zeros(1, 8), torch.ones(1, 2))
    moved = move_tensors({"masks": [masks, "heart"]}, network.device)["masks"]
    assert (moved[0].contoured.device, moved[1]) == (GPU, "heart")


@dataclass(frozen=True)
class Careless(Brightness):
    """Its score is a tensor, under a name that can be wrong."""

    key: str = "accuracy"

    def score(self, network: Callable[[Tensor], Tensor], cohort: Cohort) -> Mapping[str, Any]:
        return {self.key: torch.tensor(0.5), "by_class": {"dark": np.float32(0.25)}}


def test_custom_task_scores_are_converted_to_float_and_names_validated() -> None:
    task = build(Careless())
    scores = task.score(task.initial_parameters(), "test", CurrentData(), 0)
    assert scores == {"accuracy": 0.5, "by_class": {"dark": 0.25}}
    assert type(scores["accuracy"]) is type(scores["by_class"]["dark"]) is float
    task = build(Careless("acuracy"))
    with pytest.raises(ScenarioError, match=r"acuracy and by_class.* accuracy"):
        task.score(task.initial_parameters(), "test", CurrentData(), 0)


@dataclass(frozen=True)
class Normalised(Brightness):
    """Its network has batch normalisation, which needs two images."""

    def build_network(self, data: DataShape) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.BatchNorm1d(64), nn.Linear(64, len(data.classes)))


@pytest.mark.parametrize(("batch", "images"), [(1, 6), (8, 1)])
def test_batch_norm_uses_running_statistics_for_single_image_batches(
    batch: int, images: int
) -> None:
    task = build(Normalised(), batch, images)
    start = task.initial_parameters()
    fitted = task.layout.unflatten(task.train_locally(start, 0, CurrentData(), None).vector)
    before = task.layout.unflatten(start)
    assert (fitted["1.running_mean"] == before["1.running_mean"]).all()
    assert (fitted["2.weight"] != before["2.weight"]).any()


@dataclass(frozen=True)
class Broken(Brightness):
    """Its network is for other images."""

    def build_network(self, data: DataShape) -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(5, len(data.classes)))


def test_custom_task_reports_config_error_when_forward_pass_fails() -> None:
    with pytest.raises(ScenarioError, match=r"E140 task.use = Broken: .*multiplied"):
        Broken().get_layout(DataShape(("dark", "bright"), 8))
