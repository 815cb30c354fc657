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
        sources: names of the data sources that had the key. Other sources, such as a user's class,
            may have a key of the same name.
        harmless: the values with which the key is ignored
    """

    sources: tuple[str, ...]
    harmless: tuple[object, ...]


REMOVED_KEYS = {
    "dataset_range": RemovedKey(("images",), (None,)),
    "folders": RemovedKey(("images",), (None, "class")),
    "group_pattern": RemovedKey(("images", "coco_boxes", "volumes"), (None,)),
    "site_by": RemovedKey(("volumes",), ("institute",)),
}
"""The keys of the section `data` that were removed after version 0.5.0."""


def drop_removed_keys(document: Document) -> Document:
    """Return a scenario, or some of its sections, without the keys in `REMOVED_KEYS`.

    Raises:
        ScenarioError: E109 if such a key has a value that is no longer supported
    """
    if "data" not in document.value:
        return document
    data = _drop_from_section(document.value["data"], ("data",), document)
    return replace(document, value={**document.value, "data": data})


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
        removed = REMOVED_KEYS.get(key)
        if removed is None or section.get("use") not in removed.sources:
            # The data source `domains` holds other data sources.
            kept[key] = _drop_from_section(value, (*path, key), document)
        elif value not in removed.harmless:
            problem = "this key was removed"
            fix = "`p2pftl import SCENARIO.yaml` replaces it by a column in a table of the cases"
            raise make_scenario_error(codes.UNKNOWN_KEY, (*path, key), problem, fix, document)
    return kept
