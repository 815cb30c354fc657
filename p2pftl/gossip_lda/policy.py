"""Fit the head in closed form, by ridge regression on sums over images.

A head trained by SGD favours the classes that are frequent at its site, and averaging such heads
does not give the head of the pooled data. A ridge needs only sums over images. Twins can add their
sums and obtain the head that they would get by pooling the images. For classes, that head is a
penalised linear discriminant analysis (LDA), which gives the policy its name.

Terms:

- An *embedding* is the feature vector of an image at the input of the head.
- The *class statistics* are the image count and the sum of embeddings of each class, and the sum of
  the embeddings' outer products. They are appended to the model's parameter vector.
- The *shared head* is fitted to all twins' statistics, and the *local head* to one twin's images.
  The *site head* is fitted to a twin's images and the weighted statistics of its peers.
- A *bag* is a group of slices with a single label, such as a study. It enters the statistics as
  its mean embedding. Its highest-scoring *key slices* are a second candidate (`lda_studies`).
- A *release* is the statistics of a batch of patients, sent under differential privacy or secure
  aggregation.

Invariants:

- The sum equals the pooled statistics only if all twins use the same frozen feature extractor.
- Averaging methods hold the mean of the statistics. The penalty is divided by the number of twins,
  which gives the same head as the sum.
- All classes have the same prior probability, whatever their image counts.
- With differential privacy, the shared part of the vector never contains exact statistics.

`p2pftl.learning.lda.ridge` does the algebra, and `p2pftl.gossip_lda.exchange` distributes
the statistics.

References:

- LDA: Fisher 1936, https://doi.org/10.1111/j.1469-1809.1936.tb02137.x
- Fed3R: Fani et al. 2024, https://arxiv.org/abs/2406.01116
- FedCGS: Guan, Zhou and Gu 2025, https://arxiv.org/abs/2503.06962
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from p2pftl.core.params import ParameterLayout
from p2pftl.core.plugins.requirements import Conflict, Requires
from p2pftl.gossip_lda.key_slices.estimator import StudyLdaLearner
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.gossip_lda.private.estimator import PrivateLdaLearner
from p2pftl.gossip_lda.private.statistics import get_noisy_statistics_shapes
from p2pftl.gossip_lda.record_format import TargetKind
from p2pftl.gossip_lda.settings import LdaSettings
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.distillation.extension import strip_extra_layout
from p2pftl.learning.distillation.interfaces import require_task
from p2pftl.learning.lda.class_statistics import (
    get_last_weight_shape,
)
from p2pftl.learning.lda.projection import count_projected_dims
from p2pftl.learning.privacy.settings import make_privacy_leak_conflict
from p2pftl.learning.tasks.interfaces import TwinSetup
from p2pftl.learning.tasks.multilabel.policy import Multilabel
from p2pftl.learning.tasks.regression.policy import Regression
from p2pftl.learning.transfer import Phase, TrainingPlan
from p2pftl.policies.codecs import Dense

if TYPE_CHECKING:
    from p2pftl.learning.tasks.classification.task import ClassificationLearner


@dataclass(frozen=True)
class LdaHead(LdaSettings):
    """Closed-form head: solve a ridge regression on all twins' embedding statistics.

    Each twin sends its image count and sum of embeddings per class, and the sum of the embeddings'
    outer products. These statistics add up over twins, so the head is not biased towards one twin's
    frequent classes. `method: gossip_lda` gives every twin the exact sum. A server or the tree of
    `gossip_exact` can add the statistics too. The head needs `transfer: head`, and works for
    classes, several labels and regression.
    """

    prefix = "lda."
    uses_embeddings = has_closed_form_head = True

    @property
    def disclosure(self) -> str:  # type: ignore[override]
        sums = (
            "images per class, and sums of their embeddings and of the embeddings' outer products"
        )
        if self.kind == "labels":
            sums = f"for each label, {sums}"
        if self.kind == "values":
            sums = "the number of images, and sums of their embeddings, values and all products"
        sums += " (a study with one label counts as one image, the mean of its slices)"
        if self.privacy:
            return f"{sums}: projected, clipped for each {self.privacy.unit}, with noise, and once"
        if self.compares_pooling:
            sums += (
                "; for such studies also the same sums of single slices (all slices of negative"
                " studies, and the highest-scoring slices of the others), and the held-out log"
                " losses of both kinds of sums"
            )
        return (
            f"{sums}; with fewer images than features these reveal the span of the embeddings, and"
            " with one image of a class its embedding; with min_patients 1, differences of versions"
            " can show single images"
        )

    @property
    def requires(self) -> tuple[Requires, ...]:
        return (
            require_task(
                lambda task: _get_target_kind(task) is not None,
                "lda fits one prediction per image, so it requires classification, multilabel or"
                " regression",
            ),
            Requires(
                "codec",
                lambda codec: isinstance(codec, Dense),
                "lda inverts a matrix of the received values, which this codec rounds",
                "use codec: dense",
            ),
            *super().requires,
        )

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        if scenario.uses_gossip and scenario.exchange is None:
            problem = "lda needs the sum of all twins, but this method averages with neighbours"
            fix = "use method: gossip_lda, gossip_exact or fedavg, or knowledge: null"
            yield Conflict("knowledge", problem, fix)
        if not scenario.transfer.trains_only_head:
            problem = "lda needs frozen features, but this scenario trains the backbone"
            yield Conflict("knowledge", problem, "use transfer: head, or knowledge: null")
        if self.kind == "values" and scenario.task.huber:
            yield Conflict("task.huber", "the closed-form head always minimises the squared error")
        if self.privacy and self.kind != "classes":
            problem = "gossip_lda supports privacy only for classification"
            fix = "use method: gossip_exact, which trains with DP-SGD, or remove privacy"
            yield Conflict("privacy", problem, fix)
        if self.privacy and self.min_images_per_class > 1:
            leak = "one patient could decide whether a whole class is sent"
            yield make_privacy_leak_conflict("knowledge.min_images_per_class", leak, "leave it out")
        if self.privacy and self.min_patients > 1:
            leak = "members would learn whether a twin has at least min_patients patients"
            yield make_privacy_leak_conflict("knowledge.min_patients", leak, "leave it out")
        if self.privacy and self.shrink is not None:
            problem = (
                "with privacy, the shrinkage is derived from the noise level, so it cannot be set"
                " by hand"
            )
            yield Conflict("knowledge.shrink", problem)

    def adapt_to_scenario(self, scenario: Any) -> LdaHead:
        # The organiser of a live federation has no data, so this cannot depend on the labels.
        pooling = scenario.task.choose_pooling(0)
        kind = _get_target_kind(scenario.task) or "classes"
        has_key_slices = pooling is not None and (
            pooling.share < 1 if kind == "labels" else pooling.negative is not None
        )
        is_plain = not (scenario.privacy or scenario.secure_aggregation)
        return replace(
            self,
            compares_pooling=scenario.sends_statistics_once and is_plain and has_key_slices,
            privacy=scenario.privacy if scenario.sends_statistics_once else None,
            kind=kind,
            covariates=scenario.model.covariate_width,
            stores_head=scenario.sends_statistics_once,
        )

    def with_study_labels(self) -> LdaHead:
        return replace(self, has_studies=True)

    def with_senders(self, count: int) -> LdaHead:
        return replace(self, averaged_twins=1 if self.stores_head else count)

    def extra_layout(self, spec: ModelSpec, layout: ParameterLayout) -> ParameterLayout:
        record_format = self.get_statistics_format(layout)
        width = get_last_weight_shape(layout)[1]
        shapes = record_format.get_block_shapes(width)
        if self.privacy:
            shapes = get_noisy_statistics_shapes(record_format.classes, count_projected_dims(width))
        parts = ("sum", "product", "count", "noise")[: len(shapes)]
        blocks = record_format.blocks
        prefixes = [f"{self.prefix}{k}." for k in range(blocks)] if blocks > 1 else [self.prefix]
        names = tuple(prefix + part for prefix in prefixes for part in parts)
        shapes *= blocks
        if self.compares_pooling:
            names += (f"{self.prefix}uses_key_slices",)
            shapes += ((blocks,),)
        groups = (layout.depth - 1,) * len(names)
        return ParameterLayout(
            names, shapes, tuple("sum" for _ in names), groups, layout.channels_last
        )

    def without_exchange(self) -> LdaHead:
        """Return the policy for a baseline in which twins exchange nothing.

        The baseline keeps the LDA head, so that the head's benefit is not credited to the exchange.
        Nothing is sent, so the minimum counts are lifted.
        """
        return replace(self, min_patients=1, min_images_per_class=1)

    def extend_plan(self, plan: TrainingPlan, layout: ParameterLayout, round: int) -> TrainingPlan:
        model = strip_extra_layout(layout)
        head = model.names_in_groups(model.depth - 1)
        if set(plan.phase.trained) <= set(head):  # the features are frozen
            return TrainingPlan(Phase(head, epochs=0), layout.extra_names)
        return replace(plan, shared=(*plan.shared, *layout.extra_names))

    def extend_task(
        self, task: ClassificationLearner, layout: ParameterLayout, setup: TwinSetup
    ) -> LdaLearner:
        if self.privacy:
            return PrivateLdaLearner(task, self, layout, projection=setup.projection)
        spec = setup.data.model  # a volume's embedding holds maxima over its slices
        is_normalised = spec.embedding != "last" and not (spec.volume_slices or spec.covariates)
        learner = StudyLdaLearner if self.compares_pooling else LdaLearner
        return learner(
            task,
            self,
            layout,
            is_normalised=is_normalised,
            exact_rounds=setup.exact_rounds,
            ledger=setup.ledger,
        )


def _get_target_kind(task: Any) -> TargetKind | None:
    """Return the kind of targets of a task, or None if a ridge cannot predict them."""
    if task.is_classifier:
        return "classes"
    if isinstance(task, Multilabel):
        return "labels"
    return "values" if isinstance(task, Regression) else None
