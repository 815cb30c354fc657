"""Build the rows of `p2pftl compare --methods`: one scenario under several named methods."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.experiments.comparison.bounds import BOUNDS, make_reference_variant
from p2pftl.experiments.comparison.run_matrix import Variant, load_variant
from p2pftl.scenario.methods import METHODS, find_method, list_unequal_settings
from p2pftl.scenario.serialize import dump_method


def load_methods(file: Path, settings: Sequence[str], names: str) -> list[Variant]:
    """Return one variant for each method in the comma-separated `names`.

    The first method other than `local` and `pooled` is the reference, from which these two bounds
    are built. If a method differs from the reference in a setting that would change any method's
    results, the difference is recorded in its caveats.

    Raises:
        ScenarioError: E126 if a method is unknown
        P2pftlError: if the scenario is invalid with one of the methods
    """
    chosen = list(dict.fromkeys(part.strip() for part in names.split(",")))
    for name in chosen:
        find_method(name, "--methods")
    scenarios = {
        name: load_variant(file, settings, name)
        for name in [name for name in chosen if name not in BOUNDS] or chosen
    }
    first = next(iter(scenarios.values()))
    rows = [
        make_reference_variant(name, first, file)
        if name in BOUNDS
        else Variant(name, scenarios[name], METHODS[name].summary)
        for name in chosen
    ]
    return [
        replace(row, caveats=list_unequal_settings(dump_method(row.scenario), dump_method(first)))
        for row in rows
    ]
