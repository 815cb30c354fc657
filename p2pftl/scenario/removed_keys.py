"""List the scenario keys that no longer exist, and tell users what to do instead.

A run saves its scenario with all defaults, so an earlier run's folder has keys that were removed
since. Such a key is ignored if its value describes the present behaviour. Any other value is an
error, because ignoring it would silently change the results.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from p2pftl.core import codes
from p2pftl.scenario.parsing.error_messages import make_scenario_error
from p2pftl.scenario.parsing.yaml_text import Document, KeyPath


@dataclass(frozen=True)
class RemovedKey:
    """A scenario key that no longer exists.

    Attributes:
        policies: names of the policies that had the key, with None for a plain section. Other
            policies, such as a user's class, may have a key of the same name.
        harmless: the values with which the key is ignored
        fix: what a user who has set another value should do
    """

    policies: tuple[str | None, ...]
    harmless: tuple[object, ...]
    fix: str


def _make_constant(policy: str | None, value: object) -> RemovedKey:
    return RemovedKey((policy,), (value,), f"delete it: the value is now always {value}")


_IMPORT = "`p2pftl import SCENARIO.yaml` replaces it by a column in a table of the cases"

REMOVED_KEYS = {
    "aggregator.iterations": _make_constant("geometric_median", 8),
    "cloud.linkage": _make_constant("clustered", "complete"),
    "codec.block": _make_constant("int8", 256),
    "data.folders": RemovedKey(("images",), (None, "class"), _IMPORT),
    "data.group_pattern": RemovedKey(("images", "coco_boxes", "volumes"), (None,), _IMPORT),
    "data.site_by": RemovedKey(("volumes",), ("institute",), _IMPORT),
    "knowledge.towards": _make_constant("lda", "diagonal"),
    "metrics.bins": _make_constant("calibration_error", 15),
    "mixing.tau": _make_constant("similarity", 1),
    "training.own_prior": RemovedKey(
        (None,), (False,), "delete it; to favour one of two classes, set evaluate.threshold"
    ),
    "transfer.mu": RemovedKey((None,), (), "set training.proximal instead"),
}
"""The removed keys, as SECTION.KEY."""

FINISHED_RUN_OVERRIDES = ("training.own_prior=false",)
"""Overrides for reading a finished run's scenario. These keys changed neither data nor models."""

MOVED_POLICIES = {
    ("knowledge", "scaffold"): "write algorithm: scaffold",
    ("transfer", "fedprox"): "write training: {proximal: 0.01}, or use your value of mu",
}
"""What to write instead of a policy that another key now selects, by section and name."""


def drop_removed_keys(document: Document) -> Document:
    """Return a scenario, or some of its sections, without the keys in `REMOVED_KEYS`.

    Raises:
        ScenarioError: E109 if such a key has a value that is no longer supported, E126 for a
            policy in `MOVED_POLICIES`
    """
    _refuse_moved_policies(document)
    sections = {
        name: _drop_from_section(section, (name,), document)
        for name, section in document.value.items()
    }
    return replace(document, value=sections)


def _refuse_moved_policies(document: Document) -> None:
    for (key, name), fix in MOVED_POLICIES.items():
        section = document.value.get(key)
        used = section.get("use") if isinstance(section, dict) else section
        if used == name:
            problem = f"this key no longer selects {name}"
            raise make_scenario_error(
                codes.UNKNOWN_POLICY, (key,), problem, fix, document, key=True
            )


def _drop_from_section(section: object, path: KeyPath, document: Document) -> object:
    if isinstance(section, list):
        return [
            _drop_from_section(entry, (*path, index), document)
            for index, entry in enumerate(section)
        ]
    if not isinstance(section, dict):
        return section
    kept = {}
    for key, value in section.items():
        removed = REMOVED_KEYS.get(f"{path[0]}.{key}")
        if removed is None or section.get("use") not in removed.policies:
            # The data source `domains` holds other data sources.
            is_data = path[0] == "data"
            kept[key] = _drop_from_section(value, (*path, key), document) if is_data else value
        elif value not in removed.harmless:
            problem = "this key was removed"
            raise make_scenario_error(
                codes.UNKNOWN_KEY, (*path, key), problem, removed.fix, document
            )
    return kept
