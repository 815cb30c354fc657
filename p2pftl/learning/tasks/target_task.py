"""Base class of the tasks on images that have values instead of a class."""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, ClassVar

from p2pftl.core.plugins.requirements import Conflict
from p2pftl.learning.tasks.interfaces import DataKind, DataShape
from p2pftl.learning.tasks.network_task import NetworkTask

if TYPE_CHECKING:
    from torch import Tensor, nn


class TargetTask(NetworkTask):
    """Base class of tasks that predict numeric targets per image with a classifier backbone."""

    data_kinds: ClassVar[tuple[DataKind, ...]] = ("targets", "volume_targets")
    initial_settings: ClassVar[tuple[str, ...] | None] = ()
    checks_inputs: ClassVar[bool] = True
    unsupported: ClassVar[Mapping[str, str]] = {
        key: reason
        for key, reason in NetworkTask.unsupported.items()
        if not key.startswith("model.")
    }

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        if scenario.model.backbone == "squeezenet1_1":
            problem = "squeezenet1_1 ends in a ReLU, but this task needs negative outputs too"
            yield Conflict("model", problem, "use squeezenet1_1_linear")

    def describe_network(self) -> str:
        return ""

    def make_example_targets(self, outputs: Tensor) -> Tensor:
        return (outputs.detach() > 0).double()

    def build_network(self, data: DataShape) -> nn.Module:
        from p2pftl.learning.tasks.image_network import build_image_network

        return build_image_network(data.model, len(data.classes))
