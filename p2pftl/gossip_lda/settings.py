"""The settings of a closed-form head, which its policy and its learners share."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Annotated

from annotated_types import Ge, Interval

from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.gossip_lda.record_format import StatisticsFormat, TargetKind
from p2pftl.learning.distillation.extension import ParameterExtension
from p2pftl.learning.lda.class_statistics import (
    get_last_weight_shape,
)
from p2pftl.learning.lda.ridge import (
    Penalty,
    replace_head,
)
from p2pftl.learning.privacy.settings import Privacy

STUDY_PENALTY_FACTOR = 0.3  # a mean over slices is less noisy than one image


@dataclass(frozen=True)
class LdaSettings(ParameterExtension):
    """The settings of `LdaHead`, and the penalty and record format that follow from them.

    Attributes:
        shrink: a fixed shrinkage of the covariance matrix, where 1 leaves only its diagonal. null
            uses the ridge penalty, which corresponds to features / (features + images) and hardly
            penalises covariates.
        min_patients: minimum number of patients in a twin's statistics, and in the difference
            between two versions of them. Above 1, a class with only one or two patients is also
            withheld. Cannot be combined with `privacy`.
        min_images_per_class: minimum number of images that a twin needs of a class to include that
            class in its statistics. Images that share a label count as one.
        privacy: differential privacy settings, or None for exact statistics. Not a scenario key.
        kind: the kind of targets of the task. Not a scenario key.
        covariates: number of covariate inputs of the head. Not a scenario key.
        stores_head: whether the exchange writes the head into the model. Otherwise the head is
            fitted to the merged statistics whenever it is needed. Not a scenario key.
        averaged_twins: number of twins of whose statistics a twin holds the mean, or 1 if it holds
            a sum. Not a scenario key.
        has_studies: whether a label belongs to several images. Not a scenario key.
        compares_pooling: whether key slices may compete with the mean over a study. The parameter
            vector then ends with one value for each block of the record, which is 1 if they have
            won and otherwise 0. Not a scenario key.
    """

    shrink: Annotated[float, Interval(gt=0, le=1)] | None = None
    min_patients: Annotated[int, Ge(1)] = 1
    min_images_per_class: Annotated[int, Ge(1)] = 1
    privacy: Privacy | None = field(default=None, metadata={"key": False})
    kind: TargetKind = field(default="classes", metadata={"key": False})
    covariates: int = field(default=0, metadata={"key": False})
    stores_head: bool = field(default=False, metadata={"key": False})
    averaged_twins: int = field(default=1, metadata={"key": False})
    has_studies: bool = field(default=False, metadata={"key": False})
    compares_pooling: bool = field(default=False, metadata={"key": False})

    @property
    def penalty(self) -> Penalty:
        """The ridge penalty for fitting a head to summed class statistics."""
        factor = STUDY_PENALTY_FACTOR if self.has_studies else 1.0
        return Penalty(self.shrink, covariates=self.covariates, factor=factor)

    @property
    def merged_penalty(self) -> Penalty:
        """The ridge penalty for a twin's aggregated statistics, adjusted if they are an average."""
        return replace(self.penalty, factor=self.penalty.factor / self.averaged_twins)

    def read_pooling_choices(self, vector: Vector, blocks: int = 1) -> tuple[bool, ...]:
        """Read from a parameter vector which heads use only a study's most suspicious slices.

        Returns:
            For each block, whether its head was fitted to key slices.
        """
        return tuple(self.compares_pooling and bool(value) for value in vector[-blocks:])

    def get_statistics_format(self, layout: ParameterLayout) -> StatisticsFormat:
        """Return the layout of the class statistics for a model's last layer and task type."""
        return StatisticsFormat(self.kind, get_last_weight_shape(layout)[0])

    def set_head(self, model: Vector, statistics: Vector, layout: ParameterLayout) -> Vector:
        """Return the model with an LDA head fitted to the class statistics, if there are any."""
        if self.stores_head or self.privacy:
            return model
        record_format = self.get_statistics_format(layout)
        heads = record_format.fit_heads(statistics, self.merged_penalty)
        return replace_head(model, record_format.join_heads(heads), layout)
