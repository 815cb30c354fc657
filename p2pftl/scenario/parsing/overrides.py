"""Change the values of a scenario file with `--set` options, Python keywords or a variant.

Each of these becomes a list of `Setting`s. An error about a changed value points at the option,
argument or variant that set it.
"""

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.scenario.parsing.yaml_text import Document, KeyPath, parse_yaml


class Setting(NamedTuple):
    """A new value for one key of a scenario.

    Attributes:
        place: the file location, option or argument that states the key
    """

    path: KeyPath
    new: Document
    place: str


Override = Setting | str
"""A setting, or the text KEY=VALUE of a `--set` option."""


def make_setting(key: str, value: object, place: str) -> Setting:
    """Return the setting that gives a plain value to a dotted key, such as "training.lr"."""
    return Setting(tuple(key.split(".")), Document(value, {(): place}, {}), place)


def parse_override(override: Override, option: str = "--set") -> Setting:
    """Parse a change such as "training.lr=0.1". A `Setting` is returned as it is.

    The value is YAML, with lists and mappings in flow style. Entries of a list are numbered from 0:
    "incidents.0.at=5".

    Raises:
        ScenarioError: E105 if the text is not KEY=VALUE, and the errors of `parse_yaml`
    """
    if isinstance(override, Setting):
        return override
    shown = " ".join(override.split())
    place = f"{option} {shown if len(shown) <= 80 else shown[:77] + '...'}"
    key, equals, value = override.partition("=")
    path = tuple(key.strip().split("."))
    if not equals or not all(path):
        raise ScenarioError(
            codes.SYNTAX_ERROR,
            "an override must be KEY=VALUE",
            where=place,
            fix=f"for example {option} training.lr=0.01",
        )
    return Setting(path, parse_yaml(value, option, fixed_place=place), place)


def list_settings(changes: Document, path: KeyPath = ()) -> Iterator[Setting]:
    """Yield the settings that merge `changes` into a scenario, at the key path `path`.

    Mappings are merged, other values are replaced. A mapping that is empty or names a policy
    (`use`) replaces the whole value, so that no key of the former policy is left.
    """
    value = changes.value
    if path and (not isinstance(value, dict) or not value or "use" in value):
        yield Setting(path, changes, changes.get_file_location((), key=True))
        return
    for key, part in value.items():
        yield from list_settings(_extract_document(changes, (key,), part), (*path, key))


def apply_overrides(document: Document, overrides: Iterable[Override]) -> Document:
    """Apply changes to a document in order.

    Raises:
        ScenarioError: the errors of `parse_override` and `set_value`
    """
    for setting in map(parse_override, overrides):
        document = set_value(document, *setting)
    return document


def get_value(value: Any, path: KeyPath, default: object = None) -> Any:
    """Return the entry of nested mappings and lists at a key path, or `default` without one."""
    for key in _number_list_keys(value, path):
        has_index = isinstance(value, list) and isinstance(key, int) and key < len(value)
        if not (has_index or (isinstance(value, dict) and key in value)):
            return default
        value = value[key]
    return value


def split_variants(document: Document) -> dict[str, Document]:
    """Return the changes of each variant of a document, by name."""
    variants = document.value.get("variants")
    if not isinstance(variants, dict):
        return {}
    changes = {name: Document(value, {}, {}) for name, value in variants.items()}
    for path, place in document.places.items():
        if path[:1] == ("variants",) and len(path) > 1:
            changes[str(path[1])].places[path[2:]] = place
    for path, place in document.keys.items():
        if path[:1] == ("variants",) and len(path) > 1:
            changes[str(path[1])].keys[path[2:]] = place
    return changes


def drop_cloud_incidents(document: Document) -> Document:
    """Remove the incidents that involve the cloud if the scenario has no cloud."""
    incidents = document.value.get("incidents")
    if not isinstance(incidents, list) or document.value.get("cloud") is not None:
        return document
    kept = [
        _extract_document(document, ("incidents", index), incident)
        for index, incident in enumerate(incidents)
        if not _concerns_cloud(incident)
    ]
    # Renumber the file locations to match the shorter list.
    place = document.get_file_location(("incidents",))
    remaining = Document([incident.value for incident in kept], {(): place}, {})
    for index, incident in enumerate(kept):
        remaining.places.update({(index, *path): at for path, at in incident.places.items()})
        remaining.keys.update({(index, *path): at for path, at in incident.keys.items()})
    return set_value(document, ("incidents",), remaining, place)


def _concerns_cloud(incident: object) -> bool:
    if not isinstance(incident, dict):
        return False
    link = incident.get("link")
    return incident.get("twin") == "cloud" or (isinstance(link, list) and "cloud" in link)


def _extract_document(document: Document, at: KeyPath, value: object) -> Document:
    """Return the subtree `value` at key path `at` as a separate document."""
    places = {(): document.get_file_location(at), **_shift_paths(document.places, at)}
    return Document(value, places, _shift_paths(document.keys, at))


def _shift_paths(places: dict[KeyPath, str], at: KeyPath) -> dict[KeyPath, str]:
    return {path[len(at) :]: place for path, place in places.items() if path[: len(at)] == at}


def set_value(document: Document, path: KeyPath, new: Document, place: str) -> Document:
    """Return a copy of the document with `new` at `path`, creating missing mappings.

    Args:
        place: the file location or option that makes the change, for error messages

    Raises:
        ScenarioError: E109 if the path leads through a scalar or past the end of a list
    """
    path = _number_list_keys(document.value, path)
    value = _set_nested(document.value, path, new.value, (), place)
    # Replace the file locations of the old subtree with those of the new one.
    places = _drop_places(document.places, path)
    places |= {path + below: where for below, where in new.places.items()}
    keys = _drop_places(document.keys, path)
    keys |= {path + below: where for below, where in new.keys.items() if below}
    keys[path] = place
    for length in range(1, len(path)):
        places.setdefault(path[:length], place)
        keys.setdefault(path[:length], place)
    return Document(value, places, keys)


def remove_value(document: Document, path: KeyPath) -> Document:
    """Return the document without the mapping entry at `path`, which need not exist."""

    def remove(value: Any, rest: KeyPath) -> Any:
        if not isinstance(value, dict) or rest[0] not in value:
            return value
        if len(rest) > 1:
            return {**value, rest[0]: remove(value[rest[0]], rest[1:])}
        return {key: part for key, part in value.items() if key != rest[0]}

    places = _drop_places(document.places, path)
    keys = _drop_places(document.keys, path)
    return Document(remove(document.value, path), places, keys)


def _set_nested(value: object, path: KeyPath, new: object, parents: KeyPath, place: str) -> object:
    """Return a copy of the nested `value` with the entry at `path` set to `new`.

    `parents` is the key path of `value` itself, for error messages.
    """
    if not path:
        return new
    key = path[0]
    rest = path[1:]
    here = ".".join(map(str, parents))
    if isinstance(value, list):
        if not isinstance(key, int) or key >= len(value):
            raise ScenarioError(
                codes.UNKNOWN_KEY,
                f"{here}.{key} does not exist: the list {here} has {len(value)} entries",
                where=place,
                fix="the first entry has the number 0",
            )
        changed = _set_nested(value[key], rest, new, (*parents, key), place)
        return [*value[:key], changed, *value[key + 1 :]]
    if isinstance(value, str):
        value = {"use": value}  # `aggregator: push_sum` is short for `aggregator: {use: push_sum}`
    if value is not None and not isinstance(value, dict):
        raise ScenarioError(
            codes.UNKNOWN_KEY,
            f"{here} = {value}: this value is not a mapping, so it has no key {key}",
            where=place,
            fix=f"set {here} itself",
        )
    entries = value or {}
    return {**entries, key: _set_nested(entries.get(key), rest, new, (*parents, key), place)}


def _number_list_keys(value: object, path: KeyPath) -> KeyPath:
    """Convert the list indices in a key path from strings to integers."""
    numbered: list[str | int] = []
    for part in path:
        key = int(part) if isinstance(value, list) and str(part).isdecimal() else part
        numbered.append(key)
        if isinstance(value, dict):
            value = value.get(key)
        elif isinstance(value, list) and isinstance(key, int) and key < len(value):
            value = value[key]
        else:
            value = None
    return tuple(numbered)


def _drop_places(places: dict[KeyPath, str], path: KeyPath) -> dict[KeyPath, str]:
    return {at: place for at, place in places.items() if at[: len(path)] != path}
