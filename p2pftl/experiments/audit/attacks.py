"""Run membership inference attacks on trained models, by loss and by likelihood ratio.

An attack gives each candidate patient a score. A higher score suggests that the patient is a
member, that is, part of the model's training data.

- The loss attack scores a patient by the negative mean loss of their images.
- The likelihood ratio attack (LiRA) also accounts for how difficult each patient is. It compares
  the attacked model with shadow models that were trained with and without the patient.

For example, a confidence of 3 suggests a member if shadow models reach 3 with the patient and 1
without. It suggests a non-member if they reach 5 with the patient and 3 without.

The models of other twins cannot serve as shadow models, because they have learned from the members
through gossip. Each shadow model is trained on a random half of all candidates, members or not, and
each candidate is in exactly half of the shadow models. Only the attacked model therefore depends on
who is a member.

References:
    Yeom et al. 2018, "Privacy Risk in Machine Learning", https://arxiv.org/abs/1709.01604
    Carlini et al. 2022, "Membership Inference Attacks From First Principles",
    https://arxiv.org/abs/2112.03570
"""

from collections.abc import Callable, Mapping
from contextlib import suppress

import numpy as np

from p2pftl.core.params import Vector, gather_ranges, scatter_ranges
from p2pftl.core.utils.progress import track_items
from p2pftl.core.utils.rng import derive_seed, make_generator
from p2pftl.experiments.audit.candidates import CandidatePatients, Flags
from p2pftl.experiments.audit.statistics import Scores, compute_likelihood_ratios
from p2pftl.learning.interfaces import TrainingDiverged
from p2pftl.learning.phase_optimizer import FlatOptimizerState
from p2pftl.scenario.schema import Scenario

LEAST_LOSS = 1e-7  # the float32 resolution of a cross-entropy near 0


def compute_membership_scores(
    scenario: Scenario,
    twins: Mapping[str, CandidatePatients],
    models: Mapping[str, Vector],
    shadows: int,
    progress: Callable[[int], None],
) -> dict[str, dict[str, Scores]]:
    """Return the membership scores of all candidate patients, by attack and then by twin.

    Args:
        shadows: even number of shadow models per twin; 0 runs only the loss attack
        progress: called with the number of each shadow model before it is trained, from 1
    """
    last = scenario.rounds - 1
    losses = {name: [twins[name].compute_losses(model, last)] for name, model in models.items()}
    scores = {"loss": {name: -twins[name].average_by_patient(losses[name][0]) for name in models}}
    if not shadows:
        return scores
    # In `losses[name]`, row 0 belongs to the attacked model and the other rows to shadow models.
    inside = {name: _draw_halves(twin, shadows, scenario.seed) for name, twin in twins.items()}
    for number in track_items("shadow models", range(shadows)):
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


def _draw_halves(twin: CandidatePatients, shadows: int, seed: int) -> Flags:
    """Draw the training patients of each shadow model as a mask [shadows, patients].

    Every patient is in exactly half of the shadow models.
    """
    generator = make_generator(seed, "halves", twin.task.name)
    count = len(twin.patients)
    halves = np.array([generator.permutation(count) < count // 2 for _ in range(shadows // 2)])
    return np.concatenate((halves, ~halves))


def _train_shadows(
    scenario: Scenario,
    twins: Mapping[str, CandidatePatients],
    inside: Mapping[str, Flags],
    seed: int,
) -> dict[str, Vector]:
    """Train one shadow model per twin, approximating the run's exchange by a global mean.

    Twins that exchange only predictions are approximated by training alone.
    """
    vectors = {name: twin.task.initial_parameters() for name, twin in twins.items()}
    states: dict[str, FlatOptimizerState | None] = dict.fromkeys(twins)
    layout = next(iter(twins.values())).task.layout
    exchanges = scenario.exchanges_models and not scenario.public_predictions
    for round in range(scenario.rounds):
        for name, twin in twins.items():
            if inside[name].any():
                with suppress(TrainingDiverged):  # keep the previous model, as a twin does
                    result = twin.train_shadow_model(
                        vectors[name], round, states[name], inside[name], seed
                    )
                    vectors[name] = result.vector
                    states[name] = result.optimizer_state
        if exchanges and round < scenario.rounds - scenario.fine_tune:
            shared = layout.ranges(scenario.transfer.plan(round, layout).shared)
            mean = np.mean([gather_ranges(vector, shared) for vector in vectors.values()], 0)
            vectors = {name: scatter_ranges(own, shared, mean) for name, own in vectors.items()}
    return vectors


def _convert_to_confidences(twin: CandidatePatients, losses: Scores) -> Scores:
    """Convert per-image losses to per-patient confidence scores for membership inference.

    The input is [models, images]. The result is [models, patients], and roughly Gaussian.

    For cross-entropy, the confidence is the logit of the true class, as in Carlini et al. Each
    model's median over a class is subtracted, because it reveals nothing about a single patient.
    """
    if losses.min() >= 0:
        losses = np.maximum(losses, LEAST_LOSS)
        losses = losses + np.log(-np.expm1(-losses))
    confidences = -np.array([twin.average_by_patient(row) for row in losses])
    for label in np.unique(twin.labels):
        alike = twin.labels == label
        confidences[:, alike] -= np.median(confidences[:, alike], axis=1, keepdims=True)
    return confidences
