"""Any task, defined by the user's own functions for training and evaluation.

This module imports no torch, so that reading a scenario is fast.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from annotated_types import MinLen

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.core.params import ParameterLayout
from p2pftl.core.plugins.policy_files import UserFunction
from p2pftl.core.plugins.registry import FunctionOrName
from p2pftl.core.plugins.requirements import Requires
from p2pftl.learning.config import ComputeSettings
from p2pftl.learning.result_cache import ResultCache
from p2pftl.learning.tasks.interfaces import (
    NETWORK_KEY,
    UNSUPPORTED_SETTINGS,
    DataKind,
    DataShape,
    TaskPolicy,
    TwinSetup,
)

if TYPE_CHECKING:
    from torch import Tensor

    from p2pftl.learning.interfaces import Task
    from p2pftl.learning.networks.flat_module import FlatModule

_UNKNOWN_INPUTS = "only your own functions know how to call the network"


@dataclass(frozen=True)
class CustomTask(TaskPolicy):
    """Any task: `training.function` trains your own network, and `evaluate` scores it.

    p2pftl never calls the network itself. Layer groups therefore follow the order in which the
    network registers its modules, unless `model.layers` names them.

    Attributes:
        evaluate: FILE:FUNCTION that takes the network and a `DataLoader` of validation or test
            data, and returns a dictionary of numbers
        monitor: the name of each number, with `max` if higher is better and `min` otherwise. The
            first one leads the report
    """

    evaluate: Annotated[UserFunction, FunctionOrName()]
    monitor: Annotated[dict[str, Literal["max", "min"]], MinLen(1)] = field(hash=False)
    initial_settings: ClassVar[tuple[str, ...] | None] = ()
    data_kinds: ClassVar[tuple[DataKind, ...]] = (
        "items",
        "labels",
        "targets",
        "volume_labels",
        "volume_targets",
    )
    unsupported: ClassVar[Mapping[str, str]] = {
        **UNSUPPORTED_SETTINGS,
        **dict.fromkeys(
            ("knowledge", "transfer=lora", "model.mean", "model.std", "model.blur", "model.output"),
            _UNKNOWN_INPUTS,
        ),
    }
    lazy_imports: ClassVar[tuple[str, ...]] = ("p2pftl.learning.tasks.custom.learner",)

    @property
    def requires(self) -> tuple[Requires, ...]:
        fix = (
            "name your function train(network, loader, round) in training.function, or pass train="
        )
        return (
            Requires("training.function", bool, _UNKNOWN_INPUTS, fix),
            Requires(
                "model",
                lambda model: model.is_custom,
                "a network that is chosen by name is a classifier (the task is custom)",
                "give your own network, as FILE:CLASS or as a Python object",
            ),
        )

    @property
    def metrics(self) -> MetricSet:  # type: ignore[override]
        """The declarations of the numbers that `evaluate` returns."""
        return MetricSet(
            tuple(
                Metric(name, higher_is_better=goal == "max", is_share=False)
                for name, goal in self.monitor.items()
            )
        )

    def describe_network(self) -> str:
        return ""

    def make_example(self, data: DataShape) -> Tensor:
        """Raise E620, because the network's input is unknown."""
        fix = "in Python, p2pftl.load_model(file).model() returns the network"
        raise UsageError(codes.CANNOT_USE_MODEL, _UNKNOWN_INPUTS, where="task", fix=fix)

    def build_inference_network(self, data: DataShape, seed: int) -> FlatModule:
        from p2pftl.learning.networks.build import build_untraced_model

        return build_untraced_model(data.model, seed, ComputeSettings(device="cpu"), data.transfer)

    def get_layout(self, data: DataShape) -> ParameterLayout:
        return self.build_inference_network(data, 0).layout

    def build_task(self, setup: TwinSetup) -> Task:
        from p2pftl.learning.networks.build import build_untraced_model
        from p2pftl.learning.tasks.custom.learner import CustomLearner

        model = setup.make_once(
            NETWORK_KEY,
            lambda: build_untraced_model(
                setup.data.model, setup.seed, setup.compute, setup.data.transfer
            ),
        )
        return CustomLearner(
            setup.name,
            model,
            setup.make_once(f"{NETWORK_KEY} start", model.to_vector),
            setup.cohorts,
            setup.training_config,
            setup.transfer,
            setup.seed,
            self.evaluate,
            tuple(self.monitor),
            setup.results or ResultCache(),
        )
