"""Convert the arguments of `run` and `compare` to a scenario document and its settings."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from os import PathLike
from pathlib import Path
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.plugins.given_objects import GivenObject, provide_objects
from p2pftl.core.utils.bundled_scenarios import resolve_scenario_name
from p2pftl.experiments.api.datasets import describe_datasets, holds_datasets, name_twins
from p2pftl.experiments.api.policy_objects import convert_objects
from p2pftl.scenario.parsing.overrides import (
    Setting,
    apply_overrides,
    list_settings,
    split_variants,
)
from p2pftl.scenario.parsing.yaml_text import (
    Document,
    KeyPath,
    parse_yaml,
    read_document,
    use_in_memory_document,
)

# Only keys that a file must state belong here. Every other key has one default, that of the schema.
DEFAULT_SCENARIO = {"name": "python", "rounds": 10, "topology": {"use": "complete"}}
KEYWORD_PLACE = "keyword argument"
_WITH_FILES = {
    "validation": "for files, use a column split, or give a fraction",
    "test": "for files, use a column split; for a fraction, set data.test",
    "public": "for files, name their folder in knowledge.public",
}


@contextmanager
def resolve_scenario_arguments(
    scenario: Path | Mapping[str, Any] | None,
    settings: Mapping[str, Any],
    executor: str,
    *,
    resume: bool = False,
) -> Iterator[tuple[Path, list[Setting]]]:
    """Turn Python API arguments into a scenario file path and the settings of the keywords.

    Both are valid only within the `with` block, which provides the objects that they refer to.

    Args:
        scenario: file, name of a bundled scenario, or content; None for `DEFAULT_SCENARIO`
        settings: keys to change, which may hold Python objects, and the arguments of `run` from
            `model` to `monitor`, which are None for no change
        resume: whether a run is resumed; `model`, `task` and `data` are then merged into the saved
            sections instead of replacing them

    Raises:
        P2pftlError: for an argument that cannot be used
    """
    if executor not in ("local", "ray"):
        problem = f"unknown executor {executor}"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="allowed: local, ray")
    settings = _name_own_functions(settings)
    if isinstance(settings.get("validation"), int | float):
        settings["data.validation"] = settings.pop("validation")
    datasets = {key: settings.pop(key, None) for key in ("data", "validation", "test", "public")}
    _check_datasets(datasets, has_scenario=scenario is not None)
    objects: list[GivenObject] = []
    settings = dict(convert_objects(settings, objects))
    if isinstance(scenario, Path):
        path = resolve_scenario_name(scenario)
        document = read_document(path)
    else:
        path = Path("scenario")
        content = DEFAULT_SCENARIO if scenario is None else convert_objects(scenario, objects)
        document = _make_document(content, "scenario")
    data = datasets["data"]
    twins: list[str] = []
    if holds_datasets(data):
        data, twins = describe_datasets(datasets, document.value)
    sections = {key: settings.pop(key, None) for key in ("model", "task")}
    sections["data"] = convert_objects(data, objects, "data")
    overrides: list[Setting] = []
    for key, section in sections.items():
        if resume and isinstance(section, Mapping):
            overrides += _list_keyword_settings(
                {f"{key}.{name}": section[name] for name in section}
            )
        elif section is not None:
            overrides += _list_keyword_settings({key: section})
    overrides += _list_keyword_settings(settings)
    with use_in_memory_document(path, document), provide_objects(objects):
        if twins:
            overrides += _list_twin_names(twins, apply_overrides(document, overrides), path.parent)
        yield path, overrides


def _name_own_functions(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Move the arguments `train`, `evaluate` and `monitor` to their keys in a scenario."""
    settings = dict(arguments)
    if train := settings.pop("train", None):
        settings["training.function"] = train
    evaluate = settings.pop("evaluate", None)
    task = {"monitor": settings.pop("monitor", None), "evaluate": None}
    if isinstance(evaluate, str) or callable(evaluate):
        task["evaluate"] = evaluate
    elif evaluate is not None:
        settings["evaluate"] = evaluate
    if keys := {key: value for key, value in task.items() if value is not None}:
        if "task" in settings:
            problem = "`evaluate` and `monitor` define the task, but `task` is given too"
            raise UsageError(codes.INVALID_OPTIONS, problem, fix="leave out `task`")
        settings["task"] = {"use": "custom", **keys}
    return settings


def _check_datasets(datasets: Mapping[str, object], *, has_scenario: bool) -> None:
    for key, fix in _WITH_FILES.items():
        extra = datasets[key]
        if extra is not None and not all(map(holds_datasets, (datasets["data"], extra))):
            problem = f"`{key}` must be a dataset, and needs datasets in `data`"
            raise UsageError(codes.INVALID_OPTIONS, problem, where=key, fix=fix)
    if not has_scenario and datasets["data"] is None:
        fix = 'pass data={"north": dataset, "south": dataset}, or a scenario'
        raise UsageError(codes.INVALID_OPTIONS, "neither data nor a scenario was given", fix=fix)


def _list_keyword_settings(keywords: Mapping[str, object]) -> Iterator[Setting]:
    """Yield the settings of keywords, whose names may be dotted keys such as "training.lr"."""
    for key, value in keywords.items():
        yield from list_settings(_make_document(value, KEYWORD_PLACE), tuple(key.split(".")))


def _list_twin_names(twins: list[str], document: Document, folder: Path) -> Iterator[Setting]:
    """Yield the settings that name the twins after the datasets, also in a variant's own graph."""
    topologies: dict[KeyPath, object] = {("topology",): document.value.get("topology")}
    for name, variant in split_variants(document).items():
        own = variant.value.get("topology") if isinstance(variant.value, dict) else None
        if isinstance(own, str) or (isinstance(own, dict) and "use" in own):
            topologies["variants", name, "topology"] = own
    for path, topology in topologies.items():
        if keys := name_twins(twins, topology, folder):
            yield from list_settings(_make_document(keys, KEYWORD_PLACE), path)


def _make_document(value: object, place: str) -> Document:
    """Return plain Python values as a document, which passes the checks of a scenario file."""
    text = json.dumps(value, default=_convert_to_plain, ensure_ascii=False)  # JSON is YAML too
    return parse_yaml(text, "", fixed_place=place)


def _convert_to_plain(value: object) -> object:
    """Convert a path, mapping or NumPy value to a JSON-serialisable Python value."""
    if isinstance(value, PathLike):
        return str(Path(value).expanduser().absolute())
    if isinstance(value, Mapping):
        return dict(value)
    if hasattr(value, "tolist"):
        return value.tolist()
    raise UsageError(
        codes.INVALID_OPTIONS,
        f"a setting is a {type(value).__name__}, which a scenario cannot contain",
        fix="pass plain values, a policy, a function, a network as model=, or datasets as data=",
    )
