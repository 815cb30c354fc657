"""Read the QA limits file of `p2pftl twin qa | watch --limits`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, suggest_name
from p2pftl.hospital.qa.limits import LimitRule, SitePolicy
from p2pftl.hospital.qa.phantom_ranges import PUBLISHED_RANGES
from p2pftl.scanner.qa.charts import ChartPolicy
from p2pftl.scanner.qa.verdicts import QaLimits
from p2pftl.scenario.parsing.error_messages import explain_validation_error, make_scenario_error
from p2pftl.scenario.parsing.validation import parse_dataclass
from p2pftl.scenario.parsing.yaml_text import Document, KeyPath, read_document

_VALUES = ("limits", "charts", "inserts")
_SELECTORS = ("kvp", "kernel", "slice_mm")
_MATERIALS = sorted({name for ranges in PUBLISHED_RANGES.values() for name in ranges} | {"noise"})
_EXAMPLE = "write for example `limits: {mean_hu: 4}`"
# Replacements for the YAML reader's messages, which refer to scenarios.
_FILE_PROBLEMS = {
    codes.SCENARIO_NOT_FOUND: ("no such limits file", "check the path"),
    codes.EMPTY_FILE: ("the limits file is empty", _EXAMPLE),
    codes.NOT_A_MAPPING: ("the limits file must contain a mapping (key: value)", _EXAMPLE),
}


def load_limits(path: Path) -> SitePolicy:
    """Read a site's scanner QA limits from a YAML file.

    Raises:
        ScenarioError: E101 to E118 with file, line and column
    """
    try:
        document = read_document(path)
    except ScenarioError as error:
        if error.code not in _FILE_PROBLEMS:
            raise
        problem, fix = _FILE_PROBLEMS[error.code]
        raise ScenarioError(error.code, problem, where=error.where, fix=fix) from None
    return SitePolicy(rules=tuple(_read_rules(document, (), document.value, None)))


def _read_rules(
    document: Document, path: KeyPath, value: object, scanner: str | None
) -> Iterator[LimitRule]:
    """Yield the QA limit rules of the site or one scanner, the most general first."""
    keys = (*_VALUES, "protocols") if path else (*_VALUES, "protocols", "scanners")
    section = _check_mapping(document, path, value, keys)
    yield LimitRule(scanner, **_read_values(document, path, section))
    protocols = section.get("protocols", [])
    if not isinstance(protocols, list):
        fix = "write `- {kvp: 80, limits: {mean_hu: 7}}`"
        raise make_scenario_error(
            codes.WRONG_TYPE,
            (*path, "protocols"),
            "`protocols` in the QA limits file must be a list",
            fix,
            document,
        )
    for number, item in enumerate(protocols):
        yield _read_protocol(document, (*path, "protocols", number), item, scanner)
    for name, item in _check_mapping(document, ("scanners",), section.get("scanners", {})).items():
        yield from _read_rules(document, ("scanners", name), item, str(name))


def _read_protocol(
    document: Document, path: KeyPath, value: object, scanner: str | None
) -> LimitRule:
    """Read the QA limits of one scan protocol, selected by kVp, kernel or slice thickness."""
    section = _check_mapping(document, path, value, (*_SELECTORS, *_VALUES))
    selectors = {key: section[key] for key in _SELECTORS if key in section}
    if not selectors:
        fix = "add kvp, kernel or slice_mm"
        problem = "the entry does not specify which scan protocol it applies to"
        raise make_scenario_error(codes.WRONG_TYPE, path, problem, fix, document)
    for key, given in selectors.items():
        if key == "kernel" and not isinstance(given, str):
            raise make_scenario_error(
                codes.AMBIGUOUS_TEXT,
                (*path, key),
                "the kernel name must be a string",
                "quote it",
                document,
            )
        if key != "kernel" and not (_is_number(given) and given > 0):
            raise make_scenario_error(
                codes.WRONG_TYPE, (*path, key), "the value must be a number > 0", "", document
            )
    values = _read_values(document, path, section)
    if "stale_days" in values["limits"]:
        at = (*path, "limits", "stale_days")
        problem = "stale_days applies to a whole scanner, not to one protocol"
        fix = "move it to the limits of the scanner or the site"
        raise make_scenario_error(codes.UNKNOWN_KEY, at, problem, fix, document, key=True)
    return LimitRule(scanner, **selectors, **values)


def _read_values(document: Document, path: KeyPath, section: dict[str, Any]) -> dict[str, Any]:
    """Validate and return the `limits`, `charts` and `inserts` keys of a section."""
    values = {}
    for key, form in (("limits", QaLimits), ("charts", ChartPolicy)):
        values[key] = _check_mapping(document, (*path, key), section.get(key, {}))
        try:
            parse_dataclass(form, values[key], None)
        except ValidationError as error:
            raise explain_validation_error(error, document, at=(*path, key)) from None
    if values["limits"].get("sd_share", 0) >= 1:
        at = (*path, "limits", "sd_share")
        fix = "write 0.2 for 20 %"
        raise make_scenario_error(codes.OUT_OF_RANGE, at, "the fraction must be < 1", fix, document)
    path = (*path, "inserts")
    values["inserts"] = _check_mapping(document, path, section.get("inserts", {}), _MATERIALS)
    for name, pair in values["inserts"].items():
        is_pair = isinstance(pair, list) and len(pair) == 2 and all(map(_is_number, pair))
        if not is_pair or pair[0] >= pair[1]:
            problem = "the range of a phantom insert must be [lowest, highest] in HU"
            fix = "write for example [941, 1060]"
            raise make_scenario_error(codes.WRONG_TYPE, (*path, name), problem, fix, document)
    return values


def _check_mapping(
    document: Document, path: KeyPath, value: object, keys: tuple[str, ...] | list[str] = ()
) -> dict[str, Any]:
    """Validate that `value` is a mapping, restricted to `keys` if given, and return it."""
    if not isinstance(value, dict):
        raise make_scenario_error(
            codes.WRONG_TYPE, path, "the value must be a mapping (key: value)", "", document
        )
    for key in value:
        if keys and key not in keys:
            fix = suggest_name(str(key), keys)
            raise make_scenario_error(
                codes.UNKNOWN_KEY, (*path, key), "unknown key", fix, document, key=True
            )
    return value


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)
