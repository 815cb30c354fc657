"""Transfer learning policies, which choose the parameters that are trained and shared.

A parameter that is trained but not shared is private to its twin. A parameter that is not trained
never changes. Rounds count from 0. Layer groups count from 0 at the input, and the last one is the
head. For a network with the groups stem, block and head, the defaults give:

    policy           trained        shared
    full             all            all
    head             head           head
    last_blocks      block, head    block, head
    shared_blocks    block, head    block (BatchNorm is neither trained nor shared)
    fedper           all            stem, block
    fedbn            all            all except BatchNorm

For FedPer see Arivazhagan et al. 2019, https://arxiv.org/abs/1912.00818, and for FedBN Li et al.
2021, https://arxiv.org/abs/2102.07623. This module imports no torch.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Annotated, ClassVar, final

from annotated_types import Ge

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import ParameterLayout
from p2pftl.core.plugins.requirements import Component

if TYPE_CHECKING:
    from torch import Tensor, nn


@dataclass(frozen=True)
class Phase:
    """The parameters that local training updates, and the number of epochs.

    Attributes:
        epochs: passes over the training images. None uses the training configuration's epochs or
            steps.
    """

    trained: tuple[str, ...]
    epochs: int | None = None


@dataclass(frozen=True)
class TrainingPlan:
    """Parameters that one twin trains and shares in one round.

    Attributes:
        phase: the parameters that local training updates, and for how many epochs
        shared: names of the parameters that are sent afterwards
    """

    phase: Phase
    shared: tuple[str, ...]

    def __post_init__(self) -> None:
        if not isinstance(self.phase, Phase):
            raise ScenarioError(
                codes.USER_CODE_FAILED,
                "a TrainingPlan takes a single Phase object as its first argument",
                where="transfer",
                fix="write TrainingPlan(Phase(trained), shared)",
            )

    def __hash__(self) -> int:
        return hash((len(self.phase.trained), len(self.shared)))  # a user's names may be a list


class Transfer(Component, ABC):
    """Base class of transfer policies, which select the trained and the shared parameters.

    A policy that does not change the loss defines only `plan`. Entry-point group:
    `p2pftl.transfer`.

    Attributes:
        fixed: True if `shared` is the same in every round
        trains_only_head: True if the features never change
        shares_head: False if the head stays private
        is_standardised: see `Head`, also for `min_patients`
        only_limits_sharing: whether the policy trains as `full` does, but shares fewer tensors

    Examples:
        >>> from dataclasses import dataclass
        >>> from p2pftl.policies import ParameterLayout, Phase, TrainingPlan, Transfer
        >>> @dataclass(frozen=True)
        ... class GradualUnfreezing(Transfer):
        ...     fixed = False
        ...     def plan(self, round, layout):
        ...         names = layout.names_in_groups(max(0, layout.depth - 1 - round))
        ...         return TrainingPlan(Phase(trained=names), shared=names)
        >>> layout = ParameterLayout(("body", "head"), ((4,), (2,)), ("weight",) * 2, groups=(0, 1))
        >>> [GradualUnfreezing().plan(round, layout).shared for round in (0, 1)]
        [('head',), ('body', 'head')]
    """

    fixed: ClassVar[bool] = True
    trains_only_head: ClassVar[bool] = False
    shares_head: ClassVar[bool] = True
    is_standardised: bool = False
    min_patients: int = 1
    only_limits_sharing: ClassVar[bool] = False

    def with_plain_head(self) -> Transfer:
        """Return the policy with standardisation of the head's input turned off."""
        return self

    def with_standardisation(self, *, is_allowed: bool) -> Transfer:
        """Return this policy set to standardise the head's input, if configured and allowed."""
        return self

    def pin_standardisation(self) -> Transfer:
        """Return this policy configured to standardise the head's input only if it does so now."""
        return self

    @abstractmethod
    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        """Return the training plan of `round` (from 0).

        Raises:
            ScenarioError: E118 if the model does not have the layers that the policy needs
        """
        ...

    def loss(
        self, task_loss: Tensor, params: Mapping[str, Tensor], start: Mapping[str, Tensor]
    ) -> Tensor:
        """Return the loss to minimise.

        Args:
            start: the values of `params` before local training
        """
        return task_loss


@dataclass(frozen=True)
class Full(Transfer):
    """Train and share all parameters (FedAvg, D-PSGD)."""

    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        return TrainingPlan(Phase(layout.names), layout.drop_integer_buffers(layout.names))


class PartialTransfer(Transfer):
    """Base class of the policies that train and share the same few parameters in every round.

    The other parameters are frozen for the whole run and are not part of a twin's vector. They are
    stored once per process and once per run folder. The head is always trained.
    """

    @abstractmethod
    def select(self, layout: ParameterLayout) -> Iterable[str]:
        """Return the names of the backbone parameters to train in addition to the head.

        Raises:
            ScenarioError: E118 if the model does not have the layers that the policy needs
        """
        ...

    def add_layers(self, module: nn.Module, layout: ParameterLayout, example: Tensor) -> bool:
        """Add layers such as adapters to a loaded network, and return whether any were added.

        Args:
            example: an input of the module
        """
        return False

    @final
    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        head = layout.names_in_groups(layout.depth - 1)
        chosen = {*self.select(layout), *head}
        trained = tuple(name for name in layout.names if name in chosen)
        shared = tuple(name for name in trained if self.shares_head or name not in head)
        return TrainingPlan(Phase(trained), layout.drop_integer_buffers(shared))


@dataclass(frozen=True)
class Head(PartialTransfer):
    """Train and share only the head; the features do not change (linear probe).

    Attributes:
        standardise: whether to standardise a pretrained backbone's features with the twins' mean
            and variance before a trained linear head. This is skipped with privacy, with secure
            aggregation, and for a head loaded from existing weights
        is_standardised: whether standardisation is both requested and allowed; not a key of the
            file
        min_patients: minimum number of patients in the feature statistics, set by a live site; not
            a key of the file
    """

    standardise: bool = True
    is_standardised: bool = field(default=False, metadata={"key": False})
    min_patients: int = field(default=1, metadata={"key": False})
    trains_only_head: ClassVar[bool] = True

    def with_plain_head(self) -> Head:
        return replace(self, standardise=False, is_standardised=False)

    def with_standardisation(self, *, is_allowed: bool) -> Head:
        return replace(self, is_standardised=self.standardise and is_allowed)

    def pin_standardisation(self) -> Head:
        return replace(self, standardise=self.is_standardised)

    def select(self, layout: ParameterLayout) -> Iterable[str]:
        return ()


@dataclass(frozen=True)
class LastBlocks(PartialTransfer):
    """Train and share the head and the last blocks of the backbone.

    Attributes:
        blocks: number of layer groups before the head to train. In a pretrained network, each
            residual or transformer block is one group
    """

    blocks: Annotated[int, Ge(1)] = 1

    def select(self, layout: ParameterLayout) -> Iterable[str]:
        if self.blocks >= layout.depth:
            raise ScenarioError(
                codes.OUT_OF_RANGE,
                f"the model has only {layout.depth - 1} layer groups below its head, fewer than "
                "transfer.blocks asks for",
                where=f"transfer.blocks = {self.blocks}",
                fix="use fewer blocks, or transfer: full",
            )
        return layout.names_in_groups(layout.depth - 1 - self.blocks)


@dataclass(frozen=True)
class SharedBlocks(LastBlocks):
    """Train and share the last blocks of the backbone, and train a private head for each twin.

    BatchNorm stays frozen, because statistics of different kinds of images have no useful mean.
    """

    shares_head: ClassVar[bool] = False

    def select(self, layout: ParameterLayout) -> Iterable[str]:
        kinds = dict(zip(layout.names, layout.kinds, strict=True))
        return [name for name in super().select(layout) if kinds[name] == "weight"]


@dataclass(frozen=True)
class FedPer(Transfer):
    """Train all parameters, but keep the last layer groups private (Arivazhagan et al. 2019).

    Attributes:
        layers: number of layer groups that stay private, counted from the head
    """

    layers: Annotated[int, Ge(1)] = 1
    shares_head: ClassVar[bool] = False
    only_limits_sharing: ClassVar[bool] = True

    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        _check_has_body(layout)
        if self.layers >= layout.depth:
            problem = (
                f"transfer.layers = {self.layers}: the model has only {layout.depth} layer groups,"
                " so nothing would be shared"
            )
            raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=f"use at most {layout.depth - 1}")
        body = layout.names_in_groups(0, layout.depth - 1 - self.layers)
        return TrainingPlan(Phase(layout.names), layout.drop_integer_buffers(body))


@dataclass(frozen=True)
class FedBN(Transfer):
    """Train all parameters, but keep BatchNorm's weights and statistics private (Li et al. 2021).

    They are found by module type, not by name. For a model without BatchNorm it equals `full`.
    """

    only_limits_sharing: ClassVar[bool] = True

    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        shared = tuple(
            name for name, kind in zip(layout.names, layout.kinds, strict=True) if kind == "weight"
        )
        return TrainingPlan(Phase(layout.names), shared)


def count_plans(transfer: Transfer, rounds: int, layout: ParameterLayout) -> Counter[TrainingPlan]:
    """Count the rounds of each training plan, in the order in which the plans first occur."""
    # By the method and not by a class attribute, which a subclass with its own plan would inherit.
    if type(transfer).plan in (Full.plan, PartialTransfer.plan, FedPer.plan, FedBN.plan):
        return Counter({transfer.plan(0, layout): rounds})
    return Counter(transfer.plan(round, layout) for round in range(rounds))


def _check_has_body(layout: ParameterLayout) -> None:
    """Check that the model has layers besides the head, so that there is something to share.

    Raises:
        ScenarioError: E118 if the model is one layer
    """
    if layout.depth == 1:
        raise ScenarioError(
            codes.OUT_OF_RANGE,
            "the transfer policy keeps the head private, but the model has no other layer to share",
            fix="use transfer: full, or a model with more layers",
        )
