"""Segmentation task for CT volumes.

This module imports no torch, so that reading a scenario is fast.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Interval, Le, MultipleOf

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.events.facts import LossLimit
from p2pftl.core.intervals import Floats, estimate_mean, estimate_proportion
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.core.utils.optional import require_packages
from p2pftl.learning.config import CustomModelSpec, ModelSpec, TrainingConfig
from p2pftl.learning.interfaces import PendingBatch
from p2pftl.learning.tasks.estimates import PredictedCases, Scores, add_macro_averages
from p2pftl.learning.tasks.interfaces import (
    UNSUPPORTED_SETTINGS,
    Batch,
    DataKind,
    DataShape,
    RowIndices,
)
from p2pftl.learning.tasks.network_task import NetworkTask

if TYPE_CHECKING:
    from torch import Tensor, nn

    from p2pftl.data.cohort import Catalogue
    from p2pftl.data.volumes.cohort import VolumeCohort
    from p2pftl.learning.model_card import ModelCard
    from p2pftl.learning.tasks.segmentation.patches import PatchTargets

SEGMENTATION_METRICS = MetricSet(
    (
        Metric(
            "dice",
            "Dice",
            description="mean over the structures, of the mean over patients",
            chance=0.0,
        ),
        Metric(
            "hd95",
            "HD95 (mm; pixels for pictures)",
            higher_is_better=False,
            is_share=False,
            on_validation=False,
            description="95th percentile of the distance between the surfaces; the diagonal of the"
            " volume for a structure that was not found",
        ),
        Metric(
            "lesion_sensitivity",
            description="share of the connected parts of a structure that were found, with an IoU"
            " of 0.1 or more; mean over the structures",
        ),
        Metric(
            "false_positives",
            "false positives per scan",
            higher_is_better=False,
            is_share=False,
            description="predicted lesions that match no true one; mean over the structures",
        ),
    )
)
"""Metrics that `metrics.py` in this folder computes."""
DEFAULT_PATCHES = {2: (64, 64), 3: (32, 32, 32)}
DEFAULT_WIDTHS = {2: 8, 3: 16}
LEVELS = {2: 4, 3: 3}
"""Levels of the U-Net."""
LOW_DICE = 0.2  # a run has learnt little if its whole loss exceeds the Dice term of this value
MIN_SHARE_IN_VIEW = 0.5  # of a slice; with less, a lack of context is the likeliest cause


@dataclass(frozen=True)
class Segmentation(NetworkTask):
    """Segment structures in CT volumes or pictures with a U-Net.

    A convolutional backbone in `model` becomes its encoder. Without one, the U-Net is compact.

    The loss is cross-entropy plus soft Dice. A structure that a site did not contour is unknown
    there, not background: loss and metrics leave it out.

    Attributes:
        dimensions: 2 to segment slice by slice, 3 for volumes
        patch: patch size in voxels, as (y, x) or (z, y, x). null means 64 x 64, or 32 x 32 x 32 for
            volumes
        patches: number of patches sampled from each volume in a training step
        focus: fraction of the patches that are placed on a randomly chosen structure. The others
            are placed anywhere
        balance: class balancing of the loss, from 0 (all voxels weigh the same) to 1 (all
            classes in a batch weigh the same). Higher values learn small structures sooner, but
            make twins that contoured different structures drift apart
        width: number of channels in the U-Net's first level. null means 8, or 16 for volumes. The
            decoder of a backbone has twice as many
        context: number of neighbouring slices on each side that are added as input channels (2.5D).
            Requires `dimensions: 2`
        rotation: largest random rotation of a training patch within the slices, in degrees. 180
            suits lesions, which have no orientation
        zoom: largest factor by which a training patch is enlarged or reduced at random
    """

    dimensions: Literal[2, 3] = 2
    patch: tuple[Annotated[int, Interval(ge=8, le=512), MultipleOf(8)], ...] | None = None
    patches: Annotated[int, Interval(ge=1, le=256)] = 1
    focus: Annotated[float, Interval(ge=0, le=1)] = 0.75
    balance: Annotated[float, Interval(ge=0, le=1)] = 0.0
    width: Annotated[int, Ge(4), Le(128), MultipleOf(4)] | None = None
    context: Annotated[int, Interval(ge=0, le=16)] = 0
    rotation: Annotated[float, Interval(ge=0, le=180)] = 0.0
    zoom: Annotated[float, Interval(ge=1, le=4)] = 1.0
    metrics: ClassVar[MetricSet] = SEGMENTATION_METRICS
    data_kinds: ClassVar[tuple[DataKind, ...]] = ("masks",)
    initial_settings: ClassVar[tuple[str, ...] | None] = ("dimensions", "width", "context")
    unsupported: ClassVar[Mapping[str, str]] = {
        **{key: text for key, text in UNSUPPORTED_SETTINGS.items() if key != "model.backbone"},
        "training.shift": "the training patches are already taken at random positions",
        "arrivals": "new studies are single slices without masks, and the data are volumes",
    }
    has_class_logits: ClassVar[bool] = True
    needs_logits: ClassVar[bool] = True
    checks_inputs: ClassVar[bool] = True
    repeats_inputs: ClassVar[bool] = False
    lazy_imports: ClassVar[tuple[str, ...]] = ("p2pftl.learning.tasks.segmentation.metrics",)

    def __post_init__(self) -> None:
        """Fill in the default width, and validate the patch size and context.

        Raises:
            ScenarioError: E118 if `patch` does not match `dimensions`, or `context` is set in 3D
        """
        if self.width is None:  # so that it can be compared with that of a source task
            object.__setattr__(self, "width", DEFAULT_WIDTHS[self.dimensions])
        if len(self.window) != self.dimensions:
            raise ScenarioError(
                codes.OUT_OF_RANGE,
                f"task.patch has {len(self.window)} sides, but dimensions is {self.dimensions}: "
                "the patch needs one side length per dimension",
                fix=f"for example patch: {list(DEFAULT_PATCHES[self.dimensions])}",
            )

        if self.context and self.dimensions == 3:
            raise ScenarioError(
                codes.OUT_OF_RANGE,
                "task.context adds neighbouring slices to a 2D network, but task.dimensions is 3",
                fix="leave context out, or use dimensions: 2",
            )

    @property
    def window(self) -> tuple[int, ...]:
        """The patch size in voxels along each axis."""
        return DEFAULT_PATCHES[self.dimensions] if self.patch is None else self.patch

    def builds_on_backbone(self, model: ModelSpec) -> bool:
        return model.backbone != "compact" and not isinstance(model, CustomModelSpec)

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        if self.dimensions == 3 and scenario.builds_on_backbone:
            problem = f"{scenario.model.backbone} takes slices, but task.dimensions is 3"
            fix = "use dimensions: 2 with context: 1, or leave `model` out"
            yield Conflict("task.dimensions", problem, fix)

    def describe_network(self) -> str:
        neighbours = f", {self.context} more slices on each side" if self.context else ""
        return f"U-Net in {self.dimensions} dimensions{neighbours}"

    def describe_goal(self, classes: tuple[str, ...]) -> str:
        return f"to segment structures ({', '.join(classes)})"

    def choose_loss_limit(self, catalogue: Catalogue, batch: int) -> LossLimit:
        sides = zip(self.window[-2:], catalogue.slice_shape, strict=False)
        share = math.prod(min(1, patch / image) for patch, image in sides)
        advice = "raise rounds first, and then try a lower training.lr"
        if share < MIN_SHARE_IN_VIEW:
            advice = (
                f"a patch shows only {100 * share:.0f} % of a typical slice, so first raise"
                " data.spacing, or task.patch if the structures are thin"
            )
        limit = (1 - self.balance) * (1 - LOW_DICE) - self.balance * math.log(LOW_DICE)
        # A batch of empty masks has no Dice loss, however little the network has learnt.
        limit *= 1 - (1 - catalogue.share_with_structures) ** batch
        return {"limit": limit, "advice": advice}

    def build_network(self, data: DataShape) -> nn.Module:
        from p2pftl.learning.tasks.segmentation.network import UNet, VolumeUNet

        assert self.width is not None
        levels = LEVELS[self.dimensions]
        classes = len(data.classes) + 1
        if self.builds_on_backbone(data.model):
            require_packages(
                "segmentation", "a U-Net on a backbone", code=codes.USER_CODE_NOT_LOADED
            )
            from p2pftl.learning.tasks.segmentation.backbone_unet import BackboneUNet

            return BackboneUNet(data.model, self.width, classes, 1 + 2 * self.context)
        if self.dimensions == 3:
            return VolumeUNet(self.width, levels, classes)
        return UNet(self.width, levels, classes, 1 + 2 * self.context)

    def make_example(self, data: DataShape) -> Tensor:
        import torch

        return torch.zeros(2, 1 + 2 * self.context, *self.window)

    def make_batch(
        self,
        cohort: VolumeCohort,
        rows: RowIndices,
        training_config: TrainingConfig,
        generator: np.random.Generator,
    ) -> Batch:
        import torch

        return self.read_batch(cohort, rows, training_config, generator).finish(torch.device("cpu"))

    def read_batch(
        self,
        cohort: VolumeCohort,
        rows: RowIndices,
        training_config: TrainingConfig,
        generator: np.random.Generator,
    ) -> PendingBatch:
        from p2pftl.learning.tasks.segmentation.patches import sample_patches

        return sample_patches(
            cohort,
            rows,
            self.window,
            self.patches,
            self.focus,
            training_config.flip,
            generator,
            self.context,
            self.rotation,
            self.zoom,
        )

    def compute_loss(self, outputs: Tensor, targets: PatchTargets) -> Tensor:
        from p2pftl.learning.tasks.segmentation.loss import compute_partial_label_loss

        return compute_partial_label_loss(outputs, targets, self.balance)

    def make_example_targets(self, outputs: Tensor) -> PatchTargets:
        import torch

        from p2pftl.learning.tasks.segmentation.patches import PatchTargets

        contoured = torch.ones(outputs.shape[0], outputs.shape[1] - 1, dtype=torch.bool)
        return PatchTargets(outputs.argmax(1), contoured)

    def score(
        self, network: Callable[[Tensor], Tensor], cohort: VolumeCohort
    ) -> Mapping[str, object]:
        from p2pftl.learning.tasks.segmentation.metrics import compute_segmentation_metrics

        return compute_segmentation_metrics(cohort, self._segment(network, cohort))

    def measure_cases(self, network: Callable[[Tensor], Tensor], cohort: VolumeCohort) -> Floats:
        """Return Dice, HD95 and three lesion counts, as [volumes, 5, structures]."""
        from p2pftl.learning.tasks.segmentation.metrics import measure_volumes

        return measure_volumes(cohort, self._segment(network, cohort)).swapaxes(0, 1)

    def estimate_scores(self, cases: PredictedCases) -> Scores:
        scores = Scores()
        for name, measured in zip(cases.classes, cases.results.T, strict=True):
            dice, distance, lesions, found, false = measured
            for key, own in {"dice": dice, "hd95": distance, "false_positives": false}.items():
                scores[key, name] = estimate_mean(own, cases.patients, ~np.isnan(own))
            if mean := scores["dice", name]:
                scores["dice", name] = mean.limit_to((0.0, 1.0))
            hits, trials = np.nan_to_num([found, lesions])
            scores["lesion_sensitivity", name] = estimate_proportion(hits, trials, cases.patients)
        return add_macro_averages(scores, SEGMENTATION_METRICS.keys, cases.classes)

    def list_answers(
        self, network: Callable[[Tensor], Tensor], cohort: VolumeCohort
    ) -> tuple[object, object]:
        """Return the true and predicted label maps [D, H, W], at the original resolution."""
        predictions = list(self._segment(network, cohort))
        return (
            _LazySequence(lambda row: cohort.get_original_masks(row).to_label_map(), len(cohort)),
            _LazySequence(
                lambda row: cohort.get_original_masks(row).resample_to_original(predictions[row]),
                len(cohort),
            ),
        )

    def predict(
        self, network: Callable[[Tensor], Tensor], cohort: VolumeCohort, card: ModelCard
    ) -> Mapping[str, Sequence[object]]:
        return {"mask": list(self._segment(network, cohort))}

    def draw_results(
        self, network: Callable[[Tensor], Tensor], cohort: VolumeCohort, path: Path
    ) -> None:
        from p2pftl.learning.tasks.segmentation.pictures import write_segmentation_preview

        write_segmentation_preview(cohort, list(self._segment(network, cohort)), path)

    def _segment(
        self, network: Callable[[Tensor], Tensor], cohort: VolumeCohort
    ) -> Iterator[npt.NDArray[np.uint8]]:
        from p2pftl.learning.tasks.segmentation.final_masks import segment_once
        from p2pftl.learning.tasks.segmentation.sliding_window import segment_volumes

        return segment_once(
            network, cohort, lambda part: segment_volumes(network, part, self.window, self.context)
        )


@dataclass(frozen=True)
class _LazySequence(Sequence[Any]):
    """A lazy sequence that computes each item on access, to save memory."""

    make: Callable[[int], Any]
    length: int

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: Any) -> Any:
        rows = range(self.length)[index]
        return list(map(self.make, rows)) if isinstance(rows, range) else self.make(rows)
