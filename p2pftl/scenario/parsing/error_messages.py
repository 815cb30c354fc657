"""Convert pydantic errors to messages with an error code, location, key, value and fix."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import ValidationError

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, suggest_name
from p2pftl.scenario.parsing.yaml_text import Document, KeyPath

_KINDS = {
    "int": "a whole number",
    "float": "a number",
    "bool": "true or false",
    "string": "text",
    "path": "the path of a file",
    "tuple": "a list",
    "list": "a list",
    "set": "a list",
    "frozen_set": "a list",
    "dict": "a mapping (key: value)",
    "mapping": "a mapping (key: value)",
    "model": "a mapping (key: value)",
    "dataclass": "a mapping (key: value)",
    "none": "null",
}
_BOUNDS = {
    "greater_than": (">", "gt"),
    "greater_than_equal": (">=", "ge"),
    "less_than": ("<", "lt"),
    "less_than_equal": ("<=", "le"),
}
_SIZES = {
    "too_short": ("at least", "min_length", "entries"),
    "too_long": ("at most", "max_length", "entries"),
    "string_too_short": ("at least", "min_length", "characters"),
    "string_too_long": ("at most", "max_length", "characters"),
}
_SWITCHES = frozenset({"yes", "no", "on", "off", "y", "n"})


def explain_validation_error(
    error: ValidationError, document: Document, at: KeyPath = ()
) -> ScenarioError:
    """Convert the first problem in a pydantic error to a `ScenarioError` (E109 to E133).

    `at` is the key path of the validated value, if only part of the document was validated.
    """
    details: list[Any] = [
        {**detail, "loc": (*at, *detail["loc"])} for detail in error.errors(include_url=False)
    ]
    first = details[0]
    path = _locate_value(first["loc"], document.value)
    key = first["loc"][-1] if first["loc"] else ""
    if first["type"] == "missing" and isinstance(key, str):
        return ScenarioError(
            codes.WRONG_TYPE,
            f"{format_key_path((*path, key))} is missing",
            where=document.get_file_location(path),
            fix=f"add {key}: ...",
        )
    if first["type"] == "p2pftl":
        context = first["ctx"]  # see `make_validation_error`
        return make_scenario_error(
            context["code"],
            path,
            context["problem"],
            context["fix"],
            document,
            key=context["key"],
            show_value=context["show_value"],
        )
    # For a key that allows several types, pydantic reports one error per type.
    value = _get_value(path, document.value)
    explanations = [
        _explain_detail(detail, value)
        for detail in details
        if _locate_value(detail["loc"], document.value) == path
    ]
    found_codes = {code for code, _, _ in explanations}
    if len(found_codes) == 1:
        code = explanations[0][0]
    elif codes.OUT_OF_RANGE in found_codes:
        code = codes.OUT_OF_RANGE
    else:
        code = codes.WRONG_TYPE
    requirements = dict.fromkeys(requirement for _, requirement, _ in explanations)
    problem = "must " + " or ".join(requirements).replace(" or be ", " or ")
    fix = next((fix for _, _, fix in explanations if fix), "")
    return make_scenario_error(code, path, problem, fix, document)


def make_scenario_error(
    code: str,
    path: KeyPath,
    problem: str,
    fix: str,
    document: Document,
    *,
    key: bool = False,
    show_value: bool = True,
) -> ScenarioError:
    """Return an error about the value at `path`, with its location in the file.

    Args:
        key: whether the key is wrong, not its value
    """
    subject = format_key_path(path)
    if path and show_value and not key:
        subject += f" = {format_value(_get_value(path, document.value))}"
    message = f"{subject}: {problem}" if path else problem
    return ScenarioError(code, message, where=document.get_file_location(path, key=key), fix=fix)


def format_key_path(path: KeyPath) -> str:
    """Format a key path with dots, such as "training.lr"."""
    return ".".join(str(part) for part in path)


def format_value(value: object) -> str:
    """Format a value for an error message, in at most 60 characters."""
    if isinstance(value, Mapping):
        return "a mapping"
    if isinstance(value, list | tuple):
        return f"a list of {len(value)}"
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= 60 else text[:57] + "..."


def _explain_detail(detail: Mapping[str, Any], value: Any) -> tuple[str, str, str]:
    """Return the error code, requirement (such as "be > 0") and fix for a pydantic error."""
    kind = detail["type"]
    ctx = detail.get("ctx", {})
    if kind == "missing":
        return codes.OUT_OF_RANGE, "have more entries", ""
    if kind in _BOUNDS:
        sign, name = _BOUNDS[kind]
        bound = ctx[name]
        text = f"{bound:g}" if isinstance(bound, float) else str(bound)
        return codes.OUT_OF_RANGE, f"be {sign} {text}", ""
    if kind in _SIZES:
        comparison, name, unit = _SIZES[kind]
        return codes.OUT_OF_RANGE, f"have {comparison} {ctx[name]} {unit}", ""
    if kind in ("literal_error", "enum"):
        return _explain_choice(ctx.get("expected", ""), value)
    if kind == "multiple_of":
        return codes.OUT_OF_RANGE, f"be a multiple of {ctx['multiple_of']}", ""
    return _explain_type(kind, value)


def _explain_choice(expected: str, value: object) -> tuple[str, str, str]:
    allowed = [part.strip("'") for part in expected.replace(" or ", ", ").split(", ")]
    requirement = f"be {allowed[0]}" if len(allowed) == 1 else "be one of " + ", ".join(allowed)
    if isinstance(value, bool | int | float):
        text = format_value(value)
        return codes.AMBIGUOUS_TEXT, requirement, f'quote it: "{text}"' if text in allowed else ""
    if not isinstance(value, str):
        return codes.WRONG_TYPE, requirement, ""
    hint = suggest_name(value, allowed)
    return codes.UNKNOWN_POLICY, requirement, hint if hint.startswith("did") else ""


def _explain_type(kind: str, value: object) -> tuple[str, str, str]:
    """Return the error code, requirement and fix for a value of the wrong type."""
    wanted = (
        kind.removesuffix("_type")
        .removesuffix("_parsing")
        .removesuffix("_from_float")
        .removesuffix("_required")
    )
    requirement = "be " + _KINDS.get(wanted, f"something else ({kind})")
    if wanted in ("string", "path") and isinstance(value, bool | int | float):
        return codes.AMBIGUOUS_TEXT, requirement, f'quote it: "{format_value(value)}"'
    if wanted == "bool" and isinstance(value, str) and value.lower() in _SWITCHES:
        switch = "true" if value.lower() in ("yes", "on", "y") else "false"
        return codes.AMBIGUOUS_TEXT, requirement, f"write {switch}"
    if wanted == "int" and isinstance(value, float) and value.is_integer():
        return codes.WRONG_TYPE, requirement, f"write {int(value)}"
    if wanted in ("int", "float") and isinstance(value, str) and _is_numeric(value):
        return codes.WRONG_TYPE, requirement, "remove the quotes"
    return codes.WRONG_TYPE, requirement, ""


def _is_numeric(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


def _locate_value(loc: Sequence[str | int], value: object) -> KeyPath:
    """Convert a pydantic error location to a key path by keeping only its leading keys.

    The remaining parts name the types that pydantic tried.
    """
    path: list[str | int] = []
    for part in loc:
        if isinstance(value, dict):
            exists = part in value
        else:
            exists = isinstance(value, list) and isinstance(part, int) and part < len(value)
        if not exists:
            break
        path.append(part)
        value = _get_value((part,), value)
    return tuple(path)


def _get_value(path: Sequence[Any], value: Any) -> Any:
    for part in path:
        value = value[part]
    return value
