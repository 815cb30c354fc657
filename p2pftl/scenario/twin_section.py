"""Define the keys under `twins.NAME`: a twin's scanner, and what the twin can compute."""

from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Annotated

from annotated_types import Gt, Interval, Le

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, relocate_errors
from p2pftl.data.acquisition_settings import TwinScanner
from p2pftl.learning.config import ModelSpec, TrainingConfig
from p2pftl.scenario.model_section import ModelSection

COMPUTE_KEYS = ("training", "model")


@dataclass(frozen=True)
class TwinTraining:
    """The training settings in which one twin differs. null keeps the value of `training`.

    Attributes:
        epochs: passes over the twin's training images. It also replaces `training.steps`
        steps: number of batches per round
        batch: images per step
        lr: learning rate, to which the schedule of `training` applies
    """

    epochs: Annotated[int, Interval(ge=1, le=10_000)] | None = None
    steps: Annotated[int, Interval(ge=1, le=1_000_000)] | None = None
    batch: Annotated[int, Interval(ge=1, le=4096)] | None = None
    lr: Annotated[float, Gt(0), Le(100)] | None = None

    def __post_init__(self) -> None:
        if self.epochs and self.steps:
            problem = "epochs and steps are both given"
            raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, fix="keep one of them")

    def override(self, common: TrainingConfig) -> TrainingConfig:
        """Return the scenario's training settings with this twin's values."""
        return replace(
            common,
            epochs=self.epochs or common.epochs,
            steps=None if self.epochs else self.steps or common.steps,
            batch=self.batch or common.batch,
            lr=self.lr or common.lr,
        )


@dataclass(frozen=True)
class TwinSection(TwinScanner):
    """The scanner of one twin, and its own training settings and network.

    Synthetic images are simulated with all scanner settings. In a simulation, stored images are
    rescanned with `kernel`, `dose` and `hu_offset`.

    Attributes:
        training: the twin's own epochs, steps, batch size or learning rate, in simulations
        model: a network that replaces the whole section `model` for this twin, in simulations. It
            needs the method fedmd or local
    """

    training: TwinTraining | None = None
    model: Annotated[ModelSpec, ModelSection()] | None = None


def locate_model_errors(twin: str) -> AbstractContextManager[None]:
    """Return a context in which an error about `model` points at the twin's own network."""
    return relocate_errors(
        lambda where: f"twins.{twin}.{where if where.startswith('model') else 'model'}"
    )
