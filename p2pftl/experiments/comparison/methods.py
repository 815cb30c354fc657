"""Build the rows of `p2pftl compare --methods`: one scenario under several named methods."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.experiments.comparison.bounds import BOUNDS, make_reference_variant
from p2pftl.experiments.comparison.run_matrix import Variant, load_variant
from p2pftl.scenario.methods import METHODS, find_method, list_unequal_settings
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.serialize import dump_method

UNTIL_CONVERGED = {
    "rounds": 200,
    "evaluate": {"every": 5},
    "stop": {"metric": "loss", "patience": 3, "min_delta": 0.001},
}
FIXED_ROUNDS = 30  # minimum number of rounds where early stopping is not allowed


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
        name: _load_method(file, settings, name)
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


def _load_method(file: Path, settings: Sequence[str], name: str) -> Scenario:
    """Load the scenario with the named method, adjusted to compete fairly with `gossip_lda`.

    In a `gossip_lda` scenario, a competing method trains its head to convergence. It would be the
    same classifier if it kept the closed-form head, and a weak one if it kept the few rounds.
    """
    scenario = load_variant(file, settings, method=name)
    is_rival = name not in (*BOUNDS, "gossip_lda") and scenario.transfer.trains_only_head
    if not is_rival or "knowledge=lda" in settings:
        return scenario
    if not load_variant(file, settings).sends_statistics_once:
        return scenario
    keys: dict[str, object] = {} if "knowledge" in METHODS[name].keys else {"knowledge": None}
    if scenario.training.loss == "cross_entropy" and not scenario.privacy:
        keys["training"] = {"loss": "balanced"}  # equal class priors, like the closed-form head
    can_stop = not (scenario.privacy or scenario.fine_tune)
    keys |= UNTIL_CONVERGED if can_stop else {"rounds": max(scenario.rounds, FIXED_ROUNDS)}
    return load_variant(file, settings, method=name, **keys)
