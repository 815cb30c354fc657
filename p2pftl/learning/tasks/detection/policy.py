"""Object detection task.

This module imports no torch, so that reading a scenario is fast.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, Self
from weakref import WeakValueDictionary

import numpy as np
from annotated_types import Ge, Interval, Le

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.core.utils.optional import require_packages
from p2pftl.core.utils.rng import derive_seed
from p2pftl.data.boxes import ANCHOR_QUANTILES, CROP_PER_ANCHOR, MAX_CROP_SHARE, BoxCohort
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ModelSpec, TrainingConfig
from p2pftl.learning.tasks.box_metrics import HIT_IOU, compute_detection_metrics
from p2pftl.learning.tasks.interfaces import (
    UNSUPPORTED_SETTINGS,
    AnswerKind,
    Batch,
    DataKind,
    DataShape,
    RowIndices,
    TwinSetup,
    join_names,
)
from p2pftl.learning.tasks.network_task import NetworkTask

if TYPE_CHECKING:
    from torch import Tensor, nn

    from p2pftl.learning.interfaces import Task
    from p2pftl.learning.model_card import ModelCard

DETECTION_METRICS = MetricSet(
    (
        Metric("map_50", "mAP@0.5", description="average precision as COCO defines it", chance=0.0),
        Metric(
            "sensitivity",
            "sensitivity at 1 FP",
            description=f"share of the findings that are hit, with an IoU of {HIT_IOU} or more, at"
            " one false positive per image",
        ),
        Metric("map_75", "mAP@0.75"),
        Metric("map_30", "mAP@0.3"),
        Metric("map", "mAP@0.5:0.95", description="mean over IoU 0.5 to 0.95"),
    ),
)
MIN_ANCHOR = 4  # pixels
MIN_CROP = 64  # pixels
MIN_MAP_SIDE = 8  # anchor positions along each side of an image


@dataclass(frozen=True)
class Detection(NetworkTask):
    """Detect findings with a Cascade R-CNN (Cai and Vasconcelos 2018) on the backbone `model`.

    It learns from crops, and is tested on whole images.

    Attributes:
        stages: number of cascade stages, each of which refines the previous stage's boxes. 1 gives
            Faster R-CNN
        anchors: side lengths of the anchor boxes, in pixels at `data.size`. If empty, they span the
            20th to 97th percentile of each class's training boxes. Live mode and DP-SGD require
            explicit values
        aspect_ratios: height-to-width ratios of the anchors. If empty, they follow the training
            boxes, or are 1 if `anchors` is set
        stride: distance between anchors in pixels. The backbone is truncated after the feature map
            of twice this stride. null chooses 4, 8 or 16, if possible at most half the median
            anchor, the smallest anchor and an eighth of `data.size`
        crop: side length of the training crops in pixels. null uses 2.5 times the largest anchor
            and at least 64, or the whole image if the crop would exceed half its side
        channels: channels of the feature map
        hidden: width of the hidden layers in the box heads
        objectness: multiply the score of each box by the objectness of its region proposal (Zhou et
            al. 2021). Model files that were saved without this key are read with false
    """

    stages: Annotated[int, Interval(ge=1, le=3)] = 3
    anchors: tuple[Annotated[int, Interval(ge=MIN_ANCHOR, le=1024)], ...] = ()
    aspect_ratios: tuple[Annotated[float, Interval(ge=0.125, le=8)], ...] = ()
    stride: Literal[4, 8, 16, 32] | None = None
    crop: Annotated[int, Interval(ge=MIN_CROP, le=1024)] | None = None
    channels: Annotated[int, Ge(8), Le(1024)] = 48
    hidden: Annotated[int, Ge(8), Le(4096)] = 128
    objectness: bool = True
    metrics: ClassVar[MetricSet] = DETECTION_METRICS
    data_kinds: ClassVar[tuple[DataKind, ...]] = ("boxes",)
    output_names: ClassVar[tuple[str, ...]] = ("boxes",)
    initial_settings: ClassVar[tuple[str, ...] | None] = ("channels", "hidden")
    answer_kind: ClassVar[AnswerKind | None] = "boxes"
    repeats_inputs: ClassVar[bool] = False
    max_gradient_norm: ClassVar[float] = 5.0
    unsupported: ClassVar[Mapping[str, str]] = {
        **{
            setting: reason
            for setting, reason in UNSUPPORTED_SETTINGS.items()
            if setting not in ("save_predictions=true", "model.backbone", "model.windows")
        },
        "model.levels": "task.stride selects the feature maps of a detector",
        "model.layers": "the layer groups of a detector are the blocks of its backbone",
        "source.head": "a detector takes only the backbone of a classifier",
        "arrivals": "new studies have no boxes, which a detector needs",
        "training.shift": "the training crops are already taken at random positions",
        "training.loss": "a detector uses built-in proposal, class and box losses",
        "training.augment": "a detector uses a built-in augmentation that also moves the boxes",
    }
    lazy_imports: ClassVar[tuple[str, ...]] = (
        "p2pftl.learning.tasks.detection.learner",
        "p2pftl.learning.tasks.detection.network",
    )

    @property
    def keys_from_data(self) -> tuple[str, ...]:
        return () if self.anchors else ("anchors",)

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        if scenario.uses_dp_sgd and not self.anchors:
            problem = "the anchors would be fitted to the training boxes without privacy noise"
            fix = "give the expected sides of findings in pixels, such as task.anchors: [6, 11, 22]"
            yield Conflict("task.anchors", problem, fix)
        if scenario.evaluate.threshold == "youden":
            problem = "Youden's index needs true negatives, which a detector does not have"
            yield Conflict("evaluate.threshold", problem)

    def fit_to_data(self, size: int, read_examples: Callable[[], BoxCohort]) -> Self:
        """Fill in the anchors, stride and crop size, or raise E304 without boxes to fit to."""
        require_packages("detection", "scoring a detector")  # before any twin trains
        anchors = self.anchors
        ratios: tuple[float, ...] = (1.0,)
        if not anchors:
            anchors, ratios = _fit_anchors(read_examples())
        ratios = self.aspect_ratios or ratios
        widest_stride = min(float(np.median(anchors)) / 2, *anchors, size / MIN_MAP_SIDE)
        stride: Literal[4, 8, 16, 32]
        if self.stride:
            stride = self.stride
        elif widest_stride >= 16:
            stride = 16
        elif widest_stride >= 8:
            stride = 8
        else:
            stride = 4
        # Round the crop up to a multiple of the coarser feature map's stride.
        crop = max(MIN_CROP, 2 * stride * math.ceil(CROP_PER_ANCHOR * max(anchors) / (2 * stride)))
        crop = min(size, self.crop or (size if crop > MAX_CROP_SHARE * size else crop))
        return replace(self, anchors=anchors, aspect_ratios=ratios, stride=stride, crop=crop)

    def describe_network(self) -> str:
        return f"Cascade R-CNN of {self.stages} stages" if self.stages > 1 else "Faster R-CNN"

    def builds_on_backbone(self, model: ModelSpec) -> bool:
        return True

    def describe_settings(self) -> str:
        ratios = ", ".join(f"{ratio:g}" for ratio in self.aspect_ratios)
        return (
            f"anchors: {[*self.anchors]}, aspect_ratios: [{ratios}], stride: {self.stride},"
            f" crop: {self.crop}"
        )

    def describe_goal(self, classes: tuple[str, ...]) -> str:
        return f"to find {join_names(classes[1:])}"

    def build_network(self, data: DataShape) -> nn.Module:
        import torch

        from p2pftl.learning.networks.custom_model import translate_user_code_errors
        from p2pftl.learning.networks.feature_extractor import FeatureExtractor
        from p2pftl.learning.tasks.detection.network import CascadeRcnn

        with translate_user_code_errors(
            data.model, "use a convolutional network for images of any size"
        ):
            if self.stride is None:
                raise ValueError("task.stride is not set")
            body = FeatureExtractor(data.model, self.stride, [2 * self.stride])
            body.load_weights(data.model)
        # Reseed, because libraries consume different amounts of random numbers.
        torch.default_generator.manual_seed(derive_seed(torch.initial_seed(), "detector"))
        keys = ("anchors", "aspect_ratios", "stages", "channels", "hidden", "objectness")
        return CascadeRcnn(body, len(data.classes), data.size, **{k: vars(self)[k] for k in keys})

    def make_batch(
        self,
        cohort: BoxCohort,
        rows: RowIndices,
        training_config: TrainingConfig,
        generator: np.random.Generator,
    ) -> Batch:
        from p2pftl.learning.tasks.detection.crops import sample_crops

        assert self.crop is not None
        return sample_crops(cohort, rows, self.crop, training_config.flip, generator)

    def compute_loss(self, outputs: Tensor, targets: object) -> Tensor:
        """Return the sum of the losses, which are the output of the network in training."""
        return outputs.sum()

    def score(self, network: Callable[[Tensor], Tensor], cohort: BoxCohort) -> Mapping[str, Any]:
        return compute_detection_metrics(self._detect(network, cohort), cohort)

    def list_answers(
        self, network: Callable[[Tensor], Tensor], cohort: BoxCohort
    ) -> tuple[Any, Any]:
        """Return the cohort as ground truth, and the detected boxes [k, 6] of each image."""
        return cohort, self._detect(network, cohort)

    def predict(
        self, network: Callable[[Tensor], Tensor], cohort: Cohort, card: ModelCard
    ) -> Mapping[str, Sequence[Any]]:
        """Return the detected boxes, including those below the model's score threshold."""
        return {"boxes": self._detect(network, cohort)}

    def _detect(self, network: Callable[[Tensor], Tensor], cohort: Cohort) -> list[Any]:
        """Return the detected boxes [k, 6] of each image."""
        from p2pftl.learning.tasks.detection.network import detect_boxes

        return [detect_boxes(network, cohort.images([k])) for k in range(len(cohort))]

    def build_learner(self, setup: TwinSetup) -> Task:
        from p2pftl.learning.tasks.detection.learner import DetectionLearner
        from p2pftl.learning.tasks.network_learner import list_learner_fields

        known = setup.make_once("detections", WeakValueDictionary)
        return DetectionLearner(**list_learner_fields(self, setup), known=known)


def _fit_anchors(examples: BoxCohort) -> tuple[tuple[int, ...], tuple[float, ...]]:
    """Return anchor sizes and aspect ratios that cover the boxes, about a factor of 2 apart."""
    boxes = np.concatenate([np.empty((0, 4)), *examples.boxes])
    if not len(boxes):
        problem = "no training image has a box"
        fix = "check the boxes and data.classes"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data", fix=fix)
    widths, heights = (boxes[:, 2:] - boxes[:, :2]).T
    kinds = np.concatenate(examples.kinds)
    # The quantiles are taken within each class, so that a rare class is covered too.
    classes = [kinds == kind for kind in np.unique(kinds)]
    sizes = [np.quantile(np.sqrt(widths * heights)[own], ANCHOR_QUANTILES) for own in classes]
    low, high = np.clip((np.min(sizes), np.max(sizes)), MIN_ANCHOR, None)
    sides = np.geomspace(low, high, max(3, 1 + round(math.log2(high / low))))
    shapes = [np.quantile(np.log2(heights / widths)[own], (0.1, 0.9)) for own in classes]
    flat, tall = np.clip((np.min(shapes), np.max(shapes)), -3, 3).tolist()
    ratios = tuple(2.0**step for step in range(round(flat), round(tall) + 1))
    return tuple(sorted({round(side) for side in sides.tolist()})), ratios
