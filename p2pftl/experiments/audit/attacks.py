"""Membership inference by loss (Yeom et al. 2018) and by likelihood ratio (Carlini et al. 2022).

The models of other twins are no references for the second, because gossip has taught them the
members too. Shadow models are trained instead, each on a random half of all candidates, whether
members or not; so nothing but the attacked model knows who is a member.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress

import numpy as np

from p2pftl.core.params import Vector, gather_ranges, scatter_ranges
from p2pftl.core.utils.rng import derive_seed, make_generator
from p2pftl.experiments.audit.candidates import Candidates, Flags
from p2pftl.experiments.audit.statistics import Scores, compute_likelihood_ratios
from p2pftl.learning.interfaces import TrainingDiverged
from p2pftl.learning.phase_optimizer import FlatOptimizerState
from p2pftl.scenario.schema import Scenario

LEAST_LOSS = 1e-7  # what float32 leaves of a cross-entropy near 0


def score_patients(
    scenario: Scenario,
    twins: Mapping[str, Candidates],
    models: Mapping[str, Vector],
    shadows: int,
    progress: Callable[[int], None],
) -> dict[str, dict[str, Scores]]:
    """Return attack -> twin -> score of each of its candidates.

    Args:
        shadows: number of shadow models for each twin, even; 0 for the attack by loss alone
        progress: called with the number of each shadow model before it is trained, from 1
    """
    last = scenario.rounds - 1
    losses = {name: [twins[name].compute_losses(model, last)] for name, model in models.items()}
    scores = {"loss": {name: -twins[name].average_by_patient(losses[name][0]) for name in models}}
    if not shadows:
        return scores
    inside = {name: _draw_halves(twin, shadows, scenario.seed) for name, twin in twins.items()}
    for number in range(shadows):
        progress(number + 1)
        chosen = {name: halves[number] for name, halves in inside.items()}
        vectors = _train_shadows(
            scenario, twins, chosen, derive_seed(scenario.seed, "shadow", number)
        )
        for name in models:
            losses[name].append(twins[name].compute_losses(vectors[name], last))
    scores["likelihood_ratio"] = {}
    for name in models:
        confidences = _convert_to_confidences(twins[name], np.array(losses[name]))
        ratios = compute_likelihood_ratios(confidences[0], confidences[1:], inside[name])
        scores["likelihood_ratio"][name] = ratios
    return scores


def _draw_halves(twin: Candidates, shadows: int, seed: int) -> Flags:
    """Return who is in each shadow model, [shadows, patients]; everybody is in half of them."""
    generator = make_generator(seed, "halves", twin.task.name)
    count = len(twin.patients)
    halves = np.array([generator.permutation(count) < count // 2 for _ in range(shadows // 2)])
    return np.concatenate((halves, ~halves))


def _train_shadows(
    scenario: Scenario, twins: Mapping[str, Candidates], inside: Mapping[str, Flags], seed: int
) -> dict[str, Vector]:
    """Train one shadow model for each twin; a mean of all stands for the exchange of the run."""
    vectors = {name: twin.task.initial_parameters() for name, twin in twins.items()}
    states: dict[str, FlatOptimizerState | None] = dict.fromkeys(twins)
    layout = next(iter(twins.values())).task.layout
    exchanges = scenario.exchanges
    for round in range(scenario.rounds):
        for name, twin in twins.items():
            if inside[name].any():
                with suppress(TrainingDiverged):  # a twin, too, keeps its model then
                    result = twin.train_shadow(
                        vectors[name], round, states[name], inside[name], seed
                    )
                    vectors[name], states[name] = result.vector, result.optimizer_state
        if exchanges and round < scenario.rounds - scenario.fine_tune:
            shared = layout.ranges(scenario.transfer.plan(round, layout).shared)
            mean = np.mean([gather_ranges(vector, shared) for vector in vectors.values()], 0)
            vectors = {name: scatter_ranges(own, shared, mean) for name, own in vectors.items()}
    return vectors


def _convert_to_confidences(twin: Candidates, losses: Scores) -> Scores:
    """Return [models, patients] from losses [models, images], about normally distributed.

    For a cross-entropy this is the logit of the true class, as in the paper. What a model gives
    all patients of a class is subtracted, because it says nothing of a single one.
    """
    if losses.min() >= 0:
        losses = np.maximum(losses, LEAST_LOSS)
        losses = losses + np.log(-np.expm1(-losses))
    confidences = -np.array([twin.average_by_patient(row) for row in losses])
    for label in np.unique(twin.labels):
        alike = twin.labels == label
        confidences[:, alike] -= np.median(confidences[:, alike], axis=1, keepdims=True)
    return confidences
