"""Registry of policies, which are found by their entry points.

A policy is a frozen dataclass, and its fields are its keys in the scenario. For example,
`aggregator: {use: weighted_mean, ...}` creates the class that is registered as `weighted_mean` in
the entry-point group `p2pftl.aggregator`, with the other keys as arguments. Policies of other
packages are found in the same way.
"""

from dataclasses import dataclass
from functools import cache
from importlib import import_module
from importlib.metadata import distributions

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, suggest_name

INTERFACES = (
    "topology", "mixing", "incident", "data", "split", "task",
    "transfer", "knowledge", "aggregator", "codec", "pace", "partners", "cloud",
    "exchange", "metric", "sink", "attack", "algorithm",
)  # fmt: skip


@dataclass(frozen=True)
class NestedPolicy:
    """Annotation for a field of a policy that holds another policy.

    Attributes:
        excluded: names of policies that are not allowed there
        slot: name of the slot, as for a section of the scenario
    """

    interface: str
    excluded: tuple[str, ...] = ()
    slot: str = ""


@dataclass(frozen=True)
class FunctionOrName:
    """Annotation for a field that holds either a user's function or one of the given names."""

    names: tuple[str, ...] = ()


@cache
def list_all_policies() -> dict[str, dict[str, str]]:
    """Return "module:class" of every installed policy, by interface and name."""
    policies: dict[str, dict[str, str]] = {interface: {} for interface in INTERFACES}
    for distribution in distributions():
        for point in distribution.entry_points:
            group, _, interface = point.group.partition(".")
            if group == "p2pftl" and interface in policies:
                # the first on the path counts, as with modules
                policies[interface].setdefault(point.name, point.value)
    return policies


def list_policies(interface: str) -> dict[str, str]:
    """Return "module:class" of every policy installed for `interface`, by name."""
    return list_all_policies()[interface]


@cache
def find_policy(interface: str, name: str) -> type:
    """Return the policy class `name` of `interface`.

    Raises:
        ScenarioError: E126 if no installed package has it
    """
    policies = list_policies(interface)
    if name not in policies:
        raise ScenarioError(
            codes.UNKNOWN_POLICY,
            f"{interface}.use = {name}: no such policy",
            fix=suggest_name(name, policies),
        )
    module, _, qualname = policies[name].partition(":")
    policy_class: type = getattr(import_module(module), qualname)
    return policy_class


def get_policy_name(policy: object) -> str:
    """Return the name under which the class of `policy` is registered, else the class name."""
    policy_class = type(policy)
    value = f"{policy_class.__module__}:{policy_class.__qualname__}"
    for interface in INTERFACES:
        for name, registered in list_policies(interface).items():
            if registered == value:
                return name
    return policy_class.__name__
