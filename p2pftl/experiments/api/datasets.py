"""Turn the datasets that are passed to `run` and `compare` into the section `data`."""

import inspect
from collections.abc import Mapping
from os import PathLike
from pathlib import Path
from typing import Any

from p2pftl.core.plugins.policy_files import load_policy_class
from p2pftl.experiments.api.images import ShapedArray
from p2pftl.topology.graph import TopologyPolicy

_KEYS = {
    "data": "build",
    "validation": "build_validation",
    "test": "build_test",
    "public": "build_public",
}
# Keys of `data` that apply to any source.
_SPLIT_KEYS = (
    "split",
    "test",
    "validation",
    "left_out_sites",
    "labelled_patients",
    "permuted_labels",
    "seed",
    "folds",
    "fold",
    "per_patient",
    "one_image_per_patient",
)


def holds_datasets(value: object) -> bool:
    """Return whether a value is a dataset, has one for each site, or has these under `use`."""
    if isinstance(value, Mapping):
        parts = [value["use"]] if "use" in value else value.values()
        return any(map(holds_datasets, parts))
    if isinstance(value, list | tuple):
        return any(isinstance(part, Mapping) or holds_datasets(part) for part in value)
    if isinstance(value, ShapedArray):
        return len(value.shape) > 0
    is_policy = hasattr(value, "list_samples")
    return not (
        is_policy or callable(value) or isinstance(value, str | int | float | PathLike | None)
    )


def describe_datasets(
    arguments: Mapping[str, Any], scenario: Mapping[str, Any]
) -> tuple[dict[str, Any], list[str]]:
    """Return the section `data` for the user's datasets, and the twins that they name, if any.

    Args:
        arguments: the values of "data", "validation", "test" and "public". Only the first is
            never None.
        scenario: content of the scenario, whose keys on splitting are kept

    Raises:
        DataError: E3xx if a dataset cannot be used
    """
    from p2pftl.data.datasets.given import Datasets  # imports torch

    data = arguments["data"]
    keys = dict(data) if isinstance(data, Mapping) and "use" in data else {"use": data}
    given = {**arguments, "data": keys.pop("use")}
    functions = {_KEYS[name]: Datasets(one, name) for name, one in given.items() if one is not None}
    earlier = scenario.get("data")
    earlier = earlier if isinstance(earlier, Mapping) else {}
    kept = {key: earlier[key] for key in _SPLIT_KEYS if key in earlier}
    section = {"use": "dataset", **functions, **kept, **keys}
    sites = [site for site in functions["build"].by_site if site]
    if not sites:
        return section, []
    twins = [site for site in sites if site not in section.get("left_out_sites", ())]
    # Sites and twins would otherwise be matched in alphabetical order.
    section.setdefault("split", {"use": "site", "twins": {site: site for site in sites}})
    return section, twins


def name_twins(twins: list[str], topology: Any, folder: Path) -> dict[str, Any]:
    """Return the keys of `topology` that set its twin names, or {} if they already match.

    Args:
        folder: the scenario's folder, in which a topology's file is looked for
    """
    keys = topology if isinstance(topology, Mapping) else {"use": topology}
    # A file or a class of the user's names its twins itself, unless it takes names as ours do.
    if set(keys.get("names") or ()) == set(twins) or not _takes_names(keys.get("use"), folder):
        return {}
    return {"names": twins} | ({"use": "complete"} if topology is None else {})


def _takes_names(use: object, folder: Path) -> bool:
    if not (isinstance(use, str) and ":" in use):
        return use != "file"
    return "names" in inspect.signature(load_policy_class(use, folder, TopologyPolicy)).parameters
