"""Object detection task.

This module imports no torch, so that reading a scenario is fast.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any, ClassVar

from p2pftl.core.params import ParameterLayout
from p2pftl.learning.tasks.detection.config import DetectorSpec
from p2pftl.learning.tasks.interfaces import (
    UNSUPPORTED_SETTINGS,
    DataKind,
    DataShape,
    TaskPolicy,
    TwinSetup,
    join_names,
)

if TYPE_CHECKING:
    from torch import Tensor, nn

    from p2pftl.data.cohort import Cohort
    from p2pftl.learning.interfaces import Task


@dataclass(frozen=True)
class Detection(DetectorSpec, TaskPolicy):
    """Detect objects in images with a Cascade R-CNN (Cai and Vasconcelos 2018)."""

    data_kinds: ClassVar[tuple[DataKind, ...]] = ("boxes",)
    output_names: ClassVar[tuple[str, ...]] = ("boxes",)
    initial_settings: ClassVar[tuple[str, ...] | None] = ("backbone", "channels", "hidden")
    unsupported: ClassVar[Mapping[str, str]] = {
        "model": "a detector has its own backbone, which is a key of `task`",
        **{
            setting: reason
            for setting, reason in UNSUPPORTED_SETTINGS.items()
            if setting != "save_predictions=true"
        },
        "source.head": "a detector takes only the backbone of a classifier",
        "arrivals": "new studies have no boxes, which a detector needs",
        "compute.precision=bf16": "a detector is computed in 32 bits",
        "compute.device=cuda": "a detector is computed on the CPU",
        "training.views": "a detector shifts images anew every time, so there are no fixed views",
        "training.loss": "a detector has its own losses",
        "training.augment": "a detector has its own augmentation",
    }
    has_own_weights: ClassVar[bool] = True

    def describe_network(self) -> str:
        overlaps = ", ".join(f"{stage.iou:g}" for stage in self.cascade)
        kind = f"Cascade R-CNN of {self.stages} stages" if self.stages > 1 else "Faster R-CNN"
        repeats = f", applied {self.repeats} times" if self.repeats > 1 else ""
        return f"{kind} on {self.backbone}, IoU {overlaps}{repeats}"

    def describe_source_network(self) -> str:
        return self.backbone

    def describe_goal(self, classes: tuple[str, ...]) -> str:
        return f"to find {join_names(classes[1:])}"

    def get_layout(self, data: DataShape) -> ParameterLayout:
        return _get_layout(self, len(data.classes))

    def build_saved_network(
        self, data: DataShape, shapes: Mapping[str, tuple[int, ...]]
    ) -> nn.Module:
        from p2pftl.learning.tasks.detection.saved_network import SavedDetector

        # The card names no file of weights; a backbone that began with one has frozen BatchNorm.
        is_pretrained = any(name.endswith(".running_mean") for name in shapes)
        spec = replace(self, weights="pretrained" if is_pretrained else None)
        return SavedDetector(spec, len(data.classes), data.size)

    def predict(
        self, network: Callable[[Tensor], Tensor], cohort: Cohort, card: Mapping[str, Any]
    ) -> Mapping[str, Sequence[object]]:
        """Return the boxes that a run would score."""
        from p2pftl.learning.tasks.detection.cascade import MIN_SCORE
        from p2pftl.learning.tasks.image_network import compute_answers

        tables = compute_answers(network, cohort).numpy()
        return {"boxes": [rows[rows[:, 4] > MIN_SCORE] for rows in tables]}

    def list_source_parameters(
        self, data: DataShape, source: ParameterLayout, *, head: bool
    ) -> list[str]:
        """Return the names of the backbone in a classifier."""
        last = source.names_in_groups(source.depth - 1)
        return [name for name in source.names if name not in last]

    def build_task(self, setup: TwinSetup) -> Task:
        from p2pftl.learning.tasks.detection.model import Detector, init_detector_vector
        from p2pftl.learning.tasks.detection.task import DetectionTask

        classes, seed = len(setup.data.classes), setup.seed
        start = setup.make_once("start", lambda: init_detector_vector(self, classes, seed))
        return DetectionTask(
            setup.name,
            setup.make_once("model", lambda: Detector(self, classes, seed, start=start)),
            start,
            setup.cohorts,
            setup.recipe,
            setup.transfer,
            seed,
            preview_path=setup.preview_path,
            last_round=setup.last_round,
        )


@lru_cache
def _get_layout(spec: DetectorSpec, classes: int) -> ParameterLayout:
    from p2pftl.learning.tasks.detection.model import Detector

    return Detector(spec, classes, 0).layout  # loads the weights, and so checks that they fit
