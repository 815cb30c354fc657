"""Tasks that train an encoder: with private heads, or on masked images.

This module imports no torch, so that reading a scenario is fast.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import numpy as np
from annotated_types import Interval

from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.core.utils.progress import track_items
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Cohort
from p2pftl.data.sources.domains import Domains
from p2pftl.learning.config import ComputeSettings, CustomModelSpec, TrainingConfig
from p2pftl.learning.interfaces import Batch
from p2pftl.learning.privacy.settings import make_privacy_leak_conflict
from p2pftl.learning.tasks.classification.policy import Classification
from p2pftl.learning.tasks.interfaces import DataKind, DataShape, RowIndices, TwinSetup
from p2pftl.learning.tasks.network_task import NetworkTask

if TYPE_CHECKING:
    from torch import Tensor, nn

    from p2pftl.learning.model_card import ModelCard
    from p2pftl.learning.networks.flat_module import FlatModule
    from p2pftl.learning.tasks.classification.task import ClassificationLearner

MASK_GREY = 0.5
_UNSUPPORTED_SETTINGS = {
    "device": "an encoder cannot react to changes of its scanner yet",
    "arrivals": "an encoder is trained on a fixed set of studies",
    "source.head": "only the encoder can be taken from the source task",
}


@dataclass(frozen=True)
class UniversalEncoder(Classification):
    """Train one encoder that all twins share, with a private head for each twin's own classes.

    After the last round each twin fits its head to the shared encoder by LDA; with `privacy` it
    keeps the trained head.

    Attributes:
        shrink: shrinkage of the covariance for that head; 0.9 suits few labels
    """

    shrink: Annotated[float, Interval(gt=0, le=1)] = 0.3
    data_kinds: ClassVar[tuple[DataKind, ...]] = (*Classification.data_kinds, "domains")
    has_private_heads: ClassVar[bool] = True
    unsupported: ClassVar[Mapping[str, str]] = _UNSUPPORTED_SETTINGS | {
        "pooled": "a pooled run has a single twin, which cannot have the heads of all twins"
    }

    def find_conflicts(self, scenario: Any) -> Iterable[Conflict]:
        if scenario.exchanges_models and scenario.transfer.shares_head:
            problem = "every twin has its own classes, so the heads must not be shared"
            yield Conflict("transfer", problem, "use transfer: shared_blocks or fedper")
        if scenario.knowledge and scenario.knowledge.needs_common_classes:
            problem = "every twin has its own classes, but this knowledge policy needs common ones"
            yield Conflict("knowledge", problem, "use knowledge: regmean or null")
        source = scenario.data.source
        if scenario.privacy and isinstance(source, Domains) and source.left_out:
            yield make_privacy_leak_conflict(
                "data.left_out",
                "the left-out twin fits a head without noise",
                "remove data.left_out",
            )

    def describe_goal(self, classes: tuple[str, ...]) -> str:
        return "to tell apart its own classes with a private head"

    def build_flat_network(
        self, data: DataShape, seed: int, compute: ComputeSettings
    ) -> FlatModule:
        from p2pftl.learning.tasks.model_info import check_embeddings

        network = super().build_flat_network(data, seed, compute)
        check_embeddings(network, replace(data.model, image_size=data.size), "task")
        return network

    def build_learner(self, setup: TwinSetup) -> ClassificationLearner:
        from p2pftl.learning.tasks.encoder.private_heads import PrivateHeadLearner
        from p2pftl.learning.tasks.network_learner import list_learner_fields

        return PrivateHeadLearner(
            **list_learner_fields(self, setup),
            classes=len(setup.own_classes or setup.data.classes),
            own_test_rows=setup.own_test_rows,
            shrink=self.shrink,
        )


@dataclass(frozen=True)
class MaskedImages(NetworkTask):
    """Train the backbone without labels, by masked image modelling (SimMIM, Xie et al. 2022).

    A pretrained network is trained up to the deepest stage that its default embedding reads. Set
    `model.levels` for another depth.

    Attributes:
        unit: side length of a masked square, in pixels
        ratio: fraction of the squares that are masked
    """

    unit: Annotated[int, Interval(ge=4, le=64)] = 8
    ratio: Annotated[float, Interval(ge=0.1, le=0.9)] = 0.6
    metrics: ClassVar[MetricSet] = MetricSet(
        (
            Metric(
                "gain",
                "error reduction",
                description="how much smaller the error over masked pixels is than with the mean of"
                " the visible ones",
            ),
            Metric(
                "loss",
                "error over masked pixels",
                higher_is_better=False,
                is_share=False,
                description="mean absolute error, grey levels in [0, 1]",
            ),
        )
    )
    data_kinds: ClassVar[tuple[DataKind, ...]] = ("labels", "domains")
    output_names: ClassVar[tuple[str, ...]] = ("restored",)
    initial_settings: ClassVar[tuple[str, ...] | None] = ()
    repeats_inputs: ClassVar[bool] = False
    unsupported: ClassVar[Mapping[str, str]] = {
        **{key: text for key, text in NetworkTask.unsupported.items() if key != "model.backbone"},
        **_UNSUPPORTED_SETTINGS,
        "training.loss": "the loss is always the error over the masked pixels",
        "training.augment": "the images are augmented by the built-in masking",
    }

    def find_conflicts(self, scenario: Any) -> Iterable[Conflict]:
        if isinstance(scenario.model, CustomModelSpec):
            problem = "masked image modelling cannot locate the feature maps of a custom network"
            yield Conflict("model", problem, "use a built-in network, or one from the hub")
        if 0 < scenario.data.source.size <= self.unit:
            yield Conflict(
                "task.unit", "one square would hide the whole image", "use a smaller task.unit"
            )

    def describe_network(self) -> str:
        return ""

    def describe_goal(self, classes: tuple[str, ...]) -> str:
        return "to restore masked pixels"

    def build_network(self, data: DataShape) -> nn.Module:
        from p2pftl.learning.tasks.encoder.masked_images import ReconstructionNetwork

        return ReconstructionNetwork(data)

    def build_flat_network(
        self, data: DataShape, seed: int, compute: ComputeSettings
    ) -> FlatModule:
        from p2pftl.learning.tasks.encoder.masked_images import build_reconstruction_network

        return build_reconstruction_network(data, seed, compute)

    def make_batch(
        self,
        cohort: Any,
        rows: RowIndices,
        training_config: TrainingConfig,
        generator: np.random.Generator,
    ) -> Batch:
        return self.mask(
            super().make_batch(cohort, rows, training_config, generator).inputs, generator
        )

    def mask(self, images: Tensor, generator: np.random.Generator) -> Batch:
        """Mask random squares of images [B, C, H, W]. The targets are the images and masks."""
        import torch

        side = images.shape[-1]
        unit = self.unit
        across = -(-side // unit)
        count = np.clip(round(self.ratio * across**2), 1, across**2 - 1)
        squares = generator.random((len(images), across**2)).argsort(1) < count
        pixels = squares.reshape(-1, 1, across, across).repeat(unit, 2).repeat(unit, 3)
        is_hidden = torch.from_numpy(pixels[..., :side, :side])
        return Batch(images.masked_fill(is_hidden, MASK_GREY), (images, is_hidden))

    def compute_loss(self, outputs: Tensor, targets: tuple[Tensor, Tensor]) -> Tensor:
        """Return the mean absolute error over the hidden pixels."""
        images, is_hidden = targets
        return _average_pixels((outputs - images).abs(), is_hidden).mean()

    def score(self, network: Callable[[Tensor], Tensor], cohort: Cohort) -> Mapping[str, Any]:
        loss, plain = self._measure_errors(network, cohort).mean(0).tolist()
        return {"loss": loss, "gain": 1 - loss / plain if plain else None}

    def predict(
        self, network: Callable[[Tensor], Tensor], cohort: Cohort, card: ModelCard
    ) -> Mapping[str, Sequence[object]]:
        """Return each image's error over masked pixels."""
        return {"error": self._measure_errors(network, cohort)[:, 0].tolist()}

    def _measure_errors(self, network: Callable[[Tensor], Tensor], cohort: Cohort) -> Tensor:
        """Return the reconstruction errors [N, 2] of the network and of a mean-pixel baseline.

        The masks are the same in every call.
        """
        import torch

        generator = make_generator(0, "mask")
        errors = []
        for rows in track_items("evaluating batches", cohort.split_for_inference()):
            batch = self.mask(torch.from_numpy(cohort.images(rows)), generator)
            images, is_hidden = batch.targets
            plain = _average_pixels(images, ~is_hidden)[..., None, None].expand_as(images)
            differences = [(one - images).abs().mean(1) for one in (network(batch.inputs), plain)]
            errors.append(_average_pixels(torch.stack(differences, 1), is_hidden))
        return torch.cat(errors)


def _average_pixels(values: Tensor, is_counted: Tensor) -> Tensor:
    """Average values [B, C, H, W] over the pixels in a mask [B, 1, H, W], giving [B, C]."""
    return (values * is_counted).sum((2, 3)) / is_counted.sum((2, 3))
