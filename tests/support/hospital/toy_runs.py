"""Toy runs for live nodes."""

from typing import Any

from p2pftl.topology.links import Link
from p2pftl.topology.topologies import Complete
from tests.support.toys import Toy, toy


def make_toy(**options: Any) -> Toy:
    defaults = {"rounds": 6, "rate": 0.2, "link": Link(latency=2.0)}
    return toy(Complete(twins=3).build(1), **(defaults | options))
