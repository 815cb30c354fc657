"""Build the rows of `p2pftl compare --methods`: one scenario under several named methods."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.experiments.comparison.bounds import BOUNDS, make_reference_variant
from p2pftl.experiments.comparison.run_matrix import Variant, make_variant
from p2pftl.scenario.load import ScenarioLayers
from p2pftl.scenario.methods import DEFAULT_METHOD, METHODS, find_method
from p2pftl.scenario.parsing.overrides import Override, Setting, make_setting
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_sections

_SHARED_TRAINING_KEYS = ("optimizer", "reset_optimizer", "steps")


def load_methods(
    file: Path,
    settings: Sequence[Override],
    names: str,
    last: Sequence[Setting] = (),
    *,
    has_rival: bool = False,
) -> list[Variant]:
    """Return one variant for each method in the comma-separated `names`.

    The first method other than `local` and `pooled` is the reference, from which these two bounds
    are built. If a method differs from the reference in a setting that would change any method's
    results, the difference is recorded in its caveats. See `load_variants` for the arguments.

    Raises:
        ScenarioError: E126 if a method is unknown
        P2pftlError: if the scenario is invalid with one of the methods
    """
    chosen = list(dict.fromkeys(part.strip() for part in names.split(",")))
    for name in chosen:
        find_method(name, "--methods")
    layers = ScenarioLayers(file, settings, has_rival=has_rival)
    loaded = {}
    for name in [name for name in chosen if name not in BOUNDS] or chosen:
        changes = [make_setting("method", name, f"method {name}")]
        scenario = layers.load([layers.overrides, changes, last], name, kind="method")
        loaded[name] = make_variant(name, scenario, layers, changes)
    first = next(iter(loaded.values())).scenario
    rows = [
        make_reference_variant(name, first, file) if name in BOUNDS else loaded[name]
        for name in chosen
    ]
    return [replace(row, caveats=list_unequal_settings(row.scenario, first)) for row in rows]


def list_unequal_settings(scenario: Scenario, other: Scenario) -> tuple[str, ...]:
    """Describe the differences, other than the method, that could bias a comparison."""
    others = _get_shared_settings(other)
    return tuple(
        f"has {key} {value} instead of {others[key]}"
        for key, value in _get_shared_settings(scenario).items()
        if others.get(key, value) != value
    )


def _get_shared_settings(scenario: Scenario) -> dict[str, object]:
    """Return the settings that should be equal when two methods are compared."""
    training = dump_sections(scenario, ["training"])["training"]
    settings = {f"training.{key}": training[key] for key in _SHARED_TRAINING_KEYS}
    settings["transfer"] = get_policy_name(scenario.transfer)
    if scenario.method != "fedprox":
        settings["training.proximal"] = training["proximal"]
    cloud = scenario.cloud
    if cloud and not scenario.uses_gossip:
        settings["cloud.every"] = cloud.every
    if scenario.exchanges_models:
        settings["cloud.fraction"] = cloud.fraction if cloud else 1.0
        settings["secure_aggregation"] = "on" if scenario.secure_aggregation else "off"
        settings["training.drift_correction"] = training["drift_correction"]
        for key in ("exchange", "aggregator"):
            if key not in METHODS[scenario.method or DEFAULT_METHOD].keys:
                policy = getattr(scenario, key)
                settings[key] = get_policy_name(policy) if policy else "none"
    return settings
