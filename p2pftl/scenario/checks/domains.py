"""Validate scenarios in which every twin has its own data domain."""

from __future__ import annotations

from collections.abc import Iterator

from p2pftl.data.sources.domains import Domains
from p2pftl.data.split import Iid
from p2pftl.registry import get_policy_name
from p2pftl.scenario.schema import Scenario
from p2pftl.tasks.interfaces import Conflict

LEAVE_OUT = "leave it out"


def find_domain_conflicts(scenario: Scenario) -> Iterator[Conflict]:
    """Yield path of the key, problem and fix for each setting that does not fit the domains."""
    data = scenario.data
    if not isinstance(data.source, Domains):
        return
    has_left_out = data.source.left_out is not None
    uses_default_mean = (
        get_policy_name(scenario.aggregator) == "weighted_mean"
        and scenario.aggregator == type(scenario.aggregator)()
    )
    has_other_cloud = (
        scenario.cloud is not None and get_policy_name(scenario.cloud.coordinator) != "universal"
    )
    checks = (
        (
            ("data", "split"),
            not isinstance(data.split, Iid),
            "every twin has its own domain, so there are no patients to distribute",
            LEAVE_OUT,
        ),
        (
            ("save_predictions",),
            scenario.save_predictions is True,
            "every twin has its own test images, so predictions cannot be compared",
            LEAVE_OUT,
        ),
        (
            ("aggregator",),
            has_left_out and not uses_default_mean,
            "the twin of the domain in data.left_out sends no model, which this aggregator needs",
            "use weighted_mean with its default settings",
        ),
        (
            ("cloud",),
            has_left_out and has_other_cloud,
            "the twin of the domain in data.left_out uploads no model, and would get no answer",
            "use cloud: universal",
        ),
        (
            ("gate",),
            has_left_out and scenario.gate is not None,
            "the twin of the domain in data.left_out must not use its own images to choose updates",
            LEAVE_OUT,
        ),
    )
    for path, wrong, problem, fix in checks:
        if wrong:
            yield path, problem, fix
