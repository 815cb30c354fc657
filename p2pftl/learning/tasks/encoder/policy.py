"""Tasks that train an encoder: with private heads, or on masked images.

This module imports no torch, so that reading a scenario is fast.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from p2pftl.core.metrics import ImageMetric, MetricSet
from p2pftl.core.params import ParameterLayout
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.learning.tasks.classification.policy import tabulate_classes
from p2pftl.learning.tasks.encoder.config import (
    MASKED_METRICS,
    UNIVERSAL_METRICS,
    EncoderSpec,
    Masking,
)
from p2pftl.learning.tasks.interfaces import (
    UNSUPPORTED_SETTINGS,
    DataKind,
    DataShape,
    TaskPolicy,
    TwinSetup,
)
from p2pftl.learning.transfer import FedPer, Full, Head

if TYPE_CHECKING:
    from torch import Tensor, nn

    from p2pftl.data.cohort import Cohort
    from p2pftl.learning.interfaces import Task
    from p2pftl.learning.tasks.encoder.model import UniversalModel

_SUPPORTED_SETTINGS = ("compute.precision=bf16", "training.views")
_UNSUPPORTED_SETTINGS = {
    "model": "the encoder is a network of its own, with its keys in `task`",
    **{
        setting: reason
        for setting, reason in UNSUPPORTED_SETTINGS.items()
        if setting not in _SUPPORTED_SETTINGS
    },
    "device": "an encoder cannot react to changes of its scanner yet",
    "arrivals": "an encoder is trained on a fixed set of studies",
    "source.head": "only the encoder can be taken from the source task, because heads are private",
}


@dataclass(frozen=True)
class EncoderTask(EncoderSpec, TaskPolicy):
    """Base class of the tasks that train an encoder.

    Attributes:
        weights: initial values of the encoder: null (random, from the seed), or a .safetensors file
            of a run with one of these tasks; a head in it is ignored
    """

    weights: str | None = None
    data_kinds: ClassVar[tuple[DataKind, ...]] = ("labels", "domains")
    output_names: ClassVar[tuple[str, ...]] = ("features", "outputs")
    initial_settings: ClassVar[tuple[str, ...] | None] = ("width",)
    has_own_weights: ClassVar[bool] = True

    def describe_network(self) -> str:
        return "universal encoder"

    def build_saved_network(
        self, data: DataShape, shapes: Mapping[str, tuple[int, ...]]
    ) -> nn.Module:
        from p2pftl.learning.tasks.encoder.network import SavedEncoder

        classes = len(data.classes)
        return SavedEncoder(self, classes, max((classes, *shapes.get("head.bias", ()))))

    def predict(
        self, network: Callable[[Tensor], Any], cohort: Cohort, card: Mapping[str, Any]
    ) -> Mapping[str, Sequence[object]]:
        """Return the features, and before them the columns of a classifier if there is a head."""
        import torch

        outputs = network(torch.from_numpy(cohort.images()))
        features, logits = outputs if card["classes"] else (outputs, None)
        columns = {f"feature {k}": values for k, values in enumerate(features.T.tolist(), 1)}
        return columns if logits is None else tabulate_classes(logits, card["classes"]) | columns

    def list_source_parameters(
        self, data: DataShape, source: ParameterLayout, *, head: bool
    ) -> list[str]:
        """Return the names of the encoder and, if the source task has one, of its decoder."""
        return [name for name in source.names if not name.startswith("head.")]

    def _build_model(self, setup: TwinSetup, classes: int) -> UniversalModel:
        from p2pftl.learning.tasks.encoder.model import UniversalModel

        return setup.make_once(  # type: ignore[no-any-return]
            "model",
            lambda: UniversalModel(self, classes, setup.seed, setup.compute, self.weights),
        )


@dataclass(frozen=True)
class UniversalEncoder(EncoderTask):
    """Train one encoder that all twins share, with a private head for each."""

    metrics: ClassVar[MetricSet] = UNIVERSAL_METRICS
    unsupported: ClassVar[Mapping[str, str]] = {
        setting: reason
        for setting, reason in _UNSUPPORTED_SETTINGS.items()
        if setting not in ("cloud=universal", "training.loss=balanced", "save_predictions=true")
    } | {"pooled": "a pooled run has a single twin, which cannot have the heads of all twins"}

    def find_conflicts(self, scenario: Any) -> Iterable[Conflict]:
        transfer = scenario.transfer
        head_is_private = (
            isinstance(transfer, FedPer) and transfer.layers == 1
        ) or not scenario.exchanges
        if not (head_is_private and isinstance(transfer, FedPer | Head | Full)):
            problem = "every twin has its own classes, so the heads must not be shared"
            yield Conflict("transfer", problem, "use transfer: fedper")

    def accepts_metric(self, metric: ImageMetric) -> bool:
        return True

    def describe_goal(self, classes: tuple[str, ...]) -> str:
        return "to answer a question of its own with a head of its own"

    def list_output_classes(self, classes: tuple[str, ...], *, trains: bool) -> tuple[str, ...]:
        return classes if trains else ()

    def get_layout(self, data: DataShape) -> ParameterLayout:
        from p2pftl.learning.tasks.encoder.model import get_encoder_layout

        return get_encoder_layout(self, len(data.classes))

    def build_task(self, setup: TwinSetup) -> Task:
        from p2pftl.learning.tasks.encoder.private_heads import PrivateHeadTask

        model = self._build_model(setup, len(setup.data.classes))
        return PrivateHeadTask(
            setup.name,
            model,
            setup.make_once("start", model.to_vector),
            setup.cohorts,
            setup.recipe,
            setup.transfer,
            setup.seed,
            len(setup.own_classes or setup.data.classes),
            extra_metrics=setup.extra_metrics,
            receive_only=setup.receive_only,
            last_round=setup.last_round,
        )


@dataclass(frozen=True)
class MaskedImages(Masking, EncoderTask):
    """Pretrain an encoder without labels, by masked image modelling (Xie et al. 2022)."""

    metrics: ClassVar[MetricSet] = MASKED_METRICS
    unsupported: ClassVar[Mapping[str, str]] = {
        **_UNSUPPORTED_SETTINGS,
        "training.loss": "the error over masked pixels is the loss",
        "training.augment": "masked images have their own augmentation",
    }

    def find_conflicts(self, scenario: Any) -> Iterable[Conflict]:
        if not isinstance(scenario.transfer, Full):
            problem = "encoder and decoder are always trained and shared as a whole"
            yield Conflict("transfer", problem, "use full")

    def describe_goal(self, classes: tuple[str, ...]) -> str:
        return "to restore masked pixels"

    def list_output_classes(self, classes: tuple[str, ...], *, trains: bool) -> tuple[str, ...]:
        return ()

    def get_layout(self, data: DataShape) -> ParameterLayout:
        from p2pftl.learning.tasks.encoder.model import get_encoder_layout

        return get_encoder_layout(self, 0)

    def build_task(self, setup: TwinSetup) -> Task:
        from p2pftl.learning.tasks.encoder.masked_images import MaskedImageTask

        model = self._build_model(setup, 0)
        return MaskedImageTask(
            setup.name,
            model,
            setup.make_once("start", model.to_vector),
            setup.cohorts,
            setup.recipe,
            setup.transfer,
            setup.seed,
            Masking(self.unit, self.ratio),
            setup.receive_only,
            len(setup.own_classes),
        )
