"""Test networks whose annotations cannot be evaluated."""

from typing import TYPE_CHECKING

from torch import nn

from p2pftl.learning.config import CustomModelSpec
from p2pftl.learning.networks.custom_model import build_custom_module
from p2pftl.learning.networks.given_network import make_network_builder

if TYPE_CHECKING:
    from collections.abc import Sequence


class Typed(nn.Linear):
    def __init__(self, num_classes: int, widths: Sequence[int] = (8,)) -> None:
        super().__init__(widths[0], num_classes)


def test_network_passed_as_class_is_built_despite_names_for_type_checking() -> None:
    build, _ = make_network_builder(Typed, "model")
    assert build(3).weight.shape == (3, 8)


def test_network_named_in_scenario_is_built_despite_names_for_type_checking() -> None:
    spec = CustomModelSpec(backbone=f"{__name__}:Typed")
    assert build_custom_module(spec, 3).weight.shape == (3, 8)
