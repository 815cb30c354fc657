"""Convert the arguments of `run` and `compare` to a scenario file and overrides."""

from __future__ import annotations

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
from p2pftl.experiments.api.images import ShapedArray
from p2pftl.experiments.api.policy_objects import convert_objects
from p2pftl.scenario.parsing.yaml_text import parse_yaml, read_document, use_in_memory_document

DEFAULT_SCENARIO = {
    "name": "python",
    "rounds": 10,
    "topology": {"use": "complete"},
    "training": {"optimizer": "adam", "lr": 0.001},
}
# Keys of `data` that apply to any source.
_SPLIT_KEYS = (
    "test",
    "validation",
    "permuted_labels",
    "seed",
    "folds",
    "fold",
    "per_patient",
    "one_image_per_patient",
)


@contextmanager
def resolve_scenario_arguments(
    scenario: Path | Mapping[str, Any] | None,
    settings: Mapping[str, Any],
    executor: str,
    *,
    resume: bool = False,
) -> Iterator[tuple[Path, list[str]]]:
    """Turn Python API arguments into a scenario file path and KEY=VALUE overrides.

    Both are valid only within the `with` block, which provides the objects that they refer to.

    Args:
        scenario: file, name of a bundled scenario, or content; None for `DEFAULT_SCENARIO`
        settings: keys to change, which may hold Python objects. `model`, `data` and `test` may be
            None for no change.
        resume: whether a run is resumed; `model` and `data` are then merged into the saved sections
            instead of replacing them

    Raises:
        P2pftlError: for an argument that cannot be used
    """
    if executor not in ("local", "ray"):
        problem = f"unknown executor {executor}"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="allowed: local, ray")
    is_object = _is_object(settings.get("model"))
    objects: list[GivenObject] = []
    scenario = convert_objects(scenario, objects)
    settings = dict(convert_objects(settings, objects))
    model = settings.pop("model", None)
    data = settings.pop("data", None)
    test = settings.pop("test", None)
    if test is not None and not (_holds_images(data) and _holds_images(test)):
        problem = "`test` must hold images, and needs datasets in `data`"
        fix = "for files, mark the test images in a column split; for a fraction, set data.test"
        raise UsageError(codes.INVALID_OPTIONS, problem, where="test", fix=fix)
    if scenario is None and data is None:
        fix = 'pass data={"north": dataset, "south": dataset}, or a scenario'
        raise UsageError(codes.INVALID_OPTIONS, "neither data nor a scenario was given", fix=fix)
    if isinstance(scenario, Path):
        path = resolve_scenario_name(scenario)
        document = read_document(path)
    else:
        text = _dump(DEFAULT_SCENARIO if scenario is None else scenario)
        path = Path("scenario")
        document = parse_yaml(text, "", fixed_place="scenario")
    if _holds_images(data):
        data, twins = _convert_datasets(data, test, document.value.get("data"))
        settings |= _name_twins(twins, settings.get("topology", document.value.get("topology")))
        # A common test set belongs to no site, so every twin is scored on all of it.
        has_lead = "lead" in (document.value.get("evaluate") or {})
        if not (isinstance(test, Mapping | None) or has_lead):
            settings = {"evaluate.lead": "all"} | settings
        if is_object:
            model = _undo_scaling(data["dataset_range"]) | model
    sections = {key: part for key, part in (("model", model), ("data", data)) if part is not None}
    overrides = [*_write_overrides(sections, merge=resume), *_write_overrides(settings)]
    with use_in_memory_document(path, document), provide_objects(objects):
        yield path, overrides


def _is_object(model: object) -> bool:
    """Return whether `model`, or its `use`, is a module, class or function."""
    return callable(model.get("use") if isinstance(model, Mapping) else model)


def _holds_images(value: object) -> bool:
    """Return whether a value contains a dataset or an image rather than plain settings."""
    if isinstance(value, Mapping):
        return any(map(_holds_images, value.values()))
    if isinstance(value, list | tuple):
        return any(map(_holds_images, value))
    if isinstance(value, ShapedArray):
        return len(value.shape) >= 2
    return not isinstance(value, str | int | float | PathLike | None)


def _convert_datasets(
    data: object, test: object, section: object
) -> tuple[dict[str, Any], list[str]]:
    """Copy the datasets, and return the new `data` section and the names of the twins."""
    from p2pftl.experiments.api.datasets import copy_datasets

    if not isinstance(data, Mapping) or "use" in data:
        fix = 'pass a dataset for each site: data={"north": dataset, "south": dataset}'
        problem = "`data` is neither a section of a scenario nor a mapping of datasets"
        raise UsageError(codes.INVALID_OPTIONS, problem, where="data", fix=fix)
    copied, twins = copy_datasets(data, test)
    keys = section if isinstance(section, Mapping) else {}
    return copied | {key: keys[key] for key in (*_SPLIT_KEYS, "colour") if key in keys}, twins


def _name_twins(twins: list[str], topology: Any) -> dict[str, Any]:
    """Return the overrides that set the topology's twin names, or {} if they already match."""
    keys = topology if isinstance(topology, Mapping) else {"use": topology}
    if keys.get("use") == "file":
        problem = (
            "a topology from a file has its own twin names, so the twins cannot be named after "
            "the datasets"
        )
        raise UsageError(codes.INVALID_OPTIONS, problem, fix="choose another topology")
    if set(keys.get("names") or ()) == set(twins):
        return {}
    return {"topology.names": twins} | ({"topology.use": "complete"} if topology is None else {})


def _undo_scaling(value_range: list[list[float]]) -> dict[str, list[float]]:
    """Return the `mean` and `std` that map 0..1 images back to their original value range."""
    return {
        "mean": [(0 - black) / (white - black) for black, white in value_range],
        "std": [1 / (white - black) for black, white in value_range],
    }


def _write_overrides(
    settings: Mapping[str, object], prefix: str = "", *, merge: bool = False
) -> Iterator[str]:
    """Yield the settings as KEY=VALUE overrides in the format of `--set`.

    A mapping with the key `use` replaces its whole section, unless `merge` is true.
    """
    for key, value in settings.items():
        if isinstance(value, Mapping) and value and (merge or "use" not in value):
            yield from _write_overrides(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}={_dump(value)}"


def _dump(value: object) -> str:
    """Return a value as JSON, which is YAML too."""
    return json.dumps(value, default=_convert_to_plain, ensure_ascii=False)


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
