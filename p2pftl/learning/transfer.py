"""Transfer learning policies: the parameters that are trained and shared, and the loss.

A parameter that is trained but not shared is private to its twin; one that is not trained does not
change. Rounds count from 0. Groups are the layer groups of a layout: 0 is at the input, the last
one is the head.

This module imports no torch.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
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
    """One phase of local training.

    Attributes:
        epochs: passes over the training images; None for the recipe's epochs or steps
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
                "a TrainingPlan takes a single Phase",
                where="transfer",
                fix="write TrainingPlan(Phase(trained), shared)",
            )


class Transfer(Component, ABC):
    """Base class of transfer policies, which select the trained and the shared parameters.

    A policy that does not change the loss defines only `plan`. Entry-point group:
    `p2pftl.transfer`.

    Attributes:
        fixed: True if `shared` is the same in every round
        trains_only_head: True if the features never change
        shares_head: False if the head stays private
        is_standardised: see `Head`, also for `min_patients`

    Example:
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

    def with_plain_head(self) -> Transfer:
        """Return the policy whose head is not standardised, whatever the scenario allows."""
        return self

    def with_standardisation(self, *, is_allowed: bool) -> Transfer:
        """Return the policy for a scenario that allows standardised features, or does not."""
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
            start: their values before local training
        """
        return task_loss


@dataclass(frozen=True)
class Full(Transfer):
    """Train and share all parameters (FedAvg, D-PSGD)."""

    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        return TrainingPlan(Phase(layout.names), layout.names)


class PartialTransfer(Transfer):
    """Base class of the policies that train and share the same few parameters in every round.

    The others are frozen for the whole run, so they are no part of a twin's vector: a process holds
    them once, and so does a run folder. The head is always trained.
    """

    @abstractmethod
    def select(self, layout: ParameterLayout) -> Iterable[str]:
        """Return the names of the trained parameters below the head.

        Raises:
            ScenarioError: E118 if the model does not have the layers that the policy needs
        """
        ...

    def add_layers(self, module: nn.Module, layout: ParameterLayout, example: Tensor) -> bool:
        """Add the policy's own layers to a network that has its weights; return whether it did.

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
        return TrainingPlan(Phase(trained), shared)


@dataclass(frozen=True)
class Head(PartialTransfer):
    """Train and share only the head; the features do not change (linear probe).

    Attributes:
        standardise: whether a trained linear head on a pretrained backbone gets features that are
            standardised with the twins' mean and variance. Never with privacy, secure
            aggregation or a given head
        is_standardised: whether the scenario allows that; not a key of the file
        min_patients: fewest patients in that mean, a live site's limit; not a key of the file
    """

    standardise: bool = True
    is_standardised: bool = field(default=False, metadata={"key": False})
    min_patients: int = field(default=1, metadata={"key": False})
    trains_only_head: ClassVar[bool] = True

    def with_plain_head(self) -> Head:
        return replace(self, standardise=False, is_standardised=False)

    def with_standardisation(self, *, is_allowed: bool) -> Head:
        return replace(self, is_standardised=self.standardise and is_allowed)

    def select(self, layout: ParameterLayout) -> Iterable[str]:
        return ()


@dataclass(frozen=True)
class LastBlocks(PartialTransfer):
    """Train and share the head and the last blocks of the backbone.

    Attributes:
        blocks: number of layer groups below the head; of a pretrained network each residual or
            transformer block is one
    """

    blocks: Annotated[int, Ge(1)] = 1

    def select(self, layout: ParameterLayout) -> Iterable[str]:
        if self.blocks >= layout.depth:
            raise ScenarioError(
                codes.OUT_OF_RANGE,
                f"the model has only {layout.depth - 1} layer groups below its head",
                where=f"transfer.blocks = {self.blocks}",
                fix="use fewer, or transfer: full",
            )
        return layout.names_in_groups(layout.depth - 1 - self.blocks)


@dataclass(frozen=True)
class SharedBlocks(LastBlocks):
    """Train and share the last blocks of the backbone, under a private head.

    BatchNorm stays frozen, since the statistics of unlike images have no useful mean.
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

    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        _check_has_body(layout)
        if self.layers >= layout.depth:
            problem = (
                f"transfer.layers = {self.layers}: the model has only {layout.depth} layer groups,"
                " so nothing would be shared"
            )
            raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=f"use at most {layout.depth - 1}")
        return TrainingPlan(
            Phase(layout.names), layout.names_in_groups(0, layout.depth - 1 - self.layers)
        )


@dataclass(frozen=True)
class FedBN(Transfer):
    """Train all parameters, but keep those of BatchNorm private, statistics too (Li et al. 2021).

    They are found by module type, not by name. For a model without BatchNorm it equals `full`.
    """

    def plan(self, round: int, layout: ParameterLayout) -> TrainingPlan:
        shared = tuple(
            name for name, kind in zip(layout.names, layout.kinds, strict=True) if kind == "weight"
        )
        return TrainingPlan(Phase(layout.names), shared)


def _check_has_body(layout: ParameterLayout) -> None:
    """Check that there is something to share beside a private head.

    Raises:
        ScenarioError: E118 if the model is one layer
    """
    if layout.depth == 1:
        raise ScenarioError(
            codes.OUT_OF_RANGE,
            "transfer: the head stays private, and the model has nothing else",
            fix="use transfer: full, or a model with more layers",
        )
