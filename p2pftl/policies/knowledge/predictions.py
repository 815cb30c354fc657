"""Distillation from predictions on public images, for twins whose networks may differ.

Parameters of unlike networks cannot be averaged, but their predictions can. All twins hold the same
unlabelled *public images*. In each round, a twin

1. distils: it trains on the public images, with the last merged predictions as targets;
2. trains on its own labelled images;
3. sends its class probabilities for the public images, and merges them with those that it receives.

For example, three twins give an image the probabilities 0.9, 0.6 and 0.3 of being malignant. On a
complete graph, each then trains towards 0.6. A twin that has received nothing skips step 1, and so
trains exactly as it would alone.

The steps are those of FedMD, with gossip instead of a server. As in DS-FL, the public images have
no labels, and probabilities are averaged. Unlike in DS-FL, the mean is not sharpened.

This module imports no torch.

References:

- FedMD: Li and Wang 2019, https://arxiv.org/abs/1910.03581
- DS-FL: Itahara et al. 2021, https://arxiv.org/abs/2008.06180
"""

from dataclasses import dataclass, field, replace
from typing import Annotated, Any

from annotated_types import Interval

from p2pftl.core.params import ParameterLayout
from p2pftl.core.plugins.requirements import Requires
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.distillation.extension import ParameterExtension
from p2pftl.learning.distillation.interfaces import require_task
from p2pftl.learning.transfer import TrainingPlan

PROBABILITIES = "public_predictions.probabilities"


@dataclass(frozen=True)
class PublicPredictions(ParameterExtension):
    """Send only predictions on public images, and distil from their mean (FedMD, Li 2019).

    A twin distils with its own training settings, for as many epochs or steps as it trains.

    Attributes:
        public: folder with at least 200 unlabelled images that show no patient of the run. They
            should resemble the twins' images. null uses crops of synthetic CT
        images: maximum number of public images to use. A message holds one number for each image
            and class
        shape: numbers of public images and of classes, once the data are read; not a key of the
            file
        origin: a description of the public images, with their checksum; not a key of the file
    """

    public: str | None = None
    images: Annotated[int, Interval(ge=2, le=2000)] = 500
    shape: tuple[int, int] = field(default=(0, 0), metadata={"key": False})
    origin: str = field(default="", metadata={"key": False})

    prefix = "public_predictions."
    sends_predictions = True

    @property
    def requires(self) -> tuple[Requires, ...]:
        only_gossip = "predictions on public images are sent only to neighbours, by plain gossip"
        return (
            *super().requires,
            require_task(
                lambda task: task.is_classifier,
                "predictions on public images need a task with one class for each image",
            ),
            Requires("cloud", None, only_gossip),
            Requires("exchange", None, only_gossip),
            Requires("model.covariates", {}, "public images have no covariates", "leave them out"),
        )

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        return ParameterLayout((PROBABILITIES,), (self.shape,), ("sum",), (layout.depth - 1,))

    def get_message_layout(self, layout: ParameterLayout) -> ParameterLayout:
        return ParameterLayout((PROBABILITIES,), (self.shape,), ("sum",), (0,))

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        return replace(plan, shared=(PROBABILITIES,))

    def equivalent_samples(self, seen: int, held: int) -> int:
        """Return the cost of training and of one forward pass over the public images."""
        return super().equivalent_samples(seen, self.shape[0])

    def extend_task(self, task: Any, layout: ParameterLayout, setup: Any) -> Any:
        from p2pftl.learning.tasks.public_predictions import PredictionsLearner

        return PredictionsLearner(task, self, layout)
