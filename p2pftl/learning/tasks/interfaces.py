"""Interfaces between the learning tasks and the rest of the program.

This module imports no torch, so that reading a scenario is fast.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol, Self

import numpy as np
import numpy.typing as npt

from p2pftl.core.events.facts import LossLimit
from p2pftl.core.metrics import ImageMetric, MetricSet
from p2pftl.core.params import ParameterLayout
from p2pftl.core.plugins.requirements import Component
from p2pftl.core.utils.terminal_text import join_names as join_names
from p2pftl.data.bags import Floats, Pooling
from p2pftl.data.cohort import Catalogue
from p2pftl.learning.config import ComputeSettings, FeatureCache, ModelSpec, TrainingConfig
from p2pftl.learning.distillation.interfaces import DistillationPolicy
from p2pftl.learning.interfaces import Batch as Batch
from p2pftl.learning.lda.projection import Projection
from p2pftl.learning.privacy.ledger import ReleaseLedger, SimulatedLedger
from p2pftl.learning.result_cache import ResultCache
from p2pftl.learning.transfer import Full, Transfer

if TYPE_CHECKING:
    from torch import Tensor, nn

    from p2pftl.learning.interfaces import PendingBatch, Task
    from p2pftl.learning.model_card import ModelCard
    from p2pftl.learning.networks.flat_module import FlatModule

RowIndices = npt.NDArray[np.int64]
AnswerKind = Literal["labels", "values", "boxes"]
DataKind = Literal[
    "labels", "targets", "domains", "boxes", "masks", "volume_labels", "volume_targets", "items"
]
"""The kinds of data that a task can learn from.

labels: images with a class. targets: images with other values. domains: images with different
classes at each twin. boxes: images with boxes. masks: volumes with masks. volume_labels and
volume_targets: volumes with a class or with other values. items: a user's datasets.
"""

_FOR_CLASSIFIERS = "this setting requires classification"
UNSUPPORTED_SETTINGS: Mapping[str, str] = {
    "model.backbone": "the built-in networks are classifiers",
    "model.embedding": _FOR_CLASSIFIERS,
    "model.windows": "the task defines its input channels itself",
    "model.crop": "the task needs the whole image",
    "model.covariates": "covariates need a head that makes one prediction per image",
    "evaluate.subgroups": _FOR_CLASSIFIERS,
    "feature_cache.memory": "random patches or fully trained layers leave no features to reuse",
    "training.views": _FOR_CLASSIFIERS,
    "training.loss=balanced": _FOR_CLASSIFIERS,
    "data.permuted_labels": _FOR_CLASSIFIERS,
    "save_predictions=true": _FOR_CLASSIFIERS,
}
"""The settings that most tasks do not support, with reasons. See `TaskPolicy.unsupported`."""

NETWORK_KEY = "p2pftl network"
"""Prefix of the keys of `TwinSetup.make_once` whose objects a baseline can use again."""


@dataclass(frozen=True)
class DataShape:
    """Properties of the data that determine the shape of a network.

    Attributes:
        size: side of an image, pixels
        model: the section `model`; a network that it names is used instead of the task's own
        transfer: the transfer policy, which decides the trainable parameters. The default trains
            all.
    """

    classes: tuple[str, ...]
    size: int
    model: ModelSpec = field(default_factory=ModelSpec)
    transfer: Transfer = field(default_factory=Full)

    @property
    def channels(self) -> int:
        """The number of channels of an image: 3 in colour, else 1."""
        return self.model.image_channels


@dataclass(frozen=True)
class TwinSetup:
    """The inputs for building one twin's learner.

    Attributes:
        cohorts: the twin's data by split ("train", "validation", "test")
        preview_path: file for a preview image of test results, or None for no preview
        make_once: returns the object cached under a key, creating it on first use. All twins in a
            process share the cache.
        target_scale: mean and standard deviation of the first target of all training images
        own_classes: names of the twin's own classes, empty if all twins have the same
        receive_only: whether the twin trains and sends nothing
        knowledge: the policy for learning from received models, or None
        feature_cache: storage for the outputs of frozen layers
        own_test_rows: rows of the cohort "test" that make up "own_test", in its order
        has_study_labels: whether a label of the planned data belongs to several images
        ledger: the record of the twin's releases
        projection: the projection of embeddings for private class statistics, or None
        results: the test results that twins with identical models share, or None
        is_private: whether the scenario has differential privacy
    """

    name: str
    data: DataShape
    cohorts: Mapping[str, Any]
    training_config: TrainingConfig
    transfer: Transfer
    seed: int
    compute: ComputeSettings
    last_round: int
    preview_path: Path | None
    make_once: Callable[[str, Callable[[], Any]], Any]
    target_scale: tuple[float, float] = (0.0, 1.0)
    own_classes: tuple[str, ...] = ()
    receive_only: bool = False
    knowledge: DistillationPolicy | None = None
    feature_cache: FeatureCache = field(default_factory=FeatureCache)
    extra_metrics: Mapping[str, ImageMetric] = field(default_factory=dict)
    own_test_rows: tuple[int, ...] = ()
    has_study_labels: bool = False
    ledger: ReleaseLedger = field(default_factory=SimulatedLedger)
    projection: Projection | None = None
    results: ResultCache | None = None
    is_private: bool = False


class TaskPolicy(Component, ABC):
    """Base class of learning tasks, which define the network, its loss and its metrics.

    A task is a frozen dataclass; its fields are its keys in the scenario. Most tasks train a
    network on batches, and derive from `NetworkTask`. Entry-point group: `p2pftl.task`.

    Attributes:
        unsupported: the scenario settings that the task refuses, each with a reason. KEY refuses
            any value but the default, and KEY=VALUE (as for `--set`) refuses one value.
        initial_settings: the task's keys that determine the initial parameters, besides `weights`,
            or None for all keys. Runs that differ only in other keys start from the same
            parameters.
        has_class_logits: whether the network's output is the logits of classes, [B, classes, ...],
            so that a knowledge policy can compare the predictions of twins
        answer_kind: whether `list_answers` gives probabilities of labels, estimates of values, or
            boxes; a node then tests them against chance. The learner of boxes has the methods
            `detect` and `choose_threshold`
        is_classifier: whether the task predicts one class per image. The learner then has
            `compute_logits`, and the policy has `tabulate_probabilities`.
        has_private_heads: whether each twin fits the last layer to its own classes, which are the
            first of its outputs
        checks_inputs: whether a saved model flags inputs that are unlike its training data
        supports_bf16: whether the task can train with `compute.precision: bf16`
        output_names: names of a saved network's outputs, in order. See `is_detector`.
        has_own_weights: whether its field `weights` names the initial weights, instead of
            `model.weights`

    Examples:
        >>> from dataclasses import dataclass
        >>> import torch
        >>> from p2pftl.policies import DataShape, Metric, MetricSet, NetworkTask
        >>> @dataclass(frozen=True)
        ... class LogisticRegression(NetworkTask):
        ...     metrics = MetricSet((Metric("accuracy"),))
        ...     def build_network(self, data):
        ...         linear = torch.nn.Linear(data.channels * data.size**2, len(data.classes))
        ...         return torch.nn.Sequential(torch.nn.Flatten(), linear)
        ...     def compute_loss(self, outputs, targets):
        ...         return torch.nn.functional.cross_entropy(outputs, targets)
        ...     def score(self, network, cohort):
        ...         predicted = network(torch.from_numpy(cohort.images())).argmax(1).numpy()
        ...         return {"accuracy": (predicted == cohort.labels).mean()}
        >>> LogisticRegression().get_layout(DataShape(("normal", "nodule"), size=8)).shapes
        ((2, 64), (2,))
    """

    metrics: ClassVar[MetricSet]
    data_kinds: ClassVar[tuple[DataKind, ...]] = ("labels",)
    unsupported: ClassVar[Mapping[str, str]] = UNSUPPORTED_SETTINGS
    initial_settings: ClassVar[tuple[str, ...] | None] = None
    has_class_logits: ClassVar[bool] = False
    is_classifier: ClassVar[bool] = False
    answer_kind: ClassVar[AnswerKind | None] = None
    has_private_heads: ClassVar[bool] = False
    checks_inputs: ClassVar[bool] = False
    supports_bf16: ClassVar[bool] = False
    output_names: ClassVar[tuple[str, ...]] = ("outputs",)
    has_own_weights: ClassVar[bool] = False

    @property
    def applies_extensions(self) -> bool:
        """Whether the task supports methods that add parameters to a model, such as SCAFFOLD."""
        return False

    @property
    def allows_training_function(self) -> bool:
        """Whether the user's own loop, `training.function`, can replace the task's training."""
        return "items" in self.data_kinds

    @property
    def needs_target_scale(self) -> bool:
        """Whether the task needs target statistics of all twins, which a live site lacks."""
        return False

    @property
    def keys_from_data(self) -> tuple[str, ...]:
        """The names of the task settings whose values would be derived from the images.

        Live sites must set them explicitly.
        """
        return ()

    @property
    def is_detector(self) -> bool:
        """Whether the network returns boxes. Exported detectors take one image at a time."""
        return self.output_names == ("boxes",)

    def accepts_metric(self, metric: ImageMetric) -> bool:
        """Return whether an additional metric can evaluate this task's predictions."""
        return False

    def check_data(self, catalogue: Catalogue) -> None:
        """Check, before reading any image, that the data have the labels that the task needs.

        Raises:
            DataError: the data do not suit the task
        """
        return

    def fit_to_data(self, size: int, read_examples: Callable[[], Any]) -> Self:
        """Return the task with its data-dependent settings filled in.

        Args:
            size: side of an image, pixels
            read_examples: returns a cohort of training images of all twins, none of class 0
        """
        return self

    def describe_settings(self) -> str:
        """Describe the settings that `fit_to_data` chose, for the printed run plan."""
        return ""

    def choose_loss_limit(self, catalogue: Catalogue, batch: int) -> LossLimit | None:
        """Return the training loss that is too high for a finished run, or None if any will do.

        Args:
            batch: the number of cases in a training step
        """
        return None

    def choose_pooling(self, negative: int | None) -> Pooling | None:
        """Return how to pool the outputs of slices that share one label, such as a series.

        None treats each slice as a separate sample with that label. A task that pools gets cohorts
        with `bags`, scores the bags, and defines `tabulate_outputs`.

        Args:
            negative: the class without a finding, if one is known
        """
        return None

    def tabulate_outputs(self, outputs: Floats, card: ModelCard) -> dict[str, list[Any]]:
        """Convert network outputs [N, K] to the table columns of `p2pftl predict`."""
        return {f"output {k}": values for k, values in enumerate(outputs.T.tolist(), 1)}

    def describe_network(self) -> str:
        """Return a short description of the network, for the run plan and the report.

        The description is "" if the task uses the network of the scenario's `model` section.
        """
        return f"network for {type(self).__name__}"

    def builds_on_backbone(self, model: ModelSpec) -> bool:
        """Return whether `model` is only the backbone of the task's network.

        The task then loads the backbone's weights itself, and takes images of any size.
        """
        return False

    def describe_goal(self, classes: tuple[str, ...]) -> str:
        """Return the learning goal for the report, such as "to segment the heart", or ""."""
        return ""

    def describe_outputs(self, target_scale: tuple[float, float]) -> Mapping[str, float]:
        """Return the constants needed to interpret the outputs, for the model card.

        Args:
            target_scale: mean and standard deviation of the first target of all training images
        """
        return {}

    def make_example(self, data: DataShape) -> Tensor:
        """Return an example input with two samples, by default blank images."""
        import torch

        return torch.zeros(2, *data.model.get_input_shape(data.size))

    def build_inference_network(self, data: DataShape, seed: int) -> FlatModule | None:
        """Build the network for loading a saved model, or return None if that is unsupported.

        Args:
            seed: seed of the run, from which the network's constants were drawn
        """
        return None

    def predict(
        self, network: Callable[[Tensor], Tensor], cohort: Any, card: ModelCard
    ) -> Mapping[str, Sequence[Any]]:
        """Return per-image predictions as table columns, for `p2pftl predict`.

        The default is the raw outputs.

        A task on masks returns the column "mask", [D, H, W] uint8 for each volume; a detector the
        column "boxes", [k, 6] for each image: left, top, right, bottom, score and class.

        Args:
            network: returns the output for a batch of inputs, without gradients
            cohort: the images; their labels mean nothing
            card: the model card, with entries such as `classes` and `outputs`
        """
        from p2pftl.learning.tasks.image_network import compute_image_predictions

        outputs = compute_image_predictions(network, cohort).reshape(len(cohort), -1)
        return self.tabulate_outputs(outputs.double().numpy(), card)

    @abstractmethod
    def get_layout(self, data: DataShape) -> ParameterLayout:
        """Return the layout of the network's parameters. Runs in a process that has torch.

        Raises:
            ScenarioError: the network cannot be built
        """
        ...

    @abstractmethod
    def build_task(self, setup: TwinSetup) -> Task:
        """Build one twin's learner. This runs in the twin's process."""
        ...


class NetworkPolicy(Protocol):
    """Interface of a task that trains a network on batches.

    Attributes:
        metrics: the metrics that `score` returns
        repeats_inputs: whether inputs recur, so that caching the output of frozen layers pays off
        max_gradient_norm: default maximum L2 norm for gradient clipping
        needs_logits: whether loss and scores apply a softmax or a sigmoid to the output
    """

    metrics: ClassVar[MetricSet]
    repeats_inputs: ClassVar[bool] = True
    max_gradient_norm: ClassVar[float] = 10.0
    needs_logits: ClassVar[bool] = False

    @abstractmethod
    def describe_network(self) -> str:
        """Return a short description of the network, for the run plan and the report."""
        ...

    @abstractmethod
    def build_network(self, data: DataShape) -> nn.Module:
        """Return the network with its initial values, drawn from torch's random state."""
        ...

    @abstractmethod
    def make_example(self, data: DataShape) -> Tensor:
        """Return an example input batch of two samples for the network."""
        ...

    @abstractmethod
    def build_flat_network(
        self, data: DataShape, seed: int, compute: ComputeSettings
    ) -> FlatModule:
        """Build the `FlatModule` to train, from `build_network` or the scenario's `model`."""
        ...

    def make_batch(
        self,
        cohort: Any,
        rows: RowIndices,
        training_config: TrainingConfig,
        generator: np.random.Generator,
    ) -> Batch:
        """Return a training batch.

        The default is the augmented images with the targets from `get_targets`.
        """
        import torch

        from p2pftl.learning.augmentation import augment_images

        images = augment_images(cohort.images(rows), training_config, generator)
        return Batch(torch.from_numpy(images), self.get_targets(cohort, rows))

    def read_batch(
        self,
        cohort: Any,
        rows: RowIndices,
        training_config: TrainingConfig,
        generator: np.random.Generator,
    ) -> PendingBatch:
        """Do the part of `make_batch` that needs the CPU. Only built-in tasks are asked for it."""
        return self.make_batch(cohort, rows, training_config, generator)

    def get_targets(self, cohort: Any, rows: RowIndices) -> Tensor:
        """Return the target values of the images at `rows` if present, else their classes."""
        import torch

        return torch.from_numpy((cohort.targets if cohort.target_names else cohort.labels)[rows])

    @abstractmethod
    def compute_loss(self, outputs: Tensor, targets: Any) -> Tensor:
        """Return the loss of a batch, a scalar."""
        ...

    def make_example_targets(self, outputs: Tensor) -> object:
        """Return example targets for testing a custom loss on `outputs`, or None if unknown."""
        return None

    @abstractmethod
    def score(self, network: Callable[[Tensor], Tensor], cohort: Any) -> Mapping[str, Any]:
        """Return the metrics of a network by key, None for an undefined one.

        A value can also be a mapping from the name of a part, such as a structure, to its number;
        the report shows it as a table.

        Args:
            network: returns the output for a batch of inputs, without gradients
            cohort: validation or test data, not empty
        """
        ...

    def list_answers(self, network: Callable[[Tensor], Tensor], cohort: Any) -> tuple[Any, Any]:
        """Return the ground truth and a network's predictions, for additional metrics.

        Args:
            network: returns the output for a batch of inputs, without gradients
            cohort: validation or test data, not empty
        """
        raise NotImplementedError

    def draw_results(self, network: Callable[[Tensor], Tensor], cohort: Any, path: Path) -> None:
        """Write a PNG preview of results on test data. The default writes nothing."""
        return
