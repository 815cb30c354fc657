"""The format of scenario files, whose key `version` states it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from copy import deepcopy
from typing import Any, NamedTuple, NoReturn

from p2pftl.core.formats.stored_format import StoredFormat

type _KeyPath = tuple[str | int, ...]
type RefuseKey = Callable[[_KeyPath, str, str], NoReturn]
"""Raises the error for a key that cannot be converted, given its path, the problem and the fix."""


class RemovedKey(NamedTuple):
    """A key of the section `data` that format 0 had.

    Attributes:
        sources: names of the data sources that had the key. Other sources, such as a user's class,
            may have a key of the same name.
        harmless: the values that describe the present behaviour
    """

    sources: tuple[str, ...]
    harmless: tuple[object, ...]


REMOVED_KEYS = {
    "dataset_range": RemovedKey(("images",), (None,)),
    "folders": RemovedKey(("images",), (None, "class")),
    "group_pattern": RemovedKey(("images", "coco_boxes", "volumes"), (None,)),
    "site_by": RemovedKey(("volumes",), ("institute",)),
}


def find_scenario_number(scenario: Mapping[str, Any]) -> int:
    """Return the format of a scenario, or of some of its sections.

    Version 0.5.0 stated 1 too, so its format is told by its keys.
    """
    number = scenario.get("version")
    if type(number) is not int or number < 1:  # validation explains a wrong value
        return 0
    return 0 if number == 1 and any(_find_removed_keys(scenario.get("data"), ())) else number


def _convert_scenario_0(scenario: dict[str, Any], refuse: RefuseKey) -> dict[str, Any]:
    """Drop the removed keys. To ignore a value that is not harmless would change the results."""
    if not any(_find_removed_keys(scenario.get("data"), ())):
        return scenario
    data = deepcopy(scenario["data"])
    for section, key, path in [*_find_removed_keys(data, ("data",))]:
        if key in section and section.pop(key) not in REMOVED_KEYS[key].harmless:
            fix = "`p2pftl import SCENARIO.yaml` replaces it by a column in a table of the cases"
            refuse(path, "this key was removed", fix)
    return scenario | {"data": data}


def _find_removed_keys(
    section: object, path: _KeyPath
) -> Iterator[tuple[dict[str, Any], str, _KeyPath]]:
    """Yield the section, name and path of each. The data source `domains` holds other sources."""
    if isinstance(section, list):
        for index, entry in enumerate(section):
            yield from _find_removed_keys(entry, (*path, index))
    elif isinstance(section, dict):
        for key, value in section.items():
            if key in REMOVED_KEYS and section.get("use") in REMOVED_KEYS[key].sources:
                yield section, key, (*path, key)
            else:
                yield from _find_removed_keys(value, (*path, key))


SCENARIO = StoredFormat("scenario", [_convert_scenario_0])
