"""The format of scenario files, whose key `version` states it."""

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
_ORDERED_SPLITS = ("dirichlet", "one_class", "pathological", "scanner", "site")


def find_scenario_number(scenario: Mapping[str, Any]) -> int:
    """Return the format of a scenario, or of some of its sections.

    Releases up to 0.7.0 stated 1 too, so their format is told by its keys.
    """
    number = scenario.get("version")
    if type(number) is not int or number < 1:  # validation explains a wrong value
        return 0
    is_older = any(_find_removed_keys(scenario.get("data"), ())) or _lacks_order(scenario)
    return 0 if number == 1 and is_older else number


def _convert_scenario_0(scenario: dict[str, Any], refuse: RefuseKey) -> dict[str, Any]:
    """Keep the split of a run, and drop the removed keys unless that would change the results."""
    if not (any(_find_removed_keys(scenario.get("data"), ())) or _lacks_order(scenario)):
        return scenario
    data = deepcopy(scenario["data"])
    if _lacks_order(scenario):
        data["split"]["in_name_order"] = True
    for section, key, path in [*_find_removed_keys(data, ("data",))]:
        if key in section and section.pop(key) not in REMOVED_KEYS[key].harmless:
            fix = "`p2pftl import SCENARIO.yaml` replaces it by a column in a table of the cases"
            refuse(path, "this key was removed", fix)
    return scenario | {"data": data}


def _lacks_order(scenario: Mapping[str, Any]) -> bool:
    """Return whether this is the scenario of a run whose split went by the twins' names."""
    match scenario:
        case {"version": 1, "twins_per_actor": _, "pooled": _, "data": {"split": dict(split)}}:
            return split.get("use") in _ORDERED_SPLITS and "in_name_order" not in split
    return False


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
