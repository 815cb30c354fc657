"""Write a scenario as YAML with every key, so that a run folder records exactly what was run."""

import dataclasses
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Annotated, Any, get_args, get_origin, get_type_hints

import yaml

from p2pftl import __version__
from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.plugins.policy_files import UserFunction, format_reference
from p2pftl.core.plugins.registry import NestedPolicy
from p2pftl.learning.config import CustomModelSpec, PretrainedSpec
from p2pftl.scenario.model_section import describe_named_model
from p2pftl.scenario.parsing.scalars import ScalarError, parse_scalar
from p2pftl.scenario.parsing.validation import PolicyField, find_registered_name
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.twin_section import COMPUTE_KEYS


def dump_scenario(scenario: Scenario) -> str:
    """Return a scenario as YAML, with all defaults and absolute paths.

    `load_scenario` reads it back to an equal scenario.

    Raises:
        ScenarioError: E126 if a policy is not registered under any name
    """
    return f"# resolved by p2pftl {__version__}\n{dump_yaml(dump_settings(scenario))}"


def dump_settings(scenario: Scenario) -> dict[str, Any]:
    """Return the content of `dump_scenario` as dicts, lists and scalars."""
    plain = _dump_fields(scenario)
    if plain["training"].get("steps") is not None:
        del plain["training"]["epochs"]  # a file must not contain both
    if scenario.training.has_default_batch:
        del plain["training"]["batch"]  # a stated one would replace that of a DataLoader
    # Sites with an earlier release do not know these keys, so they are written only if set.
    for twin in plain["twins"].values():
        for key in COMPUTE_KEYS:
            if twin[key] is None:
                del twin[key]
    if not scenario.evaluate.measure:
        del plain["evaluate"]["measure"]
    return plain


def dump_stated_settings(scenario: Scenario) -> dict[str, Any]:
    """Return `dump_settings` without the keys that have their defaults."""
    plain: dict[str, Any] = _drop_defaults(dump_settings(scenario), scenario)
    if not scenario.training.has_default_batch:  # even at the default, it replaces a loader's
        plain.setdefault("training", {})["batch"] = scenario.training.batch
    return plain


def _drop_defaults(plain: Any, value: Any) -> Any:
    """Return the dump `plain` of `value` without the fields that have their defaults."""
    if isinstance(value, Mapping) and isinstance(plain, dict):
        return {str(key): _drop_defaults(plain[str(key)], part) for key, part in value.items()}
    if isinstance(value, tuple | list) and isinstance(plain, list):
        return [*map(_drop_defaults, plain, value, strict=True)]
    if not (dataclasses.is_dataclass(value) and isinstance(plain, dict)):
        return plain
    kept = dict(plain)
    for item in dataclasses.fields(value):
        own = getattr(value, item.name)
        default = item.default_factory() if callable(item.default_factory) else item.default
        if item.name not in kept:
            if dataclasses.is_dataclass(own):  # a policy that shares its section's mapping
                kept = _drop_defaults(kept, own)
        elif own == default or (
            not (part := _drop_defaults(kept[item.name], own)) and part != kept[item.name]
        ):
            del kept[item.name]
        else:
            kept[item.name] = part
    return kept


def dump_sections(scenario: Scenario, keys: Sequence[str]) -> dict[str, Any]:
    """Return the given scenario sections as dicts, lists and scalars, including defaults.

    Raises:
        ScenarioError: E126 if a policy is not registered under any name
    """
    policies = _find_policy_fields(Scenario)
    return {key: _convert_value(getattr(scenario, key), policies[key]) for key in keys}


def dump_yaml(plain: Mapping[str, object]) -> str:
    """Return plain values as YAML that `parse_yaml` reads back to the same values."""
    text: str = yaml.dump(
        plain, Dumper=_ScenarioDumper, sort_keys=False, allow_unicode=True, width=120
    )
    return text


@cache
def _find_policy_fields(cls: type) -> Mapping[str, PolicyField | None]:
    hints = get_type_hints(cls, include_extras=True)
    return {name: _find_policy_annotation(hint) for name, hint in hints.items()}


def _dump_fields(value: Any) -> dict[str, Any]:
    policies = _find_policy_fields(value.__class__)
    return {
        item.name: _convert_value(getattr(value, item.name), policies[item.name])
        for item in dataclasses.fields(value)
        if item.init and item.metadata.get("key", True)
    }


def _convert_value(value: object, policy: PolicyField | None) -> object:
    """Convert a field's value to the dicts, lists and scalars of a scenario file.

    Args:
        policy: annotation of the field if it contains a policy, or several
    """
    if isinstance(value, Mapping):
        return {str(key): _convert_value(part, policy) for key, part in value.items()}
    if isinstance(value, tuple | list | set | frozenset):
        parts = sorted(value) if isinstance(value, set | frozenset) else value
        return [_convert_value(part, policy) for part in parts]
    # A section such as `cloud` shares one mapping with the policy that it contains.
    if policy and policy.slot and value is not None:
        other_fields = _dump_fields(value)
        del other_fields[policy.slot]
        inner = getattr(value, policy.slot)
        return {
            policy.key: _require_policy_name(policy.interface, inner),
            **_dump_fields(inner),
            **other_fields,
        }
    if policy and value is not None:
        return {policy.key: _require_policy_name(policy.interface, value), **_dump_fields(value)}
    if isinstance(value, CustomModelSpec | PretrainedSpec):
        return {**describe_named_model(value), **_dump_fields(value)}
    if dataclasses.is_dataclass(value) and not isinstance(value, UserFunction):
        return _dump_fields(value)
    return str(value) if isinstance(value, Path | UserFunction) else value


def _find_policy_annotation(hint: Any) -> PolicyField | None:
    """Return the first policy annotation in a type hint, at any depth."""
    if get_origin(hint) is Annotated:
        for annotation in hint.__metadata__:
            if isinstance(annotation, PolicyField):
                return annotation
            if isinstance(annotation, NestedPolicy):
                return PolicyField.from_nested(annotation)
    for part in get_args(hint):
        if policy := _find_policy_annotation(part):
            return policy
    return None


def _require_policy_name(interface: str, policy: object) -> str:
    name = format_reference(policy) or find_registered_name(interface, policy)
    if not name:
        raise ScenarioError(
            codes.UNKNOWN_POLICY,
            f"{type(policy).__qualname__} is not registered for {interface}, so it has no name "
            "to write in a scenario file",
            fix=f"add an entry point to p2pftl.{interface}",
        )
    return name


class _ScenarioDumper(yaml.SafeDumper):
    """A YAML dumper that quotes ambiguous strings and never writes aliases."""

    def ignore_aliases(self, data: object) -> bool:
        return True


def _represent_text(dumper: yaml.SafeDumper, value: str) -> yaml.ScalarNode:
    try:
        quoted = parse_scalar(value) != value or value == "<<"
    except ScalarError:
        quoted = True
    return dumper.represent_scalar("tag:yaml.org,2002:str", value, style="'" if quoted else None)


_ScenarioDumper.add_representer(str, _represent_text)
