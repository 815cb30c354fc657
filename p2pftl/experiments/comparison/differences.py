"""Find the settings in which the variants of a comparison really differ.

The differences are taken from the scenarios that run, not from what the variants state.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.experiments.comparison.run_matrix import Variant
from p2pftl.scenario.ignored_settings import list_ignored_keys
from p2pftl.scenario.parsing.error_messages import format_key_path
from p2pftl.scenario.parsing.overrides import get_value, remove_value
from p2pftl.scenario.parsing.yaml_text import Document, KeyPath
from p2pftl.scenario.sections import TuningSection
from p2pftl.scenario.serialize import dump_settings, dump_yaml

MAX_VALUE_LENGTH = 120
# A comparison sets the seeds itself, and a name changes no result.
_LABEL_KEYS = ("name", "method", "seed")
_CHECKSUM = re.compile(r"(?<![0-9a-f])([0-9a-f]{8})[0-9a-f]{56}")


@dataclass(frozen=True)
class _Sentence:
    """An entry of a list that describes itself."""

    text: str


def check_variants_differ(rows: Sequence[Variant], tuning: TuningSection | None) -> None:
    """Raise E613 if two variants are the same experiment, or would be after their tuning."""
    seen: dict[str, Variant] = {}
    for row in rows:
        tuned = {**tuning.values, **tuning.variants.get(row.name, {})} if tuning else {}
        # A grid cannot leave out single points, so `note_equivalent_variants` reports those.
        ignored = [] if row.grid_point else list_ignored_keys(row.scenario)
        settings = _list_settings(row, without=[*tuned, *ignored])
        first = seen.setdefault(dump_yaml({"settings": settings, "tuned": tuned}), row)
        if first is row:
            continue
        problem = f"{first.name} and {row.name} are the same experiment"
        fix = "remove one of them, or change one of its settings"
        if paths := list(_list_differences(_list_settings(first), _list_settings(row))):
            keys = ", ".join(map(format_key_path, paths))
            reason = "`tune` replaces or the method ignores" if tuned else "the method ignores"
            problem += f": they differ only in {keys}, which {reason}"
        elif first.is_base:
            problem += f": {row.name} changes no setting of the scenario itself"
            fix = f"change a setting, or write {row.name}: {{}} to give the scenario that name"
        else:
            problem += ": all their settings are equal"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)


def note_equivalent_variants(rows: Sequence[Variant]) -> list[Variant]:
    """Return the variants, with a note on each that repeats an earlier one in effect.

    This happens if all methods are run on several graphs, although some never gossip.
    """
    seen: dict[str, str] = {}
    noted = []
    for row in rows:
        scenario = row.scenario
        settings = _list_settings(row, without=list_ignored_keys(scenario))
        if not scenario.uses_gossip:
            settings["topology"] = list(scenario.build_topology().names)
        first = seen.setdefault(dump_yaml(settings), row.name)
        note = f"differs from {first} only in settings that its method does not use"
        noted.append(row if first == row.name else replace(row, notes=(*row.notes, note)))
    return noted


def describe_variants(rows: Sequence[Variant], baseline: str) -> list[Variant]:
    """Return the variants, each described by the settings in which it differs from the baseline.

    The baseline is described by its own values for all of these settings.
    """
    settings = {row.name: _list_settings(row) for row in rows}
    paths = {
        name: list(_list_differences(own, settings[baseline])) for name, own in settings.items()
    }
    paths[baseline] = list(dict.fromkeys(path for own in paths.values() for path in own))
    for row in rows:
        sentences = (incident.describe() for incident in row.scenario.incidents)
        settings[row.name]["incidents"] = [*map(_Sentence, sentences)]
    described = []
    for row in rows:
        pairs = [
            f"{format_key_path(path)}: {_describe_setting(settings, row.name, path)}"
            for path in paths[row.name]
        ]
        described.append(replace(row, description="; ".join(pairs)))
    return described


def _describe_setting(settings: Mapping[str, Any], name: str, path: KeyPath) -> str:
    """Format a variant's value. Of a list of sections, leave out those that all variants have."""
    own = get_value(settings[name], path)
    lists = [get_value(one, path) for one in settings.values()]
    if all(isinstance(one, list) for one in lists):
        sections = [part for part in own if isinstance(part, dict | _Sentence)]
        shared = [part for part in sections if all(part in one for one in lists)]
        further = {
            n: [p for p in o if p not in shared] for n, o in zip(settings, lists, strict=True)
        }
        if shared and any(further.values()):  # else only the order differs
            return (
                f"also {_format_setting(further[name])}"
                if further[name]
                else "only the common ones"
            )
    return _format_setting(own)


def _list_settings(row: Variant, without: Sequence[str] = ()) -> dict[str, Any]:
    settings = Document(dump_settings(row.scenario), {}, {})
    for key in (*_LABEL_KEYS, *without):
        settings = remove_value(settings, tuple(key.split(".")))
    return dict(settings.value)


def _list_differences(own: Any, other: Any, path: KeyPath = ()) -> Iterator[KeyPath]:
    """Yield the paths of the values that differ. A section with another policy counts as one."""
    if own == other:
        return
    if isinstance(own, dict) and isinstance(other, dict) and own.get("use") == other.get("use"):
        for key in {**own, **other}:
            yield from _list_differences(own.get(key), other.get(key), (*path, key))
    else:
        yield path


def _format_setting(value: object) -> str:
    """Format a value in few words. A long one ends with a hash, so that no two look alike."""
    text = _CHECKSUM.sub(r"\1", _format_value(value))
    if len(text) <= MAX_VALUE_LENGTH:
        return text
    return f"{text[:MAX_VALUE_LENGTH]}... (hash {hashlib.sha256(text.encode()).hexdigest()[:6]})"


def _format_value(value: object) -> str:
    """Format a scenario value for display, such as "dirichlet (alpha 0.5)"."""
    if isinstance(value, list) and value and isinstance(value[0], _Sentence):
        return ", ".join(f"“{part.text.removesuffix('.')}”" for part in value)
    if isinstance(value, list):
        return f"[{', '.join(map(_format_value, value))}]" if value else "none"
    if isinstance(value, bool):
        return str(value).lower()
    if not isinstance(value, Mapping):
        return "none" if value is None else str(value)
    name = str(value.get("use", ""))
    others = ", ".join(
        f"{key} {_format_value(part)}"
        for key, part in value.items()
        if key != "use" and part not in (None, [], {})
    )
    if not others:
        return name or "{}"
    return f"{name} ({others})" if name else f"({others})"
